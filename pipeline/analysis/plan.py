"""heturun plan: from a command line, devices and profiles to the plans that are fastest on a virtual clock.

offers, profiles ─► Question ─► search ─► the best, simulated ─► table, device list, command
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import mean
from time import perf_counter

from pipeline.analysis.simulate import build_job, link_speed, may_use_nccl, settings_of, worker_memories
from pipeline.analysis.stage_costs import Seconds, StageCosts, check_model, input_bytes, stage_seconds
from pipeline.errors import UserError
from pipeline.models.partition import stage_ranges
from pipeline.models.profile_file import Profile, read_profile_file
from pipeline.models.profiler import tied_size
from pipeline.placement import AvailableDevice, Placement
from pipeline.planning.device_types import kinds_of
from pipeline.planning.formatting import SimulatedPlan, device_list, left_out, options_of, reason, table, without
from pipeline.planning.problem import Problem, Proposal, Strategy
from pipeline.planning.search import search
from pipeline.schedules.config import DEFAULT_MICROBATCHES
from pipeline.schedules.orders import schedule_of
from pipeline.settings import Settings
from pipeline.simulation.perf.network import LinkSpeed
from pipeline.simulation.perf.prediction import predict_job
from pipeline.sync.config import ReplicaConfig
from pipeline.train.profiling.memory_check import memory_table, num_moments
from pipeline.train.profiling.sync_memory import sync_footprint

SIMULATE_S = 15.0  # for all proposals together
SHOWN = 5
UPDATES = 80  # of each pipeline on average: the beginning and the end count for little
ASYNCHRONOUS_SYNCS = ("preduce", "adpsgd", "dist_async")  # synchronisers with which nobody waits for the slowest
LinkModel = Callable[[str, str], LinkSpeed]
REPLACED = ("--placement", "--partition", "--pipeline", "--microbatches", "--profile", "--sync")


def propose(
    script: str | Path, words: Sequence[str], offers: Sequence[AvailableDevice], *, profiles: Sequence[Path], out: Path
) -> tuple[str, list[str]]:
    """What is to be said, and the options of the fastest run; its layout and the next ones are written to `out`.

    script, words: the training as it is meant; what its options say of schedule and synchroniser is kept.

    Raises:
        UserError: no profile, options that do not go together, or a model that does not fit.
    """
    settings = settings_of(script, without(words, ["--placement", "--partition"]))
    paths = list(profiles) or ([Path(settings.profile)] if settings.profile else [])
    if not paths:
        raise UserError("how fast are these devices? give --profile FILE, which heturun profile measures")
    measured = [read_profile_file(path) for path in paths]
    links = replace(measured[0], links=tuple(link for profile in measured for link in profile.links))
    pace = partial(link_speed, settings, links)
    problem = build_problem(settings, words, offers, measured, pace=pace)
    found = search(problem)
    if not found:
        raise UserError(
            "the model does not fit into these devices' memory, however it is cut; give a smaller --batch-size"
        )
    plans = rank_proposals(
        partial(simulate_proposal, settings, problem, pace), found, clock=perf_counter, on_progress=_progress
    )[:SHOWN]
    try:
        out.parent.mkdir(parents=True, exist_ok=True)
        out.write_text(device_list(problem, plans), encoding="utf-8")
    except OSError as error:
        raise UserError(f"cannot write {out}: {error.strerror}; give another --out") from error
    chosen = options_of(plans[0].proposal, placement=f"{out}:plan_1")
    kept = without(words, REPLACED)
    memory = f"memory per stage of 1, above that of an idle process:\n{plans[0].memory}"
    said = [table(plans), reason(problem, plans), left_out(problem, plans[0]), memory, f"layouts: {out}"]
    return "\n".join(filter(None, said)), [*(word for word in kept if word not in _switches(settings)), *chosen]


def _switches(settings: ReplicaConfig) -> tuple[str, ...]:
    """Short forms of --sync."""
    return ("--preduce", "--adpsgd", "--local-sgd") if settings.sync is None else ()


def build_problem(
    settings: Settings,
    words: Sequence[str],
    offers: Sequence[AvailableDevice],
    profiles: Sequence[Profile],
    *,
    pace: LinkModel,
) -> Problem:
    """What the search is asked."""
    first, measured = profiles[0], [each for profile in profiles for each in profile.all_devices]
    if any([cost.name for cost in each.costs] != [cost.name for cost in first.costs] for each in measured):
        raise UserError("the profiles are of different models; measure one model with several --batch-size")
    model = check_model(settings, first)
    strategies = _ways(settings, words, {each.conditions.batch for each in measured}, devices=len(offers))
    kinds, devices = kinds_of(
        offers, measured, batch=settings.batch_size, parts={strategy.microbatches for strategy in strategies}
    )

    def message_s(source: str, to: str, num_bytes: float) -> float:
        latency_s, bytes_per_s = pace(source, to)
        return latency_s + num_bytes / bytes_per_s

    return Problem(
        kinds=kinds,
        devices=devices,
        strategies=strategies,
        moments=num_moments(settings),
        input_bytes=input_bytes(settings, first.conditions.inputs, first.data),
        tied=tied_size(model),
        recompute=settings.recompute,
        message_s=message_s,
        ordered=may_use_nccl(settings) and any(device.kind == "gpu" for device, _ in devices),
    )


def _ways(settings: Settings, words: Sequence[str], measured: set[int], *, devices: int) -> tuple[Strategy, ...]:
    """As the command says; where it does not, what goes at the pace of the slowest, and what does not."""
    given = {word.partition("=")[0] for word in words}
    chosen = given & {"--sync", "--preduce", "--adpsgd", "--local-sgd", "--kvstore", "--kv-store"}
    its_own = chosen or settings.synchroniser != "allreduce"  # hetpipe is one by its schedule
    syncs = [settings.synchroniser] if its_own else ["allreduce", "preduce"]
    schedules = [settings.pipeline] if "--pipeline" in given else ["pipedream", "1f1b"]
    if settings.num_stages_per_worker > 1:
        raise UserError("plan knows workers of one stage each; choose another --pipeline than interleaved")
    if settings.team > 1:
        raise UserError(f"plan knows no teams; plan without --team {settings.team}")
    splits = {settings.batch_size // each for each in measured if each < settings.batch_size}
    parts = (
        {settings.microbatches} if settings.microbatches else splits or {min(DEFAULT_MICROBATCHES, settings.batch_size)}
    )
    strategies = tuple(
        Strategy(schedule, number, sync, sync not in ASYNCHRONOUS_SYNCS)
        for schedule in schedules
        for number in (sorted(filter(None, parts)) if schedule_of(schedule).splits_batches else [1])
        for sync in syncs
    )
    going = tuple(
        replace(strategy, footprint=sync_footprint(_as(settings, strategy), devices, moments=num_moments(settings)))
        for strategy in strategies
        if _goes(settings, strategy)
    )
    return going or strategies  # which one is then refused with its reason


def _goes(settings: Settings, strategy: Strategy) -> bool:
    """Whether it goes together with what the command says: float16, for one, with gradients that all share."""
    try:
        _as(settings, strategy)
    except UserError:
        return False
    return True


def _as(settings: Settings, strategy: Strategy) -> Settings:
    """The settings of a run that does it this way."""
    return replace(
        settings, pipeline=strategy.schedule, microbatches=strategy.parts, sync=strategy.synchroniser, preduce=False, adpsgd=False,
        local_sgd=False,
    )  # fmt: skip


def rank_proposals(
    simulate: Callable[[Proposal], SimulatedPlan],
    proposals: Sequence[Proposal],
    *,
    clock: Callable[[], float],
    on_progress: Callable[[int, int], None],
) -> list[SimulatedPlan]:
    """The proposals, the first of them at least, as a virtual clock sees them; the fastest first."""
    found, end_s = list[SimulatedPlan](), clock() + SIMULATE_S
    for number, proposal in enumerate(proposals):
        if found and clock() > end_s:
            break
        on_progress(number, len(proposals))
        found.append(simulate(proposal))
    on_progress(len(proposals), len(proposals))
    return sorted(found, key=lambda plan: -plan.samples_per_s)


def simulate_proposal(
    settings: Settings, problem: Problem, pace: LinkModel, proposal: Proposal, *, updates: int = UPDATES
) -> SimulatedPlan:
    """One of them: its own programs, synchroniser and coordinator, with every device as fast as it is."""
    strategy, assignment = proposal.strategy, proposal.assignment
    settings = replace(_as(settings, strategy), partition=None, hetero=None, epochs=1, max_steps=updates)
    placement = Placement("plan", tuple(tuple(problem.devices[number][0] for number in row) for row in assignment))
    kinds = {problem.devices[number][0].host: problem.kind_of(number) for row in assignment for number in row}
    costs = StageCosts(
        blocks=problem.kinds[0].costs[strategy.microbatches],
        counts=proposal.counts,
        seconds={},
        cores={host: kind.cores for host, kind in kinds.items() if kind.cores is not None},
        tied=problem.tied,
        recompute=settings.recompute,
        input_bytes=problem.input_bytes // strategy.microbatches,
    )
    job = build_job(settings, placement, costs, pace=pace)
    memories = worker_memories(settings, job, costs, placement)
    memory_bytes = tuple(each.total for each in memories)
    timed = replace(job, seconds_by_worker=_seconds(problem, proposal))
    seen = predict_job(timed, placement, memory_bytes=memory_bytes)
    return SimulatedPlan(
        proposal=proposal,
        samples_per_s=seen.samples_per_s,
        busy=mean(worker.busy for worker in seen.workers),
        memory_bytes=memory_bytes,
        memory=memory_table(memories),
    )


def _seconds(problem: Problem, proposal: Proposal) -> dict[tuple[int, int], tuple[Seconds, ...]]:
    """(pipeline, stage) -> by stage, of a micro-batch on the device that holds it; of other stages the same."""
    found = {}
    for stage, (row, (first, end)) in enumerate(zip(proposal.assignment, stage_ranges(proposal.counts), strict=True)):
        for pipeline, number in enumerate(row):
            blocks = problem.kind_of(number).costs[proposal.strategy.microbatches][first:end]
            found[pipeline, stage] = (stage_seconds(blocks),) * proposal.num_stages
    return found


def _progress(done: int, of: int) -> None:
    """A bar, where somebody looks."""
    if sys.stderr.isatty():
        bar = "#" * (20 * done // of)
        print(f"\rsimulating the best {of} [{bar:20}]", end="\n" if done == of else "", file=sys.stderr, flush=True)
