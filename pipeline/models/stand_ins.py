"""The stand-ins that trial forwards use for the weights of a model on the meta device.

A small weight gets random values. A large matrix of a linear layer or an embedding can be *sketched* instead: it is
the product of two thin random factors, and is never formed. So tracing a model of any size takes little time.
Large matrices in mapped files are sketched too, since every trial would read them from disk, or copy them to the GPU.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, partialmethod
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.parameter import is_lazy

from pipeline.core import patches
from pipeline.models.mapped.memory import is_mapped
from pipeline.models.quantised import is_quantised, layer_classes
from pipeline.torch_internals import DisableTorchFunction, unset_fake_temporarily

POOL = 65521  # number of random values that stand-in weights repeat; a prime
STD = 0.02
SCALE = 0.05  # stand-in for the scales of a quantised weight's blocks
LARGE_MATRIX = 1 << 20  # a matrix with at least this many elements is sketched
RANK = 8  # width of a sketched matrix's factors


def stand_in(name: str, like: Tensor, device: torch.device, *, quantised: bool = False) -> Tensor:
    """Return random values for a weight that has none, the same every time, and different for each name."""
    if not (like.is_floating_point() or quantised):
        return torch.zeros(like.shape, dtype=like.dtype, device=device)
    values = _random(name, like.shape, like.dtype, device)
    return values if like.dim() > 1 else values + 1  # the scale of a norm must not vanish


def stand_in_scales(name: str, like: Tensor, device: torch.device) -> Tensor:
    """Return values for a tensor that is attached to a weight without values."""
    return torch.full(like.shape, SCALE, device=device).to(like.dtype)


def _random(name: str, shape: Any, dtype: torch.dtype, device: torch.device) -> Tensor:
    count = torch.Size(shape).numel()
    with DisableTorchFunction(), unset_fake_temporarily():
        pool = _pool().roll(sum(name.encode()) * 64 + len(name))[:count]
        pool = (pool if dtype.is_floating_point else (pool * 1e6).int()).to(device, dtype)
        return pool.repeat(math.ceil(count / POOL))[:count].view(shape)


@cache
def _pool() -> Tensor:
    return torch.randn(POOL, generator=torch.Generator().manual_seed(0), device="cpu") * STD


def large_matrices(model: nn.Module) -> dict[int, str]:
    """Return id -> name of the model's weights that have no values or are mapped, and are worth sketching."""
    paths = {}
    for path, module in model.named_modules():
        weight = module._parameters.get("weight") if isinstance(module, nn.Linear | nn.Embedding) else None
        if weight is None or is_lazy(weight):
            continue
        elements = weight.numel()
        if is_quantised(module):  # a quantised weight is packed
            elements = module.in_features * module.out_features
        if elements >= LARGE_MATRIX and (weight.is_meta or is_mapped(weight.data)):
            paths[id(weight)] = path
    return paths


def is_sketched(function: Callable[..., Any], names: dict[int, str], args: Any) -> bool:
    """Whether this is a call of `linear` or `embedding` with one of the matrices in `names`."""
    return function in (functional.linear, functional.embedding) and len(args) > 1 and id(args[1]) in names


def sketch(
    function: Callable[..., Any], name: str, inputs: Tensor, weight: Tensor, *rest: Any, **kwargs: Any
) -> Tensor:
    """Return the result of a call that `is_sketched`, without reading the weight."""
    (rows, columns) = weight.shape
    dtype = weight.dtype
    if function is functional.linear:
        result = _linear(name, inputs, rows, dtype, rest[0] if rest else kwargs.get("bias"))
    else:
        thin = function(inputs, _random(name, (rows, RANK), dtype, weight.device), *rest, **kwargs)
        result = (thin @ _wide(name, columns, dtype, weight.device).T).to(dtype)
    return result + weight[:0].sum().to(result.dtype)  # zero, with a path to the weight in the autograd graph


def _linear(name: str, inputs: Tensor, features: int, dtype: torch.dtype, bias: Tensor | None) -> Tensor:
    thin = functional.linear(inputs, _random(name, (RANK, inputs.shape[-1]), dtype, inputs.device))
    return functional.linear(thin, _wide(name, features, dtype, inputs.device), bias)


def _wide(name: str, features: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    return _random(f"{name}.wide", (features, RANK), dtype, device).div(STD * RANK**0.5)


@contextmanager
def sketching_quantised_layers(names: dict[int, str]) -> Iterator[None]:
    """Sketch the quantised layers whose weights are among `names`; their kernels are not torch functions."""

    def forward(layer: Any, original_forward: Callable[..., Any], inputs: Tensor) -> Any:
        if id(layer.weight) not in names:
            return original_forward(layer, inputs)
        bias = None if layer.bias is None else layer.bias.to(inputs.dtype)
        return _linear(names[id(layer.weight)], inputs, layer.out_features, inputs.dtype, bias).to(inputs.dtype)

    with ExitStack() as stack:
        if names:
            for kind in layer_classes():
                stack.enter_context(
                    patches.QUANTISED_FORWARD.applied(kind, forward=partialmethod(forward, kind.forward))
                )
        yield
