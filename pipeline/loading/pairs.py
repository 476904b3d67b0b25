"""Read a user's (input, label) samples as two halves: the inputs for the first stage, and the labels for the last."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import get_worker_info

from pipeline.errors import UserError
from pipeline.loading.collate import is_numbers
from pipeline.loading.loader import Batch, Key
from pipeline.loading.seeding import (
    generator_lock,
    seeded_for_sample,
)
from pipeline.loading.split import Split, epoch_and_index
from pipeline.loading.streams import StreamReader
from pipeline.loading.user_data import without_loader

REPEATED_SAMPLES = 16  # are read twice at the start, to see that their labels are repeatable
LABEL_KEYS = ("label", "labels", "target")  # of a sample that is a dict
KEPT_BYTES = 32 << 20  # of inputs and labels that wait for their other half
_ENTRY_BYTES = 1024  # what a kept half costs besides its values


class Pairs(Protocol):
    """A map-style data set of (input, label)."""

    def __len__(self) -> int: ...

    def __getitem__(self, index: int, /) -> Any: ...


def open_pairs(data: Any, *, seed: int, split: int) -> Split:
    """Return the split of what `fit` was given for hand-written blocks.

    Raises:
        UserError: it is not a map-style data set of (input, label) samples.
    """
    if isinstance(data, Split):
        return data
    pairs = without_loader(data, name="val", seed=seed).data
    is_indexed = hasattr(pairs, "__len__") and hasattr(pairs, "__getitem__") and len(pairs) > 0
    first_sample = pairs[0] if is_indexed else None
    if not isinstance(first_sample, tuple | list) or len(first_sample) != 2:
        raise UserError(
            "hand-written blocks need a map-style data set of (input, label) samples; for other data, give an nn.Module"
        )
    reader = PairReader(pairs, seed, split)
    return Split(inputs=PairComponent(reader, 0), targets=PairComponent(reader, 1), size=len(pairs))


def as_pair(sample: Any) -> Any:
    """Return (input, label) of a dict of these two, with lists of numbers as tensors; other samples as they are."""
    if not isinstance(sample, Mapping):
        return sample
    label = next((key for key in LABEL_KEYS if key in sample), None)
    if label is None or len(sample) != 2:
        raise ValueError(f"a dict of {', '.join(map(str, sample))}, not of one input and a `label`")
    pair = next(value for key, value in sample.items() if key != label), sample[label]
    return tuple(torch.as_tensor(part) if isinstance(part, np.ndarray) or is_numbers(part) else part for part in pair)


def same_values(one: Tensor, other: Tensor) -> bool:
    """Whether two tensors are equal, NaNs included."""
    return one.shape == other.shape and bool(((one == other) | (one.isnan() & other.isnan())).all())


class PairReader:
    """Reads (input, label) pairs under a seed per sample.

    The half of a sample that was not asked for is kept for a while. A process that holds the first and the last stage
    thus reads a sample once. Its halves then also match if a model in another thread has drawn from the generators.
    """

    def __init__(self, pairs: Pairs, seed: int, split: int) -> None:
        self._pairs = pairs
        self._seed = seed
        self._split = split
        self._kept = KeptHalves()  # by epoch, index and half

    def __len__(self) -> int:
        return len(self._pairs)

    @property
    def source_data(self) -> Any:
        return self._pairs

    def read(self, key: Key) -> tuple[Batch, Batch]:
        """Return the inputs and the labels of one call of the data set's `__getitem__`."""
        with seeded_for_sample(self._seed, self._split, key):
            epoch, index = epoch_and_index(key)
            pairs = self._pairs
            sample = as_pair(pairs.read(epoch, index) if isinstance(pairs, StreamReader) else pairs[index % len(pairs)])
            return as_tensors(sample[0]), as_tensors(sample[1])

    def half(self, key: Key, which: int) -> Batch:
        """Return the inputs (0) or the labels (1) of a sample."""
        if get_worker_info() is not None:  # a loader process is never asked for the other half
            return self.read(key)[which]
        epoch, index = epoch_and_index(key)
        with generator_lock():
            cached = self._kept.take((epoch, index, which))
            if cached is not None:
                return cached
            sample = self.read(key)
            self._kept.keep((epoch, index, 1 - which), sample[1 - which])
            return sample[which]


class KeptHalves:
    """Inputs or labels that were read with their other half, and wait to be asked for; the oldest are dropped."""

    def __init__(self) -> None:
        self._kept: OrderedDict[Hashable, Batch] = OrderedDict()
        self._kept_bytes = 0

    def take(self, name: Hashable) -> Batch | None:
        half = self._kept.pop(name, None)
        if half is not None:
            self._kept_bytes -= _size_bytes(half)
        return half

    def keep(self, name: Hashable, half: Batch) -> None:
        self.take(name)
        self._kept[name] = tuple(tensor.clone() for tensor in half)  # a view would keep its whole storage alive
        self._kept_bytes += _size_bytes(half)
        while self._kept_bytes > KEPT_BYTES:
            self.take(next(iter(self._kept)))


def _size_bytes(half: Batch) -> int:
    return _ENTRY_BYTES + sum(tensor.numel() * tensor.element_size() for tensor in half)


@dataclass(frozen=True, eq=False)
class PairComponent:
    """The inputs (`which` = 0) or the labels (1) of a `PairReader`, as a data set."""

    pairs: PairReader
    which: int

    def __len__(self) -> int:
        return len(self.pairs)

    def __getitem__(self, key: Key) -> Batch:
        return self.pairs.half(key, self.which)

    @property
    def source_data(self) -> Any:
        return self.pairs.source_data


def as_tuple(part: Any) -> tuple[Any, ...]:
    return tuple(part) if isinstance(part, tuple | list) else (part,)


def as_tensors(part: Any) -> Batch:
    return tuple(torch.as_tensor(value) for value in as_tuple(part))
