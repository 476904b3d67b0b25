"""Estimate a run's memory before it starts, and refuse one that cannot fit.

--dry-run prints the whole estimate: from a measured --profile, else from the shapes of all tensors. Training checks the
same estimate, but skips the slow tracing of shapes if a generous guess of the activations fits. An estimate from shapes
may be too high, so it refuses a run only beyond its error margin. --no-memory-check turns a refusal into a warning.

A CPU run that fits only without heap fragmentation (`cluster/malloc_tuning.py`) returns freed memory to the system, and
is slower.

The estimate omits parameter servers, start-up measurements, outputs kept for metrics, the extra neighbours of a star
topology's centre, and NCCL's own buffers.
Activations are sized on one device, so an older GPU that lacks that device's fused attention kernel may need more.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import torch

from pipeline.cluster.hardware.cpu_limits import host_memory
from pipeline.cluster.malloc_tuning import FRAGMENTATION_HEADROOM, give_back_freed_memory
from pipeline.cluster.world import World
from pipeline.core.io.formatting import human_bytes, numeric_table
from pipeline.core.log import STDOUT, get_logger
from pipeline.errors import UserError, attempt
from pipeline.models.profiler import tied_size
from pipeline.models.replay.cut import CutModel
from pipeline.placement import Place
from pipeline.settings import Settings
from pipeline.stage.memory_estimate import WorkerMemory
from pipeline.stage.optim.memory import OptimizerMemory
from pipeline.stage.rng import GENERATOR_LOCK
from pipeline.train.choices.layout_costs import uses_graphs
from pipeline.train.plan import RunPlan
from pipeline.train.profiling.memory_model import GENEROUS, MemoryModel, Sizes, device_memory
from pipeline.train.profiling.profile_cache import ProfileCache

logger = get_logger(__name__)

COLUMNS = ("weights", "versions", "optimiser", "gradients", "activations", "communication")
SHAPE_ESTIMATE_ERROR = 0.15  # an estimate from shapes may be too high by this fraction
REMEDY = (
    "use more stages (--placement auto puts one on each device), another --partition, more --microbatches, --recompute "
    "or a smaller --batch-size"
)


class KnownMemory(NamedTuple):
    """A worker's bytes of weights, and its estimated peak if the activations have been measured."""

    weights: int
    peak: int | None


def known_memory(plan: RunPlan, memory: MemoryModel, *, profile: ProfileCache) -> list[KnownMemory]:
    """Return what start-up has found out about each rank's memory; the model is not run."""
    settings = plan.settings
    sizes = attempt(lambda: _measured(profile))
    if not isinstance(sizes, Sizes):
        sizes = memory.sizes_if_measured(settings)
    if sizes is None:
        estimates = _estimate(plan, settings, memory, _weights(memory, settings), GENEROUS)
        known = [KnownMemory(worker.weights, None) for worker in estimates]
    else:
        estimates = _estimate(plan, settings, memory, sizes, graphs=uses_graphs(settings))
        known = [KnownMemory(worker.weights, worker.total) for worker in estimates]
    if plan.unequal:
        return known
    return known * plan.pipelines


def log_memory_estimate(plan: RunPlan, memory: MemoryModel, *, profile: ProfileCache, elsewhere: bool = False) -> None:
    """Log the memory table of --dry-run.

    Args:
        elsewhere: the job will run on other hosts, whose memory is unknown.

    Raises:
        UserError: the workers on this host need more than it has.
    """
    settings = plan.settings
    world = memory.world
    sizes = _measured(profile)
    basis = f"as measured in {settings.profile}"
    if sizes is None:
        sizes = memory.sizes(settings)
        basis = "estimated from tensor shapes"
    if sizes is None:
        sizes = _weights(memory, settings)
        basis = "without activations, which only heturun profile can measure for this model"
    estimates = _estimate(plan, plan.settings, memory, sizes)
    snapshots = snapshot_bytes(plan, memory, estimates)
    places = world.places if plan.unequal else ()
    shown = estimates
    if uses_graphs(settings):  # only the eager estimate can refuse a run
        shown = _estimate(plan, settings, memory, sizes, graphs=True)
        basis += ", with CUDA graphs"
    table = memory_table(shown, snapshots, places)
    logger.info(f"memory per stage, above that of an idle process, {basis}:\n{table}")
    if world.device.type == "cpu":
        logger.info(
            f"if the host has spare memory, workers may use up to {FRAGMENTATION_HEADROOM:g}x these amounts for speed"
        )
    if elsewhere:
        logger.info(
            f"this dry run cannot check whether {world.host} has enough memory; heturun plan can, given a profile"
        )
    else:
        check_fits(estimates, world, refuses=not settings.no_memory_check)


def check_memory(plan: RunPlan, memory: MemoryModel, *, profile: ProfileCache) -> None:
    """Raise `UserError` if the run is known not to fit in memory; warn if that is only likely."""
    settings = plan.settings
    world = memory.world
    sizes = attempt(lambda: _measured(profile))
    if settings.batch_sizes:
        local = settings.of_pipeline(world.pipeline)
        # The profile was measured on the largest batch's micro-batches; this pipeline's may have another size.
        is_profiled = local.batch_size * settings.num_microbatches == settings.batch_size * local.num_microbatches
        if not is_profiled:
            sizes = None
        settings = local
    if sizes is None or isinstance(sizes, UserError):  # a mismatched profile is reported elsewhere
        estimates = _check_unmeasured(plan, settings, memory)
    else:
        estimates = _estimate(plan, plan.settings, memory, sizes)
        check_fits(estimates, world, refuses=not settings.no_memory_check)
    if not _is_scarce(estimates, world):
        return
    gives_back = give_back_freed_memory()
    if gives_back and world.places[world.rank] == _local_workers(world)[0]:  # one warning per host
        needed = human_bytes(_host_total(estimates, world), binary=True)
        available = human_bytes(host_memory(), binary=True)
        logger.warning(
            f"memory is tight on {world.host}: workers need about {needed} of the {available} available, so they "
            f"return freed memory to the system, which can halve their speed; to reduce memory use, {REMEDY}",
            extra=STDOUT,
        )


def _estimate(
    plan: RunPlan,
    settings: Settings,
    memory: MemoryModel,
    sizes: Sizes,
    optimizer: OptimizerMemory | None = None,
    *,
    graphs: bool = False,
) -> list[WorkerMemory]:
    """Return the memory of every rank, or only of one pipeline's workers if all pipelines are equal."""
    if not plan.unequal:
        return memory.estimate(settings, plan.spec, plan.counts, sizes, optimizer, graphs=graphs)
    estimates = []
    for pipeline, counts in enumerate(plan.unequal):
        estimates += memory.estimate(settings, plan.spec_of(pipeline), counts, sizes, optimizer, graphs=graphs)
    return estimates


def _check_unmeasured(plan: RunPlan, settings: Settings, memory: MemoryModel) -> list[WorkerMemory]:
    """Check a run without a profile, and return an estimate that is only as precise as the decision needs.

    Shapes give the activations that plain CPU kernels store; GPU kernels and the compiler may store far fewer, as in
    attention.

    Args:
        settings: the settings with the batch size of this rank's pipeline.
    """
    world = memory.world
    estimate = partial(_estimate, plan, settings, memory)
    for optimizer in (GENEROUS, None):  # with None the optimiser is measured, which takes longer
        at_most = estimate(memory.guess(settings), optimizer)
        if not _shortage(at_most, world) and not _is_scarce(at_most, world):
            return at_most
    at_least = estimate(_weights(memory, settings))
    check_fits(at_least, world, refuses=not settings.no_memory_check)
    if _shortage(at_least, world) and settings.no_memory_check:  # `check_fits` has warned already
        return at_least
    sizes = memory.sizes(settings)
    if sizes is None:
        return at_least
    estimates = estimate(sizes)
    shortage = _shortage(estimates, world, error=SHAPE_ESTIMATE_ERROR)
    if shortage:
        is_sure = world.device.type == "cpu" and not settings.compile
        _report(shortage, "estimated from tensor shapes, ", refuses=is_sure and not settings.no_memory_check)
    return estimates


def _weights(memory: MemoryModel, settings: Settings) -> Sizes:
    blocks, tied = memory.guess(settings)
    return Sizes([replace(cost, activation_bytes=None) for cost in blocks], tied)


def _is_scarce(found: Sequence[WorkerMemory], world: World) -> bool:
    """Return whether this host's CPU workers lack the headroom for keeping freed memory."""
    return world.device.type == "cpu" and FRAGMENTATION_HEADROOM * _host_total(found, world) > host_memory()


def _local_workers(world: World) -> list[Place]:
    return [place for place in world.places if place.host == world.places[world.rank].host]


def _host_total(found: Sequence[WorkerMemory], world: World) -> int:
    """Return the bytes that this host's workers need, given the result of `_estimate`."""
    ranks = [world.rank_of(place.pipeline, place.stage) for place in _local_workers(world)]
    return sum(found[rank % len(found)].total for rank in ranks)


def _measured(profile: ProfileCache) -> Sizes | None:
    """Return the sizes in --profile, if they include the activations."""
    costs = profile.costs()
    if not costs or any(cost.activation_bytes is None for cost in costs):
        return None
    with GENERATOR_LOCK:  # building blocks to inspect them draws random numbers
        return Sizes(costs, tied_size(profile.model))


def snapshot_bytes(plan: RunPlan, memory: MemoryModel, found: Sequence[WorkerMemory]) -> list[int]:
    """Return the bytes of each CPU worker's state copy for background checkpoints; [] if no copies are made.

    A job does not need that memory: without room for the copy, it waits for the write.
    """
    from pipeline.checkpointing.background import MEMORY_SHARE  # slow to import

    settings = plan.settings
    world = memory.world
    model = memory.task.model
    if not settings.saves_state or world.device.type != "cpu":
        return []
    has_source = settings.init or (isinstance(model, CutModel) and model.recipe.stored)
    by_reference = has_source and not settings.self_contained
    copies = memory.optimizer(settings).state
    if by_reference:  # only the trained weights are saved; count them as one more copy of optimiser state
        copies += 1
    workers = _estimate(plan, plan.settings, memory, _weights(memory, settings), OptimizerMemory(copies))
    if by_reference:
        sizes = [worker.optimiser for worker in workers]
    else:
        sizes = [worker.optimiser + worker.weights for worker in workers]
    free_bytes = host_memory() - _host_total(found, world)
    return sizes if sum(sizes) <= MEMORY_SHARE * free_bytes else []


def memory_table(found: Sequence[WorkerMemory], snapshots: Sequence[int] = (), places: Sequence[Place] = ()) -> str:
    """Format a table with a column per use and a row per worker: one pipeline's workers, or all those at `places`."""
    if places:
        header = ["stage/pipeline", *COLUMNS]
        names = [f"{place.stage}/{place.pipeline}" for place in places]
    else:
        header = ["stage", *COLUMNS]
        names = [str(worker) for worker in range(len(found))]
    if snapshots:
        header.append("checkpoint")
    header.append("total")

    rows = [tuple(header)]
    for worker, memory in enumerate(found):
        sizes = [getattr(memory, name) for name in COLUMNS]
        if worker < len(snapshots):
            sizes.append(snapshots[worker])
        sizes.append(sum(sizes))
        cells = [human_bytes(size, binary=True) for size in sizes]
        rows.append((names[worker], *cells))
    return numeric_table(rows)


def check_fits(found: Sequence[WorkerMemory], world: World, *, refuses: bool = True) -> None:
    """Raise `UserError` if this host's workers need more memory than it has, or this worker more than its GPU.

    A GPU worker keeps some communication buffers in host memory, so it only gets a warning if it fits without them.
    """
    shortage = _shortage(found, world)
    if not shortage:
        return
    if world.device.type == "cuda":
        without_buffers = [replace(worker, communication=0) for worker in found]
        if not _shortage(without_buffers, world):
            _report(shortage, "with its communication buffers ", refuses=False)
            return
    _report(shortage, "", refuses=refuses)


def _report(shortage: str, condition: str, *, refuses: bool) -> None:
    if refuses:
        raise UserError(f"{shortage}; pass --no-memory-check to start anyway")
    logger.warning(f"memory may run out: {condition}{shortage}", extra=STDOUT)


def _shortage(found: Sequence[WorkerMemory], world: World, *, error: float = 0.0) -> str:
    """Return an error message if the need exceeds the memory by more than the fraction `error`, else ""."""
    if world.device.type == "cuda":
        needed = found[world.rank % len(found)].total
        available = device_memory(world.device)
        who_needs = f"stage {world.stage} needs"
        device_name = f"{torch.cuda.get_device_name(world.device)} of {world.host}"
    else:
        needed = _host_total(found, world)
        available = host_memory()
        workers = len(_local_workers(world))
        who_needs = "1 worker needs" if workers == 1 else f"{workers} workers need"
        device_name = world.host
    if needed <= available * (1 + error):
        return ""
    needed_text = human_bytes(needed, binary=True)
    available_text = human_bytes(available, binary=True)
    return f"{who_needs} about {needed_text} of memory, but {device_name} has {available_text}; {REMEDY}"
