"""A user's data set: `--dataset FILE.py:NAME`.

    def points(seed):                                         map-style data sets of (input, label):
        return TensorDataset(x, y), TensorDataset(u, v)       one to train on and, optionally, one to validate on

The function and every `__getitem__` run with seeded global generators (pipeline/loading/seeding.py), so all ranks
get the same split and the same samples. Labels keep their dtype and shape. A sample may also be a dict of one input
and a `label`, and a data set may be iterable (streams.py). A function may also return `Splits`, whose
inputs and labels are separate data sets: counting or comparing labels then decodes no images.
"""

import dataclasses
import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import ConcatDataset, Subset

from pipeline.core.plugins import load_plugin
from pipeline.datasets.base import Labels, Options, Split, Splits, TensorInputs
from pipeline.errors import UserError
from pipeline.loading.copies import digest_of_draws
from pipeline.loading.loader_options import IN_PROCESS, LoaderOptions
from pipeline.loading.own_split import PARTS, seeded_split
from pipeline.loading.pairs import (
    REPEATED_SAMPLES,
    PairComponent,
    PairReader,
    Pairs,
    as_pair,
    as_tensors,
    as_tuple,
    same_values,
)
from pipeline.loading.sampler import ENDLESS
from pipeline.loading.seeding import TRAIN, VALIDATION, seeded_for_loading, seeded_for_sample
from pipeline.loading.streams import StreamReader, is_stream, validation_samples

VALIDATION_KEYS = ("val", "validation", "valid", "test")  # keys in a dict of data sets, in order of preference
STREAM_LABELS = 10_000  # number of labels that are read to count the classes of a stream without a length


def load_user_dataset(given: str, options: Options, loaders: LoaderOptions | None = None) -> Splits:
    """Call FILE.py:NAME with the fields of `options` that it asks for (or `options` itself), and return its data.

    Raises:
        UserError: there is no such function, it returns no data set, or its labels are not repeatable.
    """
    offered = {field.name: getattr(options, field.name) for field in dataclasses.fields(options)}
    with seeded_for_loading(options.seed):  # the file's top-level code may draw random numbers too
        returned = load_plugin(given, option="--dataset", offered={**offered, "options": options})()
    split_of = partial(_split, given, seed=options.seed, loaders=loaders or IN_PROCESS)
    if isinstance(returned, Splits):
        val = None if returned.val is None else split_of(returned.val, split=VALIDATION)
        return Splits(split_of(returned.train, split=TRAIN), val)
    train, held_out = _train_and_validation(given, returned, options.warn)
    first = split_of(train, split=TRAIN)
    second = None
    if held_out is not None and options.validation:
        if is_stream(held_out):
            held_out = validation_samples(held_out, options.seed)
        if _is_dataset(held_out) and not isinstance(held_out, Split) and len(held_out) == 0:
            options.warn(f"--dataset {given}: the validation set is empty; training continues without validation")
        else:
            second = split_of(held_out, split=VALIDATION)
    if first.num_classes is not None and second is not None:  # a rare class may be in only one split
        first = dataclasses.replace(first, num_classes=max(first.num_classes, second.num_classes or 0))
    return Splits(first, second)


def _train_and_validation(plugin: str, returned: Any, warn: Callable[[str], None]) -> tuple[Any, Any]:
    """Return (train, validation or None) from a data set, or a tuple, list (`random_split`) or dict of data sets."""
    if isinstance(returned, Mapping) and "train" in returned:
        key = next((key for key in VALIDATION_KEYS if key in returned), None)
        unused = [repr(name) for name in returned if name not in ("train", key)]
        if unused:
            warn(f"--dataset {plugin}: not used: {', '.join(unused)}")
        return returned["train"], returned.get(key)
    if isinstance(returned, tuple) and len(returned) == 2:
        return returned[0], returned[1]
    if not (isinstance(returned, tuple | list) and returned and _is_dataset(returned[0])):
        return returned, None
    if len(returned) > 3:
        raise UserError(
            f"--dataset {plugin} returns {len(returned)} data sets; "
            "return one for training and one for validation (ConcatDataset joins several)"
        )
    if len(returned) == 3:
        warn(f"--dataset {plugin}: training on the first data set, validating on the second; the third is not used")
    return returned[0], returned[1] if len(returned) > 1 else None


def _is_dataset(value: Any) -> bool:
    """Whether `value` is a data set, and not a sample or a part of a sample."""
    if isinstance(value, tuple | list):  # a list of samples, unless it is one sample
        is_sample = len(value) == 2 and all(isinstance(part, Tensor) for part in as_tuple(value[0]))
        return not is_sample and all(isinstance(item, tuple | list | Mapping) for item in value)
    if isinstance(value, str | bytes | Tensor | np.ndarray | Mapping):
        return False
    return isinstance(value, Split) or is_stream(value) or (hasattr(value, "__getitem__") and hasattr(value, "__len__"))


def _split(plugin: str, data: Any, *, seed: int, split: int, loaders: LoaderOptions) -> Split:
    if isinstance(data, Split):
        # These two classes draw no random numbers, and seeding a sample takes far longer than reading it.
        parts = [part for part in PARTS if type(getattr(data, part)) not in (TensorInputs, Labels)]
        return seeded_split(data, parts, IN_PROCESS if data.stream else loaders, seed=seed, split=split)
    declared = _declared_classes(data)
    stream = is_stream(data)
    loaders = IN_PROCESS if stream else loaders.for_data(data, seed=seed, split=split)
    data = StreamReader(data, seed) if stream else data
    reader = PairReader(data, seed, split, loaders)
    draws = digest_of_draws(reader.samples, loaders) if split == TRAIN and not stream else None
    reader.startup.call(_check_first_sample, plugin, data, seed, split)
    if not stream:
        _check_labels_repeat(plugin, reader)
    return Split(
        inputs=PairComponent(reader, 0),
        targets=PairComponent(reader, 1),
        size=len(data),
        num_classes=declared or reader.startup.call(_seeded_count_of_classes, data, seed, is_long=True),
        stream=stream,
        reader=data if stream else None,
        loader_options=loaders if loaders.workers else None,
        startup=reader.startup,
        draws=draws,
    )


def _check_first_sample(plugin: str, data: Any, seed: int, split: int) -> None:
    expected = (
        "expected Splits, or one or two data sets whose samples are (input, label) tuples or dicts, with tensors as "
        "inputs"
    )
    try:
        _ = len(data)
        with seeded_for_sample(seed, split, 0):
            (inputs, labels) = as_pair(data[0])
    except (TypeError, ValueError, IndexError, KeyError, NotImplementedError) as error:
        cause = f"{type(error).__name__}: {error}"
        raise UserError(f"--dataset {plugin} returns {data!r:.60}; {expected} (sample 0: {cause:.200})") from error
    if not all(isinstance(part, Tensor) for part in as_tuple(inputs)):
        raise UserError(f"--dataset {plugin} returns {data!r:.60}; {expected}")
    try:
        as_tensors(labels)
    except (TypeError, ValueError, RuntimeError) as error:
        raise UserError(
            f"--dataset {plugin}: the label of sample 0 is {labels!r:.60}; use numbers or tensors as labels"
        ) from error


def _check_labels_repeat(plugin: str, reader: PairReader) -> None:
    """Refuse labels that depend on a random generator which heturun cannot seed: two reads would disagree on them."""
    size = len(reader)
    for index in range(0, size, math.ceil(size / REPEATED_SAMPLES)):
        first = [label.clone() for label in reader.read(index)[1]]
        second = reader.read(index)[1]
        if len(first) != len(second) or not all(map(same_values, first, second)):
            raise UserError(
                f"--dataset {plugin}: sample {index} has a different label each time it is read, but heturun may read "
                "a sample twice and needs the same result; in __getitem__, draw random numbers only from the global "
                "generators of torch, numpy.random or random, which heturun seeds, or from one seeded by them"
            )


def _declared_classes(data: Any) -> int | None:
    """Return the length of the attribute `classes`, which torchvision's data sets have; None without it."""
    return None if getattr(data, "classes", None) is None else len(data.classes)


def _classes_behind(data: Any) -> int | None:
    """Return the number of classes that the data sets behind a Subset or ConcatDataset declare.

    Subclasses of Subset and ConcatDataset may remap the labels, so they are not unwrapped.
    """
    if type(data) is Subset:
        return _classes_behind(data.dataset)
    if type(data) is ConcatDataset:
        counts = [_classes_behind(part) or 0 for part in data.datasets]
        return max(counts) if all(counts) else None
    return _declared_classes(data)


def _seeded_count_of_classes(data: Pairs, seed: int) -> int | None:
    with seeded_for_loading(seed):
        return _counted_classes(data, at_most=_classes_behind(data))


def _counted_classes(data: Pairs, *, at_most: int | None) -> int | None:
    """Return the length of a vector of probabilities, or the largest label plus one; None for other kinds of label.

    Reading stops at the first label of class `at_most - 1`, which spares decoding all images of a large subset.
    """
    first, *others = as_tensors(as_pair(data[0])[1])
    if others:
        return None
    if first.numel() != 1:
        return len(first) if first.dim() == 1 and first.is_floating_point() else None
    size = STREAM_LABELS if len(data) == ENDLESS else len(data)
    labels = (float(as_tensors(as_pair(data[index])[1])[0]) for index in range(size))
    largest = 0
    for label in filter(math.isfinite, labels):
        largest = max(largest, int(label))
        if largest + 1 == at_most:
            break
    return largest + 1
