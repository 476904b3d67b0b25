"""Read a user's map-style data set as if each sample were read alone, under a seed of its own.

Two shortcuts give the same samples sooner. A data set whose indexing runs no user code is not seeded, as seeding takes
far longer than the read. And a data set with `__getitems__` is asked for a whole micro-batch, as by torch's DataLoader,
unless it draws random numbers or its samples depend on their batch.

As in torch, a data set may have only `__getitems__`, which may return a whole batch in place of a list of samples.
"""

import math
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset, Subset

from pipeline.core.log import get_logger
from pipeline.core.stateless_rng import draw
from pipeline.errors import UserError
from pipeline.loading.loader import has_shortcut
from pipeline.loading.read_once import NO_SAMPLE, note_sample
from pipeline.loading.seeding import seeded_for_sample
from pipeline.loading.user_data import has_batched_transform, is_only_stored
from pipeline.stage.rng import python_and_numpy_states

logger = get_logger(__name__)

COMPARED_SAMPLES = 16  # samples that are read both alone and together before `__getitems__` is trusted


class SampleReader:
    """Reads the samples of `data` by (epoch, index). Indices wrap around at `len(data)`; see `SamplerOrder`.

    Args:
        has_collate_fn: whether a DataLoader has a `collate_fn`, to which torch would pass the result of `__getitems__`.
    """

    def __init__(self, data: Any, seed: int, split: int, *, has_collate_fn: bool = False) -> None:
        self.data = data
        self._seed = seed
        self._split = split
        self._has_collate_fn = has_collate_fn
        self._has_only_getitems = has_only_getitems(data)
        self._is_getitems_exact: bool | None = None  # None until `_compare` has run

    def __len__(self) -> int:
        return len(self.data)

    def one(self, key: tuple[int, int]) -> Any:
        """Return one sample, as the data set returns it."""
        index = key[1] % len(self.data)
        if is_only_stored(self.data):
            return self.data[index]
        note_sample(index)
        with seeded_for_sample(self._seed, self._split, key):
            sample = self._only_item(index) if self._has_only_getitems else self.data[index]
        note_sample(NO_SAMPLE)
        return sample

    def _only_item(self, index: int) -> Any:
        samples = self.data.__getitems__([index])
        if not _are_samples(samples, 1):
            raise UserError(
                f"__getitems__ returns a {type(samples).__name__} for one index, and the data set has no __getitem__; "
                "return a list of samples"
            )
        return samples[0]

    @cached_property
    def gives_whole_batches(self) -> bool:
        """Whether micro-batches are read with `whole`, since `__getitems__` returns no list of samples."""
        inner = _without_subsets(self.data)
        may_be_whole = self._has_only_getitems or (self._has_collate_fn and getattr(type(inner), "__getitems__", None))
        if not may_be_whole or is_only_stored(inner) or has_batched_transform(inner):
            return False
        try:
            # Two sizes, since a batch may be a tuple of as many tensors as it has samples.
            return not all(_are_samples(self.whole([(0, 0)] * size), size) for size in (1, 2))
        except Exception as error:  # reading the sample alone gives an error that names the sample
            logger.debug("__getitems__ has failed: %r", error)
            return False

    def whole(self, keys: Sequence[tuple[int, int]]) -> Any:
        """Return whatever `__getitems__` returns for a micro-batch."""
        size = len(self.data)
        with seeded_for_sample(draw(self._seed, len(keys), size), self._split, keys[0]):
            return self.data.__getitems__([index % size for _, index in keys])

    def together(self, keys: Sequence[tuple[int, int]]) -> list[Any] | None:
        """Return the samples from one call of `__getitems__`, or None if they must be read with `one`."""
        if len(keys) < 2 or self._is_getitems_exact is False or not _has_getitems(self.data):
            return None
        try:
            if self._is_getitems_exact is None:
                self._is_getitems_exact = self._compare()
            return self._getitems(keys) if self._is_getitems_exact else None
        except Exception as error:  # reading the samples one by one retries, and names the bad sample
            logger.debug("__getitems__ has failed: %r", error)
            self._is_getitems_exact = bool(self._is_getitems_exact)
            return None

    def _compare(self) -> bool:
        """Return whether samples from all over the data set are the same alone and together."""
        size = len(self.data)
        keys = [(0, index) for index in range(0, size, math.ceil(size / COMPARED_SAMPLES))]
        samples = self._getitems(keys)
        return samples is not None and all(map(_is_same, samples, map(self.one, keys)))

    def _getitems(self, keys: Sequence[tuple[int, int]]) -> list[Any] | None:
        """Call `__getitems__`; None if it has drawn random numbers, or has returned anything other than samples."""
        size = len(self.data)
        with seeded_for_sample(self._seed, self._split, keys[0]):
            torch_state = torch.default_generator.get_state()
            other_states = python_and_numpy_states()
            samples = self.data.__getitems__([index % size for _, index in keys])
            has_drawn = not torch.equal(torch_state, torch.default_generator.get_state())
            has_drawn |= other_states != python_and_numpy_states()
        if has_drawn or not _are_samples(samples, len(keys)):
            self._is_getitems_exact = False
            return None
        return list(samples)


def _are_samples(result: Any, count: int) -> bool:
    return isinstance(result, list | tuple) and len(result) == count


def _without_subsets(data: Any) -> Any:
    while type(data) is Subset:
        data = data.dataset
    return data


def has_only_getitems(data: Any) -> bool:
    """Return whether a data set has `__getitems__` in place of `__getitem__`."""
    data = _without_subsets(data)
    lacks_getitem = getattr(type(data), "__getitem__", Dataset.__getitem__) is Dataset.__getitem__
    return lacks_getitem and _has_getitems(data)


def _has_getitems(data: Any) -> bool:
    """Return whether a data set has a `__getitems__` that may stand for its `__getitem__`."""
    data = _without_subsets(data)
    return has_shortcut(data, "__getitems__") and not has_batched_transform(data)


def _is_same(one: Any, other: Any) -> bool:
    """Return whether two samples have the same types and values."""
    if type(one) is not type(other):
        return False
    if isinstance(one, Tensor):
        return one.dtype == other.dtype and torch.equal(one, other)
    if isinstance(one, np.ndarray):
        return one.dtype == other.dtype and np.array_equal(one, other)
    if isinstance(one, Mapping):
        return list(one) == list(other) and all(map(_is_same, one.values(), other.values()))
    if isinstance(one, list | tuple):
        return len(one) == len(other) and all(map(_is_same, one, other))
    return bool(one == other)
