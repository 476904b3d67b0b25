"""Payloads of an exchange as bytes: any dense tensors in one piece of memory, which is read where it lies.

| how many numbers follow | types, shapes and strides | padding | tensor | padding | tensor | padding ...
"""

from __future__ import annotations

import struct
from functools import lru_cache
from itertools import accumulate

import torch
from torch import Tensor

from pipeline.replicas.p2p.frames import ALIGNED, View, view_of
from pipeline.sync.comm_ops import Payload
from pipeline.transport.protocol import Layout, bytes_of, decode_layouts, dense, encode_layouts, layout_of

_WORD = 8  # bytes of a number
MOST_NUMBERS = 1 << 16
KNOWN = 128  # heads that are remembered: the same ones come at every update


def pack(payload: Payload) -> list[View | bytes]:
    """The pieces of a frame, which are the tensors' own memory; those of a GPU are copied first.

    Raises:
        ValueError: a type that cannot be sent.
    """
    tensors = [dense(tensor) for tensor in payload]
    pieces: list[View | bytes] = [_head(tuple(map(layout_of, tensors)))]
    for tensor in tensors:
        if tensor.nbytes:
            pieces += [view_of(tensor if tensor.dim() == 1 else bytes_of(tensor)), bytes(-tensor.nbytes % ALIGNED)]
    return pieces


@lru_cache(KNOWN)
def _head(layouts: tuple[Layout, ...]) -> bytes:
    numbers = encode_layouts(layouts)
    head = struct.pack(f"={1 + len(numbers)}q", len(numbers), *numbers)
    return head + bytes(-len(head) % ALIGNED)


def unpack(memory: Tensor) -> Payload:
    """The inverse, of (n,) uint8; the tensors lie in `memory`.

    Raises:
        ValueError: these bytes are no payload.
    """
    try:
        data = view_of(memory)
        (count,) = struct.unpack_from("=q", data)
        if not 0 <= count <= min(MOST_NUMBERS, len(data) // _WORD - 1):
            raise ValueError(f"it would begin with {count} numbers")
        places, end = _places(bytes(data[: _WORD * (1 + count)]))
        if end != memory.nbytes:
            raise ValueError(f"{end} bytes would be it")
        return tuple(_tensor(memory, at, layout) for at, layout in places)
    except (struct.error, IndexError, RuntimeError, TypeError, ValueError) as error:
        raise ValueError(f"{memory.nbytes} bytes are no payload: {error}") from None


@lru_cache(KNOWN)
def _places(head: bytes) -> tuple[tuple[tuple[int, Layout], ...], int]:
    """At which byte each tensor begins, and how it lies; and where all ends."""
    layouts = decode_layouts(struct.unpack(f"={len(head) // _WORD}q", head)[1:])
    *starts, end = accumulate([_padded(len(head)), *(_padded(layout.nbytes) for layout in layouts)])
    return tuple(zip(starts, layouts, strict=True)), end


def _padded(nbytes: int) -> int:
    return nbytes + -nbytes % ALIGNED


def _tensor(memory: Tensor, at: int, layout: Layout) -> Tensor:
    dtype, shape, stride = layout
    if not layout.nbytes:
        return torch.empty(shape, dtype=dtype)
    flat = memory[at : at + layout.nbytes].view(dtype)
    return flat if stride == (1,) else flat.as_strided(shape, stride, at // dtype.itemsize)
