"""A cache of Parquet row groups that a rank shares with its loader processes.

Consecutive batches draw on the same row groups, and go to different processes. With a `ShardCache` in each, every
process would read and hold all of them.

    memory    | group 7 | group 2 | group 9 | (free) | group 4 |      a ring: the oldest group is overwritten
    a group   | start of each row, and the end of the last | the rows' bytes |

The memory has no name, so it needs no room in /dev/shm and ends with the processes. The locks are the kernel's record
locks, which a killed process does not keep.
"""

from __future__ import annotations

import fcntl
import mmap
import os
import struct
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import numpy as np

_BOUNDS = struct.Struct("<2q")  # of a row
_OFFSET_BYTES = 8
_RING_LOCK = 0  # group g has the lock g + 1


class RowGroupCache:
    """Keeps the rows of the groups that were read last, in `capacity` bytes. Create it before the processes fork."""

    def __init__(self, groups: int, capacity: int) -> None:
        self._capacity = capacity
        self._file = os.memfd_create("heturun-row-groups")
        weakref.finalize(self, os.close, self._file)
        # Positions count all bytes ever written, and start at one lap, so that 0 is a position that was overwritten.
        table = np.frombuffer(mmap.mmap(-1, _OFFSET_BYTES * (groups + 1)), dtype=np.int64)
        self._end = table[:1]
        self._starts = table[1:]
        self._end[0] = capacity + 1
        self._thread_locks: dict[int, threading.Lock] = {}  # by process: record locks do not exclude its threads

    def row(self, group: int, row: int, read: Callable[[int], Sequence[bytes]]) -> bytes:
        """Return `read(group)[row]`; `read` is only called if the group is not in the cache."""
        with self._thread_locks.setdefault(os.getpid(), threading.Lock()):
            value = self._cached(group, row)
            if value is not None:
                return value
            with self._locked(group + 1):
                value = self._cached(group, row)  # another process may have read it meanwhile
                if value is not None:
                    return value
                rows = read(group)
                self._store(group, rows)
                return rows[row]

    def _cached(self, group: int, row: int) -> bytes | None:
        with self._locked(_RING_LOCK, fcntl.LOCK_SH):
            position = int(self._starts[group])
            if position < self._end[0] - self._capacity:
                return None
            start = position % self._capacity
            begin, end = _BOUNDS.unpack(os.pread(self._file, _BOUNDS.size, start + row * _OFFSET_BYTES))
            return os.pread(self._file, end - begin, start + begin)

    def _store(self, group: int, rows: Sequence[bytes]) -> None:
        offsets = np.cumsum([_OFFSET_BYTES * (len(rows) + 1), *map(len, rows)], dtype="<i8")
        size = int(offsets[-1])
        if size > self._capacity:
            return
        with self._locked(_RING_LOCK):
            position = int(self._end[0])
            room = self._capacity - position % self._capacity
            if size > room:
                position += room
            self._end[0] = position + size
            with open(self._file, "wb", closefd=False) as file:
                file.seek(position % self._capacity)
                file.writelines([offsets.tobytes(), *rows])
            self._starts[group] = position

    @contextmanager
    def _locked(self, number: int, kind: int = fcntl.LOCK_EX) -> Iterator[None]:
        fcntl.lockf(self._file, kind, 1, number)
        try:
            yield
        finally:
            fcntl.lockf(self._file, fcntl.LOCK_UN, 1, number)
