"""Estimate a run's memory before it starts, and refuse one that cannot fit.

--dry-run prints the whole estimate: from a measured --profile, else from the shapes of all tensors. Training checks the
same, but tracing shapes takes seconds, so it is skipped if a generous guess of the activations fits. Shapes may
overestimate, so they refuse a run only beyond their error.

A CPU run that fits only without heap fragmentation (`cluster/malloc_tuning.py`) returns freed memory to the system, and
is slower.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import torch
from torch import nn

from pipeline.cluster.cpu_limits import host_memory
from pipeline.cluster.malloc_tuning import FRAGMENTATION_HEADROOM, give_back_freed_memory
from pipeline.cluster.world import World
from pipeline.core.io.formatting import human_bytes, numeric_table
from pipeline.core.log import STDOUT, get_logger
from pipeline.core.startup import startup_phase
from pipeline.errors import UserError, attempt
from pipeline.models.profile_file import BlockCost
from pipeline.models.profiler import block_sizes, blocks_and_sizes, extrapolated_sizes, guessed_sizes, tied_size
from pipeline.models.replay.cut import CutModel
from pipeline.placement import Place
from pipeline.settings import Settings
from pipeline.stage.memory_estimate import WorkerMemory, estimate_memory
from pipeline.stage.optim.state import max_momenta
from pipeline.stage.optim.unwrapped_step import build_optimizer
from pipeline.stage.rng import GENERATOR_LOCK
from pipeline.sync.config import SyncConfig
from pipeline.sync.factory import momentum_before_compression
from pipeline.train.lr.schedules import make_optimizer_factory
from pipeline.train.plan import AMP, RunPlan, Task, microbatch_size
from pipeline.train.profiling.profile_cache import ProfileCache
from pipeline.train.profiling.sync_memory import sync_footprint

logger = get_logger(__name__)

COLUMNS = ("weights", "versions", "optimiser", "gradients", "activations", "communication")
SHAPE_ESTIMATE_ERROR = 0.15  # shapes may overestimate by this fraction
REMEDY = "take more stages, another --partition, more --microbatches or a smaller --batch-size"


def log_memory_estimate(
    plan: RunPlan,
    task: Task,
    world: World,
    *,
    profile: ProfileCache,
    elsewhere: bool = False,
) -> None:
    """Log the memory table of --dry-run.

    Args:
        elsewhere: the job will run on other hosts, whose memory is unknown.

    Raises:
        UserError: the workers on this host need more than it has.
    """
    costs, by = _costs(plan.settings, task, profile, world.device)
    found = estimate_workers(plan, task, costs)
    logger.info(f"memory per stage, above that of an idle process, {by}:\n{memory_table(found)}")
    if world.device.type == "cpu":
        logger.info(
            f"on a host with room for it, workers take up to {FRAGMENTATION_HEADROOM:g} times as much, which is faster"
        )
    if elsewhere:
        logger.info(f"whether {world.host} has so much is not known here; heturun plan checks that, from a profile")
    else:
        check_fits(found, world)


def check_memory(plan: RunPlan, task: Task, world: World, *, profile: ProfileCache) -> None:
    """Raise `UserError` if the run is known not to fit in memory; warn if that is only likely."""
    costs, own_size = attempt(lambda: _measured(profile)), plan.settings.batch_size_of(world.pipeline)
    if own_size < plan.settings.batch_size:  # the profile is of the largest batch
        costs, plan = None, replace(plan, settings=replace(plan.settings, batch_size=own_size, batch_sizes=None))
    with GENERATOR_LOCK:  # building blocks to inspect them draws random numbers
        if costs is None or isinstance(costs, UserError):  # a mismatched profile is reported elsewhere
            found = _check_unmeasured(plan, task, world)
        else:
            found = estimate_workers(plan, task, costs)
            check_fits(found, world)
    if _is_scarce(found, world) and give_back_freed_memory() and world.places[world.rank] == _local_workers(world)[0]:
        logger.warning(
            f"memory is scarce on {world.host}: workers need about "
            f"{human_bytes(_host_total(found, world), binary=True)} of {human_bytes(host_memory(), binary=True)}, "
            f"and give back what they free, which can halve their speed; for more room, {REMEDY}",
            extra=STDOUT,
        )


def _check_unmeasured(plan: RunPlan, task: Task, world: World) -> list[WorkerMemory]:
    """Check a run without a profile, and return an estimate that is only as precise as the decision needs.

    Shapes give what plain CPU kernels save; GPU kernels and the compiler may save far less, as in attention.
    """
    settings = plan.settings
    guessed = guessed_sizes(task.model, batch=microbatch_size(settings))
    at_most = estimate_workers(plan, task, guessed)
    if not _shortage(at_most, world) and not _is_scarce(at_most, world):
        return at_most
    at_least = estimate_workers(plan, task, [replace(cost, activation_bytes=None) for cost in guessed])
    check_fits(at_least, world)
    sizes = _by_shapes(settings, task, world.device)
    if sizes is None:
        return at_least
    found = estimate_workers(plan, task, sizes)
    shortage = _shortage(found, world, error=SHAPE_ESTIMATE_ERROR)
    if shortage and world.device.type == "cpu" and not settings.compile:
        raise UserError(shortage)
    if shortage:
        logger.warning(f"this may not fit: by the shapes of tensors {shortage}", extra=STDOUT)
    return found


def _is_scarce(found: Sequence[WorkerMemory], world: World) -> bool:
    """Return whether this host's CPU workers lack the headroom for keeping freed memory."""
    return world.device.type == "cpu" and FRAGMENTATION_HEADROOM * _host_total(found, world) > host_memory()


def _local_workers(world: World) -> list[Place]:
    return [place for place in world.places if place.host == world.places[world.rank].host]


def _host_total(found: Sequence[WorkerMemory], world: World) -> int:
    return sum(found[place.stage].total for place in _local_workers(world))


def _measured(profile: ProfileCache) -> Sequence[BlockCost] | None:
    """Return the block costs of --profile, if they include the activations."""
    costs = profile.costs()
    return costs if costs and all(cost.activation_bytes is not None for cost in costs) else None


def _by_shapes(settings: Settings, task: Task, device: torch.device) -> Sequence[BlockCost] | None:
    """Trace the blocks' sizes from shapes, without a loss that depends on values; None if the model itself does."""
    batch = microbatch_size(settings)
    if isinstance(task.model, CutModel):  # its tape has values
        return _of_cut_model(task.model, batch, AMP[settings.amp], device)
    sizes = partial(block_sizes, task.model, batch=batch, autocast=AMP[settings.amp])
    return sizes(loss=task.first_loss(batch, torch.device("cpu"))) or sizes()


def _of_cut_model(
    model: CutModel, batch: int, autocast: torch.dtype | None, device: torch.device
) -> Sequence[BlockCost] | None:
    """Measure the sizes on a few samples, layer by layer even if the model trains as one block."""
    blocks = model.in_blocks()
    if blocks is None:
        return None
    with startup_phase("measuring the memory of the blocks"):
        sizes = attempt(lambda: extrapolated_sizes(blocks, batch=batch, autocast=autocast, device=device))
    if isinstance(sizes, UserError) or len(sizes) == len(model.blocks):
        return None if isinstance(sizes, UserError) else sizes
    (whole,) = guessed_sizes(model, batch=batch)
    kept, more = sum(each.activation_bytes or 0 for each in sizes), max(each.workspace_bytes or 0 for each in sizes)
    return [replace(whole, activation_bytes=kept, workspace_bytes=more, output_bytes=sizes[-1].output_bytes)]


def _costs(
    settings: Settings, task: Task, profile: ProfileCache, device: torch.device
) -> tuple[Sequence[BlockCost], str]:
    """Return the blocks' sizes, and a description of their source."""
    costs = _measured(profile)
    if costs is not None:
        return costs, f"as measured in {settings.profile}"
    sizes = _by_shapes(settings, task, device)
    if sizes is not None:
        return sizes, "by the shapes of tensors"
    plain = [BlockCost(name, 0.0, 0.0, 0, size) for name, size in blocks_and_sizes(task.model)]
    return plain, "without activations, which only heturun profile can tell of this model"


def estimate_workers(plan: RunPlan, task: Task, costs: Sequence[BlockCost]) -> list[WorkerMemory]:
    """Estimate the memory of each worker of a pipeline."""
    settings = plan.settings
    inputs, moments = task.model.sample(1), num_moments(settings)
    footprint, tied = sync_footprint(settings, plan.pipelines, moments=moments), tied_size(task.model)
    input_bytes = microbatch_size(settings) * sum(tensor.nbytes for tensor in inputs)
    return [
        estimate_memory(
            costs, plan.counts, plan.schedule, plan.spec, worker,
            moments=moments, footprint=footprint, tied=tied, input_bytes=input_bytes, recompute=settings.recompute,
        )
        for worker in range(plan.spec.workers)
    ]  # fmt: skip


def num_moments(settings: SyncConfig) -> int:
    """Return the number of optimiser state values per weight."""
    if momentum_before_compression(settings):  # the synchroniser keeps it in the optimiser's place
        return int(settings.momentum > 0)
    return max_momenta(build_optimizer(make_optimizer_factory(settings), [nn.Parameter(torch.zeros(1))]))


def memory_table(found: Sequence[WorkerMemory]) -> str:
    """Format a table with a row per worker of a pipeline, and a column per use."""
    rows: list[tuple[str, ...]] = [("stage", *COLUMNS, "total")]
    for worker, memory in enumerate(found):
        rows.append(
            (
                str(worker),
                *(human_bytes(getattr(memory, name), binary=True) for name in COLUMNS),
                human_bytes(memory.total, binary=True),
            )
        )
    return numeric_table(rows)


def device_memory(device: torch.device) -> int:
    """Return the total bytes of a GPU, or of this host."""
    return torch.cuda.get_device_properties(device).total_memory if device.type == "cuda" else host_memory()


def check_fits(found: Sequence[WorkerMemory], world: World) -> None:
    """Raise `UserError` if this host's workers need more memory than it has, or this worker more than its GPU.

    A GPU worker keeps some communication buffers in host memory, so it is only warned if those make the difference.
    """
    shortage = _shortage(found, world)
    if not shortage:
        return
    if world.device.type != "cuda" or _shortage([replace(each, communication=0) for each in found], world):
        raise UserError(shortage)
    logger.warning(f"this may not fit: with its communication buffers {shortage}", extra=STDOUT)


def _shortage(found: Sequence[WorkerMemory], world: World, *, error: float = 0.0) -> str:
    """Return an error message if the need exceeds the memory by more than the fraction `error`, else ""."""
    stage = world.stage
    if world.device.type == "cuda":
        needed, available = found[stage].total, device_memory(world.device)
        what, where = f"stage {stage} needs", f"{torch.cuda.get_device_name(world.device)} of {world.host}"
    else:
        needed, available = _host_total(found, world), host_memory()
        what, where = f"{len(_local_workers(world))} worker(s) need", world.host
    if needed <= available * (1 + error):
        return ""
    need, have = human_bytes(needed, binary=True), human_bytes(available, binary=True)
    return f"{what} about {need} of memory, and {where} has {have}; {REMEDY}"
