"""The outbox of a member of an averaging group: shared memory that only it writes, and that its peers map read-only.

    control segment   | state | length | notice: stream, round, part, generation; where each peer's payload is |
    data segment      | payload | payload | ...          replaced when it is too small

    state             4n: WRITING ──► 4n + 1: POSTED ──► 4n + 2: FINISHED ──► 4(n + 1): WRITING ...

The state is a sequence lock. A reader notes n, reads, and may use what it has read only if n is still the same. Every
member of a round both writes and reads, so FINISHED also tells the peers that their outboxes are no longer being read.
"""

import ctypes
import platform
import struct
import threading
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import Any, NamedTuple

import msgspec
import numpy as np
import torch
from torch import Tensor

from pipeline.replicas.p2p.frames import ALIGNED, View
from pipeline.transport import shared_memory
from pipeline.transport.shared_memory import Handle, Segment, SharedMemoryUnavailable

_SYSCALLS = {"x86_64": 202, "aarch64": 98}
_WAIT = 0
_WAKE = 1
_EVERYBODY = 0x7FFFFFFF
_TIMESPEC = struct.Struct("ll")


WRITING = 0
POSTED = 1
FINISHED = 2
PHASES = 4
_LENGTH = struct.Struct("=I")
_LENGTH_AT = 4
_NOTICE_AT = 8
_CONTROL_BYTES = 1024
_BYTES_PER_PEER = 32

Pieces = Sequence[View | bytes]


@cache
def _syscall(*, blocks: bool) -> Any:
    """Return libc's `syscall`. The non-blocking variant keeps the GIL, since reacquiring the GIL may take long."""
    function = (ctypes.CDLL if blocks else ctypes.PyDLL)(None).syscall
    function.argtypes = (ctypes.c_long, ctypes.c_void_p, ctypes.c_long, ctypes.c_ulong, ctypes.c_char_p)
    return function


class Futex:
    """A segment's first 32-bit word, which one process writes and others can sleep on, through Linux's futex(2).

    Its loads and stores stay in order with the memory accesses around them. It is not a lock: a process that dies or
    freezes while it waits, or between two writes, holds nothing.

    Raises:
        SharedMemoryUnavailable: the processor is neither x86-64 nor ARM64.
    """

    def __init__(self, segment: Segment) -> None:
        if platform.machine() not in _SYSCALLS:
            raise SharedMemoryUnavailable(f"shared-memory averaging needs x86-64 or ARM64, not {platform.machine()}")
        self._number = _SYSCALLS[platform.machine()]
        self._word = segment.view(0, 4).cast("I")
        self._address = np.frombuffer(self._word, np.uint32).ctypes.data
        self._private = threading.Lock()

    def load(self) -> int:
        self._fence()
        value = self._word[0]
        self._fence()
        return value

    def store(self, value: int, *, wake: bool = True) -> None:
        self._fence()
        self._word[0] = value
        self._fence()
        if wake:
            _syscall(blocks=False)(self._number, self._address, _WAKE, _EVERYBODY, None)

    def wait(self, value: int, seconds: float) -> None:
        """Sleep while the word has this value, for at most `seconds`; it may return early."""
        timeout = _TIMESPEC.pack(int(seconds), int(seconds % 1 * 1e9))
        _syscall(blocks=True)(self._number, self._address, _WAIT, value, timeout)

    def _fence(self) -> None:
        """Act as a memory barrier, which Python lacks: on these processors a lock release plus an acquire is one."""
        with self._private:
            pass
        with self._private:
            pass


class Label(NamedTuple):
    """Identifies what an outbox holds; `generation` is the writer's generation."""

    stream: int
    round: int
    part: int
    generation: int


class Notice(NamedTuple):
    """Describes the content of an outbox.

    Attributes:
        data: the data segment; None if there was no room for one, and the payloads come over TCP.
        extents: peer -> the offset and the length of its payload.
    """

    label: Label
    data: Handle | None
    extents: dict[int, tuple[int, int]]


class Posting(NamedTuple):
    """A notice that a peer has posted, and the state of its outbox at that time."""

    notice: Notice
    state: int


class Outbox:
    """The writer's side, for one thread at a time.

    Args:
        peers: the largest number of peers that the outbox may have.
        report: is called with the reason if there is no room for a data segment.

    Raises:
        SharedMemoryUnavailable: not even the control segment can be made.
    """

    def __init__(self, peers: int, report: Callable[[str], object]) -> None:
        self._control = shared_memory.create(_CONTROL_BYTES + _BYTES_PER_PEER * peers)
        self.handle = self._control.handle
        self._report = report
        self._state = Futex(self._control)
        self._memory = self._control.view()
        self._sequence = 0
        self._data: Segment | None = None
        self._no_room_for = float("inf")

    def post(self, label: Label, payloads: Mapping[int, Pieces]) -> Notice:
        """Replace the content with a payload for each peer; a payload that several peers get is stored once."""
        self.withdraw(wake=False)
        places = {}
        end = 0
        distinct = {id(pieces): pieces for pieces in payloads.values()}
        for key, pieces in distinct.items():
            start = end + -end % ALIGNED
            length = sum(map(len, pieces))
            places[key] = (start, length)
            end = start + length
        data = self._reserve(max(end, ALIGNED))
        if data is not None:
            for key, pieces in distinct.items():
                copy_pieces(pieces, data.view(*places[key]))
        extents = {peer: places[id(pieces)] for peer, pieces in payloads.items()}
        notice = Notice(label, None if data is None else data.handle, extents)
        encoded = msgspec.msgpack.encode(notice)
        self._memory[_NOTICE_AT : _NOTICE_AT + len(encoded)] = encoded
        _LENGTH.pack_into(self._memory, _LENGTH_AT, len(encoded))
        self._state.store(self._sequence + POSTED)
        return notice

    def finish(self) -> None:
        """Tell the peers that this member has read what they posted."""
        self._state.store(self._sequence + FINISHED)

    def withdraw(self, *, wake: bool = True) -> None:
        """Invalidate the content, also for a peer that is reading it."""
        self._sequence = (self._sequence + PHASES) % (1 << 32)
        self._state.store(self._sequence + WRITING, wake=wake)

    def release(self) -> None:
        """Free the data segment."""
        self.withdraw()
        self._data = None
        self._no_room_for = float("inf")

    def _reserve(self, nbytes: int) -> Segment | None:
        """Return a data segment of at least this size, or None if there is no room."""
        if self._data is not None and self._data.nbytes >= nbytes:
            return self._data
        if nbytes >= self._no_room_for:
            return None
        self._data = None  # free the old segment first, so that two are never held
        try:
            self._data = shared_memory.create(nbytes)
        except SharedMemoryUnavailable as error:
            self._no_room_for = nbytes
            self._report(str(error))
            return None
        return self._data


class PeerOutbox:
    """The reader's side of a peer's outbox.

    Raises:
        SharedMemoryUnavailable: the control segment cannot be mapped.
    """

    def __init__(self, handle: Handle) -> None:
        control = shared_memory.attach(handle)
        self.state = Futex(control)
        self._memory = control.view()
        self._decode = msgspec.msgpack.Decoder(Notice).decode
        self._data: tuple[Handle, Tensor] | None = None

    def posting(self, state: int, label: Label) -> Posting | None:
        """Return the notice of the `state` just loaded, if it is complete and has this label."""
        if state % PHASES == WRITING:
            return None
        (length,) = _LENGTH.unpack_from(self._memory, _LENGTH_AT)
        encoded = bytes(self._memory[_NOTICE_AT : _NOTICE_AT + length])
        if not self.stands(state):
            return None
        notice = self._decode(encoded)
        return Posting(notice, state) if notice.label == label else None

    def stands(self, state: int) -> bool:
        """Whether the content is unchanged since the outbox had `state`."""
        return self.state.load() // PHASES == state // PHASES

    def payload(self, notice: Notice, peer: int) -> Tensor:
        """Return a read-only view of what a notice with a data segment holds for `peer`, as (bytes,) uint8.

        Raises:
            SharedMemoryUnavailable: the writer has died or has released the segment.
        """
        assert notice.data is not None
        if self._data is None or self._data[0] != notice.data:
            self.release()
            self._data = (notice.data, shared_memory.attach(notice.data).tensor(torch.uint8))
        start, length = notice.extents[peer]
        return self._data[1][start : start + length]

    def release(self) -> None:
        """Unmap the data segment."""
        self._data = None


def copy_pieces(pieces: Pieces, target: View) -> None:
    """Concatenate the pieces in `target`. NumPy releases the GIL, and its large copies are faster than torch's."""
    array = np.frombuffer(target, np.uint8)
    start = 0
    for piece in pieces:
        array[start : start + len(piece)] = np.frombuffer(piece, np.uint8)
        start += len(piece)
