"""What start-up finds out about a user's collator, which was written for whole batches and not for their parts."""

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from torch import Tensor

from pipeline.loading.pairs import same_values
from pipeline.models.min_batch_size import Coupling
from pipeline.models.replay.rows import Rows
from pipeline.models.replay.structure import Described, Known

# Not strict: where memory needs micro-batches, each is collated by itself.
UNDIVIDED = Coupling("the collator needs a whole batch, which cannot be divided by rows", is_strict=False)


class CollatorTraits(NamedTuple):
    """How a collator's batches can be divided.

    Attributes:
        needs_batch: it is random, as Mixup is, or it rejects a few samples. So a part of its batch is not what it
            would make of that part's samples.
        has_rows: its batches have one row per sample.
        has_totals: they also have a number that may depend on all their samples.
    """

    needs_batch: bool = False
    has_rows: bool = True
    has_totals: bool = False

    @property
    def is_divisible(self) -> bool:
        return self.has_rows and not self.has_totals


def lacks_one_row(single: Any, several: Any) -> bool:
    """Whether the batch of one sample has a tensor with another number of rows, such as the sample's two images.

    A collator that squeezes a single sample shows nothing, so the dimensions must be those of a batch of `several`.
    """
    dimensions = {path: tensor.dim() for path, tensor in _tensors(several)}
    is_squeezed = any(dimensions.get(path, tensor.dim()) != tensor.dim() for path, tensor in _tensors(single))
    return not is_squeezed and Rows(single).samples(1) is None


def are_same(one: Any, other: Any) -> bool:
    """Whether two batches have the same tensors."""
    first, second = ([tensor for _, tensor in _tensors(batch)] for batch in (one, other))
    return len(first) == len(second) and all(map(same_values, first, second))


def _tensors(batch: Any) -> list[tuple[str, Tensor]]:
    described = Described(batch, Known())
    return list(zip(described.paths, described.tensors, strict=True))


def larger_sizes(size: int, batch_size: int) -> list[int]:
    """Return the sizes to try for a collator that rejects `size` samples, but takes a batch.

    >>> larger_sizes(3, 8), larger_sizes(9, 6), larger_sizes(8, 8)
    ([4, 8], [10, 12], [])
    """
    divisors = (divisor for divisor in range(1, batch_size + 1) if not batch_size % divisor)
    return sorted({math.ceil(size / divisor) * divisor for divisor in divisors} - {size})


def collate_enough(
    collate: Callable[[Sequence[int]], Any], size: int, batch_size: int, *, needs_rows: bool
) -> tuple[Any, bool]:
    """Return the batch of `size` samples, and whether the collator took them only together with repeats of them.

    Args:
        collate: collates copies of the samples at these positions.
        needs_rows: whether to fail if the repeats cannot be removed from the batch; otherwise they stay.

    Raises:
        Exception: the collator's own error, if larger batches fail too.
    """
    try:
        return collate(range(size)), False
    except Exception:
        for larger in larger_sizes(size, batch_size):
            try:
                batch = collate([position % size for position in range(larger)])
            except Exception:
                continue
            rows = Rows(batch)
            if rows.samples(larger) is not None:
                return rows.select(larger, slice(size)), True
            if not needs_rows:
                return batch, True
        raise
