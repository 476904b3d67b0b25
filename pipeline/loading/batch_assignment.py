"""The batches that one pipeline trains on between two sync points.

    k              3   4   5      this pipeline's batches, counted over the run; micro-batches are k * M + part
    batch index    7   9   12     position in the global order, which decides samples, update and learning rate

Where all pipelines train on the same number of batches, the index of batch k is k. Otherwise the coordinator dispatches
indices on demand (batch_dispatch.py).
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Protocol

from pipeline.loading.epochs import Segments
from pipeline.loading.loader import MicrobatchSampler
from pipeline.loading.sampler import TrainSampler


class BatchIndexSource(Protocol):
    """Maps a pipeline's batches to global batch indices."""

    def batch_index(self, k: int) -> int | None:
        """Return the global index of batch `k`, or None at the end of the segment."""


@dataclass(frozen=True, kw_only=True)
class SegmentBatches:
    """A pipeline's batches from `first` to the end of the segment. Iterating yields their micro-batches, repeatably.

    Attributes:
        plan: the sampler, which gives the samples of a global batch index.
    """

    plan: TrainSampler
    batch_indices: BatchIndexSource
    first: int

    def __iter__(self) -> Iterator[int]:
        k = self.first
        parts = self.plan.microbatches
        while self.batch_indices.batch_index(k) is not None:
            yield from range(k * parts, (k + 1) * parts)
            k += 1

    def batch_index(self, k: int) -> int:
        """Return the global index of batch `k`, which must belong to this assignment."""
        batch_index = self.batch_indices.batch_index(k)
        assert batch_index is not None
        return batch_index

    def name(self, microbatch: int) -> int:
        """Return the ID that seeds a micro-batch's random numbers: its position in the data, so it is unique."""
        k, part = divmod(microbatch, self.plan.microbatches)
        return self.plan.name(self.batch_index(k) * self.plan.microbatches + part)

    def is_empty(self, microbatch: int) -> bool:
        """Return whether a short batch has no sample left for this micro-batch."""
        k, part = divmod(microbatch, self.plan.microbatches)
        return part > 0 and not self.plan.microbatch_length(self.batch_index(k) * self.plan.microbatches + part)

    def copies(self, microbatch: int) -> int:
        """Return how many pipelines train this micro-batch's samples."""
        return self.plan.copies(self.batch_index(microbatch // self.plan.microbatches))

    def length(self, k: int) -> int:
        """Return the number of this pipeline's samples in batch `k`."""
        return self.plan.batch_length(self.batch_index(k))


@dataclass(frozen=True)
class DataPace:
    """The job's progress in global batch indices: from `position`, by `stride` per batch, to `stop` (exclusive)."""

    position: int
    stride: int
    stop: int


@dataclass(frozen=True, kw_only=True)
class BatchAssignment(SegmentBatches):
    """A segment's batches in a run that was planned in advance.

    Attributes:
        samples: what the loader reads, from micro-batch `begin` to `end` (None: the sampler's end). Assignments that
            share this object are read without restarting the loader.
        pace: if set, updates are numbered by the job's progress, and not by this pipeline's own batches.
    """

    segments: Segments
    samples: MicrobatchSampler
    begin: int
    end: int | None
    pace: DataPace | None = None

    def update(self, microbatch: int) -> int:
        """Return the zero-based number of the update that a micro-batch contributes to."""
        k = microbatch // self.plan.microbatches
        pace = self.pace
        if pace is None:
            return self.segments.update(self.batch_index(k))
        accumulate = self.segments.step_schedule.accumulate
        batches_before = (k - self.first) // accumulate * accumulate
        return self.segments.update(min(pace.position + batches_before * pace.stride, pace.stop - 1))
