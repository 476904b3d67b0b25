"""The shards and batches of MXNet's ImageRecordIter.

    10 records, 3 readers, by bytes   0 1 2 3 | 4 5 6 | 7 8 9      equal bytes, rounded up to a record boundary
                           by index   0 1 2 3 | 4 5 6 7 | 8 9      equal counts, the last one short
    10 records, batches of 4          0 1 2 3   4 5 6 7   8 9 0 1 |  2 3 4 5   6 7 8 9 |  0 1 2 3 ...

Batches wrap around: an epoch's last batch is filled with the first records of the next epoch, which continues after
them.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from pipeline.errors import UserError
from pipeline.loading.sampler import epoch_order


def part_by_bytes(offsets: NDArray[np.int64], size: int, *, part: int, parts: int) -> slice:
    """Return the records that begin in shard `part` of `size` bytes; `offsets` is (records,).

    Raises:
        UserError: the shard is empty.
    """
    step = _share(size, parts)
    step += -step % 4
    first, last = np.searchsorted(offsets, [part * step, (part + 1) * step]).tolist()
    return _not_empty(first, last, part=part, parts=parts, records=len(offsets))


def part_by_index(records: int, *, part: int, parts: int) -> slice:
    """Return the records of shard `part`; all shards but the last have the same number of records.

    Raises:
        UserError: the shard is empty.
    """
    step = _share(records, parts)
    return _not_empty(part * step, min((part + 1) * step, records), part=part, parts=parts, records=records)


def _share(size: int, parts: int) -> int:
    return math.ceil(size / parts)


def _not_empty(first: int, last: int, *, part: int, parts: int, records: int) -> slice:
    if first >= last:
        raise UserError(f"splitting {records} records into {parts} parts leaves part {part} empty; use fewer workers")
    return slice(first, last)


@dataclass(frozen=True, kw_only=True)
class RoundBatches:
    """One reader's wrap-around batches (MXNet's `round_batch`), numbered across epochs.

    `seed` shuffles each epoch differently; None keeps the file's order.

    Raises:
        UserError: fewer records than a batch.
    """

    size: int
    batch_size: int
    seed: int | None = None

    def __post_init__(self) -> None:
        if self.size < self.batch_size:
            raise UserError(
                f"the data set has {self.size} images, fewer than one batch of {self.batch_size}; reduce the batch size"
            )

    @property
    def count(self) -> None:
        """None: there is no last batch."""

    def keys(self, number: int) -> list[tuple[int, int]]:
        """Return (epoch, record) for each sample in batch `number`."""
        first = number * self.batch_size
        places = (divmod(place, self.size) for place in range(first, first + self.batch_size))
        return [(epoch, self._record(epoch, place)) for epoch, place in places]

    def epoch(self, number: int) -> range:
        """Return the batches of an epoch, up to the batch that contains the epoch's last record."""
        return range(_share(number * self.size, self.batch_size), _share((number + 1) * self.size, self.batch_size))

    def _record(self, epoch: int, place: int) -> int:
        return place if self.seed is None else int(epoch_order(self.size, epoch=epoch, seed=self.seed)[place])
