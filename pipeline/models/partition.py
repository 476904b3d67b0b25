"""Partition a list of blocks into stages: as given, as SDPipe does, or balanced by measured cost.

A pipeline's throughput is that of its slowest stage, so the balanced partition minimises

    max over stages of  T(stage) = sum of forward + backward of its blocks + transfer time at its two boundaries,

where an activation and an equally large gradient cross each boundary. As in PipeDream (Narayanan et al., 2019, section
3.1), dynamic programming finds the optimum; with tens of blocks that is quick.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise

from pipeline.core.io.formatting import human_bytes, numeric_table
from pipeline.errors import UserError
from pipeline.models.layered import LayeredModel
from pipeline.models.profile_file import BlockCost

BALANCED, REFERENCE = "balanced", "reference"


@dataclass(frozen=True)
class StageCost:
    """Compute and transfer seconds per micro-batch of the stage from block `first` to block `last`."""

    first: str
    last: str
    compute_s: float
    transfer_s: float

    @property
    def total_s(self) -> float:
        return self.compute_s + self.transfer_s


def balance(costs: Sequence[BlockCost], num_stages: int, *, bandwidth_bytes_per_s: float = math.inf) -> tuple[int, ...]:
    """Return the blocks per stage that minimise the time of the slowest stage, transfers included.

    Ties are broken in favour of the most even partition, which has the least sum of squared stage times.

    >>> unit = BlockCost("", 1.0, 2.0, 0, 0)
    >>> balance([unit] * 7, 3)
    (2, 2, 3)
    """
    check_enough_blocks(len(costs), num_stages)
    if not bandwidth_bytes_per_s > 0:
        raise UserError(f"a bandwidth of {bandwidth_bytes_per_s} bytes/s moves nothing; give more than 0")
    time = _stage_time(costs, bandwidth_bytes_per_s)
    slowest, _ = _best_partition(len(costs), num_stages, time, max)
    _, counts = _best_partition(
        len(costs), num_stages, lambda i, j: time(i, j) ** 2 if time(i, j) <= slowest else math.inf, _plus
    )
    return counts


def check_enough_blocks(num_blocks: int, num_stages: int, *, stages_per_worker: int = 1) -> None:
    """Raise `UserError` unless every stage can have a block."""
    if num_stages < 1:
        raise UserError(f"a pipeline has at least one stage; got {num_stages}")
    if num_blocks < num_stages:
        remedy = f"a layout of at most {num_blocks} stages"
        if stages_per_worker > 1:
            remedy = f"fewer than {stages_per_worker} --stages-per-worker, a layout of fewer rows"
        raise UserError(f"{num_blocks} blocks cannot fill {num_stages} stages; use {remedy} or a deeper model")


def _stage_time(costs: Sequence[BlockCost], bandwidth: float) -> Callable[[int, int], float]:
    """Return a function (i, j) -> seconds of a stage of blocks i..j-1."""
    compute = list(accumulate((c.forward_s + c.backward_s for c in costs), initial=0.0))
    edges = [0.0] + [2 * c.output_bytes / bandwidth for c in costs[:-1]] + [0.0]  # before block i
    return lambda i, j: compute[j] - compute[i] + edges[i] + edges[j]


def _plus(a: float, b: float) -> float:
    return a + b


def _best_partition(
    num_blocks: int,
    num_stages: int,
    cost: Callable[[int, int], float],
    join: Callable[[float, float], float],
) -> tuple[float, tuple[int, ...]]:
    """Minimise the `join` (max or sum) of stage costs over all partitions; return it and the blocks per stage.

    best[j] = min over i of join(best of one stage less at i, cost(i, j)), stage by stage.
    """
    nothing: tuple[float, tuple[int, ...]] = (math.inf, ())
    best = [(0.0, nothing[1])] + [nothing] * num_blocks
    for stage in range(1, num_stages + 1):
        best = [
            min(
                ((join(best[i][0], cost(i, j)), (*best[i][1], j - i)) for i in range(stage - 1, j)),
                default=nothing,
            )
            for j in range(num_blocks + 1)
        ]
    return best[num_blocks]


def needs_profile(
    model: LayeredModel, spec: str | None, rows_per_stage: Sequence[int], *, stages_per_worker: int = 1
) -> bool:
    """Return whether `choose_partition` needs measured costs for these arguments."""
    rows_per_stage = _rows(rows_per_stage, stages_per_worker)
    if len(rows_per_stage) == 1:
        return False
    return spec == BALANCED or (spec is None and _reference(model, rows_per_stage) is None)


def choose_partition(
    model: LayeredModel,
    spec: str | None,
    rows_per_stage: Sequence[int],
    costs: Sequence[BlockCost] | None = None,
    *,
    bandwidth_bytes_per_s: float = math.inf,
    stages_per_worker: int = 1,
) -> tuple[int, ...]:
    """Return the number of blocks in each stage, stem and head included.

    Args:
        spec: the value of --partition. None means SDPipe's partition if it has one for this layout, else balanced;
            "reference" or "balanced" requires that one. Counts "a,b,c,d" are per row of the layout or per merged stage,
            and cover all blocks or only the body (the stem then goes to the first stage, the head to the last).
        rows_per_stage: how many rows of the layout were merged into each stage.
        costs: one per block; required if `needs_profile` is true.
        stages_per_worker: virtual stages per stage of the layout; each needs a count of its own.
    """
    rows_per_stage = _rows(rows_per_stage, stages_per_worker)
    check_enough_blocks(len(model.blocks), len(rows_per_stage), stages_per_worker=stages_per_worker)
    reference = _reference(model, rows_per_stage)
    if spec == REFERENCE and reference is None:
        raise UserError(
            f"SDPipe has no reference partition of {model.name} for {sum(rows_per_stage)} {_unit(stages_per_worker)}s; "
            f"give --partition {BALANCED} or counts"
        )
    if spec not in (None, REFERENCE, BALANCED):
        return _explicit(model, spec, rows_per_stage, unit=_unit(stages_per_worker))
    if len(rows_per_stage) == 1:
        return (len(model.blocks),)
    if spec != BALANCED and reference is not None:
        return _with_stem_and_head(model, _merged(reference, rows_per_stage))
    if costs is None or len(costs) != len(model.blocks):
        raise ValueError(f"{model.name} has {len(model.blocks)} blocks; a balanced partition needs the cost of each")
    return balance(costs, len(rows_per_stage), bandwidth_bytes_per_s=bandwidth_bytes_per_s)


def stage_ranges(counts: Sequence[int]) -> tuple[tuple[int, int], ...]:
    """Return (first block, one past the last) for each stage.

    >>> stage_ranges((2, 3))
    ((0, 2), (2, 5))
    """
    return tuple(pairwise(accumulate(counts, initial=0)))


def _reference(model: LayeredModel, rows_per_stage: Sequence[int]) -> tuple[int, ...] | None:
    cut = model.reference_cut
    return cut if cut is not None and sum(rows_per_stage) == len(cut) else None


def _rows(rows_per_stage: Sequence[int], stages_per_worker: int) -> Sequence[int]:
    """Return the rows per stage; with several stages per worker, each counts as one row."""
    return rows_per_stage if stages_per_worker == 1 else (1,) * (len(rows_per_stage) * stages_per_worker)


def _unit(stages_per_worker: int) -> str:
    """Return what each count of --partition refers to, for messages."""
    return "row" if stages_per_worker == 1 else "stage"


def _explicit(model: LayeredModel, spec: str, rows_per_stage: Sequence[int], *, unit: str) -> tuple[int, ...]:
    given = f"--partition {spec}"
    counts = _parse(spec)
    rows, stages, body, blocks = sum(rows_per_stage), len(rows_per_stage), model.num_body, len(model.blocks)
    if len(counts) not in (rows, stages):
        wanted = f"{rows} (one per {unit})" + (f" or {stages} (one per stage)" if stages != rows else "")
        raise UserError(f"{given} has {len(counts)} counts; this layout needs {wanted}")
    if sum(counts) not in (body, blocks):
        extra = f", or {blocks} with its stem and head" if blocks != body else ""
        raise UserError(f"{given} adds up to {sum(counts)}; {model.name} has {body} blocks to divide{extra}")
    merged = counts if len(counts) == stages else _merged(counts, rows_per_stage)
    result = merged if sum(counts) == blocks else _with_stem_and_head(model, merged)
    if 0 in result:
        raise UserError(f"{given} leaves stage {result.index(0)} without a block; give every stage at least one")
    return result


def _parse(spec: str) -> tuple[int, ...]:
    try:
        counts = tuple(int(part) for part in spec.split(","))
    except ValueError:
        counts = (-1,)
    if min(counts) < 0:
        raise UserError(f"--partition {spec}: expected counts such as 4,4,4,4, or {BALANCED} or {REFERENCE}")
    return counts


def _merged(counts: Sequence[int], rows_per_stage: Sequence[int]) -> tuple[int, ...]:
    """Counts per row -> counts per stage."""
    return tuple(sum(counts[start:stop]) for start, stop in stage_ranges(rows_per_stage))


def _with_stem_and_head(model: LayeredModel, body: Sequence[int]) -> tuple[int, ...]:
    """Counts of body blocks -> counts of all blocks: the stem goes to the first stage, the head to the last."""
    counts = list(body)
    counts[0] += model.stem
    counts[-1] += model.head
    return tuple(counts)


def stage_costs(
    costs: Sequence[BlockCost], counts: Sequence[int], *, bandwidth_bytes_per_s: float = math.inf
) -> tuple[StageCost, ...]:
    """Return the cost of each stage of a partition."""
    time, compute = _stage_time(costs, bandwidth_bytes_per_s), _stage_time(costs, math.inf)
    return tuple(
        StageCost(costs[i].name, costs[j - 1].name, compute(i, j), time(i, j) - compute(i, j))
        for i, j in stage_ranges(counts)
    )


def block_table(costs: Sequence[BlockCost]) -> str:
    """Format the measured blocks as a plain-text table."""
    return numeric_table(_block_rows(costs))


def partition_table(
    costs: Sequence[BlockCost], counts: Sequence[int], *, bandwidth_bytes_per_s: float = math.inf
) -> str:
    """Format the measured blocks and the stages made of them as plain-text tables."""
    owner = ["stage", *(str(stage) for stage, count in enumerate(counts) for _ in range(count))]
    blocks = [(*row, stage) for row, stage in zip(_block_rows(costs), owner, strict=True)]
    stages = stage_costs(costs, counts, bandwidth_bytes_per_s=bandwidth_bytes_per_s)
    rows = [("stage", "blocks", "compute", "transfer", "total")] + [
        (f"{i}: {s.first} .. {s.last}", str(count), _ms(s.compute_s), _ms(s.transfer_s), _ms(s.total_s))
        for i, (s, count) in enumerate(zip(stages, counts, strict=True))
    ]
    return (
        f"{numeric_table(blocks)}\n\n{numeric_table(rows)}\nimbalance (slowest stage / mean): {imbalance(stages):.2f}"
    )


def _block_rows(costs: Sequence[BlockCost]) -> list[tuple[str, ...]]:
    rows = [
        (
            c.name,
            human_bytes(c.parameter_bytes, binary=True),
            human_bytes(c.output_bytes, binary=True),
            _ms(c.forward_s),
            _ms(c.backward_s),
        )
        for c in costs
    ]
    return [("block", "parameters", "output", "forward", "backward"), *rows]


def imbalance(stages: Sequence[StageCost]) -> float:
    """Return the slowest stage's time divided by the mean: 1 is perfect, 2 means that stages idle half the time."""
    total = sum(stage.total_s for stage in stages)
    return max(stage.total_s for stage in stages) * len(stages) / total if total > 0 else 1.0


def _ms(seconds: float) -> str:
    return f"{seconds * 1e3:.2f} ms"
