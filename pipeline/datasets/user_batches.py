"""The data of `heturun.fit` and `heturun.Pipeline`: a user's data set as the micro-batches of a cut model.

    data set ── samples ── collate ── batch ─┬─ flatten ─► inputs of the first stage, labels included
                                             └─ count ───► targets of the last stage: one weight per sample

The first and the last stage each read and collate a micro-batch, under the same seeds, so both see the same random
masks. Where the loss is a mean over samples, the last stage reads nothing.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset, get_worker_info

from pipeline.core.stateless_rng import draw
from pipeline.data.loader import Batch, Key
from pipeline.datasets.base import Split, Splits, epoch_and_index
from pipeline.datasets.collate import Collate, Collator
from pipeline.datasets.counting import Count, checked_count, choose_count
from pipeline.datasets.seeding import TRAIN, VALIDATION, generator_lock, seeded_for_sample
from pipeline.datasets.streams import StreamReader, is_stream, validation_samples
from pipeline.datasets.user_dataset import REPEATED_SAMPLES, KeptHalves, same_values
from pipeline.errors import UserError
from pipeline.models.replay.batch import BatchFormat, Loss

Keys = Sequence[tuple[int, int]]  # (epoch, index) of each sample
EXAMPLE_SAMPLES = 2
EXAMPLE_TRIES = 100  # batches that are searched for one with something to count
LARGE_INPUT = 4096  # elements; hosts may decode and resize an image slightly differently


class BatchSource:
    """Reads and collates a user's samples; a batch depends on the seed and its keys alone.

    Attributes:
        stream: whether the samples must be read in order.

    Raises:
        UserError: `data` is not a data set.
    """

    def __init__(self, data: Any, collator: Collator, *, seed: int = 0, split: int = TRAIN) -> None:
        data = _as_dataset(data, "data" if split == TRAIN else "val")
        if is_stream(data):
            data = StreamReader(data, seed) if split == TRAIN else validation_samples(data, seed)
        self._data, self._collator, self._seed, self._split = data, collator, seed, split
        self.stream = isinstance(data, StreamReader)

    def __len__(self) -> int:
        return len(self._data)

    def batch(self, keys: Keys) -> Any:
        """Return the batch of these samples, as the loss function takes it."""
        samples, indices = [self._sample(key) for key in keys], [index for _, index in keys]
        with seeded_for_sample(draw(self._seed, len(keys)), self._split, keys[0]):
            return self._collator(samples, indices)

    def _sample(self, key: tuple[int, int]) -> Any:
        if self.stream:
            return self._data.read(*key)
        with seeded_for_sample(self._seed, self._split, key):
            return self._data[key[1]]

    def probed_keys(self) -> Keys:
        """Return a few keys from all over the data set, or from the start of a stream."""
        size = min(len(self), REPEATED_SAMPLES) if self.stream else len(self)
        return [(0, index) for index in range(0, size, math.ceil(size / REPEATED_SAMPLES))]


def _as_dataset(data: Any, name: str) -> Any:
    """Return a data set as it is, and a tuple of tensors or a dict of columns as the data set of their rows."""
    if isinstance(data, DataLoader):
        raise UserError(
            f"{name} is a DataLoader, but the pipelines divide the samples among themselves; give its .dataset, with "
            "batch_size= and collate="
        )
    if isinstance(data, Mapping):
        return _Columns(data, name)
    if isinstance(data, tuple) and data and all(isinstance(each, Tensor) and each.dim() for each in data):
        if len({len(each) for each in data}) > 1:
            raise UserError(f"{name} has tensors of {[len(each) for each in data]} rows; give each one row per sample")
        return TensorDataset(*data)
    if isinstance(data, str | bytes) or not (is_stream(data) or hasattr(data, "__len__")):
        raise UserError(f"{name} is {data!r:.60}; give a list of samples, or a map-style or iterable data set")
    return data


class _Columns:
    """The rows of a dict of equally long columns, such as a tokenizer returns."""

    def __init__(self, columns: Mapping[str, Any], name: str) -> None:
        plain = all(isinstance(each, list) or getattr(each, "ndim", 0) for each in columns.values())
        if "train" in columns or not plain or len({len(each) for each in columns.values()}) != 1:
            raise UserError(
                f"{name} is a dict of {', '.join(map(str, columns)) or 'nothing'}; give one data set, such as "
                f"{name}['train'], or a dict of equally long columns"
            )
        self._columns = columns

    def __len__(self) -> int:
        return len(next(iter(self._columns.values())))

    def __getitem__(self, index: int) -> dict[str, Any]:
        return {key: column[index] for key, column in self._columns.items()}


@dataclass(frozen=True)
class UserData:
    """A user's data, ready for `cut` and for a `Task`.

    Attributes:
        example: a small batch for `cut`, with something to count.
        count: batch -> what its loss is a mean of; None for its samples.
    """

    train: BatchSource
    val: BatchSource | None
    example: Any
    count: Count | None

    @property
    def uneven(self) -> bool:
        """Whether two batches of one size may have different weights, as `WeightedMean` asks."""
        return self.count is not None

    def weigh(self, batch: Any, samples: int) -> tuple[Any, Tensor]:
        """Return the micro-batch to run and its weights, (samples,).

        A mean over nothing is 0 / 0, whose gradient stays NaN when it is weighted by 0. The example runs in its place.
        """
        if self.count is None:
            return batch, torch.ones(samples)
        weights = torch.zeros(samples)
        weights[0] = checked_count(self.count, batch)
        return batch if weights[0] > 0 else copy.deepcopy(self.example), weights

    def splits(self) -> Splits:
        """Return the splits of a `Task` whose model was cut on `example`, and whose criterion is `WeightedMean`."""
        return Splits(self.split(self.train), None if self.val is None else self.split(self.val))

    def split(self, source: BatchSource) -> Split:
        """Return the split that reads `source`.

        Raises:
            UserError: the count of a batch is not repeatable.
        """
        reader = _MicrobatchReader(source, self)
        reader.check_counts_repeat()
        return Split(inputs=_Half(reader, 0), targets=_Half(reader, 1), size=len(source), stream=source.stream)


def prepare_data(
    model: nn.Module,
    data: Any,
    *,
    val: Any = None,
    loss: Loss | None = None,
    count: Count | None = None,
    collate: Collate | None = None,
    seed: int = 0,
    microbatch_size: int = EXAMPLE_SAMPLES,
) -> UserData:
    """Return the example batch and the readers of a user's data; the arguments are those of `heturun.fit`.

    Args:
        microbatch_size: the most samples in a micro-batch. Single samples need not have one shape.

    Raises:
        UserError: the data are empty, cannot be collated, or have nothing to count.
    """
    collator = Collator(collate, model if loss is None else None)
    train = BatchSource(data, collator, seed=seed)
    held_out = None if val is None else BatchSource(val, collator, seed=seed, split=VALIDATION)
    for name, source in (("data", train), ("val", held_out)):
        if source is not None and not len(source):
            raise UserError(f"{name} has no samples; give a data set that has some")
    samples = EXAMPLE_SAMPLES
    if collate is None:
        try:
            for source in filter(None, (train, held_out)):
                source.batch(source.probed_keys())
        except UserError:
            if microbatch_size > 1:
                raise
            samples = 1
    count = choose_count(model, _example(train, samples, None), loss=loss, count=count)
    return UserData(train, held_out, _example(train, samples, count), count)


def _example(source: BatchSource, samples: int, count: Count | None) -> Any:
    """Return an early batch whose count is not 0."""
    for attempt in range(EXAMPLE_TRIES):
        first = attempt * (samples if source.stream else max(samples, len(source) // EXAMPLE_TRIES))
        batch = source.batch([(0, index % len(source)) for index in range(first, first + samples)])
        if count is None or checked_count(count, batch) > 0:
            return batch
    raise UserError(
        f"the loss has nothing to count in {EXAMPLE_TRIES} batches of the training data: all labels are ignored, or "
        "count returns 0; check the labels"
    )


class _MicrobatchReader:
    """Reads the inputs (half 0) and the weights (half 1) of micro-batches, once where a process needs both."""

    def __init__(self, source: BatchSource, data: UserData) -> None:
        self.source, self._data = source, data
        self._flatten: Callable[[Any], Batch] = BatchFormat(data.example).flatten
        self._kept = KeptHalves()

    def _read(self, keys: Keys) -> tuple[Batch, Batch]:
        batch, weights = self._data.weigh(self.source.batch(keys), len(keys))
        return self._flatten(batch), (weights,)

    def half(self, keys: Keys, which: int) -> Batch:
        if self._data.count is None and which == 1:
            return (torch.ones(len(keys)),)
        if self._data.count is None or get_worker_info() is not None:
            return self._read(keys)[which]
        with generator_lock():
            kept = self._kept.take((*keys, which))
            if kept is not None:
                return kept
            halves = self._read(keys)
            self._kept.keep((*keys, 1 - which), halves[1 - which])
            return halves[which]

    def check_counts_repeat(self) -> None:
        """Refuse counts that depend on a generator which cannot be seeded from here."""
        for key in self.source.probed_keys() if self._data.count is not None else ():
            if not same_values(self._read([key])[1][0], self._read([key])[1][0]):
                raise UserError(
                    f"sample {key[1]} has another number of counted labels each time it is read, so the first and the "
                    "last stage would disagree on it; in the data set and in collate, draw from the global generators "
                    "of torch, numpy.random or random"
                )

    def compared(self, index: int) -> Batch:
        """Return the tensors of a sample that must be equal on all ranks."""
        tensors = self._tensors((0, index))
        return tuple(tensors[column] for column in self._compared_columns)

    def _tensors(self, key: tuple[int, int]) -> Batch:
        return self._flatten(self.source.batch([key]))

    @cached_property
    def _compared_columns(self) -> list[int]:
        """The tensors that are the same whenever they are read; images only if there is nothing else."""
        reads = [(self._tensors(key), self._tensors(key)) for key in self.source.probed_keys()]
        first = reads[0][0]
        columns = [n for n in range(len(first)) if all(same_values(one[n], other[n]) for one, other in reads)]
        return [n for n in columns if not _is_image(first[n])] or columns


def _is_image(tensor: Tensor) -> bool:
    return tensor.numel() > LARGE_INPUT and (tensor.is_floating_point() or tensor.dtype == torch.uint8)


@dataclass(frozen=True, eq=False)
class _Half:
    """The inputs (`which` = 0) or the weights (1) of a `_MicrobatchReader`, as a data set."""

    reader: _MicrobatchReader
    which: int

    def __len__(self) -> int:
        return len(self.reader.source)

    def __getitem__(self, key: Key) -> Batch:
        return tuple(tensor[0] if tensor.dim() else tensor for tensor in self.together([epoch_and_index(key)]))

    def together(self, keys: Keys) -> Batch:
        return self.reader.half(keys, self.which)

    def compared(self, index: int) -> Batch:
        return self.reader.compared(index)
