"""Gram-Schmidt for many thin matrices at once, with the same bits on every device.

Matrix products, reductions and QR add in a device's own order, which would let replicas drift apart. Here a sum adds
the second half of its terms to the first, until one is left. Matrices of different heights share these few operations:
zeros are put between their rows, at places where they leave the order of each sum as it is.
"""

from collections.abc import Sequence
from functools import lru_cache

import torch
from torch import Tensor

DEPENDENT = 1e-10  # relative norm below which a column counts as linearly dependent
# Matrices with more rows, such as embeddings, form their own batch, so that the others are not padded to their height.
TALL = 4096


def all_orthonormal(matrices: Sequence[Tensor]) -> list[Tensor]:
    """Return `orthonormal` of each matrix, (n, r); they may differ in n."""
    done: dict[int, Tensor] = {}
    for is_tall in (False, True):
        chosen = {number: p for number, p in enumerate(matrices) if (len(p) > TALL) == is_tall}
        if chosen:
            done |= zip(chosen, _orthonormal_together(list(chosen.values())), strict=True)
    return [done[number] for number in range(len(matrices))]


def _orthonormal_together(matrices: list[Tensor]) -> Sequence[Tensor]:
    heights = [len(p) for p in matrices]
    rows = torch.cat(matrices)
    places = _places_of_all(tuple(heights), rows.device)
    padded = rows.new_zeros(len(heights), _power_of_two(max(heights)), rows.shape[1])
    padded.flatten(0, 1).index_copy_(0, places, rows)
    return torch.split(orthonormal(padded).flatten(0, 1).index_select(0, places), heights)


@lru_cache(maxsize=64)
def _places_of_all(heights: tuple[int, ...], device: torch.device) -> Tensor:
    """Return the positions of the matrices' rows once the matrices are padded to one height and stacked."""
    padded_height = _power_of_two(max(heights))
    places = [number * padded_height + _places(height) for number, height in enumerate(heights)]
    return torch.cat(places).to(device)


def _places(terms: int) -> Tensor:
    """Return where to put terms among a power of two of zeros, so that `_sum` pairs them as it would without zeros.

    >>> _places(6).tolist()
    [0, 1, 2, 4, 5, 6]
    """
    if terms == 1:
        return torch.zeros(1, dtype=torch.int64, device="cpu")
    half = terms // 2
    first = _places(terms - half)
    return torch.cat([first, first[:half] + _power_of_two(terms - half)])


def _power_of_two(at_least: int) -> int:
    return 1 << (at_least - 1).bit_length()


def orthonormal(p: Tensor) -> Tensor:
    """Orthonormalise the columns of p, (..., n, r); a column that depends on earlier columns becomes 0."""
    columns = p.movedim(-1, 0).to(torch.float64, memory_format=torch.contiguous_format, copy=True)  # (r, ..., n)
    least_norms = DEPENDENT * _sum(columns * columns).sqrt()
    done = []
    for number, column in enumerate(columns):
        norm = _sum(column * column).sqrt()
        unit = torch.where(norm > least_norms[number], column / norm, 0.0)
        done.append(unit)
        later = columns[number + 1 :]
        if len(later):
            later.sub_(unit * _sum(unit * later))
    return torch.stack(done, -1).to(p.dtype)


def _sum(x: Tensor) -> Tensor:
    """Sum over the last dimension, to (..., 1), pairwise in a fixed order. Overwrites x."""
    while x.shape[-1] > 1:
        half = x.shape[-1] // 2
        x[..., :half].add_(x[..., -half:])
        x = x[..., :-half]
    return x
