"""Split long vectors into chunks that stay in a core's cache across several operations, and reduce over them."""

from collections.abc import Callable
from math import ceil, isfinite

import torch
from torch import Tensor

from pipeline.sync.compression.ops.dispatch import LEAST, numba_kernels_for

PIECE = 1 << 19  # elements per chunk; a multiple of every packing unit


def chunk_size(x: Tensor) -> int:
    """Return the elements per chunk; on a GPU, where every operation costs a launch, all of x is one chunk."""
    return PIECE if x.device.type == "cpu" else PIECE * max(1, ceil(x.numel() / PIECE))


def pieces(x: Tensor) -> tuple[Tensor, ...]:
    """Return the chunks of x as views: at least one, and all but the last of `chunk_size` elements."""
    size = chunk_size(x)
    return (x,) if x.numel() <= size else torch.split(x, size)  # skips a slow split for the many small parameters


def l1_norm(x: Tensor) -> Tensor:
    """Return |x|_1, () float64."""
    if x.is_cpu and x.dtype is torch.float32 and x.numel() < LEAST:  # the same bits with or without Numba
        return torch.scalar_tensor(abs(x.detach().numpy()).sum(dtype="float64"), dtype=torch.float64)
    if (kernels := numba_kernels_for(x)) and isfinite(total := kernels.l1_norm(x.numpy())):
        return torch.scalar_tensor(total, dtype=torch.float64)
    return _reduce_chunks(x, lambda piece, dtype: piece.abs().sum(dtype=dtype)).sum()


def norm(x: Tensor) -> Tensor:
    """Return |x|_2, () float64."""
    norms = _reduce_chunks(x, lambda piece, dtype: torch.linalg.vector_norm(piece, dtype=dtype))
    return norms.square().sum().sqrt()


def max_abs(x: Tensor) -> Tensor:
    """Return max |x|, (); 0 for an empty x."""
    if not x.numel():
        return x.new_zeros(())
    return torch.stack([max_abs_along(piece, 0) for piece in pieces(x)]).amax()


def max_abs_along(x: Tensor, dim: int) -> Tensor:
    """Return max |x| along a dimension; max and min together are faster than materialising |x|."""
    return torch.maximum(x.amax(dim), x.amin(dim).neg_())


def _reduce_chunks(x: Tensor, measure: Callable[[Tensor, torch.dtype], Tensor]) -> Tensor:
    """Return `measure` of every chunk, (m,) float64.

    A CPU is several times faster in float32, so float64 is used only if the result may have overflowed or underflowed.
    """
    if x.device.type == "cpu" and x.dtype != torch.float64:
        results = torch.stack([measure(piece, torch.float32) for piece in pieces(x)]).double()
        if 1e-15 < float(results.amax()) < 1e30:
            return results
    return torch.stack([measure(piece, torch.float64) for piece in pieces(x)])
