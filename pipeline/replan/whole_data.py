"""A fingerprint of all values of a data set that is stored in memory or in Arrow files, by which hosts compare data.

    whole numbers, text, bytes, lengths     one hash
    floating-point numbers                  a random projection of each column, since hosts round differently

The fingerprint reads stored values, and never calls `__getitem__`. Paths differ between hosts, and are left out.
Stopped jobs store the fingerprint, so a change to any of its sums needs a new `FORMAT`.
"""

import hashlib
import math
import sys
from collections.abc import Iterator, Mapping, Sequence, Sized
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from typing import Any, override

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, Dataset, IterableDataset, Subset, TensorDataset

from pipeline.loading.loader import HasSource
from pipeline.loading.startup_process import CannotSend, StartupProcess
from pipeline.models.sample_walker import SampleWalker, has_path_shape, is_path

FORMAT = 1
MAX_BYTES = 8 << 30  # largest array or table that is read; a larger one would delay every relaunch by minutes
TOLERANCE = 1e-5  # relative to a column's L2 norm
HALF_TOLERANCE = 1e-3  # the tolerance for 16-bit floats
_BLOCK = 65_521  # values that are projected at a time; a prime, so that rows do not repeat their weights
_ARROW_ROWS = 1000
_MAX_COLUMNS = 64
_MAX_WRAPPERS = 8
_UNKNOWN = {"format": None, "is_whole": False}

WholeFingerprint = dict[str, Any]  # JSON values; see `whole_fingerprint`


@dataclass
class _Projection:
    """The weighted sum and the squared norm of a column's floating-point numbers so far."""

    count: int = 0
    total: float = 0.0
    squares: float = 0.0
    tolerance: float = TOLERANCE

    def add(self, values: np.ndarray) -> None:
        while len(values):
            block, start = divmod(self.count, _BLOCK)
            piece = np.nan_to_num(values[: _BLOCK - start].astype(np.float64), posinf=0.0, neginf=0.0)
            block_weight = 1.5 + math.sin(block)
            self.total += block_weight * float(piece @ _weights()[start : start + len(piece)])
            self.squares += float(piece @ piece)
            self.count += len(piece)
            values = values[len(piece) :]


@cache
def _weights() -> np.ndarray:
    """Return random weights, none of them near 0. `RandomState` gives the same values in every version of numpy."""
    random = np.random.RandomState(0)
    weights: np.ndarray = random.uniform(0.5, 1.5, _BLOCK) * random.choice([-1.0, 1.0], _BLOCK)
    return weights


class _Reader(SampleWalker):
    """Adds up the values of a data set.

    Attributes:
        slashed_text: the hash of texts that only have the shape of a path. Fingerprints of 0.4.0 lack this hash.
        is_whole: False once the reader has found something whose contents it cannot read, such as a path.
        has_attributes: whether the reader has read an object's attributes, which may be caches.
    """

    def __init__(self) -> None:
        self.digest = hashlib.sha256()
        self.slashed_text = hashlib.sha256()
        self.columns: dict[str, _Projection] = {}
        self.is_whole = True
        self.has_attributes = False

    def add_data_set(self, data: Any, wrappers: int = 0) -> None:
        if isinstance(data, IterableDataset) or not isinstance(data, Sized) or wrappers > _MAX_WRAPPERS:
            self.is_whole = False
        elif isinstance(data, HasSource):
            self.add_data_set(data.source_data, wrappers + 1)
        elif _is_arrow(data):
            self._add_arrow_table(data)
        elif isinstance(data, Subset):
            self.add_data_set(data.dataset, wrappers + 1)
            self.add(np.asarray(data.indices), "")
        elif isinstance(data, ConcatDataset):
            for part in data.datasets:
                self.add_data_set(part, wrappers + 1)
        elif isinstance(data, TensorDataset):
            self._add_sample(data.tensors)
        elif isinstance(data, list | tuple):
            for sample in data:
                self._add_sample(sample)
        elif isinstance(data, Tensor | np.ndarray):
            self.add(data, "")
        else:
            self._add_attributes(data, wrappers)

    def _add_attributes(self, data: Sized, wrappers: int) -> None:
        """Add what an object of the user's own class holds: arrays, columns with a value per sample, and data sets."""
        has_values = False
        for name, value in sorted(getattr(data, "__dict__", {}).items()):
            if isinstance(value, Dataset | HasSource) or _is_arrow(value):
                self.add_data_set(value, wrappers + 1)
            elif isinstance(value, Tensor | np.ndarray) or _is_column(value, len(data)):
                self.add(value, name)
            elif _is_table(value, len(data)):
                for key in sorted(value.keys(), key=str):
                    self.add(value[key], str(key))
            else:
                self.is_whole &= not is_path(value)
                continue
            has_values = True
        self.is_whole &= has_values
        self.has_attributes |= has_values

    def _add_sample(self, sample: Any) -> None:
        if isinstance(sample, tuple):
            for position, value in enumerate(sample):
                self.add(value, str(position))
        else:
            self.add(sample, "")

    @override
    def add_text(self, text: str) -> None:
        data = text.encode(errors="surrogatepass")
        if not has_path_shape(text):
            self._add_bytes(data)
        elif is_path(text):
            self.is_whole = False
        else:
            self.slashed_text.update(b"%d:" % len(data) + data)

    @override
    def add_key(self, key: str) -> None:
        self._add_bytes(key.encode())

    @override
    def add_other(self, value: Any, column: str) -> None:
        if isinstance(value, bytes):
            self._add_bytes(value)
        elif isinstance(value, int) or value is None:
            self._add_bytes(repr(value).encode())
        elif isinstance(value, float | np.ndarray | np.generic) or hasattr(value, "iloc"):
            self._add_array(np.asarray(value), column)
        else:
            self.is_whole = False

    @override
    def add_sequence(self, values: Sequence[Any], column: str) -> None:
        kinds = set(map(type, values))
        if kinds in ({int}, {float}):
            self._add_array(np.array(values), column)
            return
        self._add_bytes(b"%d" % len(values))
        super().add_sequence(values, column)

    @override
    def add_tensor(self, tensor: Tensor, column: str) -> None:
        if tensor.is_meta or tensor.layout is not torch.strided or tensor.is_nested or tensor.nbytes > MAX_BYTES:
            self.is_whole = False
        elif tensor.dtype is torch.bfloat16:  # numpy has no bfloat16
            self._projection(column).tolerance = HALF_TOLERANCE
            for piece in torch.split(tensor.detach().reshape(-1), _BLOCK):
                self._add_array(piece.float().numpy(force=True), column)
        else:
            self._add_array(tensor.numpy(force=True), column)

    def _add_array(self, array: np.ndarray, column: str) -> None:
        self._add_bytes(repr(array.shape).encode())
        if array.nbytes > MAX_BYTES or array.dtype.kind in "cV":
            self.is_whole = False
        elif array.dtype.kind == "f":
            projection = self._projection(column)
            projection.add(array.reshape(-1))
            if array.dtype == np.float16:
                projection.tolerance = HALF_TOLERANCE
        elif array.dtype.kind in "OUST":
            for value in array.reshape(-1).tolist():
                self.add(value, column)
        else:
            self.digest.update(np.ascontiguousarray(array).reshape(-1).view(np.uint8).data)

    def _add_arrow_table(self, data: Any) -> None:
        """Add the rows of a data set of the `datasets` library, in their order and without its transforms."""
        if data.data.nbytes > MAX_BYTES:
            self.is_whole = False
            return
        for table in data.with_format("arrow").iter(batch_size=_ARROW_ROWS):
            for name in sorted(table.column_names):
                self._add_arrow_array(table[name].combine_chunks(), name)

    def _add_arrow_array(self, array: Any, column: str) -> None:
        array = getattr(array, "storage", array)  # unwrap an extension type
        if hasattr(array, "value_lengths"):  # lists
            self._add_array(array.value_lengths().to_numpy(zero_copy_only=False), column)
            self._add_arrow_array(array.flatten(), column)
        elif hasattr(array, "field"):  # structs
            for values in array.flatten():
                self._add_arrow_array(values, column)
        else:
            self._add_array(array.to_numpy(zero_copy_only=False), column)

    def _add_bytes(self, data: bytes) -> None:
        self.digest.update(b"%d:" % len(data) + data)

    def _projection(self, column: str) -> _Projection:
        if column not in self.columns and len(self.columns) >= _MAX_COLUMNS:
            column = ""
        return self.columns.setdefault(column, _Projection())


def _is_arrow(data: Any) -> bool:
    return isinstance(data, getattr(sys.modules.get("datasets"), "Dataset", ()))


def _is_column(value: Any, size: int) -> bool:
    """Return whether a list, an array or a series has a value for each sample; a partly filled cache does not."""
    if isinstance(value, list | tuple):
        return len(value) == size and all(item is not None for item in value)
    if isinstance(value, Tensor | np.ndarray):
        return value.shape[:1] == (size,)
    return hasattr(value, "iloc") and value.ndim == 1


def _is_table(value: Any, size: int) -> bool:
    """Return whether a value is a data frame, or a dict of columns, as a tokenizer returns."""
    if isinstance(value, Mapping):
        return bool(value) and all(isinstance(key, str) and _is_column(value[key], size) for key in value)
    return hasattr(value, "iloc") and value.ndim == 2


@contextmanager
def whole_fingerprints(
    data_sets: Mapping[str, Sequence[Any]], processes: Mapping[str, StartupProcess | None] | None = None
) -> Iterator[dict[str, WholeFingerprint]]:
    """Yield the fingerprints of data sets by name; each is given in its parts, such as inputs and targets.

    The body reads some samples. A data set whose values change as a result has a cache, and loses its fingerprint.

    Args:
        processes: name -> the process that reads the data set. Only that process holds what the first read loads.
    """

    def fingerprint_of(name: str) -> WholeFingerprint:
        process = (processes or {}).get(name) or StartupProcess()
        try:
            return process.call(whole_fingerprint, *_sources(data_sets[name]), is_long=True)
        except CannotSend:  # such as a script's own wrapper around the data set
            return dict(_UNKNOWN)

    fingerprints = {name: fingerprint_of(name) for name in data_sets}
    yield fingerprints
    for name in data_sets:
        if fingerprints[name].get("has_attributes") and fingerprint_of(name) != fingerprints[name]:
            fingerprints[name] = dict(_UNKNOWN)


def _sources(parts: Sequence[Any]) -> list[Any]:
    sources = [part.source_data if isinstance(part, HasSource) else part for part in parts]
    return list({id(source): source for source in sources}.values())


def whole_fingerprint(*parts: Any) -> WholeFingerprint:
    """Return a data set's fingerprint; "is_whole" says whether it covers all the data that the samples are made of."""
    reader = _Reader()
    try:
        for source in _sources(parts):
            reader.add_data_set(source)
    except Exception:  # a library's type may fail in any way; the sampled comparison remains
        return dict(_UNKNOWN)
    columns = {
        name: [column.total, column.tolerance * math.sqrt(column.squares)] for name, column in reader.columns.items()
    }
    return {
        "format": FORMAT,
        "is_whole": reader.is_whole,
        "has_attributes": reader.has_attributes,
        "digest": reader.digest.hexdigest(),
        "slashed_text": reader.slashed_text.hexdigest(),
        "columns": columns,
    }


def same_values(one: WholeFingerprint | None, other: WholeFingerprint | None) -> bool:
    """Return whether two data sets have the same values up to rounding, as far as their fingerprints tell."""
    if one is None or other is None or not one["format"] == other["format"] == FORMAT:
        return True
    if one["digest"] != other["digest"] or one["columns"].keys() != other["columns"].keys():
        return False
    if "slashed_text" in one and "slashed_text" in other and one["slashed_text"] != other["slashed_text"]:
        return False
    for name, (total, tolerance) in one["columns"].items():
        other_total, _ = other["columns"][name]
        if abs(total - other_total) > tolerance:
            return False
    return True
