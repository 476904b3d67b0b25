"""Log at start-up which options the cost model predicts to make a run much faster. None of them is applied."""

from collections.abc import Callable, Sequence
from dataclasses import replace

import torch
from torch.optim import Optimizer

from pipeline.cluster.world import World
from pipeline.core.log import get_logger
from pipeline.errors import UserError, attempt
from pipeline.models.profile_file import DeviceCosts, Profile, TiedSize
from pipeline.models.profiler import tied_size
from pipeline.placement import Placement
from pipeline.planning.balance import MAX_LOAD
from pipeline.planning.device_types import resized
from pipeline.planning.problem import SHORTEST_S
from pipeline.settings import Settings
from pipeline.stage.rng import GENERATOR_LOCK
from pipeline.train.checks.precision import AMP_SPELLINGS, compute_dtype, lacks_bfloat16
from pipeline.train.choices.graphs import why_not_possible, why_unknown
from pipeline.train.choices.layout_costs import layout_costs
from pipeline.train.choices.overlap import decide_extrapolation, with_overlap
from pipeline.train.choices.partitioning import balance, costs_of_ranks, measured_profile
from pipeline.train.plan import RunPlan
from pipeline.train.profiling.benchmark import benchmark
from pipeline.train.profiling.memory_model import MemoryModel
from pipeline.train.profiling.profile_cache import ProfileCache

logger = get_logger(__name__)

WORTH_SAYING = 1.2  # smallest predicted speed-up that is logged
WORTH_BLOCKING = 1.01  # smallest predicted gain in progress that is logged; a smaller gain rounds to nothing
LONG_RUN_UPDATES = 1000  # a run of at least this length is worth a few seconds of measuring
MAX_MIXED_SPEED = 2.0  # largest speed-up over float32; memory-bound layers gain no more from half the bytes
Gains = dict[str, float]  # an option as it is typed -> its predicted speed-up


def log_speed_advice(plan: RunPlan, memory: MemoryModel, *, profile: ProfileCache) -> None:
    """Log the options that are predicted to do better. Only long runs on GPUs measure anything for this advice."""
    gains = attempt(lambda: _gains_of_run(plan, memory, profile))
    if not isinstance(gains, UserError) and (line := describe_gains(gains)):  # training needs no costs
        logger.info(line)
    gain = attempt(lambda: _blocking_gain_of_run(plan, memory, profile))
    if not isinstance(gain, UserError) and gain > WORTH_BLOCKING:
        logger.info(
            f"unless its pipelines stall, this run is predicted to converge {gain - 1:.0%} faster with "
            "--no-overlap-sync: its averaging rounds are short, and overlapping them lowers sample efficiency"
        )


def is_long(plan: RunPlan) -> bool:
    return plan.step_schedule is not None and plan.step_schedule.total_updates >= LONG_RUN_UPDATES


def _repays_measuring(plan: RunPlan, world: World) -> bool:
    return world.device.type == "cuda" and is_long(plan) and plan.settings.emulate is None


def costs_of_plan(plan: RunPlan, memory: MemoryModel, profile: ProfileCache) -> Profile | None:
    """Return the block costs of equal pipelines, if they are known or the run is long enough to repay measuring."""
    settings = plan.settings
    has_costs = settings.emulates_profile or profile.quick is not None or isinstance(attempt(profile.read), Profile)
    if plan.unequal or not (has_costs or _repays_measuring(plan, memory.world)):
        return None
    measured = measured_profile(settings, memory.task, memory.world, profile)
    if len(measured.costs) != sum(plan.counts):  # the profile has whole levels as blocks
        return None
    return measured


def _gains_of_run(plan: RunPlan, memory: MemoryModel, profile: ProfileCache) -> Gains:
    settings = plan.settings
    world = memory.world
    measured = costs_of_plan(plan, memory, profile)
    if measured is None:
        return {}
    with GENERATOR_LOCK:
        tied = tied_size(profile.model)
    best_counts = plan.counts
    if not profile.tables:  # else the partition is already balanced
        _, best_counts = balance(settings, memory, profile=profile)

    def fits(candidate: Settings) -> bool:
        if settings.emulates_profile or memory.is_ample(candidate):
            return True
        return (memory.load(candidate, plan.counts) or 1.0) <= MAX_LOAD

    return predicted_gains(
        settings,
        world.placement,
        measured,
        counts=plan.counts,
        best_counts=best_counts,
        tied=tied,
        by_rank=costs_of_ranks(settings, measured, world, profile),
        mixed=_mixed_precision(settings, memory) if _repays_measuring(plan, world) else None,
        fits=fits,
        may_capture=_may_advise_graphs(plan, memory),
        has_post_hook=memory.optimizer_has_post_hook(settings),
        optimizer=None if memory.task.optimizer is None else memory.task.optimizer.optimizer,
    )


def _may_advise_graphs(plan: RunPlan, memory: MemoryModel) -> bool:
    """Return whether a run that has not been told about CUDA graphs could use them."""
    settings = plan.settings
    if settings.is_chosen("cuda_graphs") or why_not_possible(settings, memory) or why_unknown(settings, memory.task):
        return False
    return memory.is_ample(settings) or (memory.load(settings, plan.counts, graphs=True) or 1.0) <= MAX_LOAD


def _blocking_gain_of_run(plan: RunPlan, memory: MemoryModel, profile: ProfileCache) -> float:
    settings = plan.settings
    world = memory.world
    has_overlapped_rounds = settings.synchroniser == "preduce" and settings.overlap_sync and plan.pipelines > 1
    if not has_overlapped_rounds or settings.hetero:  # the cost model knows no injected slowdowns
        return 1.0
    measured = costs_of_plan(plan, memory, profile)
    if measured is None:
        return 1.0
    with GENERATOR_LOCK:
        tied = tied_size(profile.model)
    by_rank = costs_of_ranks(settings, measured, world, profile)
    return blocking_gain(settings, world.placement, measured, counts=plan.counts, tied=tied, by_rank=by_rank)


def blocking_gain(
    settings: Settings,
    placement: Placement,
    profile: Profile,
    *,
    counts: Sequence[int],
    tied: Sequence[TiedSize],
    by_rank: Sequence[DeviceCosts],
) -> float:
    """Return partial reduce's progress with blocking rounds, relative to overlapped rounds; 1 if unknown."""
    progress = {}
    for overlaps in (False, True):
        costs = layout_costs(with_overlap(settings, overlaps=overlaps), placement, profile, tied, by_rank)
        efficiency = costs.efficiency(counts)
        if not efficiency.is_measured:
            return 1.0
        progress[overlaps] = efficiency.value / max(costs.batch_s(counts), SHORTEST_S)
    return progress[False] / progress[True]


def _mixed_precision(settings: Settings, memory: MemoryModel) -> tuple[str, float] | None:
    """Return this GPU's option for mixed precision and its matrix products' speed-up, if the run uses float32."""
    device = memory.world.device
    with GENERATOR_LOCK:
        if compute_dtype(memory.task.model.skeletons, settings.amp) is not torch.float32:
            return None
    name = "bf16"
    dtype = torch.bfloat16
    if lacks_bfloat16(device):
        if not settings.supports_float16:
            return None
        name = "fp16"
        dtype = torch.float16
    speed = benchmark(device, dtype) / benchmark(device, torch.float32)
    return AMP_SPELLINGS[memory.world.amp_source].format(name), speed


def predicted_gains(
    settings: Settings,
    placement: Placement,
    profile: Profile,
    *,
    counts: Sequence[int],
    best_counts: Sequence[int],
    tied: Sequence[TiedSize],
    by_rank: Sequence[DeviceCosts],
    mixed: tuple[str, float] | None = None,
    fits: Callable[[Settings], bool] = lambda candidate: True,
    may_capture: bool = False,
    has_post_hook: bool = False,
    optimizer: Optimizer | None = None,
) -> Gains:
    """Return the speed-up of each option that the run could add, taken alone.

    Args:
        counts, best_counts: the run's partition, and the balanced partition.
        mixed: the option for mixed precision, and how many times as fast it multiplies matrices.
        fits: whether the run's memory suffices under other settings.
        may_capture: whether the run could replay CUDA graphs.
        has_post_hook, optimizer: as for `decide_extrapolation`.
    """

    def batch_s(candidate: Settings, partition: Sequence[int], devices: Sequence[DeviceCosts] = by_rank) -> float:
        return layout_costs(candidate, placement, profile, tied, devices).batch_s(partition)

    seconds = {}
    may_overlap = decide_extrapolation(
        settings, {}, has_post_hook=has_post_hook, optimizer=optimizer
    ).may_advise_overlap
    if settings.synchroniser == "preduce" and not settings.overlap_sync and may_overlap:
        overlapped = with_overlap(settings, overlaps=True)
        if fits(overlapped):
            seconds["--overlap-sync"] = batch_s(overlapped, counts)
    seconds[f"--partition {','.join(map(str, best_counts))}"] = batch_s(settings, best_counts)
    if settings.pipeline == "pipedream" and not (settings.extra_in_flight or settings.in_flight) and len(counts) > 1:
        deeper = replace(settings, extra_in_flight=len(counts) - 1)
        if fits(deeper):
            seconds[f"--extra-in-flight {deeper.extra_in_flight}"] = batch_s(deeper, counts)
    if may_capture:
        seconds["--cuda-graphs on"] = batch_s(replace(settings, cuda_graphs="on"), counts)
    if mixed is not None:
        option, speed = mixed
        in_half = {device: _in_half_precision(device, min(speed, MAX_MIXED_SPEED)) for device in set(by_rank)}
        seconds[option] = batch_s(settings, counts, [in_half[device] for device in by_rank])
    current_s = batch_s(settings, counts)
    return {option: current_s / candidate_s for option, candidate_s in seconds.items() if candidate_s > 0}


def _in_half_precision(device: DeviceCosts, speed: float) -> DeviceCosts:
    """Return the costs with activations of half the size, and passes that are `speed` times as fast."""
    halved = resized(device.costs, 0.5)
    costs = tuple(
        replace(half, forward_s=full.forward_s / speed, backward_s=full.backward_s / speed)
        for half, full in zip(halved, device.costs, strict=True)
    )
    return replace(device, costs=costs)


def describe_gains(gains: Gains) -> str:
    """Return the line that names the worthwhile options, the best first; "" if there are none.

    >>> describe_gains({"--amp bf16": 1.1, "--overlap-sync": 1.84})
    'this run is predicted to be faster with --overlap-sync (1.8 times)'
    """
    options = sorted(gains, key=gains.__getitem__, reverse=True)
    parts = [f"{option} ({gains[option]:.1f} times)" for option in options if gains[option] > WORTH_SAYING]
    if not parts:
        return ""
    return f"this run is predicted to be faster with {' or '.join(parts)}"
