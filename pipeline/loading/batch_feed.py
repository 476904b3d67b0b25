"""A feed that reads each batch at once and then divides it, for a collator that needs its whole batch.

    sampler          micro-batches 0 1 2 3       4 5 6 7
    loader 0         reads and collates 0-3
    loader 1                                     reads and collates 4-7
    feed             0, 1, 2, 3                  4, 5, 6, 7

One process reads a batch, so no sample is decoded twice.
"""

import math
from collections.abc import Container, Sequence
from dataclasses import dataclass
from itertools import accumulate, chain, pairwise, takewhile
from typing import Any, override

import torch

from pipeline.loading.loader import (
    Batch,
    Forecasting,
    Key,
    MicrobatchFeed,
    MicrobatchSampler,
    Reads,
    Samples,
    read_batch,
)
from pipeline.loading.sampler import EMPTY_KEY


class PartKeys(list[tuple[int, int]]):
    """The keys of a micro-batch, which are these `rows` of the batch with the keys `whole`.

    Attributes:
        checked: the rows of all the batch's micro-batches, if the reader may decide to keep the batch whole.
    """

    def __init__(self, whole: Sequence[tuple[int, int]], rows: slice, checked: Sequence[slice] = ()) -> None:
        super().__init__(whole[rows])
        self.whole = whole
        self.rows = rows
        self.checked = checked


class _BatchKeys(list[tuple[int, int]]):
    """The keys of a batch, with the `sizes` of its micro-batches."""

    def __init__(self, parts: Sequence[Sequence[tuple[int, int]]]) -> None:
        super().__init__(chain.from_iterable(parts))
        self.sizes = list(map(len, parts))


@dataclass(frozen=True)
class _Batches:
    """A sampler whose number k stands for the micro-batches k * `parts` to (k + 1) * `parts` - 1 of `plan`."""

    plan: MicrobatchSampler
    parts: int

    @property
    def count(self) -> int | None:
        return None if self.plan.count is None else math.ceil(self.plan.count / self.parts)

    def keys(self, batch: int) -> list[tuple[int, int]]:
        parts = takewhile(bool, map(self.plan.keys, range(batch * self.parts, (batch + 1) * self.parts)))
        return _BatchKeys([[] if keys == [EMPTY_KEY] else keys for keys in parts])

    def upcoming(self, batch: int, most: int) -> tuple[MicrobatchSampler, Sequence[int]]:
        if not isinstance(self.plan, Forecasting):
            return self, range(batch, batch + most)
        plan, numbers = self.plan.upcoming(batch * self.parts, most * self.parts)
        return _Batches(plan, self.parts), [number // self.parts for number in numbers[:: self.parts]]


@dataclass(frozen=True)
class _InParts:
    """Reads a batch as the tensors of all its micro-batches, followed by the number of tensors in each."""

    inputs: Samples
    targets: Samples | None
    is_checked: bool

    def __len__(self) -> int:
        return len(self.inputs)

    def __getitem__(self, key: Key) -> Batch:
        return self.inputs[key]

    def together(self, keys: list[tuple[int, int]]) -> Batch:
        assert isinstance(keys, _BatchKeys)
        bounds = pairwise(accumulate(keys.sizes, initial=0))
        rows = [slice(start, stop) for start, stop in bounds]
        checked = [part for part in rows if self.is_checked and part.stop > part.start]
        parts = [self._read(PartKeys(keys, part, checked)) for part in rows]
        return (*chain.from_iterable(parts), torch.tensor(list(map(len, parts)), device="cpu"))

    def _read(self, keys: PartKeys) -> Batch:
        if not keys:
            return ()
        inputs = read_batch(self.inputs, keys)
        if self.targets is None:
            return inputs
        return (*inputs, *read_batch(self.targets, keys), torch.tensor(len(inputs), device="cpu"))


class BatchFeed(MicrobatchFeed):
    """A `MicrobatchFeed` whose samples get `PartKeys`, for all `parts` micro-batches of a batch within one read."""

    def __init__(
        self,
        samples: Samples,
        plan: MicrobatchSampler,
        *,
        parts: int,
        is_checked: bool = False,
        start_microbatch: int = 0,
        stop_microbatch: int | None = None,
        targets: Samples | None = None,
        **options: Any,
    ) -> None:
        options["is_held"] = True  # the rows of one tensor share a version counter, so each part needs a copy
        super().__init__(_InParts(samples, targets, is_checked), plan, **options)
        self._parts = parts
        self.follow(plan, start_microbatch, stop_microbatch)

    @override
    def follow(self, plan: MicrobatchSampler, start_microbatch: int, stop_microbatch: int | None) -> None:
        start, rest = divmod(start_microbatch, self._parts)
        assert not rest and not (stop_microbatch or 0) % self._parts, "a feed begins and ends between two batches"
        stop = None if stop_microbatch is None else stop_microbatch // self._parts
        super().follow(_Batches(plan, self._parts), start, stop)

    @override
    def new_reads(self) -> Reads:
        return _PartReads(self, self._keys, self._workers, None, parts=self._parts)


class _PartReads(Reads):
    """Takes micro-batches out of the batches that the base class reads; the batch that was taken last is kept."""

    def __init__(self, *arguments: Any, parts: int) -> None:
        super().__init__(*arguments)
        self.start *= parts
        self.ahead *= parts
        self._parts = parts
        self._taken = -1  # the number of the batch that is kept
        self._microbatches: list[Batch] = []

    @override
    def commit(self, microbatch: int) -> None:
        super().commit(microbatch // self._parts)

    @override
    def prefetch(self, current: int, stop: int, *, skipped: Container[int] = ()) -> None:
        wanted = {microbatch // self._parts for microbatch in range(current, stop) if microbatch not in skipped}
        if min(wanted, default=None) == self._taken:
            wanted.remove(self._taken)
        batches = range(current // self._parts, math.ceil(stop / self._parts))
        super().prefetch(batches.start, batches.stop, skipped=set(batches) - wanted)

    @override
    def take(self, microbatch: int) -> Batch | None:
        batch, part = divmod(microbatch, self._parts)
        if batch != self._taken:
            loaded = super().take(batch)
            if loaded is None:
                return None
            bounds = pairwise(accumulate(loaded[-1].tolist(), initial=0))
            self._microbatches = [loaded[start:stop] for start, stop in bounds]
            self._taken = batch
        return self._microbatches[part] if part < len(self._microbatches) else None
