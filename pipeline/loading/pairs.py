"""Read a user's (input, label) samples as two halves: the inputs for the first stage, and the labels for the last."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor

from pipeline.errors import UserError
from pipeline.loading.collate import is_numbers
from pipeline.loading.copies import digest_of_draws
from pipeline.loading.loader import Batch, Key
from pipeline.loading.loader_options import IN_PROCESS, LoaderOptions
from pipeline.loading.read_once import microbatch_keys, read_once
from pipeline.loading.sample_reader import SampleReader, has_only_getitems
from pipeline.loading.seeding import TRAIN
from pipeline.loading.split import Split, epoch_and_index
from pipeline.loading.startup_process import StartupProcess
from pipeline.loading.streams import StreamReader
from pipeline.loading.user_data import startup_options, without_loader

REPEATED_SAMPLES = 16  # samples that are read twice at the start, to check that their labels are repeatable
LABEL_KEYS = ("label", "labels", "target")  # keys under which a dict sample may hold its label


class Pairs(Protocol):
    """A map-style data set of (input, label)."""

    def __len__(self) -> int: ...

    def __getitem__(self, index: int, /) -> Any: ...


def open_pairs(data: Any, *, seed: int, split: int, options: LoaderOptions = IN_PROCESS) -> Split:
    """Return the split of what `fit` was given for hand-written blocks.

    Raises:
        UserError: `data` is not a map-style data set of (input, label) samples.
    """
    if isinstance(data, Split):
        return data
    pairs = without_loader(data, name="val", seed=seed).data
    options = options.for_data(data, seed=seed, split=split)
    reader = PairReader(pairs, seed, split, options)
    has_items = hasattr(pairs, "__getitem__") or has_only_getitems(pairs)
    is_indexed = has_items and hasattr(pairs, "__len__") and len(pairs) > 0
    draws = None
    if is_indexed and split == TRAIN:
        draws = digest_of_draws(reader.samples, options)
    if not is_indexed or not reader.startup.call(_begins_with_pair, reader):
        raise UserError(
            "hand-written blocks need a map-style data set of (input, label) samples; for other data, pass an nn.Module"
        )
    return Split(
        inputs=PairComponent(reader, 0),
        targets=PairComponent(reader, 1),
        size=len(pairs),
        loader_options=options,
        startup=reader.startup,
        draws=draws,
    )


def _begins_with_pair(reader: PairReader) -> bool:
    sample = reader.samples.one((0, 0))
    return isinstance(sample, tuple | list) and len(sample) == 2


def as_pair(sample: Any) -> Any:
    """Convert a dict of an input and a label to a pair, with lists of numbers as tensors; leave other samples alone."""
    if not isinstance(sample, Mapping):
        return sample
    label = next((key for key in LABEL_KEYS if key in sample), None)
    if label is None or len(sample) != 2:
        raise ValueError(f"the sample has the keys {', '.join(map(str, sample))}; expected `label` and one input key")
    pair = next(value for key, value in sample.items() if key != label), sample[label]
    return tuple(torch.as_tensor(part) if isinstance(part, np.ndarray) or is_numbers(part) else part for part in pair)


def same_values(one: Tensor, other: Tensor) -> bool:
    """Whether two tensors are equal, NaNs included."""
    return one.shape == other.shape and bool(((one == other) | (one.isnan() & other.isnan())).all())


class PairReader:
    """Reads (input, label) pairs under a seed per sample; once for both halves of a micro-batch.

    Attributes:
        startup: the process that makes all reads outside a feed.
    """

    def __init__(self, pairs: Pairs, seed: int, split: int, options: LoaderOptions = IN_PROCESS) -> None:
        self._pairs = pairs
        self.samples = SampleReader(pairs, seed, split)
        self.startup = StartupProcess(startup_options(options, pairs), shared=(self, pairs))

    def __len__(self) -> int:
        return len(self._pairs)

    @property
    def source_data(self) -> Any:
        return self._pairs

    def read(self, key: Key) -> tuple[Batch, Batch]:
        """Return the inputs and the labels of a sample."""
        return read_once(self, key, lambda: self.startup.call(self._read, epoch_and_index(key)))

    def _read(self, key: tuple[int, int]) -> tuple[Batch, Batch]:
        if isinstance(self._pairs, StreamReader):
            sample = self._pairs.read(*key)
        else:
            read_together = read_once(self, "together", self._read_together)
            sample = read_together[key] if key in read_together else self.samples.one(key)
        pair = as_pair(sample)
        return as_tensors(pair[0]), as_tensors(pair[1])

    def _read_together(self) -> dict[tuple[int, int], Any]:
        """Return the samples of the current micro-batch by key, if the data set reads them at once."""
        keys = microbatch_keys()
        return dict(zip(keys, self.samples.together(keys) or (), strict=False))


@dataclass(frozen=True, eq=False)
class PairComponent:
    """The inputs (`which` = 0) or the labels (1) of a `PairReader`, as a data set."""

    pairs: PairReader
    which: int
    read_with_inputs = True

    def __len__(self) -> int:
        return len(self.pairs)

    def __getitem__(self, key: Key) -> Batch:
        return self.pairs.read(key)[self.which]

    @property
    def source_data(self) -> Any:
        return self.pairs.source_data


def as_tuple(part: Any) -> tuple[Any, ...]:
    return tuple(part) if isinstance(part, tuple | list) else (part,)


def as_tensors(part: Any) -> Batch:
    return tuple(torch.as_tensor(value) for value in as_tuple(part))
