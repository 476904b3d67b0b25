"""Weights that follow from their names alone, with which two hosts compare what their models compute.

A script's own weights are unsuitable: they may be unseeded or on the meta device, and a new adapter adds zero whatever
its scale. Each tensor here is an overlapping view of a short vector, so a whole model's weights take little memory.
"""

import math
import zlib
from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from pipeline.core import patches
from pipeline.models.quantised import is_packed
from pipeline.models.replay.units import named_state

_SHIFT = 17  # offset between two rows of a matrix, in the vector that they view
_ADAPTER_GAIN = 0.5  # an adapter's own scale is often 2 to 16, and must not dominate its base layer


def fixed_random(name: str, count: int) -> Tensor:
    """Return float32 values in [-1, 1). Unlike torch's, this generator is the same on all processors and versions."""
    values = np.random.RandomState(zlib.crc32(name.encode())).uniform(-1, 1, count)
    return torch.from_numpy(values).float()


def fixed_weights(model: nn.Module, device: torch.device, *, noise: float) -> dict[int, Tensor]:
    """Return values for the parameters and persistent buffers, by their ids; quantised weights have none.

    Args:
        noise: the largest relative change of each value, which imitates rounding.
    """
    has_frozen = not all(parameter.requires_grad for parameter in model.parameters())
    values = {}
    for name, tensor in named_state(model):
        path, _, key = name.rpartition(".")
        if id(tensor) in values or is_packed(model.get_submodule(path), key):
            continue
        uniform = partial(_uniform, name, tensor.shape, device, noise)
        if not (tensor.is_floating_point() or tensor.is_complex()):  # a valid index, or a mask that hides nothing
            value = torch.tensor(tensor.dtype == torch.bool, device=device).expand(tensor.shape)
        elif isinstance(tensor, nn.Parameter) and tensor.dim() > 1:
            gain = _ADAPTER_GAIN if has_frozen and tensor.requires_grad else 1.0
            value = uniform(radius=gain * _unit_gain_radius(tensor.shape))
        elif "bias" in key or "mean" in key:
            value = uniform(radius=0.1)
        else:  # a norm's scale or a variance
            value = uniform(radius=0.3, centre=1.0)
        values[id(tensor)] = value
    return values


def replace_quantised_layers(model: nn.Module, *, noise: float) -> None:
    """Give quantised linear layers a plain forward with fixed weights; call it in a `Probe`, which undoes that."""

    def forward(path: str, layer: Any, inputs: Tensor) -> Tensor:
        shape = (layer.out_features, layer.in_features)
        weight = _uniform(path, shape, inputs.device, noise, radius=_unit_gain_radius(shape))
        bias = None if layer.bias is None else layer.bias.to(inputs.dtype)
        return F.linear(inputs, weight.to(inputs.dtype).contiguous(), bias)

    for path, layer in model.named_modules():
        if isinstance(layer, nn.Linear) and is_packed(layer, "weight"):
            patches.QUANTISED_FORWARD.set(layer, forward=partial(forward, path, layer))


def _unit_gain_radius(shape: Sequence[int]) -> float:
    """Return the bound of uniform weights that keep the variance of their input, so that attention is not flat."""
    return math.sqrt(3 / max(1, math.prod(shape[1:])))


def _uniform(
    name: str, shape: Sequence[int], device: torch.device, noise: float, *, radius: float, centre: float = 0.0
) -> Tensor:
    strides = [math.prod(min(size, _SHIFT) for size in shape[dim + 1 :]) for dim in range(len(shape))]
    count = 1 + sum(size * stride for size, stride in zip(shape, strides, strict=True))
    vector = centre + radius * fixed_random(name, count)
    vector *= 1 + noise * fixed_random(f"noise of {name}", count)
    return vector.to(device).as_strided(tuple(shape), strides)
