"""`heturun plan`: search for the fastest layout, partition, schedule and synchroniser.

devices, profiles ─► planning problem ─► search ─► simulate the best ─► table, device list, command
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import mean
from time import perf_counter

from pipeline.analysis.simulate import build_job, link_speed, may_use_nccl, settings_of, worker_memories
from pipeline.analysis.stage_costs import Seconds, StageCosts, check_model, input_bytes, stage_seconds
from pipeline.core.training_script import find_training_script
from pipeline.errors import UserError
from pipeline.models.partition import stage_ranges
from pipeline.models.profile_file import Profile, read_profile_file
from pipeline.models.profiler import tied_size
from pipeline.models.registry import find_model
from pipeline.placement import AvailableDevice, Placement
from pipeline.planning.batch_sizes import proposals_with_batch_sizes
from pipeline.planning.device_types import kinds_of
from pipeline.planning.formatting import SimulatedPlan, device_list, left_out, options_of, reason, table, without
from pipeline.planning.interleaving import interleaved, with_one_stage_per_worker
from pipeline.planning.problem import MIN_GAIN, Problem, Proposal, Strategy
from pipeline.planning.search import search
from pipeline.schedules.config import DEFAULT_MICROBATCHES
from pipeline.schedules.orders import V_VERSIONS, schedule_of
from pipeline.settings import Settings
from pipeline.simulation.perf.job import TimedJob
from pipeline.simulation.perf.network import LinkSpeed
from pipeline.simulation.perf.prediction import predict_job
from pipeline.stage.memory_estimate import WorkerMemory
from pipeline.sync.config import ReplicaConfig
from pipeline.train.layout_costs import ASYNCHRONOUS_SYNCS, strategy_of
from pipeline.train.profiling.memory_check import memory_table
from pipeline.train.profiling.memory_model import named_optimizer_state, num_moments
from pipeline.train.profiling.sync_memory import sync_footprint

SIMULATE_S = 15.0  # time budget for simulating all proposals
SHOWN = 5
SYNCHRONOUS = 3  # proposals without approximations that are kept, however many others are faster
UPDATES = 80  # per pipeline: enough that start-up and drain matter little
LinkModel = Callable[[str, str], LinkSpeed]
REPLACED = ("--placement", "--partition", "--pipeline", "--microbatches", "--profile", "--sync")


def propose(
    script: str | Path, argv: Sequence[str], offers: Sequence[AvailableDevice], *, profiles: Sequence[Path], out: Path
) -> tuple[str, list[str]]:
    """Write the best layouts to `out`, and return the report and the script options of the fastest plan.

    A schedule or synchroniser given in `argv` is kept; the rest is searched. --batch-size is that of the fastest
    pipeline: under all-reduce, slower ones may get smaller batches.

    Raises:
        UserError: there is no profile, the options conflict, or the model does not fit.
    """
    settings = settings_of(script, without(argv, ["--placement", "--partition"]), profile=next(iter(profiles), None))
    if settings.batch_sizes:
        settings = replace(settings, batch_sizes=None)
        argv = [*without(argv, ["--batch-size"]), "--batch-size", str(settings.batch_size)]
    paths = list(profiles) or ([Path(settings.profile)] if settings.profile else [])
    if not paths:
        raise UserError("the device speeds are unknown; give --profile FILE, which heturun profile measures")
    measured = [read_profile_file(path) for path in paths]
    links = replace(measured[0], links=tuple(link for profile in measured for link in profile.links))
    speed_between = partial(link_speed, settings, links)
    problem = build_problem(settings, argv, offers, measured, speed_between=speed_between)
    problem = replace(problem, strategies=_usable(problem.strategies, script))
    simulate = partial(simulate_proposal, settings, problem, speed_between)
    fits = partial(_fits, settings, problem, speed_between)
    found = list(filter(fits, _proposals(settings, problem, fits)))
    if not found:
        raise UserError(
            "the model does not fit into these devices' memory, with any partition; give a smaller --batch-size"
        )
    plans = rank_proposals(simulate, found, clock=perf_counter, on_progress=_progress)[:SHOWN]
    try:
        out.parent.mkdir(parents=True, exist_ok=True)
        out.write_text(device_list(problem, plans), encoding="utf-8")
    except OSError as error:
        raise UserError(f"cannot write {out}: {error.strerror}; give another --out") from error
    chosen = options_of(plans[0].proposal, placement=f"{out}:plan_1")
    kept = without(argv, [*REPLACED, "--batch-size"] if plans[0].proposal.batch_sizes else REPLACED)
    memory = f"memory per stage of plan 1, above that of an idle process:\n{plans[0].memory}"
    sections = [table(plans), reason(problem, plans), left_out(problem, plans[0]), memory, f"layouts: {out}"]
    return "\n".join(filter(None, sections)), [
        *(argument for argument in kept if argument not in _switches(settings)),
        *chosen,
    ]


def _usable(strategies: tuple[Strategy, ...], script: str | Path) -> tuple[Strategy, ...]:
    """Return the strategies that a script can run: Trainer needs the loss of every step, on all pipelines at once."""
    found = find_training_script([str(script)], Path())
    if found is None or not found.uses_trainer:
        return strategies
    in_step = (each for each in strategies if each.synchroniser in ("allreduce", "local_sgd"))
    if usable := tuple(each for each in in_step if each.definition.flushes):
        return usable
    raise UserError(
        "heturun.Trainer needs all-reduce or local SGD, and a schedule that flushes after each batch; leave out "
        "--pipeline and the synchroniser's flag"
    )


def _proposals(settings: Settings, problem: Problem, fits: Callable[[Proposal], bool]) -> list[Proposal]:
    """Return the plans that are worth simulating: the best with the fewest approximations, then the most promising."""
    stages_per_worker = settings.num_stages_per_worker
    if stages_per_worker > problem.num_blocks:
        raise UserError(
            f"--pipeline {settings.pipeline} with {stages_per_worker} stages per worker, but the model has only "
            f"{problem.num_blocks} blocks; give a smaller --stages-per-worker"
        )
    strategies = tuple(each for each in problem.strategies if each.stages_per_worker == stages_per_worker)
    searched = with_one_stage_per_worker(replace(problem, strategies=strategies), stages_per_worker)
    found = search(searched)
    exact = tuple(each for each in searched.strategies if each.definition.flushes and each.synchroniser == "allreduce")
    if 0 < len(exact) < len(strategies):
        known = {(each.strategy, each.num_stages) for each in found}
        more = search(replace(searched, strategies=exact), kept=SYNCHRONOUS)
        found += [each for each in more if (each.strategy, each.num_stages) not in known]
    if found and settings.partition_data == "random" and not _reads_in_order(settings):
        found += proposals_with_batch_sizes(searched, settings.batch_size)
        found.sort(key=lambda proposal: -proposal.batches_per_s)
    found = [interleaved(problem, proposal, stages_per_worker, fits) for proposal in found]
    found = list(_with_v_versions(problem, found, fits))
    first = min(found, key=lambda proposal: proposal.approximations, default=None)
    return sorted(found, key=lambda proposal: proposal is not first)


def _with_v_versions(
    problem: Problem, proposals: Sequence[Proposal], fits: Callable[[Proposal], bool]
) -> Iterator[Proposal]:
    """Yield the proposals; after each strategy's first with several stages, also its layout in the V placement."""
    left = {(each.schedule, each.microbatches, each.synchroniser): each for each in problem.strategies}
    for proposal in proposals:
        yield proposal
        strategy = proposal.strategy
        key = V_VERSIONS.get(strategy.schedule, ""), strategy.microbatches, strategy.synchroniser
        if key in left and 1 < proposal.num_stages <= problem.num_blocks // 2:
            yield interleaved(problem, replace(proposal, strategy=left.pop(key)), 2, fits)


def _fits(settings: Settings, problem: Problem, speed_between: LinkModel, proposal: Proposal) -> bool:
    """Whether every worker fits into its device; the search has ensured that for one stage per worker."""
    if proposal.strategy.stages_per_worker == 1:
        return True
    _, _, memories = _job_of(settings, problem, speed_between, proposal, updates=UPDATES)
    rows = zip(memories, proposal.assignment, strict=True)
    return all(memory.total <= problem.kind_of(number).memory_bytes for memory, row in rows for number in row)


def _reads_in_order(settings: Settings) -> bool:
    """Whether the model carries its state from batch to batch, so that all pipelines need one batch size."""
    model = find_model(settings.model)
    return model is not None and model.is_stateful


def _switches(settings: ReplicaConfig) -> tuple[str, ...]:
    """Return the shorthand flags for --sync, which the plan's explicit --sync replaces."""
    return ("--preduce", "--adpsgd", "--local-sgd") if settings.sync is None else ()


def build_problem(
    settings: Settings,
    argv: Sequence[str],
    offers: Sequence[AvailableDevice],
    profiles: Sequence[Profile],
    *,
    speed_between: LinkModel,
) -> Problem:
    """Build the input of the search from the settings, the available devices and the profiles."""
    first, measured = profiles[0], [each for profile in profiles for each in profile.all_devices]
    if any([cost.name for cost in each.costs] != [cost.name for cost in first.costs] for each in measured):
        raise UserError("the profiles are of different models; measure one model with several --batch-size")
    model = check_model(settings, first)
    strategies = _strategies(settings, argv, {each.conditions.batch for each in measured}, devices=len(offers))
    kinds, devices = kinds_of(
        offers, measured, batch=settings.batch_size, parts={strategy.microbatches for strategy in strategies}
    )

    def message_s(source: str, to: str, num_bytes: float) -> float:
        latency_s, bytes_per_s = speed_between(source, to)
        return latency_s + num_bytes / bytes_per_s

    return Problem(
        kinds=kinds,
        devices=devices,
        strategies=strategies,
        moments=named_optimizer_state(settings),
        input_bytes=input_bytes(settings, first.conditions.inputs, first.data),
        tied=tied_size(model),
        recompute=settings.recompute,
        accumulate=settings.accumulate,
        message_s=message_s,
        activation_compression=settings.activation_compression,
        ordered=may_use_nccl(settings) and any(device.kind == "gpu" for device, _ in devices),
    )


def _strategies(settings: Settings, argv: Sequence[str], measured: set[int], *, devices: int) -> tuple[Strategy, ...]:
    """Return the strategies to search: those the command fixes, else synchronous and asynchronous ones."""
    given = {argument.partition("=")[0] for argument in argv}
    chosen = given & {"--sync", "--preduce", "--adpsgd", "--local-sgd", "--kvstore", "--kv-store"}
    sync_is_fixed = chosen or settings.synchroniser != "allreduce"  # --pipeline hetpipe implies its synchroniser
    syncs = [settings.synchroniser] if sync_is_fixed else ["allreduce", "preduce"]
    deep = [] if "--pipeline" in given else ["zb-h1", *V_VERSIONS.values()]  # on one worker, they are all 1F1B
    schedules = ["pipedream", "1f1b", *deep] if deep else [settings.pipeline]
    if settings.team > 1:
        raise UserError(f"plan does not support teams; plan without --team {settings.team}")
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
    compatible = tuple(
        replace(
            strategy_of(_with_strategy(settings, strategy)),
            min_stages=2 if strategy.schedule in deep else 1,
            footprint=sync_footprint(_with_strategy(settings, strategy), devices, moments=num_moments(settings)),
        )
        for strategy in strategies
        if _is_compatible(settings, strategy)
    )
    return compatible or strategies  # if none is compatible, simulating one raises the reason


def _is_compatible(settings: Settings, strategy: Strategy) -> bool:
    """Return whether a strategy is compatible with the settings; float16, for example, needs shared gradients."""
    try:
        _with_strategy(settings, strategy)
    except UserError:
        return False
    return True


def _with_strategy(settings: Settings, strategy: Strategy) -> Settings:
    """Return the settings of a run with this strategy."""
    return replace(
        settings, pipeline=strategy.schedule, microbatches=strategy.parts, sync=strategy.synchroniser,
        preduce=False, adpsgd=False, local_sgd=False,
    )  # fmt: skip


def rank_proposals(
    simulate: Callable[[Proposal], SimulatedPlan],
    proposals: Sequence[Proposal],
    *,
    clock: Callable[[], float],
    on_progress: Callable[[int, int], None],
) -> list[SimulatedPlan]:
    """Simulate proposals in order until the time budget is spent, at least one, and return them best first.

    Stale weights, and a synchroniser other than all-reduce, each have to gain `MIN_GAIN`.
    """
    found, end_s = list[SimulatedPlan](), clock() + SIMULATE_S
    for number, proposal in enumerate(proposals):
        if found and clock() > end_s:
            break
        on_progress(number, len(proposals))
        found.append(simulate(proposal))
    on_progress(len(proposals), len(proposals))
    return sorted(found, key=lambda plan: -plan.samples_per_s / MIN_GAIN**plan.proposal.approximations)


def simulate_proposal(
    settings: Settings, problem: Problem, speed_between: LinkModel, proposal: Proposal, *, updates: int = UPDATES
) -> SimulatedPlan:
    """Simulate one proposal with the real schedule, synchroniser and coordinator, and each device's own speed."""
    job, placement, memories = _job_of(settings, problem, speed_between, proposal, updates=updates)
    memory_bytes = tuple(each.total for each in memories)
    prediction = predict_job(job, placement, memory_bytes=memory_bytes)
    return SimulatedPlan(
        proposal=proposal,
        samples_per_s=prediction.samples_per_s,
        busy=mean(worker.busy for worker in prediction.workers),
        memory_bytes=memory_bytes,
        memory=memory_table(memories),
    )


def _job_of(
    settings: Settings, problem: Problem, speed_between: LinkModel, proposal: Proposal, *, updates: int
) -> tuple[TimedJob, Placement, tuple[WorkerMemory, ...]]:
    """Return a proposal as a job to simulate, with its layout and the memory of each worker of a pipeline."""
    strategy, assignment = proposal.strategy, proposal.assignment
    settings = replace(_with_strategy(settings, strategy), partition=None, hetero=None, epochs=1, max_steps=updates)
    settings = replace(settings, batch_sizes=proposal.batch_sizes or None)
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
    job = build_job(settings, placement, costs, speed_between=speed_between)
    memories = worker_memories(settings, job, costs, placement)
    return replace(job, seconds_by_worker=_seconds(problem, proposal)), placement, memories


def _seconds(problem: Problem, proposal: Proposal) -> dict[tuple[int, int], tuple[Seconds, ...]]:
    """Return (pipeline, worker) -> the micro-batch times of every stage on that worker's device."""
    ranges, parts = stage_ranges(proposal.counts), proposal.strategy.microbatches
    by_kind = [tuple(stage_seconds(kind.costs[parts][first:end]) for first, end in ranges) for kind in problem.kinds]
    return {
        (pipeline, worker): by_kind[problem.devices[number][1]]
        for worker, row in enumerate(proposal.assignment)
        for pipeline, number in enumerate(row)
    }


def _progress(done: int, of: int) -> None:
    """Show a progress bar if stderr is a terminal."""
    if sys.stderr.isatty():
        bar = "#" * (20 * done // of)
        print(f"\rsimulating the best {of} [{bar:20}]", end="\n" if done == of else "", file=sys.stderr, flush=True)
