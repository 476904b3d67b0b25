"""What a run will need of memory, said before it begins; one that cannot fit does not begin.

--dry-run               all of it: with a --profile that was measured, else by the shapes of all tensors
before every training   the same; but shapes take seconds to work out, so that a run begins without them if a high guess
                        of its activations fits, and they may be wrong, so that a run is refused only beyond their error

On CPUs a run that fits, but not with the holes of a heap (`cluster/malloc_tuning.py`), does without these and is
slower.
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
from pipeline.errors import UserError, attempt
from pipeline.models.profile_file import BlockCost
from pipeline.models.profiler import block_sizes, blocks_and_sizes, guessed_sizes, tied_size
from pipeline.placement import Place
from pipeline.settings import Settings
from pipeline.stage.memory_estimate import WorkerMemory, estimate_memory
from pipeline.stage.optim.state import STEP, state_keys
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
ERROR_OF_SHAPES = 0.15  # they may tell so much more than is needed
REMEDY = "take more stages, another --partition, more --microbatches or a smaller --batch-size"


def log_memory_estimate(
    plan: RunPlan,
    task: Task,
    world: World,
    *,
    profile: ProfileCache,
    elsewhere: bool = False,
) -> None:
    """The table of --dry-run.

    elsewhere: this is not the host that it would run on, of whose memory nothing is known then.

    Raises:
        UserError: more is needed than this host has, as far as the workers are on it.
    """
    costs, by = _costs(plan.settings, task, profile)
    found = estimate_workers(plan, task, costs)
    logger.info(f"memory per stage, above that of an idle process, {by}:\n{memory_table(found)}")
    if world.device.type == "cpu":
        logger.info(
            f"on a host with room for it, workers take up to {FRAGMENTATION_HEADROOM:g} times as much, which is faster"
        )
    if elsewhere:
        logger.info(f"whether {world.host} has so much is not known here; heturun plan says what fits, by a profile")
    else:
        check_fits(found, world)


def check_memory(plan: RunPlan, task: Task, world: World, *, profile: ProfileCache) -> None:
    """UserError if what is known to be needed is more than there is; where that is only likely, a line says so."""
    costs = attempt(lambda: _measured(profile))
    with GENERATOR_LOCK:  # blocks are built for a look at them
        if costs is None or isinstance(costs, UserError):  # measured of something else, which others complain of
            found = _check_unmeasured(plan, task, world)
        else:
            found = estimate_workers(plan, task, costs)
            check_fits(found, world)
    if _is_scarce(found, world) and give_back_freed_memory() and world.places[world.rank] == _here(world)[0]:
        logger.warning(
            f"memory is scarce on {world.host}: workers need about "
            f"{human_bytes(_of_host(found, world), binary=True)} of {human_bytes(host_memory(), binary=True)}, "
            f"and give back what they free, which can halve their speed; for more room, {REMEDY}",
            extra=STDOUT,
        )


def _check_unmeasured(plan: RunPlan, task: Task, world: World) -> list[WorkerMemory]:
    """What is needed, as nearly as it matters.

    Shapes tell what a CPU's plain kernels keep; those of a GPU or the compiler may keep far less, of attention.
    """
    settings = plan.settings
    guessed = guessed_sizes(task.model, batch=microbatch_size(settings))
    at_most = estimate_workers(plan, task, guessed)
    if not _shortage(at_most, world) and not _is_scarce(at_most, world):
        return at_most
    at_least = estimate_workers(plan, task, [replace(cost, activation_bytes=None) for cost in guessed])
    check_fits(at_least, world)
    sizes = _by_shapes(settings, task)
    if sizes is None:
        return at_least
    found = estimate_workers(plan, task, sizes)
    shortage = _shortage(found, world, error=ERROR_OF_SHAPES)
    if shortage and world.device.type == "cpu" and not settings.compile:
        raise UserError(shortage)
    if shortage:
        logger.warning(f"this may not fit: by the shapes of tensors {shortage}", extra=STDOUT)
    return found


def _is_scarce(found: Sequence[WorkerMemory], world: World) -> bool:
    """Whether the workers of this host compute in its memory, and have no room for keeping what they free."""
    return world.device.type == "cpu" and FRAGMENTATION_HEADROOM * _of_host(found, world) > host_memory()


def _here(world: World) -> list[Place]:
    return [place for place in world.places if place.host == world.places[world.rank].host]


def _of_host(found: Sequence[WorkerMemory], world: World) -> int:
    return sum(found[place.stage].total for place in _here(world))


def _measured(profile: ProfileCache) -> Sequence[BlockCost] | None:
    """What --profile says of the blocks, if it knows of their activations."""
    costs = profile.costs()
    return costs if costs and all(cost.activation_bytes is not None for cost in costs) else None


def _by_shapes(settings: Settings, task: Task) -> Sequence[BlockCost] | None:
    """The blocks' sizes, without the loss if that looks at numbers; None if the model does."""
    batch = microbatch_size(settings)
    sizes = partial(block_sizes, task.model, batch=batch, autocast=AMP[settings.amp])
    return sizes(loss=task.first_loss(batch, torch.device("cpu"))) or sizes()


def _costs(settings: Settings, task: Task, profile: ProfileCache) -> tuple[Sequence[BlockCost], str]:
    """The blocks' sizes, and where they are from."""
    costs = _measured(profile)
    if costs is not None:
        return costs, f"as measured in {settings.profile}"
    sizes = _by_shapes(settings, task)
    if sizes is not None:
        return sizes, "by the shapes of tensors"
    plain = [BlockCost(name, 0.0, 0.0, 0, size) for name, size in blocks_and_sizes(task.model)]
    return plain, "without activations, which only heturun profile can tell of this model"


def estimate_workers(plan: RunPlan, task: Task, costs: Sequence[BlockCost]) -> list[WorkerMemory]:
    """Of every worker of a pipeline."""
    settings = plan.settings
    inputs, moments = task.model.sample(1), num_moments(settings)
    footprint, tied = sync_footprint(settings, plan.pipelines, moments=moments), tied_size(task.model)
    input_bytes = microbatch_size(settings) * sum(tensor.nbytes for tensor in inputs)
    return [
        estimate_memory(
            costs, plan.counts, plan.schedule, plan.shape, worker,
            moments=moments, footprint=footprint, tied=tied, input_bytes=input_bytes, recompute=settings.recompute,
        )
        for worker in range(plan.shape.workers)
    ]  # fmt: skip


def num_moments(settings: SyncConfig) -> int:
    """How many values the optimiser keeps for every weight."""
    if momentum_before_compression(settings):  # the synchroniser keeps it in the optimiser's place
        return int(settings.momentum > 0)
    optimizer = build_optimizer(make_optimizer_factory(settings), [nn.Parameter(torch.zeros(1))])
    known = state_keys(optimizer)
    return 1 if known is None else len(known - {STEP})


def memory_table(found: Sequence[WorkerMemory]) -> str:
    """A line per worker of a pipeline, a column per use."""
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
    """Bytes of a card, or of this host."""
    return torch.cuda.get_device_properties(device).total_memory if device.type == "cuda" else host_memory()


def check_fits(found: Sequence[WorkerMemory], world: World) -> None:
    """UserError if the workers on this host need more than it has, or this one more than its GPU has.

    Beside a GPU some of what is sent and received lies in the host's memory: if only that is too much, a line says so.
    """
    shortage = _shortage(found, world)
    if not shortage:
        return
    if world.device.type != "cuda" or _shortage([replace(each, communication=0) for each in found], world):
        raise UserError(shortage)
    logger.warning(f"this may not fit: with what it exchanges {shortage}", extra=STDOUT)


def _shortage(found: Sequence[WorkerMemory], world: World, *, error: float = 0.0) -> str:
    """What is missing and what to do, in words; "" unless it is more than the part `error` of what there is."""
    stage = world.stage
    if world.device.type == "cuda":
        needed, there = found[stage].total, device_memory(world.device)
        what, where = f"stage {stage} needs", f"{torch.cuda.get_device_name(world.device)} of {world.host}"
    else:
        needed, there = _of_host(found, world), host_memory()
        what, where = f"{len(_here(world))} worker(s) need", world.host
    if needed <= there * (1 + error):
        return ""
    need, have = human_bytes(needed, binary=True), human_bytes(there, binary=True)
    return f"{what} about {need} of memory, and {where} has {have}; {REMEDY}"
