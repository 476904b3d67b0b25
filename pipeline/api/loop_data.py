"""The data of `heturun.Pipeline`: its data sets, read as whole batches for training and as a split for validation."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch

from pipeline.cluster.world import World
from pipeline.data.batch_assignment import BatchAssignment
from pipeline.data.loader import Batch, Key, MicrobatchFeed
from pipeline.datasets.base import Split
from pipeline.datasets.user_batches import BatchSource, Keys
from pipeline.models.replay.batch import BatchFormat
from pipeline.train.stepped import WholeBatches

PLACEHOLDER_SAMPLES = 1 << 20


@dataclass(frozen=True, eq=False)
class LoopData:
    """A user's data set, with the `collate` that was given for it, and its readers."""

    data: Any
    collate: Any
    source: BatchSource
    split: Split

    def is_for(self, data: Any, collate: Any) -> bool:
        """Return whether it reads this data set, which must not have changed its length."""
        return data is self.data and collate is self.collate and len(self.source) == self.split.size

    def read(
        self, assignment: BatchAssignment, layout: BatchFormat, world: World, *, workers: int
    ) -> Iterator[tuple[Any, int]]:
        """Yield the assignment's batches as the loss takes them, with their sizes, read by `workers` processes."""
        sampler = WholeBatches(assignment, world.stage)
        if workers and not self.source.stream:
            samples = _Flattened(self.source, layout)
            feed = MicrobatchFeed(
                samples, sampler, start_microbatch=assignment.first, workers=workers, timeout_s=world.timeout_s
            )
            yield from ((layout.unflatten(tuple(tensors)), int(size)) for _, (size, *tensors) in feed)
            return
        k = assignment.first
        while keys := sampler.keys(k):
            yield self.source.batch(keys), len(keys)
            k += 1


@dataclass(frozen=True)
class _Flattened:
    """A source's batches as loader processes send them: the number of samples, and the flat tensors."""

    source: BatchSource
    layout: BatchFormat

    def __len__(self) -> int:
        return len(self.source)

    def __getitem__(self, key: Key) -> Batch:
        return self.together([key if isinstance(key, tuple) else (0, key)])

    def together(self, keys: Keys) -> Batch:
        return (torch.tensor(len(keys)), *self.layout.flatten(self.source.batch(keys)))


class _Weights:
    """Samples that weigh 1 each."""

    def __len__(self) -> int:
        return PLACEHOLDER_SAMPLES

    def __getitem__(self, key: Key) -> Batch:
        return (torch.ones(()),)


def placeholder_split() -> Split:
    """Return a training split for planning, which comes before the loop has named its data."""
    return Split(inputs=_Weights(), targets=_Weights(), size=PLACEHOLDER_SAMPLES)
