"""Stochastic rounding of float32 values to bfloat16 or float16 (Gupta et al., ICML 2015).

Rounding to the nearest value drops any change below half a unit in the last place, which in bfloat16 is 0.2 to 0.4 % of
the weight. Rounding up with a probability that equals the dropped fraction keeps every change on average.

The noise depends only on a seed and on the element's index. So replicas, resumed runs and devices round alike, however
a tensor is sliced, and no generator is used.
"""

from __future__ import annotations

import math
import zlib
from functools import cache

import torch
from torch import Tensor

from pipeline.core.stateless_rng import draw

DROPPED_BITS = {torch.bfloat16: 16, torch.float16: 13}  # of float32's mantissa
PERIOD = 262_139  # of the noise; a prime, so that no two rows of a matrix get the same


def rounding_seed(name: str, *numbers: int) -> int:
    """Return the seed for the tensor of this name, on the occasion that `numbers` identify."""
    return draw(zlib.crc32(name.encode()), *numbers)


@torch.no_grad()
def round_into(target: Tensor, value: Tensor, seed: int, *, start: int = 0) -> None:
    """Copy `value` into `target` of the same shape, with stochastic rounding if that has 16-bit floats.

    A value that `target` can hold is copied exactly.

    Args:
        start: the index of the first element, if both are slices of a flattened tensor.
    """
    dropped = DROPPED_BITS.get(target.dtype)
    if dropped is None or value.dtype == target.dtype:
        target.copy_(value)
        return
    # The noise would carry out of a NaN that has all its bits set, as CUDA's has; this makes a copy with a plain one.
    copy = value.to(target.device, torch.float32).nan_to_num(math.nan, math.inf, -math.inf).contiguous()
    bits, offset = copy.view(-1).view(torch.int32), (seed + start) % PERIOD
    noise, whole = _noise(dropped, target.device)[offset : offset + PERIOD], len(bits) // PERIOD * PERIOD
    bits[:whole].view(-1, PERIOD).add_(noise)
    bits[whole:].add_(noise[: len(bits) - whole])
    bits.bitwise_and_(-1 << dropped)
    target.copy_(copy)


@cache
def _noise(bits: int, device: torch.device) -> Tensor:
    """Return two periods of integers that are uniform below 2 ** `bits`."""
    order = torch.randperm(PERIOD, generator=torch.Generator().manual_seed(0), device="cpu")
    return ((order << bits) // PERIOD).to(device, torch.int32).repeat(2)
