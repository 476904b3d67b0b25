"""Values between blocks: how they are passed as arguments, and how they are flattened to cross a stage boundary.

A tensor, or a flat tuple of tensors, crosses unchanged. Any other nesting of tuples, lists and dicts is followed by one
more tensor, which holds a JSON description of the structure as host data (`core/host_data.py`):

    (out, (h, c))   ->   out, h, c, b'heturun:["tuple", [["tensor"], ["tuple", [["tensor"], ["tensor"]]]]]'
"""

from __future__ import annotations

import inspect
import json
import math
from collections import OrderedDict, namedtuple
from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import Any

import torch
from torch import Tensor, nn
from typing_extensions import override

from pipeline.core.host_data import MARK, is_host_data
from pipeline.errors import UserError

Tensors = tuple[Tensor, ...]
Call = Callable[[Any], Any]  # the previous block's result -> this block's result


def caller(module: nn.Module, *, sequential: bool = False, function: Callable[..., Any] | None = None) -> Call:
    """Return a function that calls a block with the result of the previous block.

    A tuple is spread over the arguments if the block's forward takes that many; otherwise it is one argument, as in
    `nn.Sequential`.

    Args:
        sequential: the block is a child of an `nn.Sequential`, where a tuple of one is a tuple too. Elsewhere, and for
            a forward that asks for a Tensor, it stands for its only item.
        function: what to call in place of `module`, such as its compiled form.
    """
    call = module if function is None else function
    most, wants_tensor = _signature(module)
    keeps_single = sequential and most == 1 and not wants_tensor

    def run(value: Any) -> Any:
        spread = isinstance(value, tuple) and len(value) <= most and not keeps_single
        result = call(*value) if spread else call(value)
        return result[0] if not sequential and type(result) is tuple and len(result) == 1 else result

    return run


def _signature(module: nn.Module) -> tuple[float, bool]:
    """Return how many positional arguments `forward` takes, and whether the first is annotated as a Tensor."""
    try:
        parameters = list(inspect.signature(module.forward).parameters.values())
    except ValueError:  # TorchScript
        return math.inf, False
    if any(parameter.kind is parameter.VAR_POSITIONAL for parameter in parameters):
        return math.inf, False
    positional = [
        parameter
        for parameter in parameters
        if parameter.kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD)
    ]
    annotated = bool(positional) and positional[0].annotation in (Tensor, "Tensor", "torch.Tensor")
    return len(positional), annotated and not isinstance(module, nn.Identity)


def from_inputs(tensors: Tensors) -> Any:
    """Convert a batch's input tensors to the argument of the first block."""
    return tensors[0] if len(tensors) == 1 else tensors


def to_outputs(value: Any) -> Tensors:
    """Convert the last block's result to the tuple that the criterion takes."""
    return value if isinstance(value, tuple) else (value,)


def pack(value: Any, block: str) -> Tensors:
    """Flatten the result of `block` into tensors that can be sent to another stage.

    Raises:
        UserError: the result contains an object that cannot be sent.
    """
    if isinstance(value, Tensor):
        return (value,)
    if type(value) is tuple and len(value) != 1 and all(isinstance(element, Tensor) for element in value):
        return value
    leaves: list[Tensor] = []
    description = _describe(value, leaves, block)
    return (*leaves, to_host_data(description))


def unpack(tensors: Tensors) -> Any:
    """The inverse of `pack`."""
    if tensors and is_host_data(tensors[-1]):
        return _rebuild(from_host_data(tensors[-1]), iter(tensors))
    return from_inputs(tensors)


def to_host_data(value: Any) -> Tensor:
    """Encode a JSON value as a tensor that stages and transports keep in host memory."""
    text = MARK + json.dumps(value, separators=(",", ":")).encode()
    return torch.frombuffer(bytearray(text + b" " * (-len(text) % 8)), dtype=torch.uint64)


def from_host_data(tensor: Tensor) -> Any:
    """The inverse of `to_host_data`. The result is cached, so it must not be modified."""
    return _parse(tensor.cpu().numpy().tobytes())


@lru_cache(maxsize=16)
def _parse(text: bytes) -> Any:
    return json.loads(text.removeprefix(MARK))


def _describe(value: Any, leaves: list[Tensor], block: str) -> list[Any]:
    if isinstance(value, Tensor):
        leaves.append(value)
        return ["tensor"]
    if isinstance(value, bool | int | float | str | None):
        return ["constant", value]
    if type(value) in (dict, OrderedDict):
        return ["dict", [_describe(item, leaves, block) for item in value.items()]]
    if isinstance(value, tuple) or type(value) is list:
        items = [_describe(element, leaves, block) for element in value]
        if hasattr(value, "_fields"):
            return ["namedtuple", items, type(value).__name__, value._fields]
        return ["list" if type(value) is list else "tuple", items]
    raise UserError(
        f"block {block} returns a {type(value).__name__}, which cannot go to another stage; return tensors, numbers or "
        "None, in tuples, lists or dicts, or give a --partition that keeps this block and the next together"
    )


def _rebuild(description: list[Any], leaves: Iterator[Tensor]) -> Any:
    kind, *details = description
    if kind == "tensor":
        return next(leaves)
    if kind == "constant":
        return details[0]
    items = [_rebuild(element, leaves) for element in details[0]]
    if kind == "namedtuple":
        return _namedtuple(details[1], tuple(details[2]))(*items)
    return {"dict": dict, "list": list, "tuple": tuple}[kind](items)


@lru_cache(maxsize=64)
def _namedtuple(name: str, fields: tuple[str, ...]) -> Callable[..., Any]:
    return namedtuple(name, fields)


def is_differentiable(tensor: Tensor) -> bool:
    """Whether a tensor of this dtype can have a gradient."""
    return tensor.is_floating_point() or tensor.is_complex()


class _Writable(torch.autograd.Function):
    @staticmethod
    @override
    def forward(ctx: Any, leaf: Tensor) -> Tensor:
        return leaf.detach()

    @staticmethod
    @override
    def backward(ctx: Any, gradient: Tensor) -> Tensor:
        return gradient


def writable(tensor: Tensor) -> Tensor:
    """Return a non-leaf alias of `tensor`, since autograd forbids in-place operations on a leaf that requires grad."""
    return _Writable.apply(tensor) if tensor.requires_grad else tensor
