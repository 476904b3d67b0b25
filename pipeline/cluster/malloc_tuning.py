"""Tuning of glibc's malloc thresholds, trading memory for speed on CPUs.

PyTorch allocates CPU tensors with malloc, which by default returns large blocks to the kernel at once. Each new tensor
then page-faults, which costs as much as several passes over its elements. Keeping freed memory avoids that but
fragments the heap: a ResNet runs twice as fast and takes 1.5 times the memory of its tensors.

Before glibc 2.39, the padding around an aligned block goes to the thread's cache, where it counts as in use (glibc's
bug 30723). The block's hole is then too small for the next block of that size, and a worker's heap grows to several
times its tensors. Only a variable at the start of a process can turn that cache off.
"""

import ctypes
import os
import platform
from collections.abc import Mapping

# Parameters of mallopt(3).
_TRIM_THRESHOLD = -1
_MMAP_THRESHOLD = -3
_MMAP_MAX = -4
MAX_KEPT_BYTES = 512 << 20  # free bytes kept at the top of the heap
MAX_HEAP_BLOCK_BYTES = 32 << 20  # largest block served from the heap; the limit of mallopt(3)
SMALLEST = 64 << 10  # when memory is scarce, blocks from this size on are unmapped on free
FRAGMENTATION_HEADROOM = 2  # memory, as a multiple of the tensors' size, that also covers fragmentation
_TUNABLES = "GLIBC_TUNABLES"
_NO_THREAD_CACHE = "glibc.malloc.tcache_count=0"
_MAX_INT = (1 << 31) - 1
_DEFAULT_MAPPINGS = 1 << 16  # glibc's limit of blocks with a mapping of their own
_thresholds: dict[int, int] = {}  # mallopt parameter -> the value that was last set


def malloc_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that a CPU worker of this host needs in addition, so that malloc reuses its holes."""
    if _caches_padding(environment) and not _is_configured(environment):
        return {_TUNABLES: _NO_THREAD_CACHE}
    return {}


def keep_freed_memory() -> bool:
    """Make malloc keep freed memory for reuse. Return False without glibc or if the user has configured it."""
    return _set_thresholds(MAX_HEAP_BLOCK_BYTES, MAX_KEPT_BYTES)


def keep_large_blocks(*, is_only_worker: bool) -> bool:
    """If `keep_freed_memory` is in effect, extend it to blocks of any size; return whether it was extended.

    A language model's logits and embedding gradients are such blocks, and mapping them anew takes a sixth of a step.
    This suits training, which repeats its allocations, and not the start-up. Before glibc 2.39, it also needs the
    thread's cache to be off, except in a job of one worker, whose heap hardly grows.
    """
    if _caches_padding(os.environ) and not is_only_worker:
        return False
    is_keeping = _thresholds.get(_MMAP_THRESHOLD) == MAX_HEAP_BLOCK_BYTES
    return is_keeping and _set_thresholds(MAX_HEAP_BLOCK_BYTES, _MAX_INT, mappings=0)


def give_back_freed_memory() -> bool:
    """Make malloc return freed memory to the kernel at once. Return value as for `keep_freed_memory`."""
    return _set_thresholds(SMALLEST, SMALLEST)


def give_back_until_tuned() -> None:
    """Do as `give_back_freed_memory` unless a job has chosen already. Loading then leaves no gaps in the heap."""
    if not _thresholds:
        give_back_freed_memory()


def _caches_padding(environment: Mapping[str, str]) -> bool:
    """Return whether a process that starts with these variables has glibc's bug 30723."""
    library, version = platform.libc_ver()
    if library != "glibc" or environment.get(_TUNABLES) == _NO_THREAD_CACHE:
        return False
    major, minor, *_ = version.split(".")
    return (int(major), int(minor)) < (2, 39)


def _is_configured(environment: Mapping[str, str]) -> bool:
    """Return whether the user has configured malloc with these variables."""
    has_other_tunables = environment.get(_TUNABLES, _NO_THREAD_CACHE) != _NO_THREAD_CACHE
    return has_other_tunables or any(name.startswith("MALLOC_") for name in environment)


def _set_thresholds(mmap_bytes: int, trim_bytes: int, *, mappings: int = _DEFAULT_MAPPINGS) -> bool:
    if _is_configured(os.environ):
        return False
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except AttributeError:  # musl
        return False
    _thresholds.update({_MMAP_THRESHOLD: mmap_bytes, _TRIM_THRESHOLD: trim_bytes, _MMAP_MAX: mappings})
    return all(mallopt(parameter, value) for parameter, value in _thresholds.items())
