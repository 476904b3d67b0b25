"""Samplers: the samples in micro-batch n of pipeline p.

    epoch e, 11 samples shuffled    7 2 9 4 | 0 5 1 8 | 3 6 10      P = 2 pipelines, batch b = 2
    pipeline 0 reads                7 2       0 5       3
    pipeline 1 reads                    9 4       1 8     6         10 is dropped

Slice k of P * b samples is the global batch k, so P pipelines with batch b see the same data as one with batch P * b.
The last slice may be short, but is equally short on all pipelines, so all make the same number of updates. At most P -
1 samples of an epoch are dropped, different ones each time (P * M - 1 if the rest is too short for M micro-batches, P *
2 M - 1 if each needs two samples).

With `every_sample`, as in `heturun.fit`, the last slice is trained whole. Shares then differ by one sample, and
micro-batches with no sample left are empty. If the slice cannot give every pipeline a sample, several train copies
of the same share, so that all still make the update.

With a batch size per pipeline, slice k is as long as their sum, and the last slice is divided in proportion to them.

If the global batch has been redivided, a `Tail` keeps the last slice as the first division had it. That slice is shared
as with `every_sample`.
"""

import math
from collections.abc import Collection
from dataclasses import dataclass, fields, replace
from functools import cached_property, lru_cache
from typing import Any, NamedTuple, Protocol, override

import torch
from torch import Tensor

from pipeline.core.io.formatting import plural
from pipeline.core.shares import proportional_shares
from pipeline.core.stateless_rng import draw
from pipeline.errors import UserError
from pipeline.loading.epochs import START_OF_DATA, DataPosition
from pipeline.loading.shard_shuffle import ShardShuffle

ENDLESS = 10**12  # the size of a stream that has no length
EMPTY_KEY = (-1, -1)  # the only key of an empty micro-batch; a list without keys ends the data


class EpochOrder(Protocol):
    """Returns the order of all `size` samples in an epoch, (size,) int64."""

    def __call__(self, size: int, *, epoch: int, seed: int) -> Tensor: ...


@lru_cache(maxsize=2)
def epoch_order(size: int, *, epoch: int, seed: int) -> Tensor:
    """Return an epoch's random permutation, (size,) int64. It is cached: do not modify it."""
    return torch.randperm(size, generator=torch.Generator().manual_seed(draw(seed, epoch)))


@lru_cache(maxsize=2)
def sequential_order(size: int, *, epoch: int, seed: int) -> Tensor:
    """Return the unshuffled order, as truncated BPTT needs it."""
    return torch.arange(size)


def shard(
    order: Tensor, *, pipelines: int, pipeline: int, batch_size: int, drop_last: bool, min_samples: int = 1
) -> list[Tensor]:
    """Return one pipeline's batches for an epoch in this `order`; a last batch smaller than `min_samples` is dropped.

    >>> shard(torch.arange(7), pipelines=2, pipeline=1, batch_size=2, drop_last=False)
    [tensor([2, 3]), tensor([5])]
    """
    count = _count_batches(len(order), pipelines * batch_size, pipelines, 0 if drop_last else min_samples)
    return [_slice(order, batch, batch_size, pipelines, pipeline) for batch in range(count)]


def _count_batches(size: int, global_batch: int, pipelines: int, min_samples: int) -> int:
    full, rest = divmod(size, global_batch)
    return full + (1 if min_samples and rest // pipelines >= min_samples else 0)


def _apportion(samples: int, sizes: tuple[int, ...], min_samples: int) -> list[int]:
    """Divide at most `sum(sizes)` samples: `min_samples` per pipeline, the rest in proportion to spare capacity.

    >>> _apportion(39, (64, 64, 16), 4)
    [16, 16, 7]
    """
    shares = proportional_shares(samples - min_samples * len(sizes), [size - min_samples for size in sizes])
    return [min_samples + share for share in shares]


def _even_part(samples: int, parts: int, part: int) -> tuple[int, int]:
    """Return the start and the size of a part, as torch.tensor_split divides."""
    size, longer = divmod(samples, parts)
    return part * size + min(part, longer), size + (part < longer)


def _slice(order: Tensor, batch: int, batch_size: int, pipelines: int, pipeline: int) -> Tensor:
    start = batch * batch_size * pipelines
    length = min(batch_size, (len(order) - start) // pipelines)
    return order[start + pipeline * length : start + (pipeline + 1) * length]


class _Share(NamedTuple):
    """A pipeline's samples in a batch: their range in the epoch's order, and how many pipelines train them."""

    start: int
    length: int
    copies: int = 1


class Tail(NamedTuple):
    """The rule for an epoch's short last batch: the micro-batches that it must fill, and a divisor of its size."""

    microbatches: int
    multiple: int


@dataclass(frozen=True, kw_only=True)
class TrainSampler:
    """The training samples of one pipeline, by a batch number that continues across epochs.

    Attributes:
        batch_size: samples in one pipeline's batch.
        batch_sizes: the batch size of each pipeline, if they differ; `batch_size` is then the largest.
        microbatches, min_samples: every batch is split into exactly M = `microbatches` parts of at least `min_samples`
            samples, whose sizes differ by at most one. Micro-batch n is part n % M of batch n // M.
        wanted_samples: a short batch has so few parts and shares that each has this many, but it is never dropped.
        start_position: where a resumed run starts, perhaps with another number of pipelines. The rest of that epoch is
            split again, into batches from `first_batch` on, numbered so that the epoch ends where it normally does.
        order: replaces the random `epoch_order`.
        every_sample: train the last batch of an epoch whole, unless it has fewer than `min_samples` samples.
        tail: decides what is trained of the last batch, in place of `pipelines` and `microbatches`.
        resumed_samples: if `size` was cut to whole batches, the samples after `start_position` in its epoch. They are
            whole batches too, so after a change of the global batch they may end before or after `size`.

    Raises:
        UserError: too few samples for a batch, or a batch too small for its micro-batches.
    """

    size: int
    batch_size: int
    pipelines: int = 1
    pipeline: int = 0
    microbatches: int = 1
    min_samples: int = 1
    wanted_samples: int = 1
    seed: int = 0
    drop_last: bool = False
    start_position: DataPosition = START_OF_DATA
    order: EpochOrder | ShardShuffle | None = None
    batch_sizes: tuple[int, ...] | None = None
    every_sample: bool = False
    tail: Tail | None = None
    resumed_samples: int | None = None

    def __post_init__(self) -> None:
        _check_positive(batch_size=self.batch_size, microbatches=self.microbatches)
        _check_pipeline(self.pipeline, self.pipelines)
        smallest = min(self.batch_sizes or (self.batch_size,))
        if smallest < self._least_share:
            raise batch_too_small(smallest, self.microbatches, self.min_samples)
        if self.every_sample and not self.drop_last:
            if self.size < self.min_samples:
                raise UserError(
                    f"an epoch has only {plural(self.size, 'training sample')}, but the model needs batches of at "
                    f"least {self.min_samples}; use more data"
                )
            return
        if self.batch_sizes and self.size < self._global_batch:
            raise UserError(
                f"there are only {self.size} training samples, but {self._global_batch} are needed for one batch per "
                "pipeline; use more data, or a smaller --batch-size"
            )
        if self.size < self._global_batch:
            raise UserError(
                f"{self.size} training samples are not enough for one batch of {self.batch_size} for each of "
                f"{self.pipelines} pipelines; use more data, or a smaller --batch-size or fewer pipelines"
            )

    @property
    def _global_batch(self) -> int:
        return sum(self.batch_sizes) if self.batch_sizes else self.pipelines * self.batch_size

    @property
    def _least_share(self) -> int:
        """The fewest samples that a pipeline needs; with a `tail`, some of its micro-batches may stay empty."""
        return self.min_samples * (1 if self.tail else self.microbatches)

    @property
    def shortest(self) -> int:
        """The size of the smallest micro-batch; 0 if one is empty."""
        return min(self._lengths((self.batches_per_epoch - 1) * self._global_batch)) // self.microbatches

    @property
    def left_out(self) -> str:
        """A note on the samples dropped from each epoch because their micro-batch would be too small, or ""."""
        if self.batch_sizes or self.every_sample or self.tail:
            count = max(0, self.size - self.batches_per_epoch * self._global_batch)
        else:
            count = (self.size // self.pipelines - self.samples_per_epoch) * self.pipelines
        if self.drop_last or self.min_samples == 1 or not count:
            return ""
        return (
            f"{count} of {self.size} samples are dropped from every epoch, different ones each time: they would make a "
            f"micro-batch of fewer than {self.min_samples}, the minimum for BatchNorm to compute a variance"
        )

    @cached_property
    def batches_per_epoch(self) -> int:
        return self._batches(self.size)

    def _batches(self, samples: int) -> int:
        """Return the number of batches that `samples` samples fill."""
        if self.every_sample and not self.drop_last:
            return _count_batches(samples, self._global_batch, 1, self.min_samples)
        if self.tail and not self.drop_last:
            return _count_batches(samples, self._global_batch, 1, self.tail.microbatches * self.min_samples)
        min_samples = 0 if self.drop_last else self.microbatches * self.min_samples
        return _count_batches(samples, self._global_batch, self.pipelines, min_samples)

    @property
    def samples_per_epoch(self) -> int:
        """The number of samples that this pipeline reads in an epoch."""
        last = self.batches_per_epoch - 1
        full, short = (self._share(before, self.pipeline).length for before in (0, last * self._global_batch))
        return last * full + short

    @property
    def count(self) -> None:
        """None: there is no last micro-batch."""
        return None

    @cached_property
    def first_batch(self) -> int:
        """The number of the first batch after `start_position`."""
        samples = self.resumed_samples
        if samples is None:
            samples = max(0, self.size - self.start_position.samples)
        return (self.start_position.epoch + 1) * self.batches_per_epoch - self._batches(samples)

    def _batch_samples(self, before: int) -> int:
        """Return how many samples are available for the global batch that follows `before` samples of the epoch."""
        if self.resumed_samples is not None:
            return self._global_batch
        return min(self._global_batch, self.size - before)

    def position(self, batch: int) -> DataPosition:
        """Return the position in the data before `batch`."""
        return self._start_of_epoch(batch).advanced(self._before(batch))

    def position_without(self, untrained: Collection[int], batches: range) -> DataPosition:
        """Return the position after these dispatched `batches` of one epoch, of which some are `untrained`."""

        def places(batch: int) -> tuple[int, int]:
            start, length, _ = self._span(batch)
            return start, start + length

        last_row = batches[-self.pipelines :]  # only in this row may several batches have the same samples
        trained = {places(batch) for batch in last_row if batch not in untrained}
        _, end = max(map(places, last_row))
        missing = set(map(places, untrained)) - trained
        return self._start_of_epoch(batches[0]).advanced(end, without=sorted(missing))

    def _start_of_epoch(self, batch: int) -> DataPosition:
        """Return where this run begins the epoch of `batch`."""
        epoch = self.epoch(batch)
        return self.start_position if epoch == self.start_position.epoch else DataPosition(epoch)

    def _before(self, batch: int) -> int:
        """Return the number of samples that all pipelines have read in this epoch before `batch`."""
        epoch, within = divmod(batch, self.batches_per_epoch)
        start_position = 0
        if epoch == self.start_position.epoch and self.start_position.samples:
            start_position = self.start_position.samples
            within = batch - self.first_batch
        return start_position + within * self._global_batch

    def epoch(self, batch: int) -> int:
        return batch // self.batches_per_epoch

    def batch_length(self, batch: int) -> int:
        """Return the size of this pipeline's batch, which may be smaller at the end of an epoch."""
        return self._span(batch).length

    def copies(self, batch: int) -> int:
        """Return how many pipelines train the samples that this pipeline has in `batch`."""
        return self._span(batch).copies

    def joint_length(self, batch: int) -> int:
        """Return the total number of samples of all pipelines that have a batch with this number."""
        before = self._before(batch)
        return min(self._batch_samples(before), sum(self._lengths(before)))

    def is_unequal(self, batch: int) -> bool:
        """Whether `every_sample` or `tail` gives the pipelines different shares of `batch`."""
        before = self._before(batch)
        if not (self.every_sample or self.tail) or self._batch_samples(before) == self._global_batch:
            return False
        return len({self._share(before, pipeline)[1:] for pipeline in range(self.pipelines)}) > 1

    @property
    def has_unequal_batch(self) -> bool:
        """Whether the last batch `is_unequal`, in the first epoch (which may be resumed) or in later epochs."""
        return any(self.is_unequal((self.start_position.epoch + n) * self.batches_per_epoch - 1) for n in (1, 2))

    def _lengths(self, before: int) -> list[int]:
        """Return the size of each pipeline's batch, after `before` samples of the epoch."""
        return [self._share(before, pipeline).length for pipeline in range(self.pipelines)]

    def _share(self, before: int, pipeline: int, *, keep_tail: bool = False) -> _Share:
        """Return a pipeline's share of the batch that follows `before` samples of the epoch."""
        samples = self._batch_samples(before)
        enough = max(self._least_share, min(self.wanted_samples, *(self.batch_sizes or [self.batch_size])))
        if self.tail and not self.every_sample and samples < self._global_batch:
            samples -= samples % self.tail.multiple
        if self.batch_sizes and samples >= enough * self.pipelines:
            lengths = _apportion(samples, self.batch_sizes, enough)
            return _Share(before + sum(lengths[:pipeline]), lengths[pipeline])
        shares = self.pipelines
        if self.every_sample or self.tail:
            shares = max(1, min(shares, samples // max(self.min_samples, self.wanted_samples)))
        elif not keep_tail:
            samples -= samples % shares
        start, length = _even_part(samples, shares, pipeline % shares)
        return _Share(before + start, length, len(range(pipeline % shares, self.pipelines, shares)))

    def indices(self, batch: int) -> list[int]:
        """Return the indices of this pipeline's samples in `batch`."""
        start, length, _ = self._span(batch)
        position = self._start_of_epoch(batch)
        if not position.handed_back:
            return self._ordered(position.epoch, start, length)
        ranges = position.ranges(start, start + length)
        return [index for first, stop in ranges for index in self._ordered(position.epoch, first, stop - first)]

    def _ordered(self, epoch: int, start: int, length: int) -> list[int]:
        """Return a range of an epoch's order."""
        if self.order is sequential_order:  # a stream may be too long for a tensor of its indices
            return list(range(start, start + length))
        if isinstance(self.order, ShardShuffle):
            return self.order.indices(start, length, epoch=epoch, seed=self.seed)
        order = (self.order or epoch_order)(self.size, epoch=epoch, seed=self.seed)
        chosen: list[int] = order[start : start + length].tolist()
        return chosen

    def _span(self, batch: int) -> _Share:
        return self._share(self._before(batch), self.pipeline)

    def microbatch_indices(self, batch: int, part: int) -> list[int]:
        """Return the indices of one of the batch's M micro-batches; only `every_sample` and `tail` leave any empty."""
        return self.indices(batch)[slice(*self._bounds(batch, part))]

    def microbatch_length(self, microbatch: int) -> int:
        """Return the size of a micro-batch, which every stage can compute without reading data."""
        start, stop = self._bounds(*divmod(microbatch, self.microbatches))
        return stop - start

    def keys(self, microbatch: int) -> list[tuple[int, int]]:
        batch, part = divmod(microbatch, self.microbatches)
        epoch = self.epoch(batch)
        return [(epoch, index) for index in self.microbatch_indices(batch, part)] or [EMPTY_KEY]

    def name(self, microbatch: int) -> int:
        """Return an ID that is unique over all pipelines and epochs: the number of samples before this micro-batch."""
        batch, part = divmod(microbatch, self.microbatches)
        return self.epoch(batch) * self.size + self._span(batch).start + self._bounds(batch, part)[0]

    def _bounds(self, batch: int, part: int) -> tuple[int, int]:
        """Return a micro-batch's range within its batch, as torch.tensor_split divides it."""
        length = self.batch_length(batch)
        parts = max(1, min(self.microbatches, length // max(self.min_samples, self.wanted_samples)))
        start, size = _even_part(length, parts, part) if part < parts else (length, 0)
        return start, start + size


@dataclass(frozen=True, kw_only=True)
class InterleavedSampler(TrainSampler):
    """The batches of all pipelines of a `TrainSampler` in one sequence, for dispatch by global batch index.

    With T teams (all-reduce groups), batch n is what team n % T reads as its batch n // T. Replicas that take indices
    in turn thus read exactly what a static all-reduce job reads, and share a short last batch evenly.

    Attributes:
        team: the number of pipelines that share an index; `pipeline` is this pipeline's rank among them.
        keep_tail: give the samples left over from splitting the last row evenly to its first batches, one each.
    """

    team: int = 1
    keep_tail: bool = False

    @property
    def _teams(self) -> int:
        return self.pipelines // self.team

    @cached_property
    def _rows(self) -> TrainSampler:
        return TrainSampler(**_sampler_fields(self))

    @cached_property
    @override
    def batches_per_epoch(self) -> int:
        return self._rows.batches_per_epoch * self._teams

    @cached_property
    @override
    def first_batch(self) -> int:
        return self._rows.first_batch * self._teams

    @property
    @override
    def samples_per_epoch(self) -> int:
        return self._rows.samples_per_epoch

    @property
    @override
    def shortest(self) -> int:
        return self._rows.shortest

    @override
    def joint_length(self, batch: int) -> int:
        before = self._before(batch)
        first_reader = batch % self._teams * self.team
        readers = range(first_reader, first_reader + self.team)
        return sum(self._share(before, reader, keep_tail=self.keep_tail).length for reader in readers)

    @override
    def _before(self, batch: int) -> int:
        return self._rows._before(batch // self._teams)

    @override
    def _span(self, batch: int) -> _Share:
        reader = batch % self._teams * self.team + self.pipeline
        return self._share(self._before(batch), reader, keep_tail=self.keep_tail)


def interleaved_sampler(plan: TrainSampler, *, team: int = 1, keep_tail: bool = False) -> InterleavedSampler:
    """Return the interleaved form of `plan`, for its pipeline's rank in a team of this size."""
    return InterleavedSampler(
        **{**_sampler_fields(plan), "pipeline": plan.pipeline % team}, team=team, keep_tail=keep_tail
    )


def _sampler_fields(plan: TrainSampler) -> dict[str, Any]:
    return {field.name: getattr(plan, field.name) for field in fields(TrainSampler)}


@dataclass(frozen=True, kw_only=True)
class ValidationSampler:
    """One pipeline's contiguous, unshuffled part of the validation set; together they cover each sample once.

    Pipelines may have different numbers of micro-batches (`count`, even 0), whose sizes differ, so weight results by
    their samples.

    Attributes:
        microbatches, min_samples: a batch is split evenly, into parts no larger than the `microbatches` parts of a
            whole batch, unless a part would then have fewer than `min_samples` samples.
        keeps_batches: every pipeline begins at a multiple of `batch_size`, so the batches are those of one loader.
    """

    size: int
    batch_size: int
    pipelines: int = 1
    pipeline: int = 0
    microbatches: int = 1
    min_samples: int = 1
    keeps_batches: bool = False

    def __post_init__(self) -> None:
        _check_positive(batch_size=self.batch_size, microbatches=self.microbatches)
        _check_pipeline(self.pipeline, self.pipelines)

    @property
    def count(self) -> int:
        start, stop = self._range()
        batches, rest = divmod(stop - start, self.batch_size)
        return batches * self._parts(self.batch_size) + (self._parts(rest) if rest else 0)

    @property
    def parts_per_batch(self) -> int:
        return self._parts(self.batch_size)

    def microbatch_length(self, microbatch: int) -> int:
        return len(self.keys(microbatch))

    def keys(self, microbatch: int) -> list[tuple[int, int]]:
        first, stop = self._range()
        batch, part = divmod(microbatch, self._parts(self.batch_size))
        first += batch * self.batch_size
        length = max(0, min(self.batch_size, stop - first))
        start, size = _even_part(length, self._parts(length), part)
        return [(0, first + index) for index in range(start, min(start + size, length))]

    def _parts(self, length: int) -> int:
        largest = math.ceil(self.batch_size / self.microbatches)
        return max(1, min(math.ceil(length / largest), length // self.min_samples))

    def _range(self) -> tuple[int, int]:
        unit = self.batch_size if self.keeps_batches else 1
        units = math.ceil(self.size / unit)
        start = unit * (units * self.pipeline // self.pipelines)
        stop = unit * (units * (self.pipeline + 1) // self.pipelines)
        return start, min(stop, self.size)

    def in_batches_of(self, size: int) -> ValidationSampler:
        """Return the sampler that keeps a loader's batches of this size apart, and has no larger micro-batches."""
        microbatches = math.ceil(size / math.ceil(self.batch_size / self.microbatches))
        return replace(self, batch_size=size, microbatches=microbatches, keeps_batches=True)


def batch_too_small(batch_size: int, microbatches: int, min_samples: int) -> UserError:
    """Return the error of a batch that cannot give each of its micro-batches `min_samples` samples."""
    problem = f"a batch of {batch_size} cannot be split into {microbatches} micro-batches"
    if min_samples > 1:
        problem += f" of {min_samples} samples or more, which BatchNorm needs to compute a variance"
    remedy = f"use --batch-size {microbatches * min_samples} or more"
    if batch_size >= min_samples:
        remedy += f", or --microbatches {batch_size // min_samples} or fewer"
    return UserError(f"{problem}; {remedy}")


def _check_positive(**numbers: int) -> None:
    for name, number in numbers.items():
        if number < 1:
            raise UserError(f"--{name.replace('_', '-')} is {number}; use 1 or more")


def _check_pipeline(pipeline: int, pipelines: int) -> None:
    if not 0 <= pipeline < pipelines:
        raise UserError(f"pipeline {pipeline} of {pipelines} does not exist; use 0 to {pipelines - 1}")
