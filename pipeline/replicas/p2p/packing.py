"""Serialises a payload, a tuple of dense host tensors, without copying their data.

| number of integers | dtypes, shapes and strides | padding | tensor | padding | tensor | padding ...
"""

import struct
from functools import lru_cache
from itertools import accumulate

import torch
from torch import Tensor

from pipeline.replicas.p2p.frames import ALIGNED, View, view_of
from pipeline.sync.comm_ops import Payload
from pipeline.transport.protocol import Layout, bytes_of, decode_layouts, dense, encode_layouts, layout_of

_WORD = 8  # bytes of a header integer
MAX_HEADER_WORDS = 1 << 16
CACHED_HEADERS = 128  # the same headers recur at every update


def pack(payload: Payload) -> list[View | bytes]:
    """Return the pieces of a frame: a header, and views of the host tensors' memory with padding.

    Raises:
        ValueError: a dtype cannot be sent.
    """
    tensors = [dense(tensor) for tensor in payload]
    pieces: list[View | bytes] = [_head(tuple(map(layout_of, tensors)))]
    for tensor in tensors:
        if tensor.nbytes:
            pieces += [view_of(tensor if tensor.dim() == 1 else bytes_of(tensor)), bytes(-tensor.nbytes % ALIGNED)]
    return pieces


@lru_cache(CACHED_HEADERS)
def _head(layouts: tuple[Layout, ...]) -> bytes:
    numbers = encode_layouts(layouts)
    head = struct.pack(f"={1 + len(numbers)}q", len(numbers), *numbers)
    return head + bytes(-len(head) % ALIGNED)


def unpack(memory: Tensor) -> Payload:
    """Invert `pack`. `memory` is (n,) uint8, and the tensors are views of it.

    Raises:
        ValueError: the bytes are malformed.
    """
    try:
        data = view_of(memory)
        (count,) = struct.unpack_from("=q", data)
        if not 0 <= count <= min(MAX_HEADER_WORDS, len(data) // _WORD - 1):
            raise ValueError(f"its header claims {count} integers")
        places, end = _places(bytes(data[: _WORD * (1 + count)]))
        if end != memory.nbytes:
            raise ValueError(f"its header describes {end} bytes")
        return tuple(_tensor(memory, at, layout) for at, layout in places)
    except (struct.error, IndexError, RuntimeError, TypeError, ValueError) as error:
        raise ValueError(f"{memory.nbytes} bytes are not a valid payload: {error}") from None


@lru_cache(CACHED_HEADERS)
def _places(head: bytes) -> tuple[tuple[tuple[int, Layout], ...], int]:
    """Return each tensor's byte offset and layout, and the payload's total size."""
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
    return flat if stride == (1,) else flat.as_strided(shape, stride, flat.storage_offset())
