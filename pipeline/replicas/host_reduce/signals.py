"""Counted signals between the processes of a host; a process sleeps while it waits for them.

Every member reads one pipe, into which all others write. A signal passes through the kernel, so whatever its sender
wrote to shared memory before is visible to its receiver, also on processors that reorder memory accesses.
"""

import os
import select
import stat
import struct
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from io import FileIO
from typing import NamedTuple

from pipeline.core.progress import ProgressDeadline
from pipeline.replicas.all_reduce import Timeout
from pipeline.transport.shared_memory import Segment, SharedMemoryUnavailable

_SIGNAL = struct.Struct("=II")  # the sender's rank and the kind; a write this short is atomic
_READ_BYTES = 8192 * _SIGNAL.size
_CHECK_S = 0.1  # how often a waiting member looks for dead peers


def create_pipe() -> FileIO:
    """Return a new pipe, open for reading and writing; peers open it by its descriptor and inode."""
    try:
        ends = os.pipe()
        try:
            return open_pipe(os.getpid(), ends[0], os.fstat(ends[0]).st_ino)
        finally:
            for end in ends:
                os.close(end)
    except OSError as error:
        raise SharedMemoryUnavailable(f"cannot create a pipe: {error.strerror}") from None


def open_pipe(pid: int, descriptor: int, inode: int) -> FileIO:
    """Open the pipe of a process, without blocking. It is open for reading too, so a write never raises SIGPIPE.

    Raises:
        SharedMemoryUnavailable: the descriptor is not that pipe, or cannot be opened.
    """
    failure = f"cannot open the pipe of process {pid}"
    try:
        located = os.open(f"/proc/{pid}/fd/{descriptor}", os.O_PATH)
        try:
            status = os.fstat(located)
            if not stat.S_ISFIFO(status.st_mode) or status.st_ino != inode:
                raise SharedMemoryUnavailable(failure)
            return FileIO(os.open(f"/proc/self/fd/{located}", os.O_RDWR | os.O_NONBLOCK), "r+")
        finally:
            os.close(located)
    except OSError as error:
        raise SharedMemoryUnavailable(f"{failure}: {error.strerror}") from None


class Member(NamedTuple):
    """A replica of this host: the segment of its buckets, and the pipe that it reads."""

    segment: Segment
    pipe: FileIO

    def close(self) -> None:
        self.segment.close()
        self.pipe.close()


class Signals:
    """One member's end of the signals; `members` has all members by rank, this one included.

    Every wait raises `PeerLost` if the awaited member has ended, and `PeerOverdue` after the timeout.
    """

    def __init__(self, rank: int, members: Mapping[int, Member], timeout: Timeout) -> None:
        self._rank = rank
        self._members = members
        self._timeout = timeout
        self._inbox = members[rank].pipe
        self._received = Counter[tuple[int, int]]()
        self._poll = select.poll()
        self._poll.register(self._inbox, select.POLLIN)

    def send(self, kind: int, ranks: Collection[int]) -> None:
        """Send a signal to each of `ranks`. This waits only if a pipe is full, which takes thousands of signals."""
        signal = _SIGNAL.pack(self._rank, kind)
        unsent = list(ranks)

        def refused() -> list[int]:
            unsent[:] = [rank for rank in unsent if not self._members[rank].pipe.write(signal)]
            return unsent

        if refused():
            self._wait_until_none(refused, check_s=0.001)

    def have_arrived(self, kind: int, count: int, ranks: Collection[int]) -> bool:
        """Return whether each of `ranks` has sent `count` signals of this kind, without waiting."""
        self._receive()
        return not self._behind(kind, count, ranks)

    def wait(self, kind: int, count: int, ranks: Collection[int]) -> None:
        """Wait until each of `ranks` has sent `count` signals of this kind."""
        self._wait_until_none(lambda: self._behind(kind, count, ranks), check_s=_CHECK_S)

    def _behind(self, kind: int, count: int, ranks: Collection[int]) -> list[int]:
        return [rank for rank in ranks if self._received[rank, kind] < count]

    def _receive(self) -> None:
        with suppress(BlockingIOError):
            self._received.update(_SIGNAL.iter_unpack(os.read(self._inbox.fileno(), _READ_BYTES)))

    def _wait_until_none(self, awaited: Callable[[], list[int]], *, check_s: float) -> None:
        deadline = ProgressDeadline(self._timeout.timeout_s)
        while ranks := awaited():
            if self._poll.poll(check_s * 1e3):
                self._receive()
                continue
            ended = [rank for rank in ranks if not self._members[rank].segment.owner_is_alive()]
            if ended and not self._poll.poll(0):  # a member may end right after its last signal
                raise self._timeout.lost(f"rank {ended[0]} has exited")
            if not ended and deadline.expired():
                raise self._timeout.overdue(f"no answer from rank {', '.join(map(str, ranks))}")
