"""The released functions that balance bare block costs: one pipeline of equal devices, without micro-batches."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

from pipeline.errors import UserError
from pipeline.models.layered import LayeredModel
from pipeline.models.partition import check_enough_blocks, choose_partition, needs_profile
from pipeline.models.profile_file import BlockCost
from pipeline.placement import cpu
from pipeline.planning.balance import LayoutCosts, StageCost
from pipeline.planning.problem import DeviceKind, Problem, Strategy


def balance(costs: Sequence[BlockCost], num_stages: int, *, bandwidth_bytes_per_s: float = inf) -> tuple[int, ...]:
    """Return the blocks per stage that minimise the time of the slowest stage."""
    check_enough_blocks(len(costs), num_stages)
    return _layout(costs, num_stages, bandwidth_bytes_per_s).balanced()


def cut_points(
    model: LayeredModel,
    spec: str | None,
    rows_per_stage: Sequence[int],
    costs: Sequence[BlockCost] | None = None,
    *,
    bandwidth_bytes_per_s: float = inf,
    stages_per_worker: int = 1,
) -> tuple[int, ...]:
    """Return the partition of `choose_partition`, or the balanced partition if the choice needs `costs`."""
    if not needs_profile(model, spec, rows_per_stage, stages_per_worker=stages_per_worker):
        return choose_partition(model, spec, rows_per_stage, stages_per_worker=stages_per_worker)
    if costs is None or len(costs) != len(model.blocks):
        raise ValueError(f"a balanced partition of {model.name} needs costs for all {len(model.blocks)} blocks")
    return balance(costs, len(rows_per_stage) * stages_per_worker, bandwidth_bytes_per_s=bandwidth_bytes_per_s)


def stage_costs(
    costs: Sequence[BlockCost], counts: Sequence[int], *, bandwidth_bytes_per_s: float = inf
) -> tuple[StageCost, ...]:
    """Return the cost of each stage of a partition."""
    return _layout(costs, len(counts), bandwidth_bytes_per_s).stages(counts)


def cut_table(costs: Sequence[BlockCost], counts: Sequence[int], *, bandwidth_bytes_per_s: float = inf) -> str:
    """Format the blocks and the stages made of them as plain-text tables."""
    return _layout(costs, len(counts), bandwidth_bytes_per_s).table(counts)


def _layout(costs: Sequence[BlockCost], stages: int, bytes_per_s: float) -> LayoutCosts:
    if not bytes_per_s > 0:
        raise UserError(f"a bandwidth of {bytes_per_s} bytes/s is not valid; it must be above 0")
    problem = Problem(
        kinds=(DeviceKind(name="", costs={1: tuple(costs)}),),
        devices=tuple((cpu(stage), 0) for stage in range(stages)),
        strategies=(Strategy("pipedream", 1, "allreduce", True),),
        stage_bytes_per_s=bytes_per_s,
    )
    return LayoutCosts(problem, tuple((stage,) for stage in range(stages)))
