"""Map a file as a tensor, and tell how much of a tensor is the process's private memory."""

from __future__ import annotations

import ctypes
import mmap
import os
import sys
import weakref
from collections.abc import Callable
from functools import cache

import numpy as np
import torch
from torch import Tensor

# Without this flag, Linux refuses a copy-on-write mapping that is larger than its memory. Python names it from 3.13 on.
_MAP_NORESERVE = getattr(mmap, "MAP_NORESERVE", 0x4000 if sys.platform == "linux" else 0)
_MAP_FAILED = ctypes.c_void_p(-1).value

# /proc/self/pagemap has 64 bits per page. The highest three are "present", "swapped" and "of a file or shared".
_PAGEMAP_ENTRY_BYTES = 8
_PAGEMAP_FLAGS_SHIFT = 61
_PRIVATE_PAGE_FLAGS = (0b100, 0b010)

_mappings: dict[int, int] = {}  # address -> length


def map_file(descriptor: int, *, when_unmapped: Callable[[], None] | None = None) -> ctypes.Array[ctypes.c_char]:
    """Return a copy-on-write mapping of a whole file, which lasts as long as it or a tensor in it does.

    The file may be larger than the host's memory, unlike with `torch.from_file`. No descriptor stays open, unlike with
    `mmap.mmap`: a model may have more weights than a process may have open files.
    """
    length = os.fstat(descriptor).st_size
    protection = mmap.PROT_READ | mmap.PROT_WRITE
    address = _libc().mmap(None, length, protection, mmap.MAP_PRIVATE | _MAP_NORESERVE, descriptor, 0)
    if address == _MAP_FAILED:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    _mappings[address] = length
    mapping = (ctypes.c_char * length).from_address(address)
    finaliser = weakref.finalize(mapping, _unmap, address, when_unmapped)
    finaliser.atexit = False  # other exit handlers may still read the tensors
    return mapping


def _unmap(address: int, when_unmapped: Callable[[], None] | None) -> None:
    _libc().munmap(address, _mappings.pop(address))
    if when_unmapped is not None:
        when_unmapped()


@cache
def _libc() -> ctypes.CDLL:
    libc = ctypes.CDLL(None, use_errno=True)
    libc.mmap.restype = ctypes.c_void_p
    libc.mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long)
    libc.munmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t)
    return libc


def is_plain_on_host(tensor: Tensor) -> bool:
    """Whether a tensor is an ordinary array in host memory. Give a parameter's `data`."""
    is_special = tensor.is_quantized or tensor.is_nested or tensor.is_conj() or tensor.is_neg()
    return type(tensor) is Tensor and tensor.is_cpu and tensor.layout is torch.strided and not is_special


def is_mapped(tensor: Tensor) -> bool:
    """Whether a tensor lies in a mapping that `map_file` has made."""
    if not is_plain_on_host(tensor):
        return False
    address = tensor.data_ptr()
    return any(start <= address < start + length for start, length in _mappings.copy().items())


def private_bytes(tensor: Tensor) -> int:
    """Return how much of a contiguous host tensor no file backs. A mapped page becomes private when it is written."""
    first_page = tensor.data_ptr() // mmap.PAGESIZE
    pages = tensor.nbytes // mmap.PAGESIZE
    try:
        with open("/proc/self/pagemap", "rb", buffering=0) as table:
            table.seek(first_page * _PAGEMAP_ENTRY_BYTES)
            entries = np.frombuffer(table.read(pages * _PAGEMAP_ENTRY_BYTES), np.uint64)
    except OSError:  # other systems and some sandboxes do not tell
        return 0 if is_mapped(tensor) else tensor.nbytes
    private_pages = np.isin(entries >> np.uint64(_PAGEMAP_FLAGS_SHIFT), _PRIVATE_PAGE_FLAGS).sum()
    return int(private_pages) * mmap.PAGESIZE
