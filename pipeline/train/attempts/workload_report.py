"""Tell the launcher what its planner needs: the model's costs and, under --replan, each device's memory and speed."""

import json
import os
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from math import gcd

import torch

from pipeline.cluster.world import World
from pipeline.core.attempt import ALL_REDUCE_OPTIONS, WORKLOAD_OUTLINE, AllReduceOptions, current_attempt
from pipeline.core.config.base import FIT
from pipeline.core.io.records import LARGEST_COUNT
from pipeline.core.plugins import is_plugin
from pipeline.core.sections import Partitions
from pipeline.core.startup import startup_phase
from pipeline.errors import UserError, attempt
from pipeline.models.layered import LayeredModel
from pipeline.models.min_batch_size import has_batch_norm
from pipeline.models.profile_file import BlockCost, Conditions, Profile, ProfiledData
from pipeline.models.profiler import conditions_of, tied_size
from pipeline.models.replay.cut import CutModel
from pipeline.planning.links import CPU
from pipeline.planning.shares import BATCH_NORM_SAMPLES
from pipeline.replan.workload import DEVICE, WORKLOAD, DeviceReport, Layout, Workload
from pipeline.replicas.collectives import Collectives
from pipeline.schedules.config import ScheduleConfig
from pipeline.schedules.orders import schedule_of
from pipeline.settings import Settings
from pipeline.stage.rng import GENERATOR_LOCK
from pipeline.sync.registry import ASYNCHRONOUS
from pipeline.train.attempts.attempt_settings import check_options, reads_in_order
from pipeline.train.checks.precision import compute_dtype
from pipeline.train.choices.layout_costs import strategy_of
from pipeline.train.choices.microbatches import may_compare_samples, overhead_samples
from pipeline.train.choices.overlap import with_least_memory
from pipeline.train.emulated import emulated_block_costs, emulated_profile
from pipeline.train.plan import AMP, RunPlan, Task, microbatch_size, wanted_microbatch_size
from pipeline.train.profiling.benchmark import benchmark, free_memory
from pipeline.train.profiling.measure import quick_block_costs
from pipeline.train.profiling.memory_model import MemoryModel, device_memory, num_moments
from pipeline.train.profiling.profile_cache import ProfileCache
from pipeline.train.profiling.sync_memory import sync_footprint

FLUSHED = "1f1b"


def device_report(
    device: torch.device, workers_on_host: int, *, shared: bool = False, dtype: torch.dtype = torch.float32
) -> DeviceReport:
    """Measure a device's speed and memory. CPU workers, and workers that have `shared` a GPU, divide the memory."""
    on_gpu = device.type == "cuda"
    speed = benchmark(device, dtype)
    if on_gpu and not shared:
        return DeviceReport(device_memory(device), speed, on_gpu, free_memory(device))
    # The job's other workers hold an unknown part of this memory, so the free memory is not reported.
    return DeviceReport(device_memory(device) / workers_on_host, speed, on_gpu)


def report_workload(plan: RunPlan, memory: MemoryModel, collectives: Collectives, *, profile: ProfileCache) -> None:
    """Publish this rank's `DeviceReport`, and the job's `Workload` unless the launcher has it. All ranks call this.

    Without --replan, the leader publishes only an outline of the workload, by which the launcher judges stragglers.

    Raises:
        SystemExit: with status 0, if the launcher has started this attempt only to measure the model and the devices.
    """
    world = memory.world
    current = current_attempt(os.environ)
    control = world.control
    if control is None:
        return
    if collectives.is_leader and not collectives.is_elastic and world.num_pipelines > 1:
        options = AllReduceOptions(
            codec=plan.settings.all_reduce_codec,
            replans=current is not None,
            could_replan=_could_replan(plan.settings, memory.task, world),
            is_trainer=world.amp_source == "trainer",
        )
        control.publish(ALL_REDUCE_OPTIONS, json.dumps(options))
    if current is None:
        if collectives.is_leader and _could_replan(plan.settings, memory.task, world):
            control.publish(WORKLOAD_OUTLINE, outline_of(plan, profile=profile).to_json())
        return
    dtype = compute_dtype(memory.task.model.skeletons, plan.settings.amp)
    report = device_report(world.device, world.local_size, shared=world.shares_gpu, dtype=dtype)
    control.publish(DEVICE, report.to_json())
    if not current.partitions:
        describe = partial(workload_of, plan, memory, profile=profile, speed=report.speed)
        memory.ask_leader(collectives, lambda: control.publish(WORKLOAD, describe().to_json()))
    if current.only_measures:
        raise SystemExit(0)


def _could_replan(settings: Settings, task: Task, world: World) -> bool:
    """Return whether --replan would accept this job, and the job has several workers to move work between."""
    is_own_loop = task.train is None and world.amp_source != "trainer"
    if world.size == 1 or world.identity.threads or is_own_loop or reads_in_order(task):
        return False
    return not isinstance(attempt(lambda: check_options(settings)), UserError)


def outline_of(plan: RunPlan, *, profile: ProfileCache) -> Workload:
    """Describe the run without measuring anything: memory has no limit, and blocks that were not timed cost nothing."""
    settings = plan.settings
    blocks = sum(plan.counts)
    costs = emulated_profile(settings) if settings.emulates_profile else attempt(profile.read) or profile.quick
    if not isinstance(costs, Profile) or len(costs.costs) != blocks:
        untimed = tuple(BlockCost(str(number), 0.0, 0.0, 0, 0) for number in range(blocks))
        costs = Profile(Conditions("", microbatch_size(settings), "", CPU, ""), untimed)
    layout = _layout(plan, blocks)
    strategy = strategy_of(settings)
    return Workload(
        profile=replace(costs, devices=()),
        speed=0.0,
        layout=layout,
        memory_bytes=(LARGEST_COUNT,) * sum(layout.depths),
        strategy=replace(strategy, schedule=layout.schedule),
        samples=plan.batch.global_size if strategy.shared else settings.nominal_batch_size,
        first_pipelines=plan.pipelines,
        least_share=1,
        recompute=settings.recompute and settings.emulate is None,
        accumulate=settings.accumulate,
        bandwidth=settings.bandwidth or 0.0,
        activation_compression=settings.activation_compression,
    )


def _only_measures() -> bool:
    current = current_attempt(os.environ)
    return current is not None and current.only_measures


def workload_of(plan: RunPlan, memory: MemoryModel, *, profile: ProfileCache, speed: float) -> Workload:
    """Describe the run to the planner. The blocks are timed, unless choosing the partition has timed them already."""
    settings = plan.settings
    task = memory.task
    world = memory.world
    model, costs = _costs(settings, memory, profile)
    strategy = strategy_of(settings)
    optimizer = memory.optimizer(settings, replicas=2)
    microbatch_samples = microbatch_size(settings)
    layout = _layout(plan, len(model.blocks))
    on_gpu = world.device.type == "cuda"
    footprint = sync_footprint(with_least_memory(settings), 2, moments=num_moments(settings), on_gpu=on_gpu)
    workers_per_device = Counter(device.name for device in memory.devices)
    overhead = overhead_samples(model, world.device.type)
    needs_its_size = isinstance(model, CutModel) and model.recipe.needs_full_microbatch
    with GENERATOR_LOCK:
        normalises_batches = has_batch_norm(task.model)
    least_samples, least_share = least_sizes(
        settings,
        has_batch_norm=normalises_batches,
        keeps_size=needs_its_size,
        compares_samples=may_compare_samples(task),
        has_one_stage=max(layout.depths) == 1,
    )
    wanted = wanted_microbatch_size(settings, task)
    least_samples = max(least_samples, wanted)
    least_share = least_share and max(least_share, wanted)
    return Workload(
        profile=costs,
        speed=0.0 if task.emulated_timing else speed,
        layout=layout,
        memory_bytes=tuple(device.nbytes / workers_per_device[device.name] for device in memory.devices),
        fits=not _only_measures(),
        strategy=replace(strategy, schedule=layout.schedule, footprint=footprint),
        samples=plan.batch.global_size if strategy.shared else settings.nominal_batch_size,
        first_pipelines=len(settings.nominal_batch_sizes or layout.partitions),
        other_schedule=_other_schedule(settings, task),
        least_samples=least_samples,
        least_share=least_share,
        overhead=0.0 if task.emulated_timing else overhead / (overhead + microbatch_samples),
        moments=optimizer.state,
        scratch=optimizer.scratch,
        input_bytes=sum(tensor.numel() * tensor.element_size() for tensor in model.sample(1)),
        recompute=settings.recompute and not task.emulated_timing,
        accumulate=settings.accumulate,
        bandwidth=settings.bandwidth or 0.0,
        activation_compression=settings.activation_compression,
        min_replicas=settings.min_replicas if settings.elastic else 1,
    )


def least_sizes(
    settings: ScheduleConfig,
    *,
    has_batch_norm: bool,
    keeps_size: bool = False,
    compares_samples: bool = False,
    has_one_stage: bool = False,
) -> tuple[int, int]:
    """Return `Workload.least_samples` and `Workload.least_share` for a job that begins with these settings.

    Args:
        keeps_size: the model runs only on micro-batches of the size that it began with.
        compares_samples: the loss may depend on which samples share a micro-batch.
        has_one_stage: the job is data-parallel, so a pipeline's share of a batch is any number of samples.
    """
    schedule = schedule_of(settings.pipeline)
    is_data_parallel = has_one_stage and schedule.flushes
    if keeps_size or (compares_samples and schedule.splits_batches and not is_data_parallel):
        return microbatch_size(settings), 0
    floor = 1
    if has_batch_norm:
        batch_sizes = settings.batch_sizes or (settings.batch_size,)
        smallest_pass = min(size // settings.microbatches_of(pipeline) for pipeline, size in enumerate(batch_sizes))
        floor = min(BATCH_NORM_SAMPLES, smallest_pass)
    if schedule.splits_batches and (has_batch_norm or compares_samples):
        return microbatch_size(settings), floor
    return floor, floor


def _costs(settings: Settings, memory: MemoryModel, profile: ProfileCache) -> tuple[LayeredModel, Profile]:
    """Return the model, divided into blocks at every possible cut, and the costs of those blocks."""
    task = memory.task
    device = memory.world.device
    model = task.model
    if isinstance(model, CutModel) and not model.recipe.plan.is_traced:
        model = model.in_blocks() or model
    batch = settings.batch_size if task.emulated_timing else microbatch_size(settings)
    from_file = attempt(profile.read)
    known = None
    if not isinstance(from_file, UserError):  # a profile of another model is reported when the partition is chosen
        known = from_file or profile.quick
    if task.emulated_timing:
        costs = emulated_block_costs(settings, [block.name for block in model.blocks], parts=1)
    elif known is not None and len(known.costs) == len(model.blocks):
        costs = known.costs
        batch = known.conditions.batch
    else:
        with startup_phase("measuring the blocks, to plan other layouts"):
            measured = attempt(lambda: quick_block_costs(settings, replace(task, model=model), device))
        if isinstance(measured, UserError):
            raise UserError(f"--replan must profile the model's blocks, even with --partition: {measured}")
        costs = measured
    sizes = None
    if not memory.is_ample(settings) and isinstance(model, CutModel):
        sizes = memory.sizes(settings)
    if sizes is not None and len(sizes.blocks) == len(costs):  # use the memory of the longest samples
        costs = tuple(
            replace(cost, activation_bytes=size.activation_bytes, workspace_bytes=size.workspace_bytes)
            for cost, size in zip(costs, sizes.blocks, strict=True)
        )
    conditions = conditions_of(model, batch=batch, device=device, autocast=AMP[settings.amp])
    if settings.emulates_profile:  # use the emulated device and links, so that the planner cuts as start-up does
        known = emulated_profile(settings)
        conditions = replace(conditions, device=known.conditions.device)
    data = ProfiledData(("",) * len(conditions.shapes), tied=tied_size(model))
    return model, Profile(conditions, costs, links=known.links if known else (), data=data)


def _layout(plan: RunPlan, blocks: int) -> Layout:
    partitions = tuple(counts if sum(counts) == blocks else (blocks,) for counts in plan.partitions)
    return layout_of(plan.settings, partitions, plan.batch.sizes, max_microbatches=plan.batch.max_microbatches)


def layout_of(
    settings: Settings, partitions: Partitions, batch_sizes: Sequence[int], *, max_microbatches: int
) -> Layout:
    """Return a run's layout. A user's custom schedule is described as the most similar built-in schedule."""
    schedule = schedule_of(settings.pipeline)
    if not is_plugin(settings.pipeline):
        name = settings.pipeline
    elif schedule.delayed:
        name = "2bw"
    elif schedule.flushes:
        name = FLUSHED
    else:
        name = "pipedream"
    shares = [size // gcd(*batch_sizes) for size in batch_sizes]
    if schedule.splits_batches:
        shares = [max(1, round(max_microbatches * size / max(batch_sizes))) for size in batch_sizes]
    if settings.synchroniser in ASYNCHRONOUS:  # a pipeline's batch may be a multiple of --batch-size
        shares = [max(1, share * settings.nominal_batch_size // settings.batch_size) for share in shares]
    return Layout(partitions, tuple(shares), name, settings.num_stages_per_worker)


def _other_schedule(settings: Settings, task: Task) -> str:
    """Return `Workload.other_schedule`. A script's relaunch is told its schedule, which may be a checkpoint's."""
    if settings.task != FIT:
        return "" if settings.is_chosen("pipeline") else settings.pipeline
    return FLUSHED if task.chooses_schedule and settings.stages_per_worker is None else ""
