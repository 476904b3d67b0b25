"""Random numbers for every element of a vector, from a state that is a tensor: the same ones on every device.

SplitMix64 (Steele, Lea, Flood, "Fast Splittable Pseudorandom Number Generators", OOPSLA 2014) as tensor operations:

    state ── take(state, 3) ──► 3 numbers, and the state after them       nothing is kept here, and no GPU waited for
"""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor

from pipeline.sync.compression.ops.chunking import chunk_size, pieces

DRAWN = 1 << 15  # numbers; a part of a piece


def _signed(number: int) -> int:
    """The signed number of the same 64 bits."""
    return (number + (1 << 63)) % (1 << 64) - (1 << 63)


_GAMMA = _signed(0x9E3779B97F4A7C15)
_MIXES = ((30, _signed(0xBF58476D1CE4E5B9)), (27, _signed(0x94D049BB133111EB)), (31, 1))


def take(state: Tensor, count: int) -> tuple[Tensor, Tensor]:
    """The next numbers, (count,) int64 of 64 random bits; and the state after them, () int64."""
    z = torch.arange(1, count + 1, device=state.device).mul_(_GAMMA).add_(state)
    for shift, factor in _MIXES:
        z.bitwise_xor_((z >> shift).bitwise_and_((1 << 64 - shift) - 1)).mul_(factor)
    return z, state + _signed(count * _GAMMA)


def noise(state: Tensor, x: Tensor) -> tuple[Iterator[Tensor], Tensor]:
    """32 random bits for every number of x, int32, one of its `pieces` after another; and the state after them.

    Those of the first DRAWN numbers are drawn, and one more for every DRAWN, which is added to them. So any two are
    independent, which is all that means and variances of sums ask for.
    """
    rows = max(1, -(-x.numel() // DRAWN))
    drawn, after = take(state, rows + (min(x.numel(), DRAWN) + 1) // 2)
    first, added = drawn[rows:].view(torch.int32), drawn[:rows, None].to(torch.int32)
    each = zip(pieces(x), torch.split(added, chunk_size(x) // DRAWN), strict=True)
    return ((first + some).view(-1)[: piece.numel()] for piece, some in each), after


def rounded(x: Tensor, bits: Tensor) -> Tensor:
    """x, (n,) float32, up or down to a whole number by 32 random bits each, so that its mean stays x; in place."""
    return x.add_(bits.to(x.dtype), alpha=2**-32).round_()
