"""Split a batch that is collated already into micro-batches."""

from __future__ import annotations

from itertools import pairwise
from typing import Any, NamedTuple

from pipeline.errors import UserError
from pipeline.models.replay.rows import Rows, Samples


class Collated(NamedTuple):
    """What is known of a batch from `Pipeline.batches`, which the user may change before the step.

    Attributes:
        has_rows: whether it had a row or a list entry per sample, unlike packed sequences and graphs, and no number
            that depends on all samples, such as a total to divide by.
    """

    samples: int
    has_rows: bool


def collated(batch: Any, samples: int, constants: set[float]) -> Collated:
    """Describe the batch that `collate` has made of this many samples; `constants` are the example's numbers."""
    rows = Rows(batch)
    return Collated(samples, rows.samples(samples) is not None and rows.numbers(samples) <= constants)


def split_batch(
    batch: Any, microbatches: int, *, least: int = 1, origin: Collated | None = None
) -> list[tuple[Any, int]]:
    """Return each micro-batch with its number of samples, splitting tensors by rows and per-sample lists by entries.

    A short batch has fewer micro-batches, so that each has `least` samples or more. A batch stays whole if it is not
    clear which values belong to each sample.

    >>> import torch
    >>> split_batch({"x": torch.arange(3), "name": ["a", "b", "c"]}, 2)
    [({'x': tensor([0, 1]), 'name': ['a', 'b']}, 2), ({'x': tensor([2]), 'name': ['c']}, 1)]

    Raises:
        UserError: the batch is empty, or its number of samples is unknown.
    """
    if origin is not None and not origin.has_rows:
        return [(batch, origin.samples)]
    rows = Rows(batch)
    if origin is not None:
        found = rows.samples(origin.samples) or rows.samples() or Samples(origin.samples, divisible=False)
    else:
        found = rows.samples() or _whole(rows.lengths, microbatches)
    if not found.size:
        raise UserError("a batch has no samples; leave it out")
    parts = min(microbatches, found.size // least)
    if parts <= 1 or not found.divisible:
        return [(batch, found.size)]
    shortest, longer = divmod(found.size, parts)
    ends = [part * shortest + min(part, longer) for part in range(parts + 1)]
    return [(rows.select(found.size, slice(start, stop)), stop - start) for start, stop in pairwise(ends)]


def _whole(lengths: list[int], microbatches: int) -> Samples:
    if microbatches > 1 and lengths:
        raise UserError(
            f"the tensors of a batch have {' and '.join(map(str, lengths))} rows, so it cannot be split into "
            "micro-batches; give each tensor one row per sample, or microbatches=1"
        )
    return Samples(max(1, min(lengths, default=1)), divisible=False)
