"""Decide how many blocks each stage gets: as given, by the model's preset, or balanced by measured costs."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from pipeline.cluster.world import World
from pipeline.core.log import get_logger, muted
from pipeline.errors import attempt
from pipeline.models.partition import choose_partition, needs_profile, partition_table
from pipeline.models.profile_file import BlockCost, profile_of, save_profile
from pipeline.replicas.collectives import Collectives
from pipeline.settings import Settings
from pipeline.train.checkpointing.store import check_empty
from pipeline.train.output_paths import Output, check_outputs_writable, rank_outputs
from pipeline.train.plan import Task, plan_run
from pipeline.train.profiling.measure import device_costs, quick_block_costs
from pipeline.train.profiling.profile_cache import ProfileCache

logger = get_logger(__name__, rank_zero_only=True)


def resolve_partition(
    settings: Settings, task: Task, collectives: Collectives, *, profile: ProfileCache
) -> tuple[int, ...]:
    """Return the blocks per stage, the same on all ranks. If costs are needed, the leader measures them.

    Raises:
        UserError: on all ranks, if the leader finds that the run cannot start.
    """
    counts = static_partition(settings, task, collectives.world)
    if counts is not None:
        return counts
    collectives.connect()
    found: Any = None
    if collectives.is_leader and not collectives.joined_late:
        found = attempt(lambda: _check_and_balance(settings, task, collectives, profile=profile))
    return tuple(collectives.broadcast_from_zero(found))


def static_partition(settings: Settings, task: Task, world: World) -> tuple[int, ...] | None:
    """Return the blocks per stage if they can be chosen without measuring, else None."""
    rows, per_worker = world.rows_per_stage, settings.num_stages_per_worker
    if needs_profile(task.model, settings.partition, rows, stages_per_worker=per_worker):
        return None
    return choose_partition(task.model, settings.partition, rows, stages_per_worker=per_worker)


def balanced_partition(settings: Settings, task: Task, world: World, *, profile: ProfileCache) -> tuple[int, ...]:
    """Balance the stages by --profile, which is written if it is missing, or by a quick measurement; log the table."""
    if profile.path is not None and profile.costs() is None:
        check_outputs_writable([Output("profile", profile.path, "whole file")], rank=world.rank, host=world.host)
        save_profile(profile.path, profile_of([device_costs(settings, task, world.device, world.host)]))
    costs = profile.costs() or quick_block_costs(settings, task, world.device)
    counts = _partition_by(costs, settings, task, world)
    logger.info(partition_table(costs, counts, bandwidth_bytes_per_s=settings.bandwidth or math.inf))
    return counts


def _check_and_balance(
    settings: Settings, task: Task, collectives: Collectives, *, profile: ProfileCache
) -> tuple[int, ...]:
    """Raise the errors that do not depend on the partition first, since measuring may take minutes."""
    world = collectives.world
    equal_costs = [BlockCost(block.name, 1.0, 1.0, 0, 0) for block in task.model.blocks]
    counts = _partition_by(equal_costs, settings, task, world)
    with muted():
        plan_run(settings, task, counts, pipelines=world.num_pipelines, elastic=collectives.is_elastic)
    outputs = rank_outputs(settings, pipeline=world.pipeline, stage=world.stage, stages=world.num_stages)
    check_outputs_writable(outputs, rank=world.rank, host=world.host)
    if settings.checkpoint is not None and settings.resume_directory is None:
        check_empty(Path(settings.checkpoint))
    return balanced_partition(settings, task, world, profile=profile)


def _partition_by(costs: Sequence[BlockCost], settings: Settings, task: Task, world: World) -> tuple[int, ...]:
    return choose_partition(
        task.model,
        settings.partition,
        world.rows_per_stage,
        costs,
        bandwidth_bytes_per_s=settings.bandwidth or math.inf,
        stages_per_worker=settings.num_stages_per_worker,
    )
