"""Memory that a process frees and will soon need again stays with it, where the host has plenty.

PyTorch takes every tensor on a CPU from the C library, whose usual settings give large pieces back to the system at
once: each is then new, and the first touch of every page of it costs as much as several passes over its numbers.
But the holes of a heap do not fit all that comes: a ResNet takes half as much again as its tensors, at twice the speed.
"""

from __future__ import annotations

import ctypes
import os

_TRIM_THRESHOLD, _MMAP_THRESHOLD = -1, -3  # of mallopt(3)
MOST_KEPT = 512 << 20  # bytes that are free at the end of the heap
LARGEST = 32 << 20  # bytes of a piece that comes from the heap; the most that mallopt(3) promises to take
SMALLEST = 64 << 10  # bytes of a piece that goes back at once where memory is scarce
FRAGMENTATION_HEADROOM = 2  # times what tensors need that is enough for the holes between them, too


def keep_freed_memory() -> bool:
    """Whether it does from now on: not without glibc, nor against the environment, where MALLOC_* may say otherwise."""
    return _set_thresholds(LARGEST, MOST_KEPT)


def give_back_freed_memory() -> bool:
    """Whether from now on the process has no more than its tensors need; as `keep_freed_memory`."""
    return _set_thresholds(SMALLEST, SMALLEST)


def _set_thresholds(mmap_bytes: int, trim_bytes: int) -> bool:
    if any(name.startswith("MALLOC_") or name == "GLIBC_TUNABLES" for name in os.environ):
        return False
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except (AttributeError, OSError, TypeError):
        return False
    return bool(mallopt(_MMAP_THRESHOLD, mmap_bytes) and mallopt(_TRIM_THRESHOLD, trim_bytes))
