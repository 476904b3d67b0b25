"""Which records a reader reads, and in which batches, as MXNet's ImageRecordIter has it.

    10 records, 3 readers, by bytes   0 1 2 3 | 4 5 6 | 7 8 9      equal bytes, each end moved on to the next record
                           by index   0 1 2 3 | 4 5 6 7 | 8 9      equal counts, the last one short
    10 records, batches of 4          0 1 2 3   4 5 6 7   8 9 0 1 |  2 3 4 5   6 7 8 9 |  0 1 2 3 ...

Epochs run into each other: the batch that takes the last record is filled with the first ones of the next epoch, which
goes on behind them.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from pipeline.data.sampler import epoch_order
from pipeline.errors import UserError


def part_by_bytes(offsets: NDArray[np.int64], size: int, *, part: int, parts: int) -> slice:
    """The records of reader `part`: those that begin in its share of `size` bytes; `offsets` is (records,).

    Raises:
        UserError: none begins there.
    """
    step = _share(size, parts)
    step += -step % 4
    first, last = np.searchsorted(offsets, [part * step, (part + 1) * step]).tolist()
    return _not_empty(first, last, part=part, parts=parts, records=len(offsets))


def part_by_index(records: int, *, part: int, parts: int) -> slice:
    """The records of reader `part`: as many as the others have, fewer for the last.

    Raises:
        UserError: nothing is left for it.
    """
    step = _share(records, parts)
    return _not_empty(part * step, min((part + 1) * step, records), part=part, parts=parts, records=records)


def _share(size: int, parts: int) -> int:
    return -(-size // parts)


def _not_empty(first: int, last: int, *, part: int, parts: int, records: int) -> slice:
    if first >= last:
        raise UserError(f"{records} records in {parts} parts leave none for part {part}; take fewer workers")
    return slice(first, last)


@dataclass(frozen=True, kw_only=True)
class RoundBatches:
    """The batches of one reader, by a number that never ends; see the last row of the picture.

    `seed` shuffles every epoch in its own way; None leaves the records as they lie.

    Raises:
        UserError: fewer records than a batch.
    """

    size: int
    batch_size: int
    seed: int | None = None

    def __post_init__(self) -> None:
        if self.size < self.batch_size:
            raise UserError(f"{self.size} images are fewer than a batch of {self.batch_size}; make the batch smaller")

    @property
    def count(self) -> None:
        """There is no end."""

    def keys(self, number: int) -> list[tuple[int, int]]:
        """(epoch, record) of each sample in batch `number`."""
        first = number * self.batch_size
        places = (divmod(place, self.size) for place in range(first, first + self.batch_size))
        return [(epoch, self._record(epoch, place)) for epoch, place in places]

    def epoch(self, number: int) -> range:
        """The batches of an epoch: up to the one that takes its last record."""
        return range(_share(number * self.size, self.batch_size), _share((number + 1) * self.size, self.batch_size))

    def _record(self, epoch: int, place: int) -> int:
        return place if self.seed is None else int(epoch_order(self.size, epoch=epoch, seed=self.seed)[place])
