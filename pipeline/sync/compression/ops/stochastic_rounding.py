"""Numbers as whole multiples of a unit, from -s to s, which chance rounds up or down: their mean is the number.

x = 2.3 units ──► 2 with probability 0.7, 3 with 0.3             b bits hold s = 2^(b-1) - 1 and a sign
"""

from __future__ import annotations

import torch
from torch import Tensor

from pipeline.sync.compression.ops.bit_packing import pack, unpack
from pipeline.sync.compression.ops.chunking import pieces
from pipeline.sync.compression.ops.dispatch import numba_kernels_for
from pipeline.sync.compression.ops.rng import noise, rounded

_FLOATS = torch.finfo(torch.float32)


def most(bits: int) -> int:
    """s.

    >>> most(2), most(8)
    (1, 127)
    """
    return (1 << bits - 1) - 1


def quantisation_step(largest: Tensor, steps: int) -> Tensor:
    """`largest` / steps as a float32 by which one may divide: of nothing but zeros too, and of the smallest numbers."""
    return (largest.double() / steps).clamp(_FLOATS.tiny, _FLOATS.max).to(torch.float32)


def encode_levels(x: Tensor, unit: Tensor, bits: int, state: Tensor) -> tuple[Tensor, Tensor]:
    """x, (n,), of at most s units each, as packed bytes; and the state of chance after them."""
    s, dtype = most(bits), torch.int8 if bits <= 8 else torch.int32
    chance, after = noise(state, x)

    def codes(piece: Tensor, drawn: Tensor) -> Tensor:
        if loops := numba_kernels_for(piece):
            found = torch.empty_like(piece, dtype=torch.uint8 if bits <= 8 else dtype)
            loops.drawn_levels(piece.numpy(), float(unit), s, drawn.numpy(), found.numpy())
            return found
        levels = rounded(piece.to(torch.float32) / unit, drawn).clamp_(-s, s).to(dtype)
        return (levels.view(torch.uint8) if bits <= 8 else levels) + s

    return pack(map(codes, pieces(x), chance), bits, x), after


def decode_levels(packed: Tensor, unit: Tensor, bits: int, like: Tensor) -> Tensor:
    """The levels times their unit."""
    found, unit = torch.empty_like(like), unit.to(like.device)
    for piece, codes in zip(pieces(found), unpack(packed, bits, found), strict=True):
        levels = codes - most(bits)
        piece.copy_((levels.view(torch.int8) if bits <= 8 else levels) * unit)
    return found
