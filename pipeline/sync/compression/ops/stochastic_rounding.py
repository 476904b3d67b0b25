"""Unbiased stochastic rounding to whole multiples of a unit, from -s to s.

x = 2.3 units ──► 2 with probability 0.7, 3 with 0.3             b bits hold s = 2^(b-1) - 1 and a sign
"""

import torch
from torch import Tensor

from pipeline.sync.compression.ops.bit_packing import pack, unpack
from pipeline.sync.compression.ops.chunking import pieces
from pipeline.sync.compression.ops.dispatch import numba_kernels_for
from pipeline.sync.compression.ops.rng import noise, rounded

_FLOATS = torch.finfo(torch.float32)


def max_level(bits: int) -> int:
    """Return s, the largest level that `bits` bits hold.

    >>> max_level(2), max_level(8)
    (1, 127)
    """
    return (1 << bits - 1) - 1


def quantisation_step(largest: Tensor, steps: int) -> Tensor:
    """Return `largest` / steps as a float32, clamped so that dividing by it is safe."""
    return (largest.double() / steps).clamp(_FLOATS.tiny, _FLOATS.max).to(torch.float32)


def encode_levels(x: Tensor, unit: Tensor, bits: int, state: Tensor) -> tuple[Tensor, Tensor]:
    """Round x, (n,), of at most s units per element; return the packed bytes and the next RNG state."""
    s = max_level(bits)
    dtype = torch.int8 if bits <= 8 else torch.int32
    random_bits, after = noise(state, x)

    def codes(piece: Tensor, drawn: Tensor) -> Tensor:
        if kernels := numba_kernels_for(piece):
            out = torch.empty_like(piece, dtype=torch.uint8 if bits <= 8 else dtype)
            kernels.drawn_levels(piece.numpy(), float(unit), s, drawn.numpy(), out.numpy())
            return out
        levels = rounded(piece.to(torch.float32) / unit, drawn).clamp_(-s, s).to(dtype)
        return (levels.view(torch.uint8) if bits <= 8 else levels) + s

    return pack(map(codes, pieces(x), random_bits), bits, x), after


def decode_levels(packed: Tensor, unit: Tensor, bits: int, like: Tensor) -> Tensor:
    """Return the packed levels times their unit."""
    out = torch.empty_like(like)
    unit = unit.to(like.device)
    for piece, codes in zip(pieces(out), unpack(packed, bits, out), strict=True):
        levels = codes - max_level(bits)
        piece.copy_((levels.view(torch.int8) if bits <= 8 else levels) * unit)
    return out
