"""Stochastic rounding of float32 values to bfloat16 or float16 (Gupta et al., ICML 2015).

Rounding to the nearest value drops any change below half a unit in the last place, which in bfloat16 is 0.2 to 0.4 % of
the weight. Rounding up with a probability that equals the dropped fraction keeps every change on average.

The noise depends only on a seed and on the element's index. So replicas, resumed runs and devices round alike, however
a tensor is sliced, and no generator is used.

Optimisers and synchronisers both round in this way. Unlike master weights in float32, it needs no memory.
"""

import math
import zlib
from collections.abc import Sequence
from functools import cache

import torch
from torch import Tensor

from pipeline.core.stateless_rng import draw

DROPPED_BITS = {torch.bfloat16: 16, torch.float16: 13}  # bits of float32's mantissa that each dtype lacks
PERIOD = 262_139  # period of the noise; a prime, so that no two rows of a matrix get the same noise
ALIGNMENT = 16  # in elements; kernels may sum in another order if a tensor starts elsewhere


def rounding_seed(name: str, *numbers: int) -> int:
    """Return the seed for the tensor of this name, on the occasion that `numbers` identify."""
    return draw(zlib.crc32(name.encode()), *numbers)


@torch.no_grad()
def round_into(target: Tensor, value: Tensor, seed: int, *, start: int = 0) -> None:
    """Copy `value` into `target` of the same shape, with stochastic rounding if `target` has 16-bit floats.

    A value that `target` can hold is copied exactly.

    Args:
        start: the index of the first element, if both are slices of a flattened tensor.
    """
    if target.dtype not in DROPPED_BITS or value.dtype == target.dtype:
        target.copy_(value)
        return
    copy = value.to(target.device, torch.float32, copy=True, memory_format=torch.contiguous_format)
    _round_runs(copy.view(-1), target.dtype, [copy.numel()], [seed + start])
    target.copy_(copy)


class Float32Copies:
    """Copies of 16-bit tensors of one dtype in one buffer, so that a few operator calls convert them all.

    Attributes:
        copies: the float32 copies, contiguous and in the order of the tensors.
    """

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self._tensors = list(tensors)
        self._lengths = []  # each copy's length, including its padding
        sizes = []
        for tensor in tensors:
            size = tensor.numel()
            padding = -size % ALIGNMENT
            self._lengths.append(size + padding)
            sizes += [size, padding]
        self._buffer = torch.empty(sum(sizes), dtype=torch.float32, device=tensors[0].device)
        self.copies = list(self._buffer.split_with_sizes(sizes)[::2])
        for index, tensor in enumerate(tensors):
            if tensor.dim() != 1:
                self.copies[index] = self.copies[index].view(tensor.shape)
        torch._foreach_copy_(self.copies, self._tensors)

    def round_back(self, seeds: Sequence[int]) -> None:
        """Round as many copies as there are seeds into their tensors, as `round_into` would with `seed + start`."""
        count = len(seeds)
        lengths = self._lengths[:count]
        _round_runs(self._buffer[: sum(lengths)], self._tensors[0].dtype, lengths, seeds)
        torch._foreach_copy_(self._tensors[:count], self.copies[:count])


def _round_runs(values: Tensor, dtype: torch.dtype, lengths: Sequence[int], seeds: Sequence[int]) -> None:
    """Round a flat float32 tensor in place to the precision of `dtype`; each run of its elements has its own seed."""
    if not values.numel():
        return
    dropped = DROPPED_BITS[dtype]
    table = _noise(dropped, values.device)
    noises = []
    for length, seed in zip(lengths, seeds, strict=True):
        offset = seed % PERIOD
        periods, rest = divmod(length, PERIOD)
        if periods:
            noises += [table[offset : offset + PERIOD]] * periods
        if rest:
            noises.append(table[offset : offset + rest])

    # The noise would carry out of a NaN that has all its bits set, as CUDA's has, so use the standard NaN.
    values.nan_to_num_(math.nan, math.inf, -math.inf)
    bits = values.view(torch.int32)
    torch._foreach_add_(bits.split_with_sizes([noise.numel() for noise in noises]), noises)
    bits.bitwise_and_(-1 << dropped)


@cache
def _noise(bits: int, device: torch.device) -> Tensor:
    """Return two periods of integers that are uniform below 2 ** `bits`."""
    order = torch.randperm(PERIOD, generator=torch.Generator().manual_seed(0), device="cpu")
    return ((order << bits) // PERIOD).to(device, torch.int32).repeat(2)
