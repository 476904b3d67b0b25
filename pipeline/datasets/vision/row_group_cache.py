"""A cache of Parquet row groups that the ranks of a host share with each other and with their loader processes.

Consecutive batches draw on the same row groups, and go to different pipelines and processes. With a `ShardCache` in
each, every process would read and hold all groups. Ranks in separate containers do not find each other's cache.

    memory    | end, start of each group | group 7 | group 2 | (free) | group 4 |     a ring: the oldest is overwritten
    a group   | start, size and checksum of each row | the rows' bytes |

A pipeline may be killed or frozen at any moment, and the others must continue. So only its checksum makes a row valid.
Locks merely avoid repeated work: a killed process releases them, and a frozen process is bypassed after a short wait.
"""

import fcntl
import itertools
import mmap
import os
import struct
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import numpy as np
import xxhash

from pipeline.datasets.vision.host_memory import HostMemory

# How long to wait for a lock's holder: a process that reads a group, or a process that reserves space in the ring.
READER_WAIT_S = 2.0  # plus the group's size divided by `SLOW_BYTES_PER_S`
SLOW_BYTES_PER_S = 20e6
RING_WAIT_S = 0.1
POLL_S = 0.002
_ROW = struct.Struct("<3Q")
_POSITION_BYTES = 8
_RING_LOCK = 0  # group g has the lock g + 1
_thread_locks: dict[int, threading.Lock] = {}  # process ID -> lock; record locks do not exclude other threads


class RowGroupCache:
    """Keeps the rows of the groups that were read last, in `capacity` bytes. Create it before the processes fork.

    Args:
        name: caches of the same name on a host share their memory, so the name must identify the groups' contents.
        group_bytes: the size of the largest group.
    """

    def __init__(self, groups: int, capacity: int, *, name: str | None = None, group_bytes: int = 0) -> None:
        self._reader_wait_s = READER_WAIT_S + group_bytes / SLOW_BYTES_PER_S
        self._capacity = capacity
        self._table_bytes = _POSITION_BYTES * (groups + 1)
        self._memory = HostMemory(name and f"{name}-{capacity}", self._table_bytes + capacity)
        self._file = self._memory.descriptor
        # Positions count all bytes ever written, and start at `capacity`, so that 0 means "not cached".
        table = np.frombuffer(mmap.mmap(self._file, self._table_bytes), dtype=np.int64)
        self._end = table[:1]
        self._starts = table[1:]

    def row(self, group: int, row: int, read: Callable[[int], Sequence[bytes]]) -> bytes:
        """Return `read(group)[row]`; `read` is only called if the group is not in the cache."""
        value = self._cached(group, row)
        if value is not None:
            return value
        with _thread_locks.setdefault(os.getpid(), threading.Lock()), self._locked(group + 1, self._reader_wait_s):
            value = self._cached(group, row)  # another process may have read it meanwhile
            if value is not None:
                return value
            rows = read(group)
            self._store(group, rows)
            return rows[row]

    def _cached(self, group: int, row: int) -> bytes | None:
        position = int(self._starts[group])
        if not position or position < self._end[0] - self._capacity:
            return None
        start = self._table_bytes + position % self._capacity
        offset, size, checksum = _ROW.unpack(os.pread(self._file, _ROW.size, start + row * _ROW.size))
        if offset + size > self._capacity:
            return None
        value = os.pread(self._file, size, start + offset)
        return value if _checksum(value, group, row) == checksum else None

    def _store(self, group: int, rows: Sequence[bytes]) -> None:
        index = bytearray()
        size = _ROW.size * len(rows)
        for row, value in enumerate(rows):
            index += _ROW.pack(size, len(value), _checksum(value, group, row))
            size += len(value)
        if size > self._capacity:
            return
        with self._locked(_RING_LOCK, RING_WAIT_S):
            position = max(int(self._end[0]), self._capacity)
            room = self._capacity - position % self._capacity
            if size > room:
                position += room
            self._end[0] = position + size
        offset = self._table_bytes + position % self._capacity
        for value in (bytes(index), *rows):
            os.pwrite(self._file, value, offset)
            offset += len(value)
        self._starts[group] = position

    @contextmanager
    def _locked(self, number: int, wait_s: float) -> Iterator[None]:
        """Hold a lock. After each timeout of `wait_s` the waiters try the next spare lock, so only one proceeds."""
        candidates = itertools.count(number, len(self._starts) + 1)
        held = next(byte for byte in candidates if self._acquire(byte, wait_s))
        try:
            yield
        finally:
            fcntl.lockf(self._file, fcntl.LOCK_UN, 1, held)

    def _acquire(self, byte: int, wait_s: float) -> bool:
        deadline = time.monotonic() + wait_s
        while time.monotonic() < deadline:
            try:
                fcntl.lockf(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, byte)
            except BlockingIOError, PermissionError:
                time.sleep(POLL_S)
            else:
                return True
        return False


def _checksum(value: bytes, group: int, row: int) -> int:
    return xxhash.xxh3_64_intdigest(value, seed=group << 32 | row)
