"""Decide how many blocks each stage gets: as given, by the model's preset, or balanced by measured costs."""

import os
from collections.abc import Sequence
from functools import cache, partial
from itertools import pairwise
from pathlib import Path

from pipeline.checkpointing.resume import ResumeState, checkpoint_partition
from pipeline.checkpointing.store import check_empty
from pipeline.cluster.world import World
from pipeline.core.extra_arguments import TRIAL_PROFILES
from pipeline.core.log import get_logger, muted
from pipeline.core.sections import Partitions, partition_of
from pipeline.core.startup import startup_phase
from pipeline.errors import UserError, attempt
from pipeline.models.layered import LayeredModel
from pipeline.models.partition import choose_partition, even_partition, given_blocks, needs_profile, stage_ranges
from pipeline.models.profile_file import DeviceCosts, Profile, profile_of, save_profile
from pipeline.models.profiler import conditions_of, tied_size
from pipeline.models.replay.cut import CutModel
from pipeline.placement import Placement
from pipeline.planning.balance import LayoutCosts
from pipeline.planning.links import describe_guessed_links
from pipeline.replicas.collectives import Collectives
from pipeline.schedules.config import stored_microbatches
from pipeline.settings import Settings
from pipeline.train.checks.output_paths import Output, check_outputs_writable, rank_outputs
from pipeline.train.checks.unequal import allows_unequal
from pipeline.train.choices.layout_costs import layout_costs, own_partitions
from pipeline.train.emulated import emulated_profile
from pipeline.train.plan import AMP, Task, microbatch_size, plan_run
from pipeline.train.profiling.measure import device_costs, quick_block_costs
from pipeline.train.profiling.memory_model import MemoryModel, Sizes, separate_pipelines
from pipeline.train.profiling.profile_cache import ProfileCache
from pipeline.train.profiling.trial_profile import shared_profile

logger = get_logger(__name__, rank_zero_only=True)

MEASURING = "measuring the blocks, to balance the stages"
BALANCED_BY = (  # the settings on which a balanced partition depends
    "partition",
    "profile",
    "bandwidth",
    "activation_compression",
    "pipeline",
    "microbatches",
    "accumulate",
    "recompute",
    "extra_in_flight",
    "in_flight",
)


def resolve_partitions(
    settings: Settings,
    task: Task,
    collectives: Collectives,
    *,
    profile: ProfileCache,
    memory: MemoryModel,
    resume: ResumeState | None = None,
) -> Partitions:
    """Return each pipeline's blocks per stage, the same on all ranks. If costs are needed, the leader measures them.

    Raises:
        UserError: on all ranks, if the leader finds that the run cannot start.
    """
    world = collectives.world
    choose = partial(choose_partitions, settings, task, world, profile=profile, memory=memory, resume=resume)
    pipelines = separate_pipelines(settings, world)
    is_static = all(static_partition(settings, task, world, pipeline) for pipeline in pipelines)
    # Ranks may differ in their devices, and in the checkpoints that they see.
    may_leave_reference = resume is not None or may_use_gpus(settings, world.placement)
    has_reference = any(_defaults_to_reference(settings, task, world, pipeline) for pipeline in pipelines)
    if is_static and not (has_reference and may_leave_reference):
        return choose()

    def check_and_choose() -> Partitions:
        check_before_measuring(settings, task, collectives)
        return choose()

    profile.devices.gather(collectives)
    partitions = memory.ask_leader(collectives, check_and_choose)
    return tuple(tuple(counts) for counts in partitions)  # JSON has turned the tuples into lists


def choose_partitions(
    settings: Settings,
    task: Task,
    world: World,
    *,
    profile: ProfileCache,
    memory: MemoryModel,
    resume: ResumeState | None = None,
) -> Partitions:
    """Return each pipeline's blocks per stage, without asking other ranks."""
    pipelines = separate_pipelines(settings, world)
    may_differ = None in pipelines and _may_get_own_partitions(settings, task, world)
    if may_differ:
        resumed = _resumed_own_partitions(settings, task, world, resume)
        if resumed is not None:
            return resumed
    partitions = []
    for pipeline in pipelines:
        counts = static_partition(settings, task, world, pipeline)
        if counts and _defaults_to_reference(settings, task, world, pipeline):
            resumed_counts = resumed_partition(settings, task, world, pipeline, resume=resume)
            if resumed_counts is not None:
                counts = resumed_counts
            elif world.device.type == "cuda":
                counts = None
        if not counts:
            counts = balanced_partition(
                settings, task, world, profile=profile, memory=memory, pipeline=pipeline, resume=resume
            )
        partitions.append(counts)
    if may_differ and profile.tables:  # the common partition has just been measured
        by_cards = _partitions_by_cards(settings, memory, profile)
        if by_cards is not None:
            return by_cards
    if len(partitions) == 1:  # all pipelines share one partition
        partitions *= world.num_pipelines
    return tuple(partitions)


def _may_get_own_partitions(settings: Settings, task: Task, world: World) -> bool:
    """Return whether equally deep pipelines may be cut differently; a typed partition applies to all pipelines."""
    if world.num_pipelines == 1 or world.num_stages == 1 or world.identity.threads or not allows_unequal(settings):
        return False
    return static_partition(settings, task, world) is None or _defaults_to_reference(settings, task, world, None)


def _resumed_own_partitions(
    settings: Settings, task: Task, world: World, resume: ResumeState | None
) -> Partitions | None:
    """Return the checkpoint's partitions, if they differ between the pipelines and every pipeline can keep its own."""
    partitions = []
    for pipeline in range(world.num_pipelines):
        counts = resumed_partition(settings, task, world, pipeline, resume=resume)
        if counts is None:
            return None
        partitions.append(counts)
    if len(set(partitions)) == 1:
        return None
    logger.info("the partitions come from the checkpoint")
    return tuple(partitions)


def _partitions_by_cards(settings: Settings, memory: MemoryModel, profile: ProfileCache) -> Partitions | None:
    """Return the result of `own_partitions`; if there is one, its tables replace the common partition's table."""
    world = memory.world
    measured = measured_profile(settings, memory.task, world, profile)
    balance_of = cache(lambda pipeline: balance(settings, memory, profile=profile, pipeline=pipeline))
    partitions = own_partitions(
        settings, world.placement, costs_of_ranks(settings, measured, world, profile), balance_of
    )
    if partitions is None:
        return None
    logger.info("the pipelines have different GPU models, so each gets its own partition")
    profile.tables.clear()
    for pipeline in range(world.num_pipelines):
        profile.tables.append(_table(settings, measured, *balance_of(pipeline), pipeline=pipeline))
    return tuple(_converted(counts, profile.model, memory.task) for counts in partitions)


def may_use_gpus(settings: Settings, placement: Placement) -> bool:
    if placement.is_shape:
        return settings.device != "cpu"
    return any(worker.device.kind == "gpu" for worker in placement.workers())


def _defaults_to_reference(settings: Settings, task: Task, world: World, pipeline: int | None) -> bool:
    """Return whether a pipeline of several stages has SDPipe's partition only because the user gave none."""
    depths = world.placement.depths
    if partition_of(settings.partition, depths, pipeline or 0) is not None or settings.emulate is not None:
        return False
    stages = depths[pipeline or 0] * settings.num_stages_per_worker
    return stages > 1 and static_partition(settings, task, world, pipeline) is not None


def static_partition(
    settings: Settings, task: Task, world: World, pipeline: int | None = None
) -> tuple[int, ...] | None:
    """Return the blocks per stage of one pipeline, or of all equal pipelines; None if that needs a measurement."""
    rows = world.placement.rows_of(pipeline or 0)
    per_worker = settings.num_stages_per_worker
    spec = partition_of(settings.partition, world.placement.depths, pipeline or 0)
    if isinstance(task.model, CutModel) and not task.model.recipe.plan.is_traced:
        return (1,)
    try:
        model = _counted_model(task.model, given_blocks(spec))
        if needs_profile(model, spec, rows, stages_per_worker=per_worker):
            if settings.emulate_blocks is None or settings.emulates_profile:
                return None
            # Emulated blocks are equal, and their times cannot be measured.
            return even_partition(len(model.blocks), len(rows) * per_worker)
        counts = choose_partition(model, spec, rows, stages_per_worker=per_worker)
        return _converted(counts, model, task)
    except UserError as error:
        if pipeline is None:
            raise
        raise UserError(f"pipeline {pipeline}: {error}") from None


def _counted_model(model: LayeredModel, blocks: int | None) -> LayeredModel:
    """Return the model whose blocks a partition counts: `model`, or a variant with each level of layers as a block."""
    if isinstance(model, CutModel) and blocks is not None and blocks != len(model.blocks):
        coarse = model.with_whole_levels()
        if coarse is not None and len(coarse.blocks) == blocks:
            return coarse
    return model


def _converted(counts: Sequence[int], counted: LayeredModel, task: Task) -> tuple[int, ...]:
    """Convert a partition of the blocks of `counted` into a partition of the task's blocks, with the same cuts."""
    if len(counted.blocks) == len(task.model.blocks):
        return tuple(counts)
    names = [f"{block.name}." for block in task.model.blocks]
    starts = [0]
    for start, _ in stage_ranges(counts)[1:]:
        level = f"{counted.blocks[start].name}."
        blocks_of_level = [index for index, name in enumerate(names) if name.startswith(level)]
        if blocks_of_level:
            starts.append(blocks_of_level[0])
        else:
            starts.append(starts[-1] + 1)
    return tuple(stop - start for start, stop in pairwise((*starts, len(names))))


def balanced_partition(
    settings: Settings,
    task: Task,
    world: World,
    *,
    profile: ProfileCache,
    memory: MemoryModel,
    pipeline: int | None = None,
    resume: ResumeState | None = None,
) -> tuple[int, ...]:
    """Balance the stages by --profile, which is written if it is missing, or by a quick measurement.

    A resumed run keeps its checkpoint's partition, on which the results of asynchronous schedules depend.

    Args:
        profile: receives the tables of the blocks and stages.
        pipeline: the pipeline to balance, if each has a partition of its own.
    """
    _write_missing_profile(settings, task, world, profile)
    whose = "" if pipeline is None else f" of pipeline {pipeline}"
    resumed_counts = resumed_partition(settings, task, world, pipeline, resume=resume)
    if resumed_counts is not None:
        logger.info(f"the partition{whose} comes from the checkpoint")
        return resumed_counts
    costs, counts = balance(settings, memory, profile=profile, pipeline=pipeline)
    measured = measured_profile(settings, task, world, profile)
    profile.tables.append(_table(settings, measured, costs, counts, pipeline=pipeline))
    return _converted(counts, profile.model, task)


def _table(
    settings: Settings, measured: Profile, costs: LayoutCosts, counts: Sequence[int], *, pipeline: int | None
) -> str:
    heading = "" if pipeline is None else f"the stages of pipeline {pipeline}:\n"
    guess = describe_guessed_links(measured, settings.bandwidth)
    return heading + costs.table(counts) + (f"\n{guess}" if guess else "")


def balance(
    settings: Settings, memory: MemoryModel, *, profile: ProfileCache, pipeline: int | None = None
) -> tuple[LayoutCosts, tuple[int, ...]]:
    """Return the layout's costs and the best partition of the profile's blocks. The blocks are measured only once."""
    task = memory.task
    world = memory.world
    _write_missing_profile(settings, task, world, profile)
    measured = measured_profile(settings, task, world, profile)
    sizes = Sizes(measured.costs, tied_size(profile.model))
    by_rank = costs_of_ranks(settings, measured, world, profile)
    costs = layout_costs(settings, world.placement, measured, sizes.tied, by_rank, pipeline=pipeline)
    if settings.emulates_profile or memory.is_ample(settings):
        return costs, costs.balanced()

    def load(counts: Sequence[int]) -> float:
        return memory.load(settings, _converted(counts, profile.model, task), pipeline) or 0.0

    return costs, costs.balanced(memory.stage_loads(settings, sizes, pipeline), load)


def measured_profile(settings: Settings, task: Task, world: World, profile: ProfileCache) -> Profile:
    """Return the costs of the blocks: as emulated, from --profile, or from a quick measurement that is made once."""
    if settings.emulates_profile:
        return emulated_profile(settings)
    measured = profile.read() or profile.quick
    if measured is None:
        measured = _quick_profile(settings, task, world, profile)
        profile.quick = measured
    return measured


def costs_of_ranks(settings: Settings, measured: Profile, world: World, profile: ProfileCache) -> list[DeviceCosts]:
    """Return the costs on each rank's device; emulated devices are identical."""
    if settings.emulates_profile:
        return [measured.all_devices[0]] * world.size
    return profile.devices.costs_by_rank(measured, world)


def _write_missing_profile(settings: Settings, task: Task, world: World, profile: ProfileCache) -> None:
    if profile.path is not None and profile.read() is None:
        check_outputs_writable([Output("profile", profile.path, "whole file")], rank=world.rank, host=world.host)
        with startup_phase(MEASURING):
            measured = device_costs(settings, task, world.device, world.host)
        save_profile(profile.path, profile_of(profile.devices.for_all_kinds(measured)))


def _quick_profile(settings: Settings, task: Task, world: World, profile: ProfileCache) -> Profile:
    batch = microbatch_size(settings)
    autocast = AMP[settings.amp]
    conditions = conditions_of(task.model, batch=batch, device=world.device, autocast=autocast)
    shared_in = os.environ.get(TRIAL_PROFILES)

    def measure() -> Profile:
        with startup_phase(MEASURING):
            return Profile(conditions, quick_block_costs(settings, task, world.device, is_shared=bool(shared_in)))

    if shared_in:
        return shared_profile(Path(shared_in), conditions, settings, profile, measure)
    return measure()


def resumed_partition(
    settings: Settings, task: Task, world: World, pipeline: int | None = None, *, resume: ResumeState | None
) -> tuple[int, ...] | None:
    """Return the partition of the checkpoint to resume, if it was balanced for as many stages and the same options.

    Args:
        resume: the checkpoint that the ranks have agreed on. A dry run has none, and takes the newest of --resume.
    """
    directory = settings.resume_directory if resume is None else resume.folder
    if directory is None:
        return None
    stored = attempt(lambda: checkpoint_partition(directory, pipeline))
    if isinstance(stored, UserError):  # resuming reports the error
        return None
    counts, old_settings = stored
    new_settings = settings.to_values()
    # Compare the numbers of micro-batches in effect, whether they were given or not.
    old_settings = old_settings | {"microbatches": stored_microbatches(old_settings)}
    new_settings = new_settings | {"microbatches": stored_microbatches(new_settings)}
    if len(counts) != world.placement.depths[pipeline or 0] * settings.num_stages_per_worker:
        return None
    model = _counted_model(task.model, sum(counts))
    if sum(counts) != len(model.blocks):
        return None
    if any(old_settings.get(name) != new_settings[name] for name in BALANCED_BY):
        return None
    return _converted(counts, model, task)


def check_before_measuring(settings: Settings, task: Task, collectives: Collectives) -> None:
    """Raise the errors that do not depend on the partition first, since measuring may take minutes."""
    world = collectives.world
    counts = even_partition(len(task.model.blocks), world.num_stages * settings.num_stages_per_worker)
    with muted():
        plan = plan_run(settings, task, counts, pipelines=world.num_pipelines, elastic=collectives.is_elastic)
    outputs = rank_outputs(settings, pipeline=world.pipeline, stage=world.stage, last_worker=plan.spec.last_worker)
    check_outputs_writable(outputs, rank=world.rank, host=world.host)
    if settings.checkpoint is not None and settings.resume_directory is None:
        check_empty(Path(settings.checkpoint))
