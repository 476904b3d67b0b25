"""Targets that the first stage reads with the inputs, and sends to the last stage.

                   update 0                      update 1                 three micro-batches each
    loaders        0 1 2 ....... 3 ..... 4 ..... 5 ..... 6 ..... 7        stay one update ahead
    first stage    take 0 1 2    F0      F1      F2      take 3 4 5       holds the inputs until their forwards
    last stage     └─► targets of 0 1 2                  └─► of 3 4 5

The loss is divided by a count over the whole update, so the last stage needs all its targets before its first forward.
Inputs that would exceed a memory limit while they wait are dropped, and read again when they are needed. A stream
cannot be rewound, so its inputs wait in a temporary file.
"""

import io
import tempfile
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import IO, NamedTuple

import torch
from torch import Tensor

from pipeline.errors import UserError
from pipeline.loading.loader import Batch, Feed, MicrobatchFeed, Reads, inputs_and_targets, pinned
from pipeline.models.boundary import from_host_data, to_host_data
from pipeline.models.dtypes import dtype_name, dtype_named
from pipeline.transport.protocol import DTYPES, Tensors, Transport

CHANNEL = "L"
HOST_MEMORY_SHARE = 1 / 8  # share of host memory for the inputs that all its first stages hold or prefetch
HELD_DEVICE_BYTES = 32 << 20  # limit on the held inputs if a data set keeps its samples on a GPU


@dataclass(frozen=True, kw_only=True)
class Updates:
    """The groups of micro-batches whose targets the last stage needs at once; by default, groups of one.

    Attributes:
        ends: micro-batch -> whether it is the last of its update.
        length: the number of micro-batches in a whole update.
        most_bytes: limit on the inputs that are held or prefetched, besides two micro-batches per loader process.
        can_read_again: whether inputs beyond that bound may be dropped.
    """

    ends: Callable[[int], bool] = lambda microbatch: True
    length: int = 1
    most_bytes: float = 0.0
    can_read_again: bool = True

    def stop_of(self, microbatch: int) -> int:
        """Return the first micro-batch of the update that follows the update of `microbatch`."""
        while not self.ends(microbatch):
            microbatch += 1
        return microbatch + 1

    def fitting(self, microbatch_bytes: int) -> int:
        """Return how many micro-batches of this size are read ahead.

        >>> [Updates(length=32, most_bytes=1000).fitting(size) for size in (10, 100, 2000)]
        [32, 10, 1]
        """
        if self.length * microbatch_bytes <= self.most_bytes:
            return self.length
        return max(1, int(self.most_bytes / microbatch_bytes))


class _Spilled(NamedTuple):
    """Where a micro-batch's inputs are stored in the `_SpillFile`."""

    offset: int
    size: int
    was_pinned: bool


class _SpillFile:
    """An unnamed temporary file, which is made when the first inputs need it. Each update overwrites the last."""

    def __init__(self) -> None:
        self._file: IO[bytes] | None = None

    def rewind(self) -> None:
        if self._file is not None:
            self._file.seek(0)

    def write(self, inputs: Batch) -> _Spilled:
        saved = io.BytesIO()
        torch.save(inputs, saved)
        try:
            if self._file is None:
                self._file = tempfile.TemporaryFile()  # noqa: SIM115
            offset = self._file.tell()
            size = self._file.write(saved.getbuffer())
            self._file.flush()
        except OSError as error:
            raise UserError(
                "the stream's batches for one update exceed the memory budget, and cannot be spilled to "
                f"{tempfile.gettempdir()} ({error.strerror}); set TMPDIR to a larger disk, or lower --accumulate"
            ) from None
        return _Spilled(offset, size, was_pinned=any(tensor.is_pinned() for tensor in inputs))

    def read(self, spilled: _Spilled) -> Batch:
        assert self._file is not None
        self._file.seek(spilled.offset)
        inputs: Batch = torch.load(io.BytesIO(self._file.read(spilled.size)), weights_only=True)
        return pinned(inputs) if spilled.was_pinned else inputs

    def close(self) -> None:
        if self._file is not None:
            with suppress(OSError):  # `write` has reported the error
                self._file.close()


class SentTargets:
    """One worker's end of the messages that carry targets. Each message holds the targets of one update.

    Args:
        last_worker: the worker with the last stage; the first stage is on worker 0.
    """

    def __init__(self, transport: Transport, updates: Updates, *, last_worker: int) -> None:
        self._transport = transport
        self._updates = updates
        self._last_worker = last_worker
        self._unsent: deque[Sequence[Batch]] = deque()  # targets queued locally, if both stages are on this worker
        self._unconfirmed: deque[int] = deque()  # the first micro-batch of each message that may be under way
        self._largest_bytes = 0  # size of the largest micro-batch's inputs so far

    # --- the first stage

    def inputs(self, feed: MicrobatchFeed) -> Feed:
        """Yield the inputs of a feed that reads targets too. An update's targets are sent before its first inputs."""
        with feed.reading() as reads, closing(_SpillFile()) as file:
            first = reads.start
            while True:
                stop = self._updates.stop_of(first)
                held, targets = self._read_update(reads, file, first, stop)
                if not targets:
                    return
                self._send(first, targets)
                for microbatch in range(first, first + len(targets)):
                    reads.prefetch(microbatch, microbatch + self._window(reads), skipped=held)
                    inputs = held.pop(microbatch, None)
                    if inputs is None:
                        inputs, _ = inputs_and_targets(reads.take(microbatch) or ())
                    elif isinstance(inputs, _Spilled):
                        inputs = file.read(inputs)
                    yield microbatch, reads.normalised(inputs)
                first = stop

    def _read_update(
        self, reads: Reads, file: _SpillFile, first: int, stop: int
    ) -> tuple[dict[int, Batch | _Spilled], list[Batch]]:
        """Return the inputs that may be held, by micro-batch, and all targets; fewer if the feed ends before `stop`."""
        reads.commit(stop - 1)
        file.rewind()
        held: dict[int, Batch | _Spilled] = {}
        held_bytes = 0
        all_targets = []
        requested = first
        for microbatch in range(first, stop):
            wanted = max(first + self._window(reads), min(microbatch + 1 + reads.ahead, stop))
            if wanted > requested:
                reads.prefetch(first, wanted, skipped=range(first, microbatch))
                requested = wanted
            batch = reads.take(microbatch)
            if batch is None:
                break
            inputs, targets = inputs_and_targets(batch)
            all_targets.append(targets)

            size_bytes = sum(tensor.numel() * tensor.element_size() for tensor in inputs)
            self._largest_bytes = max(self._largest_bytes, size_bytes)
            is_on_host = all(tensor.is_cpu for tensor in inputs)
            most_bytes = self._updates.most_bytes if is_on_host else HELD_DEVICE_BYTES
            if microbatch == first or held_bytes + size_bytes <= most_bytes:
                held[microbatch] = inputs
                held_bytes += size_bytes
            elif is_on_host and not self._updates.can_read_again:
                # A tensor subclass stays in memory, since reading it from the file would need unpickling.
                has_subclass = any(type(tensor) is not Tensor for tensor in inputs)
                held[microbatch] = inputs if has_subclass else file.write(inputs)
        return held, all_targets

    def _window(self, reads: Reads) -> int:
        """Return how many micro-batches, from the current one on, are held or being read."""
        fitting = self._updates.fitting(self._largest_bytes) if self._largest_bytes else 1
        return fitting + reads.ahead

    def _send(self, first: int, targets: Sequence[Batch]) -> None:
        if self._last_worker:
            self._transport.send(self._last_worker, CHANNEL, first, _packed(targets))
            self._unconfirmed.append(first)
        else:
            self._unsent.append(targets)

    def confirm(self, microbatch: int) -> None:
        """Free the messages up to this micro-batch, which the last stage has answered."""
        if self._unconfirmed and self._unconfirmed[0] <= microbatch:
            self._unconfirmed.popleft()
            self._transport.release(self._last_worker, CHANNEL, keep=len(self._unconfirmed))

    # --- the last stage

    def targets(self, first: int, *, pin_memory: bool) -> Feed:
        """Yield the targets from micro-batch `first` on; the first stage must already have begun each update."""
        while True:
            if self._last_worker:
                targets = _unpacked(self._transport.recv(0, CHANNEL, first), pin_memory=pin_memory)
            else:
                targets = self._unsent.popleft()
            has_feed_ended = not self._updates.ends(first + len(targets) - 1)
            yield from enumerate(targets, first)
            if has_feed_ended:
                return
            first += len(targets)


def _packed(targets: Sequence[Batch]) -> Tensors:
    """Pack the targets of several micro-batches into one message: sizes and dtypes, then each column, concatenated."""
    sizes = [len(batch[0]) if batch else 0 for batch in targets]
    columns = [torch.cat(parts).cpu() for parts in zip(*filter(None, targets), strict=True)]
    dtypes = [dtype_name(column.dtype) for column in columns]
    return (to_host_data([sizes, dtypes]), *map(_sendable, columns))


def _sendable(column: Tensor) -> Tensor:
    return column if column.dtype in DTYPES else column.contiguous().view(torch.uint8)


def _unpacked(message: Tensors, *, pin_memory: bool) -> Sequence[Batch]:
    """Invert `_packed`."""
    sizes, dtypes = from_host_data(message[0])
    columns = pinned(message[1:]) if pin_memory else message[1:]
    typed = [column.view(dtype_named(name)) for column, name in zip(columns, dtypes, strict=True)]
    parts = [torch.split(column, sizes) for column in typed]
    return [tuple(part[number] for part in parts) if size else () for number, size in enumerate(sizes)]


@dataclass
class StageFeeds:
    """A worker's feeds: inputs if it has the first stage, and targets if it has the last.

    Attributes:
        sent: set on a first stage that sends the targets to the last.
    """

    inputs: Feed = field(default_factory=lambda: iter(()))
    targets: Feed = field(default_factory=lambda: iter(()))
    sent: SentTargets | None = None

    def confirm(self, microbatch: int) -> None:
        """Note that the last stage has processed a micro-batch."""
        if self.sent is not None:
            self.sent.confirm(microbatch)
