"""A stateless per-element random generator that gives the same numbers on every device.

SplitMix64 (Steele, Lea, Flood, "Fast Splittable Pseudorandom Number Generators", OOPSLA 2014) as tensor operations:

    state ── take(state, 3) ──► 3 numbers, and the next state       the state is a tensor, so no GPU sync is needed
"""

from __future__ import annotations

from collections.abc import Iterator
from math import ceil

import torch
from torch import Tensor

from pipeline.sync.compression.ops.chunking import chunk_size, pieces

DRAWN = 1 << 15  # elements; divides the chunk size


def _signed(number: int) -> int:
    """Return the signed integer with the same 64 bits."""
    return (number + (1 << 63)) % (1 << 64) - (1 << 63)


_GAMMA = _signed(0x9E3779B97F4A7C15)
_MIXES = ((30, _signed(0xBF58476D1CE4E5B9)), (27, _signed(0x94D049BB133111EB)), (31, 1))


def take(state: Tensor, count: int) -> tuple[Tensor, Tensor]:
    """Return the next `count` random integers, (count,) int64, and the next state, () int64."""
    z = torch.arange(1, count + 1, device=state.device).mul_(_GAMMA).add_(state)
    for shift, factor in _MIXES:
        z.bitwise_xor_((z >> shift).bitwise_and_((1 << 64 - shift) - 1)).mul_(factor)
    return z, state + _signed(count * _GAMMA)


def noise(state: Tensor, x: Tensor) -> tuple[Iterator[Tensor], Tensor]:
    """Return 32 random bits per element of x, as one int32 tensor per chunk, and the next state.

    Only DRAWN values are generated, plus one offset for each run of DRAWN elements. That makes the values pairwise
    independent, which suffices for the means and variances of sums.
    """
    rows = max(1, ceil(x.numel() / DRAWN))
    drawn, after = take(state, rows + (min(x.numel(), DRAWN) + 1) // 2)
    first = drawn[rows:].view(torch.int32)
    added = drawn[:rows, None].to(torch.int32)
    pairs = zip(pieces(x), torch.split(added, chunk_size(x) // DRAWN), strict=True)
    return ((first + some).view(-1)[: piece.numel()] for piece, some in pairs), after


def rounded(x: Tensor, bits: Tensor) -> Tensor:
    """Round x, (n,) float32, stochastically and in place, using 32 random bits per element."""
    return x.add_(bits.to(x.dtype), alpha=2**-32).round_()
