"""Codes of a few bits, side by side in bytes: no byte more goes over the wire than their bits fill.

2 bits    dcba hgfe ..ji                  the first code of a byte is in its lowest bits
9 bits    a b c d e f g h i j             the lowest 8 bits of every code,
          hgfedcba ......ji               and after those of all the highest one

On a CPU NumPy does by the byte what PyTorch is several times as slow at.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import cache
from itertools import accumulate
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

from pipeline.sync.compression.ops.chunking import PIECE, chunk_size, pieces

_WORDS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}  # by bytes


def fields(bits: int) -> tuple[int, ...]:
    """How codes of so many bits are cut, lowest first, so that some of each part fill a byte.

    >>> fields(1), fields(7), fields(9), fields(16)
    ((1,), (4, 2, 1), (8, 1), (8, 8))
    """
    return (8,) * (bits // 8) + tuple(width for width in (4, 2, 1) if bits & width)


def packed_bytes(count: int, bits: int) -> list[int]:
    """What the fields of so many codes fill.

    >>> packed_bytes(10, 2), packed_bytes(10, 9)
    ([3], [10, 2])
    """
    return [-(-count * width // 8) for width in fields(bits)]


def pack(codes: Iterable[Tensor], bits: int, x: Tensor) -> Tensor:
    """Codes from 0 to 2^bits - 1, uint8 or int32, of one of x's `pieces` after another, as (m,) uint8."""
    if bits in (1, 8) and x.numel() <= PIECE:  # as most parameters are: nothing has to be put together
        (only,) = codes
        return squeezed(only, bits).to(torch.uint8)
    packed, widths = torch.empty(sum(packed_bytes(x.numel(), bits)), dtype=torch.uint8, device=x.device), fields(bits)
    for each, places in zip(codes, _places(packed, bits, x), strict=True):
        if len(widths) == 1:
            places[0].copy_(squeezed(each, bits))
            continue
        for width, place, at in zip(widths, places, accumulate(widths, initial=0), strict=False):
            place.copy_(squeezed((each >> at & (1 << width) - 1).to(torch.uint8), width))
    return packed


def unpack(packed: Tensor, bits: int, x: Tensor) -> Iterator[Tensor]:
    """The inverse: the codes of one of x's pieces after another, uint8, or int32 if they have more than 8 bits."""
    widths, dtype = fields(bits), torch.uint8 if bits <= 8 else torch.int32
    tables = {width: _codes_of_bytes(width, x.device) for width in widths if width < 8}
    for piece, places in zip(pieces(x), _places(packed.to(x.device), bits, x), strict=True):
        parts = [
            place if width == 8 else spread(place, tables[width], torch.empty_like(piece, dtype=torch.uint8))
            for width, place in zip(widths, places, strict=True)
        ]
        codes = parts[0].to(dtype)
        for part, at in zip(parts[1:], accumulate(widths), strict=False):
            codes = codes | part.to(dtype) << at
        yield codes


def _places(packed: Tensor, bits: int, x: Tensor) -> Iterator[tuple[Tensor, ...]]:
    """Where the codes of x's pieces lie: of each piece, one place in every field."""
    widths, size = fields(bits), chunk_size(x)
    parts = torch.split(packed, packed_bytes(x.numel(), bits)) if len(widths) > 1 else (packed,)
    if x.numel() <= size:
        return iter([tuple(parts)])
    return zip(*(torch.split(part, size * width // 8) for part, width in zip(parts, widths, strict=True)), strict=True)


def squeezed(codes: Tensor, width: int) -> Tensor:
    """Codes of 1, 2, 4 or 8 bits, (n,) uint8, as ceil(n width / 8) bytes, the lowest of each number.

    Those of a byte are one number, which is multiplied by a few powers of two: each code comes to its place in the
    highest byte, and whatever else comes of it lies below, where no two things meet.
    """
    if width == 8:
        return codes
    if width == 1 and codes.device.type == "cpu":
        return torch.from_numpy(np.packbits(codes.numpy(), bitorder="little"))
    count = 8 // width
    factor = sum(1 << (8 - width) * at for at in range(1, count + 1))
    return filled(codes, count).view(_WORDS[count]) * factor >> 8 * count - 8


def filled(x: Tensor, count: int) -> Tensor:
    """x, (n,), with zeros behind it up to a multiple of `count`; x itself where none are missing."""
    missing = -x.numel() % count
    return pad(x, (0, missing)) if missing else x


def flags(compare: Callable[[Any, float], Any], x: Tensor, bound: float) -> Tensor:
    """1 where this comparison (of `operator`) is true, else 0, as uint8."""
    if x.device.type == "cpu" and x.dtype != torch.bfloat16 and x.numel():  # NumPy's strides of nothing are 0
        return torch.from_numpy(compare(x.numpy(), bound)).view(torch.uint8)
    found: Tensor = compare(x, bound)
    return found.view(torch.uint8)


@cache
def _codes_of_bytes(width: int, device: torch.device) -> Tensor:
    codes = torch.arange(1 << width, dtype=torch.uint8, device=device)
    return table(codes, torch.arange(0, 8, width, device=device))


def table(meanings: Tensor, places: Tensor) -> Tensor:
    """What each byte stands for, (256, 8 / width): the meanings of its codes.

    Args:
        meanings: (2^width,), of every code. places: (8 / width,), the bits at which the codes of a byte begin.
    """
    codes = torch.arange(256, device=places.device)[:, None] >> places & len(meanings) - 1
    return meanings[codes]


def spread(packed: Tensor, table: Tensor, found: Tensor) -> Tensor:
    """found, (n,), filled with what the bytes stand for; the last one may stand for more than is left."""
    count = table.shape[1]
    whole = found.numel() // count
    rows, rest = found[: whole * count].view(-1, count), found[whole * count :]
    if found.device.type == "cpu":
        raw = _WORDS[found.itemsize]  # NumPy has no bfloat16
        np.take(table.view(raw).numpy(), packed[:whole].numpy(), axis=0, out=rows.view(raw).numpy(), mode="clip")
    else:
        torch.index_select(table, 0, packed[:whole].to(torch.int32), out=rows)
    if rest.numel():
        rest.copy_(table[packed[whole:].long()].view(-1)[: rest.numel()])
    return found


def looked_up(packed: Tensor, table: Tensor, like: Tensor) -> Tensor:
    """What these bytes stand for, as a new vector, one of its `pieces` after another."""
    found = torch.empty_like(like)
    if found.numel() <= PIECE:
        return spread(packed, table, found)
    for piece, place in zip(pieces(found), torch.split(packed, chunk_size(found) // table.shape[1]), strict=True):
        spread(place, table, piece)
    return found
