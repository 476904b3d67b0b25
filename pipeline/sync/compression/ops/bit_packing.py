"""Pack codes of a few bits into bytes, without padding between them.

    2 bits    dcba hgfe ..ji                  the first code of a byte is in its lowest bits
    9 bits    a b c d e f g h i j             the lowest 8 bits of every code,
              hgfedcba ......ji               followed by the highest bit of every code

On a CPU, NumPy does the byte-wise work, at which PyTorch is several times slower.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import cache
from itertools import accumulate
from math import ceil
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

from pipeline.sync.compression.ops.chunking import PIECE, chunk_size, pieces

_WORDS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}  # size in bytes -> integer dtype


def fields(bits: int) -> tuple[int, ...]:
    """Split a code's bits, lowest first, into fields whose widths divide 8.

    >>> fields(1), fields(7), fields(9), fields(16)
    ((1,), (4, 2, 1), (8, 1), (8, 8))
    """
    return (8,) * (bits // 8) + tuple(width for width in (4, 2, 1) if bits & width)


def packed_bytes(count: int, bits: int) -> list[int]:
    """Return the bytes that each field of `count` codes takes.

    >>> packed_bytes(10, 2), packed_bytes(10, 9)
    ([3], [10, 2])
    """
    return [ceil(count * width / 8) for width in fields(bits)]


def pack(codes: Iterable[Tensor], bits: int, x: Tensor) -> Tensor:
    """Pack codes from 0 to 2^bits - 1 into (m,) uint8; `codes` yields one uint8 or int32 tensor per chunk of x."""
    if bits in (1, 8) and x.numel() <= PIECE:  # the common case: one chunk, one field
        (only,) = codes
        return squeezed(only, bits).to(torch.uint8)
    packed = torch.empty(sum(packed_bytes(x.numel(), bits)), dtype=torch.uint8, device=x.device)
    widths = fields(bits)
    for piece, places in zip(codes, _field_slices(packed, bits, x), strict=True):
        if len(widths) == 1:
            places[0].copy_(squeezed(piece, bits))
            continue
        for width, place, at in zip(widths, places, accumulate(widths, initial=0), strict=False):
            place.copy_(squeezed((piece >> at & (1 << width) - 1).to(torch.uint8), width))
    return packed


def unpack(packed: Tensor, bits: int, x: Tensor) -> Iterator[Tensor]:
    """Invert `pack`: yield the codes of each chunk of x, as uint8, or as int32 if they have more than 8 bits."""
    widths = fields(bits)
    dtype = torch.uint8 if bits <= 8 else torch.int32
    tables = {width: _codes_of_bytes(width, x.device) for width in widths if width < 8}
    for piece, places in zip(pieces(x), _field_slices(packed.to(x.device), bits, x), strict=True):
        parts = [
            place if width == 8 else spread(place, tables[width], torch.empty_like(piece, dtype=torch.uint8))
            for width, place in zip(widths, places, strict=True)
        ]
        codes = parts[0].to(dtype)
        for part, at in zip(parts[1:], accumulate(widths), strict=False):
            codes = codes | part.to(dtype) << at
        yield codes


def _field_slices(packed: Tensor, bits: int, x: Tensor) -> Iterator[tuple[Tensor, ...]]:
    """Yield, for each chunk of x, its slice of every field in `packed`."""
    widths = fields(bits)
    size = chunk_size(x)
    parts = torch.split(packed, packed_bytes(x.numel(), bits)) if len(widths) > 1 else (packed,)
    if x.numel() <= size:
        return iter([tuple(parts)])
    return zip(*(torch.split(part, size * width // 8) for part, width in zip(parts, widths, strict=True)), strict=True)


def squeezed(codes: Tensor, width: int) -> Tensor:
    """Pack codes of 1, 2, 4 or 8 bits, (n,) uint8, into ceil(n width / 8) integers, whose lowest bytes hold the result.

    The codes of one output byte are read as one integer and multiplied by a sum of powers of two. That moves each code
    to its place in the highest byte; the other partial products do not overlap, so nothing carries into it.
    """
    if width == 8:
        return codes
    if width == 1 and codes.device.type == "cpu":
        return torch.from_numpy(np.packbits(codes.numpy(), bitorder="little"))
    count = 8 // width
    factor = sum(1 << (8 - width) * at for at in range(1, count + 1))
    return filled(codes, count).view(_WORDS[count]) * factor >> 8 * count - 8


def filled(x: Tensor, count: int) -> Tensor:
    """Return x, (n,), zero-padded to a multiple of `count`; x itself if it needs no padding."""
    missing = -x.numel() % count
    return pad(x, (0, missing)) if missing else x


def flags(compare: Callable[[Any, float], Any], x: Tensor, bound: float) -> Tensor:
    """Return `compare(x, bound)` as uint8; `compare` is a function of `operator`."""
    if x.device.type == "cpu" and x.dtype != torch.bfloat16 and x.numel():  # NumPy gives empty arrays stride 0
        return torch.from_numpy(compare(x.numpy(), bound)).view(torch.uint8)
    out: Tensor = compare(x, bound)
    return out.view(torch.uint8)


@cache
def _codes_of_bytes(width: int, device: torch.device) -> Tensor:
    codes = torch.arange(1 << width, dtype=torch.uint8, device=device)
    return table(codes, torch.arange(0, 8, width, device=device))


def table(meanings: Tensor, places: Tensor) -> Tensor:
    """Return the lookup table from a byte to the values of its codes, (256, 8 / width).

    Args:
        meanings: (2^width,), the value of each code.
        places: (8 / width,), the bit offsets of a byte's codes.
    """
    codes = torch.arange(256, device=places.device)[:, None] >> places & len(meanings) - 1
    return meanings[codes]


def spread(packed: Tensor, table: Tensor, out: Tensor) -> Tensor:
    """Decode the bytes through `table` into `out`, (n,); the last byte may hold surplus codes."""
    count = table.shape[1]
    whole = out.numel() // count
    rows = out[: whole * count].view(-1, count)
    rest = out[whole * count :]
    if out.device.type == "cpu":
        raw = _WORDS[out.itemsize]  # NumPy has no bfloat16
        np.take(table.view(raw).numpy(), packed[:whole].numpy(), axis=0, out=rows.view(raw).numpy(), mode="clip")
    else:
        torch.index_select(table, 0, packed[:whole].to(torch.int32), out=rows)
    if rest.numel():
        rest.copy_(table[packed[whole:].long()].view(-1)[: rest.numel()])
    return out


def decode_bytes(packed: Tensor, table: Tensor, like: Tensor) -> Tensor:
    """Decode the bytes through `table` into a new vector like `like`, chunk by chunk."""
    out = torch.empty_like(like)
    if out.numel() <= PIECE:
        return spread(packed, table, out)
    for piece, place in zip(pieces(out), torch.split(packed, chunk_size(out) // table.shape[1]), strict=True):
        spread(place, table, piece)
    return out
