"""BERT's pre-training samples in HDF5 shards, as NVIDIA's DeepLearningExamples write them (create_pretraining_data.py).

    input_ids              (rows, sequence) int32     words masked out are [MASK], another word, or themselves
    input_mask             (rows, sequence) int8      1 up to the last [SEP], 0 on the padding
    segment_ids            (rows, sequence) int8      1 on the second sentence
    masked_lm_positions    (rows, predictions) int32  padded with 0; position 0 is [CLS] and never masked
    masked_lm_ids          (rows, predictions) int32  the original words at those positions, padded with 0
    next_sentence_labels   (rows,) int8               1: the second sentence comes from elsewhere

NVIDIA's compressed chunks are thousands of rows high, so one row at random costs milliseconds. Each file is therefore
divided into blocks of rows, which are the shards of a `ShardShuffle`. A block that is in frequent use is read whole and
kept in memory for a while. Any other order, such as the permutation of all rows of `--shuffle rows`, reads single rows.

While one window of blocks is trained, a thread opens and decompresses the next window; h5py releases the GIL for that.
"""

import math
import os
import re
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple, override

import h5py
import numpy as np
import torch
from numpy.typing import NDArray

from pipeline.core.io.file_status import exists
from pipeline.core.io.formatting import plural
from pipeline.datasets.base import BatchSamples, Options, Split, Splits, required_data_dir
from pipeline.datasets.nlp.shard_writer import UNFINISHED
from pipeline.errors import UserError
from pipeline.loading.loader import Batch
from pipeline.loading.read_retry import read_sample
from pipeline.loading.shard_shuffle import ShardCache, ShardShuffle

IGNORE = -1  # the label of a token that is not to be predicted
INPUT_KEYS = ("input_ids", "segment_ids", "input_mask")
PREDICTION_KEYS = ("masked_lm_positions", "masked_lm_ids")
TARGET_KEYS = (*PREDICTION_KEYS, "next_sentence_labels")
KEYS = (*INPUT_KEYS, *TARGET_KEYS)
# The next two constants decide the order of the samples, which a resumed run must keep.
BLOCK_TOKENS = 1 << 21  # most tokens in a block: 16,384 rows of 128
MIXED_BLOCKS = 8
ROWS_BEFORE_WHOLE = 8  # rows requested before a block is read whole; a random order seldom requests so many
LARGE_VALIDATION = 1_000_000  # samples
OPEN_FILES = 8  # open files per process, for reading single rows
READ_AHEAD = "read ahead"  # name of the read-ahead threads
_CHUNK_CACHE = {"rdcc_nbytes": 32 << 20, "rdcc_nslots": 10_007}  # cache per key and file; holds 60000 rows


def load(options: Options) -> Splits:
    """Load the `*.hdf5` shards of a directory; those with `_test_` in their names are the validation set."""
    remedy = "pass --data DIR, a directory of *.hdf5 shards written by heturun prepare-wiki"
    directory = options.inventory.resolve(required_data_dir(options.data_dir, what="wiki", remedy=remedy))
    if exists(directory / UNFINISHED):
        raise UserError(
            f"wiki: heturun prepare-wiki has not finished writing {directory}; wait for it, or run the same command "
            "again to resume"
        )
    files = sorted(directory.glob("*.hdf5"), key=_natural)
    train = [file for file in files if "_test_" not in file.name]
    val = [file for file in files if "_test_" in file.name]
    if not train:
        raise UserError(f"wiki: no *.hdf5 shards to train on in {directory}; {remedy}")
    if options.validation and not val:
        options.warn(f"wiki: no shard in {directory} has _test_ in its name; training continues without validation")
    options.inventory.check_complete(train)
    splits = Splits(
        _split(train, options, seed=options.seed), _split(val, options) if val and options.validation else None
    )
    if splits.val is not None and splits.val.size > LARGE_VALIDATION and len(val) > 1:
        options.warn(
            f"warning: every validation reads {splits.val.size:,} samples, from the {len(val)} shards with _test_ in "
            "their names; one shard is enough, so move the others elsewhere"
        )
    return splits


def _split(files: list[Path], options: Options, *, seed: int | None = None) -> Split:
    shards = Shards(files, vocab_size=options.vocab_size, seed=seed)
    if options.sequence_length not in (None, shards.sequence_length):
        raise UserError(
            f"{files[0]} has sequences of {shards.sequence_length} tokens, but the model expects "
            f"{options.sequence_length}; pass --sequence-length {shards.sequence_length}, or prepare shards of length "
            f"{options.sequence_length}"
        )
    return Split(
        inputs=WikiInputs(shards),
        targets=WikiTargets(shards),
        size=len(shards),
        vocab_size=options.vocab_size,
        sequence_length=shards.sequence_length,
        max_predictions=shards.predictions,
        shard_shuffle=shards.shuffle,
    )


@dataclass
class _Block:
    """What is known of a recently used block: how many rows were asked for, and the keys that were read whole."""

    asked: int = 0
    columns: dict[str, NDArray[np.integer[Any]]] = field(default_factory=dict)


@cache
def _block_lock() -> threading.Lock:
    """Return the lock under which whole blocks are read. A fork waits for it, so no child inherits HDF5 in mid-call."""
    lock = threading.Lock()
    os.register_at_fork(before=lock.acquire, after_in_parent=lock.release, after_in_child=lock.release)
    return lock


class Shards:
    """Thread-safe access to the rows of many HDF5 files by one index. Each process opens its own handles on demand.

    Args:
        seed: seed of the order in which the rows will be read, for `read_ahead`.

    Attributes:
        shuffle: the order that uses a few blocks at a time.
        predictions: the most masked tokens that a row can have.

    Raises:
        UserError: a file is not HDF5, lacks a key, has wrong shapes or types, or differs in sequence length.
    """

    def __init__(
        self, files: list[Path], *, vocab_size: int | None = None, open_files: int = OPEN_FILES, seed: int | None = None
    ) -> None:
        shapes = [_check(file) for file in files]
        self.vocab_size = vocab_size
        self.sequence_length = shapes[0].length
        self.predictions = max(shape.predictions for shape in shapes)
        self._spans: list[tuple[int, int, int]] = []  # per block: file number, first row, end row
        for number, (file, shape) in enumerate(zip(files, shapes, strict=True)):
            if shape.length != self.sequence_length:
                raise UserError(
                    f"{file}: its sequences have {shape.length} tokens, but those in {files[0]} have "
                    f"{self.sequence_length}; keep shards of different lengths in different directories"
                )
            blocks = math.ceil(shape.rows * shape.length / BLOCK_TOKENS)
            for block in range(blocks):
                self._spans.append((number, shape.rows * block // blocks, shape.rows * (block + 1) // blocks))
        if not self._spans:
            raise UserError(f"{files[0].parent}: the shards have no rows; prepare them again")
        self.shuffle = ShardShuffle([end - first for _, first, end in self._spans], window=MIXED_BLOCKS)
        self._files = files
        self._size = sum(shape.rows for shape in shapes)
        self._handles = ShardCache[Mapping[str, Any]](open_files)
        self._blocks = ShardCache[_Block](3 * MIXED_BLOCKS)  # room for the previous, current and next window
        self._seed = seed
        self._ahead: dict[tuple[str, ...], list[int]] = {}  # keys -> the blocks that were last read ahead

    def __len__(self) -> int:
        return self._size

    def place(self, index: int) -> str:
        """Return a sample's file and row, for error messages."""
        block, row = self.shuffle.locate(index)
        file, first, _ = self._spans[int(block)]
        return f"{self._files[file]}, row {first + row}"

    def row(self, index: int, keys: tuple[str, ...]) -> tuple[str, list[NDArray[np.int64]]]:
        """Return a sample's `place`, and its arrays under `keys`."""
        arrays = self.rows([index], keys)
        return self.place(index), [array[0] for array in arrays]

    def rows(self, indices: Sequence[int], keys: tuple[str, ...]) -> list[NDArray[np.int64]]:
        """Return the samples' rows under each of `keys`; masked positions and ids are padded to `predictions`."""
        if min(indices) < 0 or max(indices) >= len(self):
            raise IndexError(f"indices {min(indices)} to {max(indices)} are out of range for {len(self)} samples")
        widths = dict.fromkeys(INPUT_KEYS, self.sequence_length) | dict.fromkeys(PREDICTION_KEYS, self.predictions)
        arrays = [np.zeros((len(indices), widths.get(key, 1)), np.int64) for key in keys]
        blocks, rows = self.shuffle.locate(indices)
        for block in dict.fromkeys(blocks.tolist()):
            chosen = np.flatnonzero(blocks == block)
            columns = self._read_patiently(block, rows[chosen], keys, place=partial(self.place, indices[chosen[0]]))
            for array, column in zip(arrays, columns, strict=True):
                values = column.reshape(len(chosen), -1)
                array[chosen, : values.shape[1]] = values
        return [array if key in widths else array[:, 0] for key, array in zip(keys, arrays, strict=True)]

    def read_ahead(self, samples: Sequence[tuple[int, int]], keys: tuple[str, ...]) -> None:
        """Start to read the next window, if these samples, each (epoch, index), show that `shuffle` is followed."""
        if self._seed is None or len(self._spans) <= self.shuffle.window:
            return
        current, _ = self.shuffle.locate([index for _, index in samples])
        if current.min() == current.max() or not self._block(int(current[0])).columns:
            return
        epoch, _ = samples[0]
        following = self.shuffle.window_after(current, epoch=epoch, seed=self._seed)
        if following and following != self._ahead.get(keys):
            self._ahead[keys] = following
            blocks = {number: self._block(number) for number in following}
            threading.Thread(target=self._fill_all, args=(blocks, keys), name=READ_AHEAD, daemon=False).start()

    def _fill_all(self, blocks: Mapping[int, _Block], keys: tuple[str, ...]) -> None:
        for number, block in blocks.items():
            if not threading.main_thread().is_alive():  # the process waits to exit
                return
            with suppress(OSError, KeyError):  # whoever needs the block tries again, and reports the error
                self._fill(number, block, keys)

    def _block(self, number: int) -> _Block:
        return self._blocks.get(number, lambda _: _Block())

    def _fill(self, number: int, block: _Block, keys: tuple[str, ...]) -> None:
        """Read the columns `keys` that a block still lacks."""
        file, first, end = self._spans[number]
        with _block_lock():
            missing = [key for key in keys if key not in block.columns]
            if missing:
                with h5py.File(self._files[file], "r", locking="best-effort") as shard:
                    block.columns |= {key: _compact(shard[key][first:end]) for key in missing}

    def _read_patiently(
        self, number: int, rows: NDArray[np.int64], keys: tuple[str, ...], *, place: Callable[[], str]
    ) -> list[NDArray[np.integer[Any]]]:
        """Try `_read` again after an I/O error, as the loader does for data that are read a sample at a time."""

        def read() -> list[NDArray[np.integer[Any]]]:
            try:
                return self._read(number, rows, keys)
            except (OSError, KeyError) as error:
                raise UserError(f"{place()}: {_why_unreadable(error)}") from error

        return read_sample(read, place)

    def _read(self, number: int, rows: NDArray[np.int64], keys: tuple[str, ...]) -> list[NDArray[np.integer[Any]]]:
        """Read rows of one block: singly at first, and from the whole block once it is in frequent use."""
        file, first, _ = self._spans[number]
        block = self._block(number)
        block.asked += len(rows)
        if any(key not in block.columns for key in keys):
            if block.asked < ROWS_BEFORE_WHOLE:
                opened = self._handles.get(file, self._open)
                return [np.array([opened[key][first + row] for row in rows]) for key in keys]
            self._fill(number, block, keys)
        return [block.columns[key][rows] for key in keys]

    def _open(self, file: int) -> Mapping[str, Any]:
        """Return a file's data sets, which keep it open for as long as any thread uses them."""
        shard = open_shard(self._files[file])
        return {key: shard[key] for key in KEYS}

    def check_ids(self, ids: NDArray[np.int64], place: str) -> None:
        """Raises UserError where an id is outside the vocabulary."""
        if self.are_unknown(ids).any():
            wrong = ids.min() if ids.min() < 0 else ids.max()
            raise UserError(
                f"{place}: token id {wrong} is outside the model's vocabulary of {self.vocab_size}; "
                "configure the model with the vocabulary that the shards were made with"
            )

    def are_unknown(self, ids: NDArray[np.int64]) -> NDArray[np.bool_]:
        return (ids < 0) | (ids >= (self.vocab_size or np.inf))


def _compact(column: NDArray[np.integer[Any]]) -> NDArray[np.integer[Any]]:
    """Return the values in as few bytes as hold them."""
    return column if column.min(initial=0) < 0 else column.astype(np.min_scalar_type(column.max(initial=0)))


def _rows_with(wrong: NDArray[np.bool_]) -> list[int]:
    rows: list[int] = np.flatnonzero(wrong.reshape(len(wrong), -1).any(axis=1)).tolist()
    return rows


@dataclass(frozen=True, eq=False)
class _ShardSamples(BatchSamples):
    shards: Shards

    @override
    def __len__(self) -> int:
        return len(self.shards)


class WikiInputs(_ShardSamples):
    """(input_ids, segment_ids, input_mask), each (sequence,) int64."""

    @override
    def together(self, keys: list[tuple[int, int]]) -> Batch:
        shards = self.shards
        indices = [index for _, index in keys]
        arrays = shards.rows(indices, INPUT_KEYS)
        shards.read_ahead(keys, INPUT_KEYS)
        for row in _rows_with(shards.are_unknown(arrays[0])):
            shards.check_ids(arrays[0][row], shards.place(indices[row]))
        for name, array in zip(INPUT_KEYS[1:], arrays[1:], strict=True):
            for row in _rows_with((array < 0) | (array > 1)):
                raise _damaged(shards.place(indices[row]), f"{name} holds values other than 0 and 1")
        return tuple(map(torch.from_numpy, arrays))


class WikiTargets(_ShardSamples):
    """(labels (sequence,) int64, IGNORE where nothing is masked; next sentence label () int64)."""

    @override
    def together(self, keys: list[tuple[int, int]]) -> Batch:
        shards = self.shards
        length = shards.sequence_length
        indices = [index for _, index in keys]
        positions, ids, not_next = shards.rows(indices, TARGET_KEYS)
        shards.read_ahead(keys, TARGET_KEYS)
        for row in _rows_with((positions < 0) | (positions >= length)):
            raise _damaged(shards.place(indices[row]), f"a masked position is outside the {length}-token sequence")
        for row in _rows_with((not_next < 0) | (not_next > 1)):
            raise _damaged(shards.place(indices[row]), f"next sentence label is {not_next[row]}, expected 0 or 1")
        is_used = positions > 0  # zeros are padding
        for row in _rows_with(is_used & shards.are_unknown(ids)):
            shards.check_ids(ids[row][is_used[row]], shards.place(indices[row]))
        labels = np.full((len(keys), length), IGNORE, dtype=np.int64)
        labels[is_used.nonzero()[0], positions[is_used]] = ids[is_used]
        return torch.from_numpy(labels), torch.from_numpy(not_next)


def _damaged(place: str, problem: str) -> UserError:
    return UserError(f"{place}: {problem}; prepare this shard again")


def open_shard(path: Path) -> h5py.File:
    """Open a shard for reading, also on file systems without locks."""
    return h5py.File(path, "r", locking="best-effort", **_CHUNK_CACHE)


def _why_unreadable(error: Exception) -> str:
    """Explain an h5py error: the file is locked by a writer, not readable, or damaged."""
    if "unable to lock file" in str(error):
        return "another program is writing it (it is locked); wait until it has finished"
    number = error.errno if isinstance(error, OSError) else None
    if number is not None:  # a file system error, not HDF5's
        return f"cannot be read ({os.strerror(number)})"
    return f"not a readable HDF5 file ({error}); prepare or copy this shard again"


class _ShardShape(NamedTuple):
    rows: int
    length: int
    predictions: int


def _check(path: Path) -> _ShardShape:
    """Validate a shard's keys, types and shapes."""
    try:
        with open_shard(path) as file:
            missing = [key for key in KEYS if key not in file]
            if missing:
                raise UserError(f"{path}: no key {missing[0]!r}; expected {', '.join(KEYS)}")
            shapes = {key: _shape(file[key], path, key) for key in KEYS}
    except OSError as error:
        raise UserError(f"{path}: {_why_unreadable(error)}") from error
    rows, length = shapes["input_ids"]
    predictions = shapes["masked_lm_positions"][1]
    expected: dict[str, tuple[int, ...]] = {"next_sentence_labels": (rows,)}
    expected |= dict.fromkeys(INPUT_KEYS, (rows, length)) | dict.fromkeys(PREDICTION_KEYS, (rows, predictions))
    for key, shape in expected.items():
        if shapes[key] != shape:
            raise UserError(f"{path}: {key} has shape {shapes[key]}, expected {shape}; prepare this shard again")
    return _ShardShape(rows, length, predictions)


def _shape(stored: Any, path: Path, key: str) -> tuple[int, ...]:
    dimensions = 1 if key == "next_sentence_labels" else 2
    if not isinstance(stored, h5py.Dataset) or stored.dtype.kind not in "iu" or stored.ndim != dimensions:
        form = f"{stored.dtype} {stored.shape}" if isinstance(stored, h5py.Dataset) else "a group"
        raise UserError(f"{path}: {key} is {form}, expected an integer array with {plural(dimensions, 'dimension')}")
    return tuple(stored.shape)


def _natural(path: Path) -> list[tuple[int, str]]:
    """Sorts shard 2 before shard 10."""
    return [(int(part), "") if part.isdigit() else (-1, part) for part in re.split(r"(\d+)", path.name)]
