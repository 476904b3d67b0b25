"""Partition a list of blocks into stages, as given or as SDPipe does. `planning/balance.py` does so by cost."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING

from pipeline.core.io.formatting import human_bytes, numeric_table
from pipeline.errors import UserError
from pipeline.models.profile_file import BlockCost

if TYPE_CHECKING:  # the launcher plans without torch
    from pipeline.models.layered import LayeredModel

BALANCED = "balanced"
REFERENCE = "reference"


def check_enough_blocks(num_blocks: int, num_stages: int, *, stages_per_worker: int = 1, why: str = "") -> None:
    """Raise `UserError` unless every stage can have a block; `why` is `LayeredModel.why_not_more_blocks`."""
    if num_stages < 1:
        raise UserError(f"a pipeline needs at least one stage; got {num_stages}")
    if num_blocks < num_stages:
        remedy = f"a layout of at most {num_blocks} stages"
        if stages_per_worker > 1:
            remedy = f"--stages-per-worker below {stages_per_worker}, fewer workers per pipeline"
        if num_blocks == 1:
            raise UserError(
                f"the model is a single block, so it cannot be split into {num_stages} stages{why}; use one stage"
            )
        raise UserError(f"{num_blocks} blocks are too few for {num_stages} stages{why}; use {remedy} or a deeper model")


def needs_profile(
    model: LayeredModel, spec: str | None, rows_per_stage: Sequence[int], *, stages_per_worker: int = 1
) -> bool:
    """Return whether the partition must be balanced by measured costs; otherwise `choose_partition` gives it.

    Raises:
        UserError: there are more stages than blocks.
    """
    rows_per_stage = _rows(rows_per_stage, stages_per_worker)
    check_enough_blocks(
        len(model.blocks), len(rows_per_stage), stages_per_worker=stages_per_worker, why=model.why_not_more_blocks()
    )
    if len(rows_per_stage) == 1:
        return False
    return spec == BALANCED or (spec is None and _reference(model, rows_per_stage) is None)


def choose_partition(
    model: LayeredModel,
    spec: str | None,
    rows_per_stage: Sequence[int],
    *,
    stages_per_worker: int = 1,
) -> tuple[int, ...]:
    """Return the number of blocks in each stage, stem and head included, unless `needs_profile` is true.

    Args:
        spec: the value of --partition. None means SDPipe's partition if it has one for this layout, else balanced;
            "reference" or "balanced" forces that kind. Counts "a,b,c,d" are per row of the layout or per merged stage,
            and cover all blocks or only the body (the stem then goes to the first stage, the head to the last).
        rows_per_stage: how many rows of the layout were merged into each stage.
        stages_per_worker: virtual stages per stage of the layout; each needs a count of its own.
    """
    rows_per_stage = _rows(rows_per_stage, stages_per_worker)
    check_enough_blocks(
        len(model.blocks), len(rows_per_stage), stages_per_worker=stages_per_worker, why=model.why_not_more_blocks()
    )
    reference = _reference(model, rows_per_stage)
    if spec == REFERENCE and reference is None:
        raise UserError(
            f"SDPipe has no reference partition of {model.name} for {sum(rows_per_stage)} {_unit(stages_per_worker)}s; "
            f"use --partition {BALANCED} or explicit block counts"
        )
    if spec not in (None, REFERENCE, BALANCED):
        return _explicit(model, spec, rows_per_stage, unit=_unit(stages_per_worker))
    if len(rows_per_stage) == 1:
        return (len(model.blocks),)
    if spec == BALANCED or reference is None:
        raise ValueError(f"a balanced partition of {model.name} needs costs for all {len(model.blocks)} blocks")
    return _with_stem_and_head(model, _merged(reference, rows_per_stage))


def even_partition(blocks: int, stages: int) -> tuple[int, ...]:
    """Return equal numbers of blocks per stage; the last stages get what is left over.

    >>> even_partition(8, 3)
    (2, 3, 3)
    """
    return tuple((blocks + stage) // stages for stage in range(stages))


def given_blocks(spec: str | None) -> int | None:
    """Return the sum of the counts in --partition, or None if it has no counts."""
    return None if spec in (None, REFERENCE, BALANCED) else sum(_parse(spec))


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
    option = f"--partition {spec}"
    counts = _parse(spec)
    rows = sum(rows_per_stage)
    stages = len(rows_per_stage)
    body = model.num_body
    blocks = len(model.blocks)
    if len(counts) not in (rows, stages):
        wanted = f"{rows} (one per {unit})" + (f" or {stages} (one per stage)" if stages != rows else "")
        raise UserError(f"{option} lists {len(counts)} block counts; this layout needs {wanted}")
    if sum(counts) not in (body, blocks):
        extra = f", or {blocks} with its stem and head" if blocks != body else ""
        extra += model.why_not_more_blocks()
        raise UserError(f"{option} adds up to {sum(counts)}; {model.name} has {body} blocks to divide{extra}")
    merged = counts if len(counts) == stages else _merged(counts, rows_per_stage)
    result = merged if sum(counts) == blocks else _with_stem_and_head(model, merged)
    if 0 in result:
        raise UserError(f"{option} leaves stage {result.index(0)} without a block; every stage needs at least one")
    return result


def _parse(spec: str) -> tuple[int, ...]:
    try:
        counts = tuple(int(part) for part in spec.split(","))
    except ValueError:
        counts = (-1,)
    if min(counts) < 0:
        raise UserError(f"--partition {spec}: expected '{BALANCED}', '{REFERENCE}' or block counts such as 4,4,4,4")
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


def block_table(costs: Sequence[BlockCost]) -> str:
    """Format the measured blocks as a plain-text table."""
    return numeric_table(block_rows(costs))


def block_rows(costs: Sequence[BlockCost]) -> list[tuple[str, ...]]:
    """Return the heading and the rows of `block_table`."""
    rows = [
        (
            c.name,
            human_bytes(c.parameter_bytes, binary=True),
            human_bytes(c.output_bytes, binary=True),
            *map(milliseconds, (c.forward_s, c.backward_s, c.update_s)),
        )
        for c in costs
    ]
    return [("block", "parameters", "output", "forward", "backward", "update"), *rows]


def milliseconds(seconds: float) -> str:
    """Format a duration for a table."""
    return f"{seconds * 1e3:.2f} ms"
