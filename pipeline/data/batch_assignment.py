"""What a pipeline does until the run stops next: its batches, one ticket each, and what follows from a ticket.

    k        3   4   5       batches of this pipeline, counted over the whole run; micro-batches are k * M + part
    ticket   7   9   12      the place in the common order: which samples, which update of the calendar, which rate

Where all pipelines do the same number of batches, a pipeline's tickets are its batches, known beforehand. Otherwise
they are handed out while the run goes on (`dynamic_batches.py`).
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Protocol

from pipeline.data.epochs import Segments
from pipeline.data.loader import MicrobatchSampler
from pipeline.data.sampler import TrainSampler


class BatchIndexSource(Protocol):
    """The tickets of a pipeline's batches."""

    def batch_index(self, k: int) -> int | None:
        """That of batch `k`; None at the end of the segment."""


@dataclass(frozen=True)
class StaticBatchIndices:
    """Tickets that are the batches themselves, up to `stop`."""

    stop: int

    def batch_index(self, k: int) -> int | None:
        return k if k < self.stop else None


@dataclass(frozen=True, kw_only=True)
class BatchAssignment:
    """The batches from `first` on, until there are no more tickets; iterating gives their micro-batches, ever again.

    Args:
        plan: what the batch of a ticket holds.
        samples: what is read, from micro-batch `begin` to `end` (None: its own end): the same object for several pieces
            of work that are read in one go.
    """

    segments: Segments
    plan: TrainSampler
    batch_indices: BatchIndexSource
    first: int
    samples: MicrobatchSampler
    begin: int
    end: int | None

    def __iter__(self) -> Iterator[int]:
        k, parts = self.first, self.plan.microbatches
        while self.batch_indices.batch_index(k) is not None:
            yield from range(k * parts, (k + 1) * parts)
            k += 1

    def batch_index(self, k: int) -> int:
        """That of a batch which is done here."""
        batch_index = self.batch_indices.batch_index(k)
        assert batch_index is not None
        return batch_index

    def name(self, microbatch: int) -> int:
        """What a micro-batch is called where random numbers are drawn: by its place in the data, so none come twice."""
        k, part = divmod(microbatch, self.plan.microbatches)
        return self.plan.name(self.batch_index(k) * self.plan.microbatches + part)

    def update(self, microbatch: int) -> int:
        """The number, from 0, of the run's update that a micro-batch goes into."""
        return self.segments.update(self.batch_index(microbatch // self.plan.microbatches))

    def length(self, k: int) -> int:
        """Samples of this pipeline in batch `k`."""
        return self.plan.batch_length(self.batch_index(k))
