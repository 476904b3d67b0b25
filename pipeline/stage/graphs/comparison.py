"""Decide on the device whether a replay's results are those of an eager pass, within the noise of real kernels."""

from collections.abc import Iterable, Sequence
from math import inf, sqrt
from typing import NamedTuple

import torch
from torch import Tensor

NOISE_MARGIN = 4.0  # a replay may differ by this many times the difference between two eager passes
MAX_NOISE = 8.0  # in floors; eager passes that differ by more do not repeat, and so prove nothing
FLOAT32_FLOOR = 1e-5
TF32_EPSILON = 2.0**-10


class PassResults(NamedTuple):
    """What a micro-batch's passes have computed; a gradient is None where the backward has not reached."""

    values: Sequence[Tensor]
    input_gradients: Sequence[Tensor | None]
    weight_gradients: Sequence[Tensor | None]

    def distance_from(self, other: PassResults) -> Tensor:
        """Return the largest relative difference of a tensor; infinity if the two do not have the same tensors.

        A weight's gradient may be mostly rounding, as that of a bias before a norm, so it counts relative to at least
        the typical gradient.
        """
        device = next((value.device for value in self.values if value.is_cuda), None)
        distances = [torch.zeros((), device=device)]
        for ours, theirs in zip(self, other, strict=True):
            if list(map(_shape, ours)) != list(map(_shape, theirs)):
                return torch.full((), inf, device=device)
            pairs = [(one, two) for one, two in zip(ours, theirs, strict=True) if one is not None and two is not None]
            if any(one.is_cpu and not torch.equal(one, two) for one, two in pairs):
                return torch.full((), inf, device=device)
            sizes = [_sizes(one, two) for one, two in pairs if one.is_cuda and one.numel()]
            if sizes:
                errors, references = torch.stack(sizes).unbind(1)
                if ours is self.weight_gradients:
                    references = references.clamp(min=references.mean())
                distances.append((errors / references.clamp(min=torch.finfo(torch.float32).tiny)).max())
        return torch.stack(distances).max()


def _shape(tensor: Tensor | None) -> tuple[torch.Size, torch.dtype] | None:
    return None if tensor is None else (tensor.shape, tensor.dtype)


def _sizes(actual: Tensor, expected: Tensor) -> Tensor:
    """Return the root mean squares of the error and of `expected`. Infinities and NaN, as in a mask, count as 0."""
    if actual.is_complex():
        return _sizes(torch.view_as_real(actual), torch.view_as_real(expected))
    reference = expected.float().nan_to_num(0.0, 0.0, 0.0).clamp_(-1e15, 1e15)  # their squares stay finite
    error = actual.float().nan_to_num(0.0, 0.0, 0.0).clamp_(-1e15, 1e15).sub_(reference)
    return torch.stack([torch.linalg.vector_norm(error), torch.linalg.vector_norm(reference)]) / sqrt(actual.numel())


def precision_floor(dtypes: Iterable[torch.dtype | None]) -> float:
    """Return the relative difference that rounding may cause in a model that computes in these dtypes."""
    epsilons = [torch.finfo(dtype).eps for dtype in dtypes if dtype is not None and dtype.is_floating_point]
    convolutions = torch.backends.cudnn.conv  # type: ignore[attr-defined]
    if "tf32" in (torch.backends.cuda.matmul.fp32_precision, convolutions.fp32_precision):
        epsilons.append(TF32_EPSILON)
    return max(FLOAT32_FLOOR, 2 * max(epsilons, default=0.0))


def agree(replayed: PassResults, eager: PassResults, noise: Tensor, floor: float) -> Tensor:
    """Return whether a replay equals an eager pass, up to rounding and the eager passes' own `noise`."""
    tolerance = (NOISE_MARGIN * noise).clamp(min=floor)
    return (replayed.distance_from(eager) <= tolerance) & (noise <= MAX_NOISE * floor)
