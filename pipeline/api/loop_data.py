"""The data of `heturun.Pipeline`: its data sets, read as whole batches for training and as a split for validation."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, NamedTuple

import torch

from pipeline.cluster.world import World
from pipeline.errors import UserError
from pipeline.loading.batch_assignment import SegmentBatches
from pipeline.loading.batch_source import BatchSource, Keys
from pipeline.loading.loader import Batch, Key, MicrobatchFeed, pinned
from pipeline.loading.loader_options import LoaderOptions
from pipeline.loading.read_once import reading_microbatch
from pipeline.loading.split import Split
from pipeline.loading.stream_processes import feed_options
from pipeline.models.replay.batch import BatchFormat
from pipeline.models.replay.rows import Rows, Samples
from pipeline.torch_internals import tree_map_only
from pipeline.train.loop.stepped import WholeBatches


@dataclass(frozen=True, eq=False)
class LoopData:
    """A user's data set, with the `collate` that was given for it, and its readers.

    Attributes:
        options: the options of the data set's loader processes. Unless the processes are persistent, each pass starts
            new ones, which see what the loop has changed in the data set.
        has_rows: false if a sample that was collated alone had several rows or none. A batch may then have as many rows
            as samples by chance.
    """

    data: Any
    collate: Any
    source: BatchSource
    split: Split
    options: LoaderOptions
    has_rows: bool = True
    kept_feeds: dict[int, MicrobatchFeed] = field(default_factory=dict)  # number of loader processes -> persistent feed

    def is_for(self, data: Any, collate: Any) -> bool:
        """Return whether this object reads the given data set, whose length must not have changed."""
        return data is self.data and collate is self.collate and len(self.source) == self.split.size

    def read(self, assignment: SegmentBatches, layout: BatchFormat, world: World) -> Iterator[tuple[Any, int]]:
        """Yield the assignment's batches as the loss takes them, with their sizes."""
        workers = self.options.workers
        sampler = WholeBatches(assignment, world.stage)
        pins = world.device.type == "cuda" and world.stage == 0  # the other stages' batches stay on the host
        if workers and (self.split.is_collated_stream or not self.split.stream):
            samples = _Flattened(self.source, layout.without_samples())
            feed = MicrobatchFeed(
                samples,
                sampler,
                workers=workers,
                options=None if self.split.stream else self.options,
                pin_memory=pins,
                timeout_s=world.timeout_s,
                **feed_options(self.source.reader),
            )
            if self.options.persistent:
                feed = self.kept_feeds.setdefault(workers, feed)
            feed.follow(sampler, assignment.first, None)
            for _, (size, *tensors) in feed:
                yield layout.unflatten(tuple(tensors)), int(size)
            return
        k = assignment.first
        while keys := sampler.keys(k):
            with reading_microbatch(keys, on_sample=lambda index: None):
                batch = self.source.batch(keys)
            if pins:  # the step pins the tensors of other containers
                batch = tree_map_only(torch.Tensor, lambda tensor: pinned((tensor,))[0], batch)
            yield batch, len(keys)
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


class Collated(NamedTuple):
    """What is known of a batch from `Pipeline.batches`, which the user may change before the step.

    Attributes:
        has_rows: whether the batch had a row or a list entry per sample, unlike packed sequences and graphs, and no
            number that depends on all samples, such as a total to divide by.
    """

    samples: int
    has_rows: bool


def collated(batch: Any, samples: int, constants: set[float]) -> Collated:
    """Describe the batch that `collate` has made of this many samples; `constants` are the example's numbers."""
    rows = Rows(batch)
    return Collated(samples, rows.samples(samples) is not None and rows.numbers(samples) <= constants)


def split_batch(
    batch: Any, microbatches: int, *, min_samples: int = 1, origin: Collated | None = None
) -> list[tuple[Any, int]]:
    """Return each micro-batch with its number of samples, splitting tensors by rows and per-sample lists by entries.

    A short batch has fewer micro-batches, so that each has `min_samples` samples or more. A batch stays whole if it is
    not clear which values belong to each sample.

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
        samples = rows.samples(origin.samples) or rows.samples() or Samples(origin.samples, divisible=False)
    else:
        samples = rows.samples() or _whole(rows.lengths, microbatches)
    if not samples.size:
        raise UserError("a batch has no samples; skip such batches")
    parts = min(microbatches, samples.size // min_samples)
    if parts <= 1 or not samples.divisible:
        return [(batch, samples.size)]
    shortest, longer = divmod(samples.size, parts)
    ends = [part * shortest + min(part, longer) for part in range(parts + 1)]
    return [(rows.select(samples.size, slice(start, stop)), stop - start) for start, stop in pairwise(ends)]


def _whole(lengths: list[int], microbatches: int) -> Samples:
    if microbatches > 1 and lengths:
        raise UserError(
            f"a batch cannot be split into micro-batches, since its tensors have {' and '.join(map(str, lengths))} "
            "rows; give every tensor one row per sample, or set microbatches=1"
        )
    return Samples(max(1, min(lengths, default=1)), divisible=False)
