"""A user's data set: `--dataset FILE.py:NAME`.

    def points(seed):                                         map-style data sets of (input, label):
        return TensorDataset(x, y), TensorDataset(u, v)       one to train on and, optionally, one to validate on

The function and every `__getitem__` run with seeded global generators (pipeline/loading/seeding.py), so all ranks
get the same split and the same samples. Labels keep their dtype and shape. A sample may also be a dict of one input
and a `label`, and a data set may be iterable (streams.py). A function may also return `Splits`, whose
inputs and labels are read separately: the last stage then need not decode images.
"""

from __future__ import annotations

import dataclasses
import math
from collections import OrderedDict
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, Subset, get_worker_info

from pipeline.core.plugins import load_plugin
from pipeline.datasets.base import Labels, Options, Split, Splits, TensorInputs, epoch_and_index
from pipeline.errors import UserError
from pipeline.loading.collate import is_numbers
from pipeline.loading.loader import Batch, Key, Samples
from pipeline.loading.sampler import ENDLESS
from pipeline.loading.seeding import (
    TRAIN,
    VALIDATION,
    SeededSamples,
    generator_lock,
    seeded_for_loading,
    seeded_for_sample,
)
from pipeline.loading.streams import StreamReader, is_stream, validation_samples

VALIDATION_KEYS = ("val", "validation", "valid", "test")  # of a dict of data sets, in the order of preference
REPEATED_SAMPLES = 16  # are read twice at the start, to see that their labels are repeatable
LABEL_KEYS = ("label", "labels", "target")  # of a sample that is a dict
STREAM_LABELS = 10_000  # are read to count the classes of a stream without a length
KEPT_BYTES = 32 << 20  # of inputs and labels that wait for their other half
_ENTRY_BYTES = 1024  # what a kept half costs besides its values


class Pairs(Protocol):
    """A map-style data set of (input, label)."""

    def __len__(self) -> int: ...

    def __getitem__(self, index: int, /) -> Any: ...


def load_user_dataset(given: str, options: Options) -> Splits:
    """Call FILE.py:NAME with the fields of `options` that it asks for (or `options` itself), and return its data.

    Raises:
        UserError: there is no such function, it returns something else, or its labels are not repeatable.
    """
    offered = {field.name: getattr(options, field.name) for field in dataclasses.fields(options)}
    with seeded_for_loading(options.seed):  # the file's top level may draw, too
        made = load_plugin(given, option="--dataset", offered={**offered, "options": options})()
    if isinstance(made, Splits):
        val = None if made.val is None else _split(given, made.val, options.seed, VALIDATION)
        return Splits(_split(given, made.train, options.seed, TRAIN), val)
    train, held_out = _train_and_validation(given, made, options.warn)
    first = _split(given, train, options.seed, TRAIN)
    second = None
    if held_out is not None and options.validation:
        if is_stream(held_out):
            held_out = validation_samples(held_out, options.seed)
        if _is_dataset(held_out) and not isinstance(held_out, Split) and len(held_out) == 0:
            options.warn(f"--dataset {given}: the validation set is empty; training goes on without validation")
        else:
            second = _split(given, held_out, options.seed, VALIDATION)
    if first.num_classes is not None and second is not None:  # a rare class may be in one of them only
        first = dataclasses.replace(first, num_classes=max(first.num_classes, second.num_classes or 0))
    return Splits(first, second)


def _train_and_validation(given: str, made: Any, warn: Callable[[str], None]) -> tuple[Any, Any]:
    """Tell a data set from a tuple, list (as `random_split` returns) or dict of data sets."""
    if isinstance(made, Mapping) and "train" in made:
        key = next((key for key in VALIDATION_KEYS if key in made), None)
        unused = [repr(name) for name in made if name not in ("train", key)]
        if unused:
            warn(f"--dataset {given}: not used: {', '.join(unused)}")
        return made["train"], made.get(key)
    if isinstance(made, tuple) and len(made) == 2:
        return made[0], made[1]
    if not (isinstance(made, tuple | list) and made and _is_dataset(made[0])):
        return made, None
    if len(made) > 3:
        raise UserError(
            f"--dataset {given} gives {len(made)} data sets; give one to train on and one to validate on "
            "(ConcatDataset joins several)"
        )
    if len(made) == 3:
        warn(f"--dataset {given}: training on the first data set, validating on the second; the third is not used")
    return made[0], made[1] if len(made) > 1 else None


def _is_dataset(value: Any) -> bool:
    """Whether this is a data set, and not a sample or a part of one."""
    if isinstance(value, tuple | list):  # a list of samples, unless it is one sample
        is_sample = len(value) == 2 and all(isinstance(part, Tensor) for part in _several(value[0]))
        return not is_sample and all(isinstance(item, tuple | list | Mapping) for item in value)
    if isinstance(value, str | bytes | Tensor | np.ndarray | Mapping):
        return False
    return isinstance(value, Split) or is_stream(value) or (hasattr(value, "__getitem__") and hasattr(value, "__len__"))


def _split(given: str, data: Any, seed: int, split: int) -> Split:
    if isinstance(data, Split):
        inputs = _seeded(data.inputs, seed, split)
        targets = _seeded(data.targets, seed, split)
        return dataclasses.replace(data, inputs=inputs, targets=targets)
    declared = _declared_classes(data)
    stream = is_stream(data)
    data = StreamReader(data, seed) if stream else data
    with seeded_for_sample(seed, split, 0):
        _check_first_sample(given, data)
    reader = PairReader(data, seed, split)
    if not stream:
        _check_labels_repeat(given, reader)
    with seeded_for_loading(seed):
        num_classes = declared or _counted_classes(data, at_most=_classes_behind(data))
    return Split(
        inputs=PairComponent(reader, 0),
        targets=PairComponent(reader, 1),
        size=len(data),
        num_classes=num_classes,
        stream=stream,
        reader=data if stream else None,
    )


def _seeded(samples: Samples, seed: int, split: int) -> Samples:
    # These draw no random numbers, and seeding a sample takes far longer than reading it.
    if type(samples) in (TensorInputs, Labels):
        return samples
    return SeededSamples(samples, seed, split)


def _as_pair(sample: Any) -> Any:
    """Return (input, label) of a dict of these two, with lists of numbers as tensors; other samples as they are."""
    if not isinstance(sample, Mapping):
        return sample
    label = next((key for key in LABEL_KEYS if key in sample), None)
    if label is None or len(sample) != 2:
        raise ValueError(f"a dict of {', '.join(map(str, sample))}, not of one input and a `label`")
    pair = next(value for key, value in sample.items() if key != label), sample[label]
    return tuple(torch.as_tensor(part) if isinstance(part, np.ndarray) or is_numbers(part) else part for part in pair)


def _check_first_sample(given: str, data: Any) -> None:
    expected = (
        "give a data set, or two, whose samples are (input, label) or a dict of both, with tensors as inputs, or Splits"
    )
    try:
        _ = len(data)
        (inputs, labels) = _as_pair(data[0])
    except (TypeError, ValueError, IndexError, KeyError, NotImplementedError) as error:
        cause = f"{type(error).__name__}: {error}"
        raise UserError(f"--dataset {given} gives {data!r:.60}; {expected} (sample 0: {cause:.200})") from error
    if not all(isinstance(part, Tensor) for part in _several(inputs)):
        raise UserError(f"--dataset {given} gives {data!r:.60}; {expected}")
    try:
        _tensors(labels)
    except (TypeError, ValueError, RuntimeError) as error:
        raise UserError(
            f"--dataset {given}: the label of sample 0 is {labels!r:.60}; give numbers or tensors as labels"
        ) from error


def _check_labels_repeat(given: str, reader: PairReader) -> None:
    """Refuse labels that depend on a generator which cannot be seeded from here: two stages would disagree on them."""
    size = len(reader)
    for index in range(0, size, math.ceil(size / REPEATED_SAMPLES)):
        first = [label.clone() for label in reader.read(index)[1]]
        second = reader.read(index)[1]
        if len(first) != len(second) or not all(map(same_values, first, second)):
            raise UserError(
                f"--dataset {given}: sample {index} has another label each time it is read, so the first and the last "
                "stage would not see the same sample; in __getitem__, draw from the global generators of torch, "
                "numpy.random or random, or from a generator that is seeded from them"
            )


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
            sample = _as_pair(
                pairs.read(epoch, index) if isinstance(pairs, StreamReader) else pairs[index % len(pairs)]
            )
            return _tensors(sample[0]), _tensors(sample[1])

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


def _several(part: Any) -> tuple[Any, ...]:
    return tuple(part) if isinstance(part, tuple | list) else (part,)


def _tensors(part: Any) -> Batch:
    return tuple(torch.as_tensor(value) for value in _several(part))


def _declared_classes(data: Any) -> int | None:
    """Return the length of `classes`, as torchvision's data sets have it."""
    return None if getattr(data, "classes", None) is None else len(data.classes)


def _classes_behind(data: Any) -> int | None:
    """Return the number of classes that the data sets behind a Subset or ConcatDataset declare.

    Subclasses of these two may map labels to others, so they are not looked into.
    """
    if type(data) is Subset:
        return _classes_behind(data.dataset)
    if type(data) is ConcatDataset:
        counts = [_classes_behind(part) or 0 for part in data.datasets]
        return max(counts) if all(counts) else None
    return _declared_classes(data)


def _counted_classes(data: Pairs, *, at_most: int | None) -> int | None:
    """Return the length of a vector of probabilities, or the largest label plus one; None for other kinds of label.

    Reading stops at the first label of class `at_most - 1`, which spares decoding all images of a large subset.
    """
    first, *others = _tensors(_as_pair(data[0])[1])
    if others:
        return None
    if first.numel() != 1:
        return len(first) if first.dim() == 1 and first.is_floating_point() else None
    size = STREAM_LABELS if len(data) == ENDLESS else len(data)
    labels = (float(_tensors(_as_pair(data[index])[1])[0]) for index in range(size))
    largest = 0
    for label in filter(math.isfinite, labels):
        largest = max(largest, int(label))
        if largest + 1 == at_most:
            break
    return largest + 1
