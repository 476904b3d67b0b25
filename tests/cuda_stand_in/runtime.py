"""What a process on the stand-in can ask of it."""

import ctypes
import functools
from typing import NamedTuple

import torch

from tests.cuda_stand_in.build import LIBRARY


class Counts(NamedTuple):
    """The calls of this process.

    Attributes:
        library_calls: computations of cuBLAS and cuDNN.
        synchronisations: of a stream or the device, as in a blocking copy or `item()`; not waits for events.
        events: those recorded, including the `timing_events`.
    """

    kernels: float
    library_calls: float
    copies: float
    synchronisations: float
    events: float
    timing_events: float
    nccl_launches: float

    def since(self, earlier: Counts, *, per: int = 1) -> Counts:
        return Counts(*((now - before) / per for now, before in zip(self, earlier, strict=True)))


class Launch(NamedTuple):
    """One group of NCCL transfers. Its `communicator` has the same number at both ends."""

    communicator: int
    stream: int
    sent_bytes: int
    received_bytes: int
    sms: int


@functools.cache
def _library() -> ctypes.PyDLL:
    library = ctypes.PyDLL(LIBRARY)
    library.stand_in_occupy.argtypes = [ctypes.c_void_p, ctypes.c_double]
    library.stand_in_count.restype = ctypes.c_long
    return library


def occupy(seconds: float) -> None:
    """Queue work of this duration on the current stream."""
    _library().stand_in_occupy(torch.cuda.current_stream().cuda_stream, seconds)


def counts() -> Counts:
    return Counts(*map(_library().stand_in_count, range(len(Counts._fields))))


def devices_with_context() -> list[int]:
    bits = _library().stand_in_contexts()
    return [index for index in range(bits.bit_length()) if bits >> index & 1]


def launches(start: int = 0) -> list[Launch]:
    """Return this process's groups of NCCL transfers, in the order of their launch, from the one with this index."""
    found: list[Launch] = []
    fields = (ctypes.c_long * len(Launch._fields))()
    while _library().stand_in_launch(start + len(found), fields):
        found.append(Launch(*fields))
    return found
