"""Map a file as a tensor, and measure how much of a tensor is the process's private memory."""

import ctypes
import mmap
import os
import weakref
from bisect import bisect_left, insort
from collections.abc import Callable
from functools import cache

import numpy as np
import torch
from torch import Tensor

# Without this flag, Linux refuses a copy-on-write mapping that is larger than its memory.
_MAP_NORESERVE = mmap.MAP_NORESERVE
_MAP_FAILED = ctypes.c_void_p(-1).value

# /proc/self/pagemap has 64 bits per page. The highest three are "present", "swapped" and "of a file or shared".
_PAGEMAP_ENTRY_BYTES = 8
_PAGEMAP_FLAGS_SHIFT = 61
_PRIVATE_PAGE_FLAGS = (0b100, 0b010)

_mappings: list[tuple[int, int]] = []  # (address, length), sorted


def map_file(descriptor: int, *, when_unmapped: Callable[[], None] | None = None) -> memoryview:
    """Return a copy-on-write mapping of a whole file, which lasts while the view or a tensor in it is alive.

    The file may be larger than the host's memory, unlike with `torch.from_file`. No descriptor stays open, unlike with
    `mmap.mmap`: a model may have more weights than a process may have open files.
    """
    length = os.fstat(descriptor).st_size
    protection = mmap.PROT_READ | mmap.PROT_WRITE
    address = _libc().mmap(None, length, protection, mmap.MAP_PRIVATE | _MAP_NORESERVE, descriptor, 0)
    if address == _MAP_FAILED:
        raise _last_error()
    insort(_mappings, (address, length))
    mapping = (ctypes.c_char * length).from_address(address)
    finaliser = weakref.finalize(mapping, _unmap, address, length, when_unmapped)
    finaliser.atexit = False  # other exit handlers may still read the tensors
    return memoryview(mapping).cast("B")


def _unmap(address: int, length: int, when_unmapped: Callable[[], None] | None) -> None:
    _mappings.remove((address, length))
    _libc().munmap(address, length)
    if when_unmapped is not None:
        when_unmapped()


@cache
def _libc() -> ctypes.CDLL:
    libc = ctypes.CDLL(None, use_errno=True)
    libc.mmap.restype = ctypes.c_void_p
    libc.mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long)
    libc.munmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t)
    libc.madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
    return libc


def trim_heap() -> None:
    """Return freed memory to the kernel. glibc cannot reuse the gap of a freed tensor for another of the same size."""
    if hasattr(_libc(), "malloc_trim"):
        _libc().malloc_trim(0)


def _last_error() -> OSError:
    number = ctypes.get_errno()
    return OSError(number, os.strerror(number))


def is_plain_on_host(tensor: Tensor) -> bool:
    """Whether a tensor is an ordinary array in host memory. For a parameter, pass its `data`."""
    is_special = tensor.is_quantized or tensor.is_nested or tensor.is_conj() or tensor.is_neg()
    return type(tensor) is Tensor and tensor.is_cpu and tensor.layout is torch.strided and not is_special


def is_mapped(tensor: Tensor) -> bool:
    """Whether a tensor is stored in a mapping that `map_file` has made."""
    if not _mappings or not is_plain_on_host(tensor):
        return False
    address = tensor.data_ptr()
    index = bisect_left(_mappings, (address + 1, 0))
    return any(start <= address < start + length for start, length in _mappings[index - 1 : index])


def private_bytes(tensor: Tensor) -> int:
    """Return how much of a contiguous host tensor no file backs. A mapped page becomes private when it is written."""
    if not _has_pagemap():
        return 0 if is_mapped(tensor) else tensor.nbytes
    return _count_private(_pages_of(tensor.data_ptr(), tensor.nbytes)) * mmap.PAGESIZE


def equals_its_file(tensor: Tensor) -> bool:
    """Whether a tensor is mapped and none of its pages was written, so that `discard_writes` would restore it."""
    return is_mapped(tensor) and tensor.is_contiguous() and _has_pagemap() and not private_bytes(tensor)


def discard_writes(tensor: Tensor) -> None:
    """Restore the pages of a contiguous mapped tensor to the content of their file."""
    pages = _pages_of(tensor.data_ptr(), tensor.nbytes)
    if _libc().madvise(pages.start * mmap.PAGESIZE, len(pages) * mmap.PAGESIZE, mmap.MADV_DONTNEED):
        raise _last_error()


def _pages_of(address: int, length: int) -> range:
    last_address = address + length - 1
    return range(address // mmap.PAGESIZE, last_address // mmap.PAGESIZE + 1)


def _count_private(pages: range) -> int:
    with open("/proc/self/pagemap", "rb") as table:
        table.seek(pages.start * _PAGEMAP_ENTRY_BYTES)
        entries = np.frombuffer(table.read(len(pages) * _PAGEMAP_ENTRY_BYTES), np.uint64)
    return int(np.isin(entries >> np.uint64(_PAGEMAP_FLAGS_SHIFT), _PRIVATE_PAGE_FLAGS).sum())


@cache
def _has_pagemap() -> bool:
    """Whether the kernel reports which pages are private; systems other than Linux and some sandboxes do not."""
    private_byte = ctypes.c_char(1)
    try:
        return _count_private(_pages_of(ctypes.addressof(private_byte), 1)) == 1
    except OSError:
        return False
