"""Long vectors in pieces that stay in a core's cache while one operation after another goes over them."""

from __future__ import annotations

from collections.abc import Callable
from math import isfinite

import torch
from torch import Tensor

from pipeline.sync.compression.ops.dispatch import LEAST, numba_kernels_for

PIECE = 1 << 19  # numbers; a multiple of whatever is packed together


def chunk_size(x: Tensor) -> int:
    """How many numbers of x are worked on at once: all of them on a GPU, where every operation costs a launch."""
    return PIECE if x.device.type == "cpu" else PIECE * max(1, -(-x.numel() // PIECE))


def pieces(x: Tensor) -> tuple[Tensor, ...]:
    """Views of x, one after another: all of `chunk_size` but the last, and one at least."""
    size = chunk_size(x)
    return (x,) if x.numel() <= size else torch.split(x, size)  # most parameters are small, and a split takes longer


def sum_of_sizes(x: Tensor) -> Tensor:
    """|x|_1, () float64."""
    if x.is_cpu and x.dtype is torch.float32 and x.numel() < LEAST:  # its last bits must not depend on what is loaded
        return torch.scalar_tensor(abs(x.detach().numpy()).sum(dtype="float64"), dtype=torch.float64)
    if (loops := numba_kernels_for(x)) and isfinite(total := loops.sum_of_sizes(x.numpy())):
        return torch.scalar_tensor(total, dtype=torch.float64)
    return _exact(x, lambda piece, dtype: piece.abs().sum(dtype=dtype)).sum()


def norm(x: Tensor) -> Tensor:
    """|x|_2, () float64."""
    norms = _exact(x, lambda piece, dtype: torch.linalg.vector_norm(piece, dtype=dtype))
    return norms.square().sum().sqrt()


def max_abs(x: Tensor) -> Tensor:
    """max |x|, (), and 0 of nothing."""
    if not x.numel():
        return x.new_zeros(())
    return torch.stack([max_abs_along(piece, 0) for piece in pieces(x)]).amax()


def max_abs_along(x: Tensor, dim: int) -> Tensor:
    """max |x| along a dimension; both ends are found sooner than |x| is written."""
    return torch.maximum(x.amax(dim), x.amin(dim).neg_())


def _exact(x: Tensor, measure: Callable[[Tensor, torch.dtype], Tensor]) -> Tensor:
    """This measure of every piece, (m,) float64.

    A CPU is several times as fast in float32, and is asked again where that may have been too small: sums and squares
    of large numbers are beyond its range, and squares of small ones are 0.
    """
    if x.device.type == "cpu" and x.dtype != torch.float64:
        found = torch.stack([measure(piece, torch.float32) for piece in pieces(x)]).double()
        if 1e-15 < float(found.amax()) < 1e30:
            return found
    return torch.stack([measure(piece, torch.float64) for piece in pieces(x)])
