"""Read an iterable data set by index, so that samplers, checkpoints and dispatch treat it as an unshuffled data set.

    stream        0 1 2 3 4 5 6 7 8 9 ...       2 pipelines, batches of 2
    pipeline 0    0 1 . . 4 5 . . 8 9           . read and skipped
    pipeline 1    . . 2 3 . . 6 7 . .

Every reader iterates over the whole stream under the same seeds, and a resumed run skips to its position. A stream
with `state_dict` and `load_state_dict` skips only from a bookmark: a state that was taken a little earlier. A stream
that counts its passes is first brought to the same count (`stream_passes.py`).

A stream never learns its rank (`core/hidden_rank.py`), since it would yield only a part of the samples.
"""

import sys
import zlib
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import deepcopy
from time import perf_counter
from typing import Any, NamedTuple, override

import numpy as np
import torch
from PIL.Image import Image
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from pipeline.core.hidden_rank import admit_stream, as_one_process, check_answers
from pipeline.core.log import get_logger
from pipeline.core.signatures import signature_of
from pipeline.errors import UserError
from pipeline.loading.sampler import ENDLESS
from pipeline.loading.seeding import TRAIN, VALIDATION, generator_lock, seed_for_sample, seeded_for_sample
from pipeline.loading.stream_passes import CHECKED_SAMPLES, EpochStart, PassCounter
from pipeline.models.global_rng import forked_generators
from pipeline.models.sample_walker import SampleWalker

logger = get_logger(__name__, rank_zero_only=True)

WINDOW_BYTES = 64 << 20  # initial limit on the recent samples that are kept
AHEAD_BYTES = 512 << 20  # limit on the samples that are read in advance for loader processes
VALIDATION_BYTES = 2 << 30  # the most that a validation stream may hold
_SAMPLE_BYTES = 4096  # the least that a sample is taken to cost
_END = object()
BOOKMARK_EVERY = 8  # fewest samples between two bookmarks
BOOKMARK_SHARE = 0.02  # largest share of the time that is spent on bookmarks
BOOKMARKS = 4  # bookmarks that are kept, since a reader may be ahead of the job
MOST_BOOKMARKS = 64  # limit that includes the bookmarks among the samples read in advance


class Bookmark(NamedTuple):
    """A stream's `state_dict` before the sample `next` of an epoch, and the checksums of the samples that follow."""

    epoch: int
    next: int
    passes: int
    state: Any
    following: list[int]


def is_stream(data: Any) -> bool:
    """Whether a data set can only be iterated over. Hugging Face's streams have a `__getitem__`, for columns."""
    if isinstance(data, DataLoader):  # a DataLoader yields batches, not samples
        return False
    indexed = hasattr(data, "__getitem__") and hasattr(data, "__len__")
    return isinstance(data, IterableDataset) or (isinstance(data, Iterable) and not indexed)


class StreamReader:
    """The training samples of a stream, by epoch and index.

    Recent samples are kept, since a job may go back, and workers that are threads share a reader. Going back further
    starts the stream again, and doubles what is kept. A stream without a length is one epoch of `ENDLESS` samples: it
    starts again whenever it ends.
    """

    def __init__(self, stream: Iterable[Any], seed: int) -> None:
        self._stream = stream
        self._seed = seed
        admit_stream(stream)
        _refuse_batches(stream)
        self._counter = PassCounter(stream)
        try:
            with as_one_process():
                self._size = len(stream)  # type: ignore[arg-type]
        except TypeError, NotImplementedError:
            self._size = ENDLESS
        self._iterator: Iterator[Any] | None = None
        self._failed = False  # the last read raised, after which a generator seems to have ended
        self._epoch = self._next = self._passes = 0
        self._recent: deque[tuple[Any, int]] = deque()  # the samples before `_next`, with `_bytes` before each
        self._bytes = 0  # total size of all samples so far
        self._held: tuple[int, int] | None = None  # the epoch and index of `hold_from`
        self._bytes_before_held = 0
        self._sent: Mapping[tuple[int, int], Any] | None = None  # in a loader process, the samples that it was sent
        self._is_reading = False
        self._most_bytes = WINDOW_BYTES
        self._stateful: Any = stream if _has_state(stream) else None
        self._first_state = self._state()
        self._bookmarks: deque[Bookmark] = deque(maxlen=0)
        self._bookmark_due = 0.0
        self._tried_bookmark = False
        self._loaded: Bookmark | None = None  # the restored bookmark, until the stream is known not to return to it

    def __len__(self) -> int:
        return self._size

    def __getitem__(self, index: int) -> Any:
        return self.read(0, index)

    def read(self, epoch: int, index: int) -> Any:
        """Return a sample.

        Raises:
            UserError: the stream ends before the sample, shards by rank, or would have to start again and cannot.
        """
        if self._sent is not None:
            return self._sent[epoch, index]
        position = epoch * self._size + index
        with self.reading():
            behind = self._epoch * self._size + self._next - position
            if behind > len(self._recent) and position:  # the start is read again after the first checks
                self._most_bytes *= 2
            failed = self._failed
            self._failed = True
            if self._iterator is None or failed or behind > len(self._recent) or epoch > self._epoch + 1:
                self._recent.clear()
                self._unload()
                self._begin_epoch(epoch)
            elif epoch > self._epoch:
                while self._next < self._size and self._size - self._next <= len(self._recent):
                    self._advance()  # another stage or pipeline of this process may still need the epoch's end
                if self._next < self._size:
                    self._recent.clear()
                self._begin_epoch(epoch)
            while self._epoch * self._size + self._next <= position:
                self._advance()
            check_answers()
            self._failed = False
            sample, _ = self._recent[position - self._epoch * self._size - self._next]
            return sample

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Fork the generators once for all calls of `read` in the body; forking costs more than most samples."""
        with generator_lock():
            if self._is_reading:
                yield
                return
            self._is_reading = True
            try:
                with forked_generators(), as_one_process():
                    yield
            finally:
                self._is_reading = False

    def answer_with(self, samples: Mapping[tuple[int, int], Any]) -> None:
        """In a loader process, let `read` return these samples by epoch and index, and never touch the stream."""
        self._sent = samples

    def hold_from(self, key: tuple[int, int]) -> None:
        """Record that the job has reached this sample. Later samples are read in advance, and kept for the job."""
        with generator_lock():
            behind = (self._epoch - key[0]) * self._size + self._next - key[1]
            self._held = key
            self._bytes_before_held = self._recent[-behind][1] if 0 < behind <= len(self._recent) else self._bytes

    @property
    def is_far_ahead(self) -> bool:
        """Whether no more samples should be read in advance."""
        return self._bytes_ahead >= AHEAD_BYTES

    @property
    def _bytes_ahead(self) -> int:
        return 0 if self._held is None else self._bytes - self._bytes_before_held

    def follow(self, start: EpochStart | None) -> None:
        """Before `restore` and `skip`, record how a checkpoint's run had begun its epoch; None if that is not known.

        From now on, the stream begins a pass for each epoch that is left out.
        """
        with generator_lock():
            if self._counter.follow(start):
                self._iterator = None
                self._recent.clear()
                self._next = 0

    def start_of(self, epoch: int) -> EpochStart:
        with generator_lock():
            return self._counter.start_of(epoch)

    def skip(self, epoch: int, index: int, *, seconds: float) -> int:
        """Read towards a sample for about `seconds`; return how many samples are left before it."""
        end = perf_counter() + seconds
        while True:
            with generator_lock():
                at = self._next if self._epoch == epoch else 0
                if self._counter.missed(epoch):
                    self._begin_missed_pass()
                    left = index + 1
                elif at >= index or self._epoch > epoch:
                    return 0
                else:
                    self.read(epoch, at)
                    left = index - at - 1
            if perf_counter() >= end:
                return left

    def keep_bookmarks(self) -> None:
        """From now on, save the stream's state periodically, if it has a `state_dict`."""
        with generator_lock():
            self._bookmarks = deque(self._bookmarks, maxlen=0 if self._stateful is None else MOST_BOOKMARKS)

    def bookmark(self, epoch: int, index: int) -> Bookmark | None:
        """Return the last bookmark before a sample in its epoch, if there is one."""
        with generator_lock():
            whole = [mark for mark in self._bookmarks if len(mark.following) == CHECKED_SAMPLES]
        return next((mark for mark in reversed(whole) if mark.epoch == epoch and mark.next <= index), None)

    def restore(self, mark: Bookmark) -> bool:
        """Continue from a bookmark; return False if other samples follow it now, and the stream is at its start again.

        A state need not be exact: the state of a shuffled Hugging Face stream lacks the shuffle buffer.
        """
        with generator_lock(), as_one_process():
            if self._stateful is None or self._tried_bookmark:  # workers that are threads share a reader
                return True
            self._tried_bookmark = True
            self._loaded = mark
            self._recent.clear()
            self._epoch = mark.epoch
            self._next = mark.next
            try:
                self._begin_pass(mark.passes, mark)
                following = [_checksum(self.read(mark.epoch, mark.next + n)) for n in range(len(mark.following))]
            except Exception as error:  # the state may be another stream's; a read error recurs in skipping
                logger.debug(f"the stream's state cannot be loaded: {error!r}")
                following = []
            if following == mark.following:
                self._bookmarks.append(mark)
                return True
            self._iterator = None
            self._bookmarks.clear()
            self.read(mark.epoch, 0)
            return False

    def _unload(self) -> None:
        """Undo `restore`, since a restored stream may begin its next pass at the bookmark."""
        if self._loaded is not None and self._stateful is not None:
            self._stateful.load_state_dict(deepcopy(self._first_state))
            self._counter.note_first_state()
        self._loaded = None

    def _state(self) -> Any:
        if self._stateful is None:
            return None
        try:
            with as_one_process():
                return deepcopy(self._stateful.state_dict())
        except Exception as error:  # the stream can still be skipped
            logger.warning(
                f"warning: the stream's state_dict() failed ({error!r:.100}), so resuming will re-read the stream"
            )
            self._stateful = None
            return None

    def _take_and_mark(self) -> Any:
        """Return the next sample; take a bookmark before it if one is due, and add its checksum to the newest mark."""
        marks = self._bookmarks
        started = perf_counter()
        if not marks.maxlen or self._stateful is None:
            return self._take()
        last = marks[-1] if marks and marks[-1].epoch == self._epoch and marks[-1].next <= self._next else None
        is_due = started >= self._bookmark_due and (last is None or self._next >= last.next + BOOKMARK_EVERY)
        if self._next and is_due and self._make_room_for_bookmark():
            marks.append(last := Bookmark(self._epoch, self._next, self._passes, self._state(), []))
            self._bookmark_due = started + (perf_counter() - started) / BOOKMARK_SHARE
        sample = self._take()
        if last is not None and self._next - last.next == len(last.following) < CHECKED_SAMPLES:
            if sample is _END:
                marks.pop()
            else:
                started = perf_counter()
                last.following.append(_checksum(sample))
                self._bookmark_due += (perf_counter() - started) / BOOKMARK_SHARE
        return sample

    def _make_room_for_bookmark(self) -> bool:
        """Drop the oldest of the bookmarks that the job has passed; return whether another one may be taken."""
        marks = self._bookmarks
        while len(marks) >= BOOKMARKS:
            newer = marks[BOOKMARKS - 1]
            if self._held is not None and (newer.epoch, newer.next) > self._held:
                break
            marks.popleft()
        return len(marks) < MOST_BOOKMARKS

    def _begin_epoch(self, epoch: int) -> None:
        self._epoch = epoch
        self._next = 0
        self._begin_pass(epoch)

    def _begin_pass(self, number: int, mark: Bookmark | None = None) -> None:
        if mark is None and self._iterator is self._stream and not isinstance(self._stream, IterableDataset):
            raise UserError(
                "the training data are an iterator, which cannot be restarted for another pass; "
                "pass an IterableDataset whose __iter__ returns a new iterator, or train for fewer steps"
            )
        while self._counter.missed(number):
            self._begin_missed_pass()
        self._counter.note_pass(number, from_state=mark is not None)
        self._passes = number
        with seeded_for_sample(self._seed, TRAIN, (number, ENDLESS)):
            if hasattr(self._stream, "set_epoch"):  # Hugging Face's streams then shuffle differently
                self._stream.set_epoch(number)
            if mark is not None:
                self._stateful.load_state_dict(deepcopy(mark.state))
            self._iterator = iter(self._stream)

    def _begin_missed_pass(self) -> None:
        """Let the stream count a pass. A generator does so only when its first sample is taken."""
        self._iterator = None
        self._counter.note_empty_pass()
        with self.reading():
            next(iter(self._stream), None)

    def _advance(self) -> None:
        sample = self._take_and_mark()
        if sample is _END and self._size == ENDLESS and self._next:
            self._begin_pass(self._passes + 1)
            if self._passes == 1:
                logger.info(f"the stream ended after {self._next} samples, and is restarting")
            sample = self._take()
        if self._loaded is not None and self._passes != self._loaded.passes:
            if _checksum(sample) == self._loaded.following[0]:  # this stream begins every pass at a loaded state
                self._unload()
                self._begin_pass(self._passes)
                sample = self._take()
            self._loaded = None
        if sample is _END:
            expected = "pass a non-empty stream" if self._size == ENDLESS else f"its declared length is {self._size}"
            raise UserError(f"the training stream ends after {self._next} samples; {expected}")
        if self._next < CHECKED_SAMPLES:
            self._counter.note_sample(self._epoch, self._next, _checksum(sample))
        self._next += 1
        self._recent.append((sample, self._bytes))
        self._bytes += _size_bytes(sample)
        most_bytes = self._most_bytes + min(self._bytes_ahead, AHEAD_BYTES)
        while self._bytes - self._recent[0][1] > most_bytes and len(self._recent) > 1:
            self._recent.popleft()

    def _take(self) -> Any:
        assert self._iterator is not None
        assert self._is_reading, "the random generators must be forked before the stream is read"
        seed_for_sample(self._seed, TRAIN, (self._epoch, self._next))
        return _copy_of(next(self._iterator, _END))


def validation_samples(stream: Iterable[Any], seed: int) -> list[Any]:
    """Return all samples of a validation stream, which the pipelines divide among themselves.

    Raises:
        UserError: it is endless, or too large to hold.
    """
    samples = list[Any]()
    total = 0
    admit_stream(stream)
    _refuse_batches(stream)
    with seeded_for_sample(seed, VALIDATION, 0), as_one_process():
        for sample in stream:
            samples.append(_copy_of(sample))
            total += _size_bytes(sample)
            if total > VALIDATION_BYTES:
                raise UserError(
                    f"the validation stream must fit in memory, but exceeds the size limit after {len(samples)} "
                    "samples; pass a subset, such as stream.take(1000), or a map-style data set"
                )
    check_answers()
    return samples


def _has_state(stream: Any) -> bool:
    """Whether a stream can store its position by itself. litdata and MosaicML streams need loader counts."""
    if not (hasattr(stream, "state_dict") and hasattr(stream, "load_state_dict")):
        return False
    try:
        signature_of(stream.state_dict).bind()
    except TypeError:
        return False
    except ValueError:  # a method of an extension has no signature
        pass
    return True


def _refuse_batches(stream: Any) -> None:
    if _yields_batches(stream):
        raise UserError(
            "the stream yields batches, each of which would count as one sample; "
            "remove WebDataset's .batched() and WebLoader, and pass batch_size="
        )


def _yields_batches(source: Any) -> bool:
    """Whether a DataLoader or a pipeline of WebDataset's batches its samples, and does not undo that."""
    if isinstance(source, DataLoader):
        return source.batch_sampler is not None or _yields_batches(source.dataset)
    is_webdataset = isinstance(source, getattr(sys.modules.get("webdataset"), "DataPipeline", ()))
    if not is_webdataset:
        return False
    first, *later = source.pipeline
    for stage in reversed(later):
        name: str = getattr(getattr(stage, "f", None), "__name__", "")
        if name in ("_batched", "_unbatched", "_unlisted"):
            return name == "_batched"
    return _yields_batches(first)


def _copy_of(sample: Any) -> Any:
    """Copy a sample's tensors and containers: a stream may fill the same buffer again, or yield views of large ones."""
    if isinstance(sample, Tensor):
        return sample.clone()
    if type(sample) is dict:
        return {key: _copy_of(value) for key, value in sample.items()}
    if type(sample) is tuple:
        return tuple(map(_copy_of, sample))
    return sample.copy() if isinstance(sample, list | np.ndarray) else sample


def _checksum(value: Any) -> int:
    """Return a CRC-32 of the tensors, arrays, images, numbers and texts in a sample."""
    walker = _Checksum()
    walker.add(value)
    return walker.crc


class _Checksum(SampleWalker):
    """The checksum of one value, as bookmarks store it; 0 for a value that cannot be read."""

    crc = 0

    @override
    def add_mapping(self, values: Mapping[Any, Any]) -> None:
        self.add_sequence(list(values.values()), "")

    @override
    def add_sequence(self, values: Sequence[Any], column: str) -> None:
        parts = [value if isinstance(value, int) else _checksum(value) for value in values]
        self.crc = zlib.crc32(repr(parts).encode())

    @override
    def add_tensor(self, tensor: Tensor, column: str) -> None:
        if tensor.layout == torch.strided:
            widened = tensor.float() if tensor.is_floating_point() else tensor  # NumPy lacks bfloat16
            self.add_other(widened.numpy(force=True), column)

    @override
    def add_other(self, value: Any, column: str) -> None:
        if isinstance(value, Image) or (isinstance(value, np.ndarray | np.generic) and not value.dtype.hasobject):
            self.crc = zlib.crc32(value.tobytes())
        elif isinstance(value, str | bytes | int | float):
            self.crc = zlib.crc32(repr(value).encode())


def _size_bytes(sample: Any) -> int:
    return max(_SAMPLE_BYTES, _content_bytes(sample))


def _content_bytes(value: Any) -> int:
    if isinstance(value, Mapping):
        return sum(map(_content_bytes, value.values()))
    if isinstance(value, list) and value and isinstance(value[0], int | float):
        return len(value) * sys.getsizeof(value[0])
    if isinstance(value, tuple | list):
        return sum(map(_content_bytes, value))
    if isinstance(value, Image):
        return value.width * value.height * len(value.getbands())
    return int(getattr(value, "nbytes", 0)) or sys.getsizeof(value)
