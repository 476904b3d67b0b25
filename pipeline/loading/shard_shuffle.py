"""An epoch's order for data that are slow to read at random: shuffle the shards, then the rows within a few of them.

    shards                    a b c d e f
    shuffled, in windows      e a c | f b d         the rows of a window are shuffled together
    rows                      c2 e0 a1 e1 c0 a0 c1 | b1 f0 d1 d0 f1 b0

A shard is any run of consecutive samples that is read in one piece: a tar, a Parquet row group, a range of HDF5 rows.
A reader holds one window at a time, and only that window's rows are ever permuted.

Each sample still has one position in the epoch, so samplers, dispatch and checkpoints treat this order like any other.
"""

import math
import os
import threading
from collections import OrderedDict
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import override

import numpy as np
import torch
from numpy.typing import ArrayLike, NDArray

from pipeline.core.stateless_rng import draw

Indices = NDArray[np.int64]


class ShardShuffle:
    """The order of samples that are numbered shard after shard. It depends only on the seed and the epoch.

    Args:
        sizes: the number of samples in each shard.
        window: the most shards that are mixed. Windows differ by at most one shard, so that the last window mixes too.
    """

    def __init__(self, sizes: Sequence[int], *, window: int) -> None:
        self.sizes: Indices = np.asarray(sizes, dtype=np.int64)
        self.window = window
        self._ends = np.cumsum(self.sizes)
        self._starts = self._ends - self.sizes

    def locate(self, indices: ArrayLike) -> tuple[Indices, Indices]:
        """Return the shard of each sample, and its row there."""
        samples = np.asarray(indices, dtype=np.int64)
        shards = np.searchsorted(self._ends, samples, side="right")
        return shards, samples - self._starts[shards]

    def indices(self, start: int, length: int, *, epoch: int, seed: int) -> list[int]:
        """Return `length` samples of an epoch's order, from its position `start`."""
        _, ends = _windows(self, epoch, seed)
        chosen: list[int] = []
        while len(chosen) < length:
            position = start + len(chosen)
            window = int(np.searchsorted(ends, position, side="right"))
            samples = _shuffled_window(self, window, epoch, seed)
            first = position - (int(ends[window]) - len(samples))
            chosen += samples[first : first + length - len(chosen)].tolist()
        return chosen

    def window_after(self, shards: ArrayLike, *, epoch: int, seed: int) -> list[int]:
        """Return the shards that are read after the window of `shards`; [] unless `shards` are all in one window."""
        numbers = _window_numbers(self, epoch, seed)[np.asarray(shards)]
        if (numbers != numbers[0]).any():
            return []
        windows, _ = _windows(self, epoch, seed)
        number = int(numbers[0]) + 1
        if number == len(windows):
            windows, _ = _windows(self, epoch + 1, seed)
            number = 0
        following: list[int] = windows[number].tolist()
        return following

    def samples_of(self, shard: int) -> Indices:
        return np.arange(self._starts[shard], self._ends[shard])


def _permutation(size: int, *seed: int) -> Indices:
    return torch.randperm(size, generator=torch.Generator().manual_seed(draw(*seed))).numpy()


@lru_cache(maxsize=2)
def _windows(shuffle: ShardShuffle, epoch: int, seed: int) -> tuple[list[Indices], Indices]:
    """Return the shards of each window of an epoch, and the position in the order at which each window ends."""
    shards = _permutation(len(shuffle.sizes), seed, epoch)
    windows = np.array_split(shards, math.ceil(len(shards) / shuffle.window))
    return windows, np.cumsum([shuffle.sizes[window].sum() for window in windows])


@lru_cache(maxsize=2)
def _window_numbers(shuffle: ShardShuffle, epoch: int, seed: int) -> Indices:
    """Return the window of each shard in an epoch."""
    windows, _ = _windows(shuffle, epoch, seed)
    numbers = np.empty_like(shuffle.sizes)
    for number, shards in enumerate(windows):
        numbers[shards] = number
    return numbers


@lru_cache(maxsize=4)
def _shuffled_window(shuffle: ShardShuffle, window: int, epoch: int, seed: int) -> Indices:
    windows, _ = _windows(shuffle, epoch, seed)
    samples = np.concatenate([shuffle.samples_of(shard) for shard in windows[window]])
    return samples[_permutation(len(samples), seed, epoch, window)]


class ShardCache[T]:
    """Keeps what was read of the `capacity` most recently used shards. It is thread-safe, and empty after a fork."""

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._clear()

    def _clear(self) -> None:
        self._values: OrderedDict[int, T] = OrderedDict()
        self._lock = threading.Lock()
        self._process = os.getpid()

    @override
    def __reduce__(self) -> tuple[type[ShardCache[T]], tuple[int]]:
        return type(self), (self._capacity,)

    def get(self, shard: int, read: Callable[[int], T]) -> T:
        """Return `read(shard)`, which is only called if the shard is not in the cache."""
        if self._process != os.getpid():  # a loader process must not share its parent's files or lock
            self._clear()
        with self._lock:
            if shard not in self._values:
                if len(self._values) >= self._capacity:
                    self._values.popitem(last=False)
                self._values[shard] = read(shard)
            self._values.move_to_end(shard)
            return self._values[shard]
