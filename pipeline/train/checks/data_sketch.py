"""Tell other data from the same data that a host has decoded or resized slightly differently.

A checksum cannot, so a checkpoint also stores a *sketch* of each column: a few values of some samples.
"""

import numpy as np
import torch
from torch import Tensor

from pipeline.core.stateless_rng import draw

Sketch = list[list[float]]  # (samples, VALUES); the rows are empty for labels and token ids, which must be equal

VALUES = 16
DECODING_ERROR = 0.25  # of the spread among the samples; two independent samples differ by 1.4
ROUNDING_ERROR = 1e-4  # of the size of the values


def sketch_row(tensor: Tensor) -> list[float]:
    """Return values from all over a sample's tensor; none unless its dtype may hold pixels or sound."""
    if tensor.dtype in (torch.int64, torch.int32, torch.bool):
        return []
    flat = tensor.detach().flatten()
    if len(flat) > VALUES:
        flat = flat[[draw(number) % len(flat) for number in range(VALUES)]]
    if flat.is_complex():
        flat = flat.abs()
    values = flat.cpu().float().nan_to_num(0.0, 0.0, 0.0).tolist()
    return [float(f"{value:.6g}") for value in values] + [0.0] * (VALUES - len(values))


def resemble(one: Sketch, other: Sketch) -> bool:
    """Return whether both sketches have values, and no sample differs by more than decoding explains."""
    if len(one) != len(other) or not all(one) or not all(other):
        return False
    first = np.array(one)
    second = np.array(other)
    spread = np.sqrt(first.var(axis=0).sum())
    tolerances = DECODING_ERROR * spread + ROUNDING_ERROR * np.linalg.norm(first, axis=1)
    return bool((np.linalg.norm(first - second, axis=1) <= tolerances).all())
