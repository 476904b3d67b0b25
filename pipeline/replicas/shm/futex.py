"""A 32-bit word in shared memory that one process writes and others can sleep on, through Linux's futex(2).

It is no lock: a process that dies or freezes while it waits, or between two writes, holds nothing.
"""

from __future__ import annotations

import ctypes
import platform
import struct
import threading
from functools import cache
from typing import Any

import numpy as np

from pipeline.transport.shared_memory import Segment, SharedMemoryUnavailable

_SYSCALLS = {"x86_64": 202, "aarch64": 98}
_WAIT, _WAKE = 0, 1
_EVERYBODY = 0x7FFFFFFF
_TIMESPEC = struct.Struct("ll")


@cache
def _syscall(*, blocks: bool) -> Any:
    """Return libc's `syscall`. One that never blocks keeps the GIL, which may take long to get back."""
    function = (ctypes.CDLL if blocks else ctypes.PyDLL)(None).syscall
    function.argtypes = (ctypes.c_long, ctypes.c_void_p, ctypes.c_long, ctypes.c_ulong, ctypes.c_char_p)
    return function


class Futex:
    """The first word of a segment. Its loads and stores stay in order with the memory accesses around them.

    Raises:
        SharedMemoryUnavailable: the processor is neither x86-64 nor ARM64.
    """

    def __init__(self, segment: Segment) -> None:
        if platform.machine() not in _SYSCALLS:
            raise SharedMemoryUnavailable(f"rounds in shared memory need x86-64 or ARM64, not {platform.machine()}")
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
        """Act as a memory barrier, which Python lacks: on these processors a release followed by an acquire is one."""
        with self._private:
            pass
        with self._private:
            pass
