"""Loader processes that collate the samples of a stream, which only the training process can read in order.

    training process    reads the stream ── the samples of a micro-batch, with its keys ──► loader process: `collate`
                        ◄─────────────────────── the micro-batch ──────────────────────────┘

The keys seed `collate`, so the batches are those that the training process would make itself.
"""

import io
import pickle
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, override

import torch
from torch import Tensor

from pipeline.core.log import get_logger
from pipeline.loading.processes import Keys, LoaderProcesses, Read, Reader
from pipeline.loading.read_retry import read_sample
from pipeline.loading.sampler import EMPTY_KEY
from pipeline.loading.streams import StreamReader

logger = get_logger(__name__, rank_zero_only=True)

_NUMPY_DTYPES = (torch.uint8, torch.int16, torch.int32, torch.int64, torch.bool, torch.float32, torch.float64)


class StreamProcesses(LoaderProcesses):
    """`LoaderProcesses` for a `reader` whose samples come from `stream`.

    An error of the stream is raised only when its micro-batch is needed, since a run may end before then.
    """

    def __init__(
        self, stream: StreamReader, reader: Reader, count: int, *, received: Callable[[Any], Any], timeout_s: float
    ) -> None:
        super().__init__(_Receiver(stream, reader), count, received=received, timeout_s=timeout_s)
        self._stream = stream
        self._local_reader = reader
        self._unread: list[Read] = []  # reads whose samples are not yet taken from the stream, oldest first
        # For every other read: the request to a process, the stream's error, or None if it is collated here.
        self._outcomes: dict[Read, Read | Exception | None] = {}
        self._has_unpickled = False
        self._has_warned = False

    @override
    def submit(self, keys: Keys, *, turn: int) -> Read:
        if not self._unread and not self._outcomes and keys != [EMPTY_KEY]:
            self._stream.hold_from(keys[0])
        read = Read(keys, turn)
        self._unread.append(read)
        self._read_ahead()
        return read

    @override
    def withdraw(self, read: Read) -> None:
        if read in self._unread:
            self._unread.remove(read)
        elif isinstance(request := self._outcomes.pop(read), Read):
            super().withdraw(request)

    @override
    def result(self, read: Read, *, is_long: bool = False) -> Any:
        if read in self._unread:
            self._send(read)
        outcome = self._outcomes.pop(read)
        if isinstance(outcome, Exception):
            raise outcome
        if read.keys != [EMPTY_KEY]:
            self._stream.hold_from(read.keys[0])
        if outcome is None:
            return self._received(self._local_reader.read_for_sending(read.keys))
        self._read_ahead()
        loaded = super().result(outcome, is_long=is_long)
        read.seconds = outcome.seconds
        return loaded

    def _read_ahead(self) -> None:
        while self._unread and not self._stream.is_far_ahead:
            if any(isinstance(outcome, Exception) for outcome in self._outcomes.values()):
                return
            self._send(self._unread[0])

    def _send(self, read: Read) -> None:
        self._unread.remove(read)
        self._outcomes[read] = None
        if read.keys == [EMPTY_KEY]:
            return
        try:
            with self._stream.reading():
                samples = [self._sample(key) for key in read.keys]
        except Exception as error:
            self._outcomes[read] = error
            return
        pickled = self._pickled(samples)
        if pickled is not None:
            self._outcomes[read] = super().submit(_KeysWithSamples(read.keys, pickled), turn=read.process)

    def _sample(self, key: tuple[int, int]) -> Any:
        return read_sample(partial(self._stream.read, *key), lambda: f"sample {key[1]}", reads_others=lambda: False)

    def _pickled(self, samples: list[Any]) -> bytes | None:
        """Return the samples for a loader process, or None if they cannot be sent there."""
        file = io.BytesIO()
        try:
            _SamplePickler(file, pickle.HIGHEST_PROTOCOL).dump(samples)
            if not self._has_unpickled:
                pickle.loads(file.getvalue())
                self._has_unpickled = True
        except Exception as error:
            if not self._has_warned:
                self._has_warned = True
                logger.warning(
                    f"warning: the stream's samples cannot be sent to loader processes ({error!r:.100}), so collate "
                    "runs in the training process; yield values such as bytes, paths or arrays"
                )
            return None
        return file.getvalue()


class _KeysWithSamples(list[tuple[int, int]]):
    def __init__(self, keys: Keys, pickled: bytes) -> None:
        super().__init__(keys)
        self.original = keys
        self.pickled = pickled


@dataclass(frozen=True)
class _Receiver:
    """The `Reader` of a loader process, whose copy of the stream answers with the samples that it is sent."""

    stream: StreamReader
    reader: Reader

    def read_for_sending(self, keys: Keys) -> Any:
        assert isinstance(keys, _KeysWithSamples)
        self.stream.answer_with(dict(zip(keys, pickle.loads(keys.pickled), strict=True)))
        return self.reader.read_for_sending(keys.original)

    def describe_reads(self) -> str:
        return self.reader.describe_reads()


class _SamplePickler(pickle.Pickler):
    """Pickles plain tensors as arrays, which is ten times as fast for small ones."""

    @override
    def reducer_override(self, value: Any) -> Any:
        if type(value) is not Tensor:
            return NotImplemented
        if not value.is_cpu:
            raise pickle.PicklingError("a loader process cannot use a GPU")
        is_plain = value.layout is torch.strided and value.dtype in _NUMPY_DTYPES and not value.requires_grad
        if is_plain and value.is_contiguous():
            return torch.from_numpy, (value.numpy(),)
        return NotImplemented


def feed_options(stream: StreamReader | None) -> dict[str, Any]:
    """Return the further arguments of a `MicrobatchFeed` whose samples come from this stream, if any."""
    if stream is None:
        return {}
    return {"start_processes": partial(StreamProcesses, stream)}
