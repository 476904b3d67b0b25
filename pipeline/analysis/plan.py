"""`heturun plan`: search for the layout, partition, schedule and synchroniser that make the most progress.

devices, profiles ─► planning problem ─► search, packing ─► simulate the best ─► table, device list, command
"""

import sys
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import cache, partial
from itertools import permutations, product
from pathlib import Path
from statistics import mean
from time import perf_counter
from typing import Any, NamedTuple

from pipeline.analysis.simulate import (
    build_job,
    fitted_to_memory,
    link_speed,
    on_pipelines,
    rounds_that_fit,
    settings_of,
    simulated_efficiency,
    with_graphs_that_fit,
    with_low_rank_sizes,
    with_rounds_of,
)
from pipeline.analysis.slow_links import has_chosen_sync, note_on_loss, slow_link_proposals
from pipeline.analysis.stage_costs import Seconds, StageCosts, check_model, input_bytes, stage_seconds
from pipeline.core.all_reduce_codecs import CODECS, INT8
from pipeline.core.config.base import FIT
from pipeline.core.options.flags import option
from pipeline.core.plugins import is_plugin
from pipeline.core.training_script import TrainingScript, as_training_script
from pipeline.errors import UserError, attempt
from pipeline.models.min_batch_size import has_batch_norm
from pipeline.models.partition import stage_ranges
from pipeline.models.profile_file import Conditions, Profile, read_profile_file
from pipeline.models.profiler import tied_size
from pipeline.placement import AvailableDevice, Device, Placement, load_placement
from pipeline.planning.device_types import describe_guesses, kinds_of
from pipeline.planning.formatting import (
    SimulatedPlan,
    device_list,
    exact_alternative,
    inexact_options,
    left_out,
    note_on_global_batch,
    options_of,
    reason,
    table,
    unmeasured_alternative,
    without,
)
from pipeline.planning.global_batch import problem_of, searched_problem
from pipeline.planning.layout_time import LayoutTimes
from pipeline.planning.links import CPU
from pipeline.planning.packing import MAX_PACKED
from pipeline.planning.problem import LEAST_SAMPLES, MIN_GAIN, GlobalBatch, Problem, Proposal, Strategy
from pipeline.planning.proposals import efficiency, is_synchronous, proposals_for, score, with_speeds
from pipeline.planning.sample_efficiency import CODEC_GAIN, Efficiency
from pipeline.planning.shares import BATCH_NORM_SAMPLES
from pipeline.precedence import FLAGS_BY_FIELD, layer_of_words, without_overridden
from pipeline.preset_defaults import with_choice
from pipeline.schedules.config import DEFAULT_MICROBATCHES
from pipeline.schedules.orders import V_VERSIONS, schedule_of
from pipeline.settings import FLAGS, Settings
from pipeline.simulation.perf.job import TimedJob
from pipeline.simulation.perf.network import LinkSpeed
from pipeline.simulation.perf.prediction import predict_job
from pipeline.stage.memory_estimate import WorkerMemory
from pipeline.sync.registry import ASYNCHRONOUS, FOR_TRAINER
from pipeline.train.choices.layout_costs import allows_nccl, strategy_of
from pipeline.train.choices.overlap import predicted_rounds, with_least_memory
from pipeline.train.emulated import emulated_block_costs, emulated_profile, model_to_emulate
from pipeline.train.lr.schedules import SCALES
from pipeline.train.profiling.memory_check import memory_table
from pipeline.train.profiling.memory_model import named_optimizer_state, num_moments
from pipeline.train.profiling.sync_memory import sync_footprint
from pipeline.zoo.registry import find_model

SIMULATE_S = 15.0  # time budget for simulating all proposals
SHOWN = 5
LEAST_SIMULATED = 3  # proposals that are simulated even beyond the time budget
UPDATES = 80  # updates per pipeline: enough that start-up and drain matter little
MICROBATCHES = 1280  # batches of many micro-batches are simulated for fewer updates
LEAST_UPDATES = 12
LEAST_SYNCHRONOUS_UPDATES = 2  # synchronous updates all take equally long
LinkModel = Callable[[str, str], LinkSpeed]
Rank = tuple[bool, float]  # whether a plan may be the first, and its score
EXACT_FLAGS = ["--sync", "allreduce", "--pipeline", "1f1b"]
OF_OLD_LAYOUT = ("--partition", "--microbatches", "--profile")  # flags dropped even if a plan sets none of them


def propose(
    script: str | Path | TrainingScript,
    argv: Sequence[str],
    offers: Sequence[AvailableDevice],
    *,
    profiles: Sequence[Path],
    out: Path,
    threads: bool = False,
    tries_codecs: bool = True,
) -> tuple[str, list[str]]:
    """Write the best layouts to `out`, and return the report and the script options of the best plan.

    A schedule or synchroniser given in `argv` is kept; the rest is searched. Slower pipelines may get fewer of the
    micro-batches, or smaller batches. Workers that are `threads` all-reduce only between equal pipelines.
    Without `tries_codecs`, all-reduce compresses only if `argv` asks for compression.

    Raises:
        UserError: there is no profile, the options conflict, or the model does not fit.
    """
    found = _search(script, argv, offers, profiles, threads=threads, tries_codecs=tries_codecs)
    problem = found.problem
    plans = found.plans
    if not plans:
        copies = ""
        options = "--batch-size"
        if problem.min_pipelines > 1:
            copies = f" {problem.min_pipelines} times"
            options += " or --min-replicas"
        raise UserError(
            f"the model does not fit in these devices' memory{copies} with any partition; use a smaller {options}"
        )
    try:
        out.parent.mkdir(parents=True, exist_ok=True)
        out.write_text(device_list(problem, plans), encoding="utf-8")
    except OSError as error:
        raise UserError(f"cannot write {out}: {error.strerror}; use another --out") from error

    ruled_out = ""
    if not any(plan.efficiency.is_exact for plan in plans):
        exact = attempt(lambda: _search(script, argv, offers, profiles, threads=threads, only_exact=True).plans)
        ruled_out = exact_alternative(None if isinstance(exact, UserError) or not exact else exact[0], plans[0])
    chosen = options_of(plans[0].proposal, placement=f"{out}:plan_1")
    chosen += _kept_rate(found.settings, plans[0].proposal)
    remaining = without_overridden(without(found.argv, OF_OLD_LAYOUT), chosen)
    memory = f"memory per stage of plan 1, above that of an idle process:\n{plans[0].memory}"
    undescribed = [offer.device for offer in offers if not offer.name and offer.speed is None]
    guesses = describe_guesses(undescribed, [entry for profile in found.profiles for entry in profile.all_devices])
    sections = [
        guesses,
        table(plans),
        reason(problem, plans),
        ruled_out,
        unmeasured_alternative(plans),
        left_out(problem, plans[0]),
        note_on_global_batch(problem, plans),
        note_on_loss(plans[0].proposal),
        memory,
        f"layouts: {out}",
    ]
    return "\n".join(filter(None, sections)), [*remaining, *chosen]


class _Found(NamedTuple):
    """The plans to show, the best first, and what they were made from; `argv` has the batch size that they assume."""

    plans: list[SimulatedPlan]
    problem: Problem
    profiles: list[Profile]
    argv: Sequence[str]
    settings: Settings


def _search(
    script: str | Path | TrainingScript,
    argv: Sequence[str],
    offers: Sequence[AvailableDevice],
    profiles: Sequence[Path],
    *,
    threads: bool,
    tries_codecs: bool = False,
    only_exact: bool = False,
) -> _Found:
    """Find and rank a command's plans; with `only_exact`, only exact plans, whatever the command has chosen."""
    exact_flags = EXACT_FLAGS if only_exact else []
    if only_exact:
        argv = without_overridden(argv, exact_flags)
    command = [*without(argv, ["--placement", "--partition"]), *exact_flags]
    settings = settings_of(script, command, profile=next(iter(profiles), None))
    global_batch = _implied_global_batch(script, argv, settings)
    if global_batch is not None:
        settings = replace(settings, global_batch=global_batch, accumulate=1)
        argv = [*without(argv, ["--accumulate"]), "--global-batch", str(global_batch)]
    if settings.batch_sizes:
        settings = settings.without_shares()
        argv = [*without(argv, ["--batch-size"]), "--batch-size", str(settings.batch_size)]
    asked = settings
    if _resumes_in_order(settings):
        settings = replace(settings, batch_size=on_pipelines(settings, len(offers)).batch_size)
    elif settings.global_batch is not None:
        batch_size = min(settings.batch_size, max(settings.global_batch, settings.microbatches or 1))
        settings = replace(settings, batch_size=batch_size)

    measured = _profiles(settings, profiles)
    links = replace(measured[0], links=tuple(link for profile in measured for link in profile.links))
    speed_between = partial(link_speed, settings, links)
    problem = build_problem(settings, argv, offers, measured, speed_between=speed_between)
    if tries_codecs and settings.compressor is None:
        problem = _with_codecs(settings, problem)
    strategies = _usable(problem.strategies, script, threads=threads)
    if only_exact:
        strategies = tuple(filter(is_synchronous, strategies))
    problem = replace(problem, strategies=strategies)

    fits = partial(_fits, settings, problem, speed_between)
    proposals = proposals_for(problem, fits, batch_size=settings.batch_size)
    if not proposals and not settings.predict_weights and any(strategy.predicts_weights for strategy in strategies):
        # A job drops a default prediction that does not fit.
        problem = replace(problem, strategies=tuple(replace(each, predicts_weights=False) for each in strategies))
        proposals = proposals_for(problem, fits, batch_size=settings.batch_size)
    best_exact = [proposal for proposal in proposals if efficiency(problem, proposal).is_exact][:1]
    fixed_flags = _fixed_flags(settings, argv)
    chosen = _chosen_flags(settings, fixed_flags)

    def rank(proposal: Proposal) -> Rank:
        may_be_first = _may_be_first(proposal, efficiency(problem, proposal), chosen)
        return may_be_first, settings.batch_size * score(problem, proposal)

    candidates = best_exact
    if not only_exact:
        streaming = slow_link_proposals(settings, problem, fixed_flags, partial(_completed, settings, problem.devices))
        best_streaming = sorted(with_speeds(problem, streaming, fits), key=rank)[-1:]
        ranked = sorted(proposals, key=rank, reverse=True)
        candidates = list(dict.fromkeys([*best_exact, *best_streaming, *ranked[:1], *proposals[:1], *ranked]))
    if not candidates:
        return _Found([], problem, measured, argv, asked)
    simulate = partial(simulate_proposal, settings, problem, speed_between)
    plans = rank_proposals(
        simulate, candidates, clock=perf_counter, on_progress=_progress, chosen=chosen, predicted=rank
    )
    return _Found(_shown(plans), problem, measured, argv, asked)


def _implied_global_batch(script: str | Path | TrainingScript, argv: Sequence[str], settings: Settings) -> int | None:
    """Return the global batch of a command that gives a layout and no --global-batch; None if none is implied.

    The global batch of a user's own script is unknown, since the script may compute its accumulation.
    """
    layout = layer_of_words(argv).values.get("placement")
    if layout in (None, "auto") or settings.global_batch or settings.macrobatch_size or settings.task == FIT:
        return None
    placement = attempt(lambda: load_placement(layout, directory=as_training_script(script).path.parent))
    if isinstance(placement, UserError):  # the plan replaces the layout anyway
        return None
    return settings.global_batch_size(placement.num_pipelines) * settings.accumulate


def _kept_rate(settings: Settings, proposal: Proposal) -> list[str]:
    """Return the flag that keeps the scaled learning rate, if --scale-lr starts from a batch size that has changed."""
    if settings.rate_batch or not proposal.batch_sizes:
        return []
    factor = SCALES[settings.scale_lr](max(proposal.batch_sizes) / settings.batch_size)
    return [] if factor == 1 else ["--learning-rate", f"{factor * settings.learning_rate:.6g}"]


def _with_codecs(settings: Settings, problem: Problem) -> Problem:
    """Add the codecs whose sample efficiency is measured, unless the links are too fast for a codec to pay off."""
    hosts = sorted({device.host for device, _ in problem.devices})[:MAX_PACKED]
    blocks = next(iter(problem.kinds[0].costs.values()))
    ring_bytes = 2 * sum(block.trained_bytes for block in blocks)
    exchange_s = max((problem.message_s(*pair, ring_bytes) for pair in permutations(hosts, 2)), default=0.0)
    widest = searched_problem(problem, len(problem.devices))
    update_s = widest.accumulate * min(kind.batch_s for kind in widest.kinds)
    if exchange_s <= (CODEC_GAIN - 1) * update_s:
        return problem
    pairs = list(product(CODECS, filter(is_synchronous, problem.strategies)))
    pairs += [(INT8, strategy) for strategy in problem.strategies if strategy.synchroniser == "preduce"]
    compressed = [_completed(settings, problem.devices, replace(strategy, codec=codec)) for codec, strategy in pairs]
    return replace(problem, strategies=(*problem.strategies, *filter(None, compressed)))


def _shown(plans: Sequence[SimulatedPlan]) -> list[SimulatedPlan]:
    """Return the top-ranked plans, always including the best exact plan, the best inexact plan and the top score."""
    needed = {0, max(range(len(plans)), key=lambda place: plans[place].score)}
    exactness = [plan.efficiency.is_exact for plan in plans]
    needed.update(map(exactness.index, set(exactness)))
    places = sorted(range(len(plans)), key=lambda place: place not in needed)[:SHOWN]
    return [plans[place] for place in sorted(places)]


def _profiles(settings: Settings, files: Sequence[Path]) -> list[Profile]:
    """Read the profiles. An emulated model whose blocks do not depend on the layout needs none."""
    if settings.emulates_profile:
        return [emulated_profile(settings, parts=1)]
    if settings.emulate and settings.emulate_blocks:
        names = [f"block {number}" for number in range(settings.emulate_blocks)]
        conditions = Conditions("emulated", settings.batch_size, "2", CPU, "float32")
        return [Profile(conditions, emulated_block_costs(settings, names, parts=1))]
    paths = list(files) or ([Path(settings.profile)] if settings.profile else [])
    if not paths:
        raise UserError("the device speeds are unknown; run heturun profile, and pass its output as --profile FILE")
    return [read_profile_file(path) for path in paths]


def _usable(
    strategies: tuple[Strategy, ...], script: str | Path | TrainingScript, *, threads: bool
) -> tuple[Strategy, ...]:
    """Return the strategies that a script can run: Trainer needs the loss of every step, on all pipelines at once."""
    if threads:
        strategies = tuple(
            replace(strategy, allows_unequal=False) if strategy.synchroniser == "allreduce" else strategy
            for strategy in strategies
        )
    if not as_training_script(script).uses_trainer:
        return strategies
    in_step = (strategy for strategy in strategies if strategy.synchroniser in FOR_TRAINER)
    if usable := tuple(strategy for strategy in in_step if strategy.definition.flushes):
        return usable
    raise UserError(
        "heturun.Trainer needs all-reduce or local SGD, and a schedule that flushes after each batch; "
        "remove --pipeline and the synchroniser's flag"
    )


def _fits(settings: Settings, problem: Problem, speed_between: LinkModel, proposal: Proposal) -> bool:
    """Whether every worker fits into its device. With one stage per worker, the search has already checked this."""
    if proposal.strategy.stages_per_worker == 1:
        return True
    _, _, memories = _job_of(settings, problem_of(problem, proposal), speed_between, proposal, updates=UPDATES)
    rows = zip(memories, proposal.assignment, strict=True)
    return all(memory.total <= problem.kind_of(number).memory_bytes for memory, row in rows for number in row)


def _reads_in_order(settings: Settings) -> bool:
    """Whether the model carries its state from batch to batch, so that all pipelines need one batch size."""
    model = find_model(settings.model)
    return model is not None and model.is_stateful


def _resumes_in_order(settings: Settings) -> bool:
    """Whether the command may resume an epoch whose order of samples depends on the batch size."""
    return settings.resume is not None and (settings.partition_data != "random" or _reads_in_order(settings))


def build_problem(
    settings: Settings,
    argv: Sequence[str],
    offers: Sequence[AvailableDevice],
    profiles: Sequence[Profile],
    *,
    speed_between: LinkModel,
) -> Problem:
    """Build the input of the search from the settings, the available devices and the profiles."""
    first = profiles[0]
    measured = [device_costs for profile in profiles for device_costs in profile.all_devices]
    if any(
        [cost.name for cost in device_costs.costs] != [cost.name for cost in first.costs] for device_costs in measured
    ):
        raise UserError("the profiles are for different models; profile one model at several batch sizes")
    if settings.emulates_profile or settings.emulate_blocks:
        model = model_to_emulate(settings, stages=1)
    else:
        model = check_model(settings, first)
    if settings.num_stages_per_worker > len(first.costs):
        raise UserError(
            f"--pipeline {settings.pipeline} needs {settings.num_stages_per_worker} stages per worker, but the model "
            f"has only {len(first.costs)} blocks; use a smaller --stages-per-worker"
        )
    global_batch = None
    if settings.global_batch is not None:
        global_batch = GlobalBatch(
            settings.global_batch,
            settings.batch_size,
            keeps_microbatches=bool(settings.microbatches),
            keeps_batch_size=_resumes_in_order(settings),
        )
    strategies = _strategies(settings, argv, {device_costs.conditions.batch for device_costs in measured})
    kinds, devices = kinds_of(
        offers, measured, batch=settings.batch_size, parts={strategy.microbatches for strategy in strategies}
    )
    compatible = tuple(filter(None, (_completed(settings, devices, strategy) for strategy in strategies)))

    def message_s(source: str, to: str, num_bytes: float) -> float:
        latency_s, bytes_per_s = speed_between(source, to)
        return latency_s + num_bytes / bytes_per_s

    return Problem(
        kinds=kinds,
        devices=devices,
        strategies=compatible or strategies,  # if none is compatible, simulating one raises the reason
        moments=named_optimizer_state(settings),
        input_bytes=input_bytes(settings, first.conditions.inputs, first.data),
        tied=tied_size(model),
        recompute=settings.recompute,
        accumulate=on_pipelines(settings, len(offers)).accumulate,  # the search's value; each plan gets its own
        message_s=message_s,
        activation_compression=settings.activation_compression,
        ordered=allows_nccl(settings) and any(device.kind == "gpu" for device, _ in devices),
        min_pipelines=settings.min_replicas,
        global_batch=global_batch,
        least_samples=BATCH_NORM_SAMPLES if has_batch_norm(model) else LEAST_SAMPLES,
    )


def _fixed_flags(settings: Settings, argv: Sequence[str]) -> set[str]:
    """Return the flags that the command gives, itself or through its preset."""
    typed_flags = {argument.partition("=")[0] for argument in argv}
    return typed_flags | {option(field) for field in settings.from_preset}


def _chosen_flags(settings: Settings, fixed_flags: Collection[str]) -> set[str]:
    """Return which of --pipeline, --sync and --compressor the command decides, through whichever flag."""
    chosen = set()
    if settings.is_chosen("pipeline") or _has_typed_need_of_schedule(settings):
        chosen.add("--pipeline")
    if has_chosen_sync(settings, fixed_flags):
        chosen.add("--sync")
    if settings.codec:
        chosen.add("--compressor")
    return chosen


def _may_be_first(proposal: Proposal, estimate: Efficiency, chosen: Collection[str]) -> bool:
    """Return whether a plan's sample efficiency is known, or the user has chosen all that makes it inexact."""
    return estimate.is_measured or all(flag in chosen for flag in inexact_options(proposal))


def _has_typed_need_of_schedule(settings: Settings) -> bool:
    """Whether a typed option, such as --extra-in-flight, rules out the schedules that flush."""
    fields = [flag.field for flag in FLAGS if flag.field not in settings.from_preset]
    return not all(FLAGS_BY_FIELD[field].suits_schedule(getattr(settings, field), "1f1b") for field in fields)


def _strategies(settings: Settings, argv: Sequence[str], measured: set[int]) -> tuple[Strategy, ...]:
    """Return the strategies to search: whatever the command fixes, else synchronous and asynchronous strategies."""
    chosen = _chosen_flags(settings, _fixed_flags(settings, argv))
    syncs = [settings.synchroniser] if "--sync" in chosen else ["allreduce", "preduce"]
    # On one worker, PipeDream is data parallelism, and the other deep schedules are 1F1B.
    deep = [] if "--pipeline" in chosen else ["pipedream", "zb-h1", *V_VERSIONS.values()]
    schedules = ["dp", "1f1b", *deep] if deep else [settings.pipeline]
    if settings.team > 1:
        raise UserError(f"the plan command does not support --team {settings.team}; remove the option")
    splits = {settings.batch_size // samples for samples in measured if samples < settings.batch_size}
    is_own = settings.task == FIT or is_plugin(settings.model) or settings.loss is not None
    if is_own and measured == {settings.batch_size} and schedule_of(settings.pipeline).splits_batches:
        splits = {1}  # the profile has whole batches because splitting them would change the result
    parts = (
        {settings.microbatches} if settings.microbatches else splits or {min(DEFAULT_MICROBATCHES, settings.batch_size)}
    )
    strategies = []
    for schedule in schedules:
        counts = sorted(filter(None, parts)) if schedule_of(schedule).splits_batches else [1]
        accumulates = on_pipelines(settings, 1).accumulate > 1
        if accumulates and not settings.microbatches and schedule_of(schedule).spans_updates:
            counts = sorted({1, *counts})  # the batches of an update may fill the pipeline
        min_stages = 2 if schedule in deep else 1
        for count, sync in product(counts, syncs):
            strategies.append(Strategy(schedule, count, sync, sync not in ASYNCHRONOUS, min_stages=min_stages))
    return tuple(strategies)


def _completed(settings: Settings, devices: Sequence[tuple[Device, int]], strategy: Strategy) -> Strategy | None:
    """Complete a strategy from the settings; None if the strategy conflicts with them."""
    chosen = attempt(lambda: _with_strategy(settings, strategy))
    if isinstance(chosen, UserError):
        return None
    overlapped, _ = predicted_rounds(chosen)
    completed = strategy_of(overlapped)
    on_gpu = all(device.kind == "gpu" for device, _ in devices)
    return replace(
        completed,
        min_stages=strategy.min_stages,
        options=strategy.options,
        footprint=sync_footprint(
            with_least_memory(overlapped), len(devices), moments=num_moments(settings), on_gpu=on_gpu
        ),
        allows_shares=completed.allows_shares and not _reads_in_order(settings),
    )


def _with_strategy(settings: Settings, strategy: Strategy) -> Settings:
    """Return the settings of a run with this strategy."""
    options: dict[str, Any] = dict(strategy.options)
    options.update(pipeline=strategy.schedule, microbatches=strategy.parts, sync=strategy.synchroniser)
    if settings.cuda_graphs == "auto":  # only all-reduce can lose much by graphs, which its backward cannot overlap
        options["cuda_graphs"] = "off" if strategy.synchroniser == "allreduce" else "on"
    if strategy.codec:
        options["compressor"] = strategy.codec
    return with_choice(settings, options)


def rank_proposals(
    simulate: Callable[[Proposal], SimulatedPlan],
    proposals: Sequence[Proposal],
    *,
    clock: Callable[[], float],
    on_progress: Callable[[int, int], None],
    chosen: Collection[str] = (),
    predicted: Callable[[Proposal], Rank] = lambda proposal: (False, 0.0),
) -> list[SimulatedPlan]:
    """Simulate proposals in order until the time budget is spent, and return them best first.

    Plans are ranked by `SimulatedPlan.score`. Plans without a measured sample efficiency come last, unless the user has
    `chosen` the flags that make them inexact. A proposal that is `predicted` to win is simulated even after the budget,
    so that a busy machine finds the winner too.
    """

    def rank(plan: SimulatedPlan) -> Rank:
        return _may_be_first(plan.proposal, plan.efficiency, chosen), plan.score

    plans = list[SimulatedPlan]()
    end_s = clock() + SIMULATE_S
    for number, proposal in enumerate(proposals):
        if number >= LEAST_SIMULATED and clock() > end_s:
            may_be_first, best_score = max(map(rank, plans))
            if predicted(proposal) <= (may_be_first, MIN_GAIN * best_score):
                continue
        on_progress(number, len(proposals))
        plans.append(simulate(proposal))
    on_progress(len(proposals), len(proposals))
    return sorted(plans, key=rank, reverse=True)


def simulate_proposal(
    settings: Settings, problem: Problem, speed_between: LinkModel, proposal: Proposal, *, updates: int = UPDATES
) -> SimulatedPlan:
    """Simulate one proposal with the real schedule, synchroniser and coordinator, and each device's own speed.

    Streaming DiLoCo's rounds are too rare for a short simulation, so their exposed time comes from the cost model.
    """
    problem = problem_of(problem, proposal)
    enough = min(UPDATES, MICROBATCHES // max(plan.microbatches for plan in proposal.pipelines))
    if proposal.strategy.local_steps == 1:  # else the updates must span several rounds
        enough //= problem.accumulate
    least = LEAST_UPDATES
    if is_synchronous(proposal.strategy):
        least = LEAST_SYNCHRONOUS_UPDATES
        enough //= proposal.num_stages  # finding each worker's launch order takes a simulation of all workers
    updates = min(updates, max(least, enough))
    job, placement, memories = _job_of(settings, problem, speed_between, proposal, updates=updates)
    memory_bytes = tuple(memory.total for memory in memories)
    share = 1.0
    if proposal.strategy.gathered:
        job = replace(job, weight_bytes=(0,) * len(job.weight_bytes))
        share = LayoutTimes(problem, proposal.strategy).hidden_share(proposal.pipelines)
    prediction = predict_job(job, placement, memory_bytes=memory_bytes)
    alike = defaultdict[str, list[str]](list)  # memory table -> the pipelines that have it
    for pipeline, ranks in enumerate(map(placement.ranks_of, range(len(proposal.unequal)))):
        alike[memory_table(memories[ranks.start : ranks.stop])].append(str(pipeline))
    tables = [f"pipeline {', '.join(pipelines)}:\n{text}" for text, pipelines in alike.items()]
    in_background = proposal.strategy.in_background and job.sync().timing == "background"  # unless memory is short
    strategy = replace(proposal.strategy, in_background=in_background)
    return SimulatedPlan(
        proposal=proposal,
        samples_per_s=share * prediction.samples_per_s,
        efficiency=simulated_efficiency(strategy, placement, prediction, accumulate=problem.accumulate),
        global_batch=job.accumulate * (sum(proposal.batch_sizes) or settings.batch_size * proposal.num_pipelines),
        busy=share * mean(worker.busy for worker in prediction.workers),
        memory_bytes=memory_bytes,
        memory="\n".join(tables) or memory_table(memories),
    )


def _job_of(
    settings: Settings, problem: Problem, speed_between: LinkModel, proposal: Proposal, *, updates: int
) -> tuple[TimedJob, Placement, tuple[WorkerMemory, ...]]:
    """Return a proposal as a job to simulate, with its layout and the memory of each worker of a pipeline."""
    strategy = proposal.strategy
    shares = tuple(plan.microbatches for plan in proposal.pipelines)
    settings = replace(_with_strategy(settings, strategy), partition=None, hetero=None, epochs=1, max_steps=updates)
    changes: dict[str, Any] = {"microbatches": shares} if len(set(shares)) > 1 else {}
    if proposal.batch_sizes:
        changes["batch_size"] = proposal.batch_sizes if len(set(proposal.batch_sizes)) > 1 else proposal.batch_sizes[0]
    if problem.global_batch is not None:
        changes |= {"accumulate": problem.accumulate, "global_batch": None}
    settings = replace(settings, **changes)
    placement = problem.placement("plan", proposal.pipelines)
    kinds = {problem.host_of(number): problem.kind_of(number) for number in proposal.devices}
    costs = StageCosts(
        blocks=problem.kinds[0].costs[strategy.microbatches],
        counts=(),
        seconds={},
        cores={host: kind.cores for host, kind in kinds.items() if kind.cores is not None},
        tied=problem.tied,
        recompute=settings.recompute,
        over_nccl=problem.ordered,
        input_bytes=problem.input_bytes // strategy.microbatches,
    ).with_partitions(tuple(plan.counts for plan in proposal.pipelines), {})
    job = build_job(settings, placement, costs, speed_between=speed_between)
    limits = [problem.kind_of(number).memory_bytes for number in proposal.devices]
    job, _ = fitted_to_memory(settings, job, costs, placement, limits=limits)
    settings, _ = rounds_that_fit(settings, job, costs, placement, limits=limits)
    job, _ = with_rounds_of(settings, job, costs, placement)
    job, memories = with_graphs_that_fit(settings, job, costs, placement, limits=limits)
    job = with_low_rank_sizes(job, settings)
    return replace(job, seconds_by_worker=_seconds(problem, proposal)), placement, memories


def _seconds(problem: Problem, proposal: Proposal) -> dict[tuple[int, int], tuple[Seconds, ...]]:
    """Return (pipeline, worker) -> the micro-batch times of every stage on that worker's device."""

    @cache
    def stages(kind: int, counts: tuple[int, ...]) -> tuple[Seconds, ...]:
        blocks = problem.kinds[kind].costs[proposal.strategy.microbatches]
        return tuple(stage_seconds(blocks[first:end]) for first, end in stage_ranges(counts))

    return {
        (pipeline, worker): stages(problem.devices[number][1], plan.counts)
        for pipeline, plan in enumerate(proposal.pipelines)
        for worker, number in enumerate(plan.devices)
    }


def _progress(done: int, of: int) -> None:
    """Show a progress bar if stderr is a terminal."""
    if sys.stderr.isatty():
        bar = "#" * (20 * done // of)
        print(f"\rsimulating the best {of} [{bar:20}]", end="\n" if done == of else "", file=sys.stderr, flush=True)
