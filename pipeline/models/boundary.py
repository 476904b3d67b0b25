"""Values between blocks: how they are passed as arguments, and how they are flattened to cross a stage boundary.

A tensor, or a flat tuple of tensors, crosses unchanged. The tensors of any other value are followed by one more tensor,
which holds the value's description (`models/nested.py`) as host data (`core/host_data.py`):

    [out, 7]   ->   out, b'heturun:["list", null, ["tensor"], 7]'
"""

import json
import math
import sys
from annotationlib import ForwardRef
from collections import namedtuple
from collections.abc import Callable
from functools import lru_cache
from typing import Any, override

import torch
from torch import Tensor, nn

from pipeline.core.host_data import MARK, is_host_data
from pipeline.core.signatures import signature_of
from pipeline.errors import UserError
from pipeline.models.nested import Node, ObjectDecoder, ObjectEncoder, holds_values

Tensors = tuple[Tensor, ...]
Call = Callable[[Any], Any]  # the previous block's result -> this block's result


def caller(module: nn.Module, *, sequential: bool = False, function: Callable[..., Any] | None = None) -> Call:
    """Return a function that calls a block with the result of the previous block.

    A tuple is spread over the arguments if the block's forward takes that many; otherwise it is one argument, as in
    `nn.Sequential`.

    Args:
        sequential: the block is a child of an `nn.Sequential`, where a one-item tuple stays a tuple. Elsewhere, and for
            a forward that asks for a Tensor, such a tuple stands for its only item.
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
        parameters = list(signature_of(module.forward).parameters.values())
    except ValueError:  # TorchScript
        return math.inf, False
    if any(parameter.kind is parameter.VAR_POSITIONAL for parameter in parameters):
        return math.inf, False
    positional = [
        parameter
        for parameter in parameters
        if parameter.kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD)
    ]
    annotation = positional[0].annotation if positional else None
    if isinstance(annotation, ForwardRef):
        annotation = annotation.__forward_arg__
    annotated = annotation in (Tensor, "Tensor", "torch.Tensor")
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
    encoder = _BoundaryEncoder(block)
    description = encoder.encode(value)
    return (*encoder.tensors, to_host_data(description))


def unpack(tensors: Tensors) -> Any:
    """The inverse of `pack`."""
    if tensors and is_host_data(tensors[-1]):
        return _BoundaryDecoder(tensors).decode(from_host_data(tensors[-1]))
    return from_inputs(tensors)


_VACANT = "vacant"


def to_host_data(value: Any) -> Tensor:
    """Encode a JSON value as a tensor that stages and transports keep in host memory."""
    text = MARK + json.dumps(value, separators=(",", ":")).encode()
    return torch.frombuffer(bytearray(text + b" " * (-len(text) % 8)), dtype=torch.uint64)


def vacant() -> Tensors:
    """Return what passes through the stages in place of a micro-batch whose samples run in an earlier one."""
    return (to_host_data(_VACANT),)


def is_vacant(tensors: Tensors) -> bool:
    return len(tensors) == 1 and is_host_data(tensors[0]) and from_host_data(tensors[0]) == _VACANT


def from_host_data(tensor: Tensor) -> Any:
    """The inverse of `to_host_data`. The result is cached, so it must not be modified."""
    return _parse(tensor.cpu().numpy().tobytes())


@lru_cache(maxsize=16)
def _parse(text: bytes) -> Any:
    return json.loads(text.removeprefix(MARK))


class _BoundaryEncoder(ObjectEncoder):
    def __init__(self, block: str) -> None:
        self._block = block
        self.tensors: list[Tensor] = []

    @override
    def tensor(self, tensor: Tensor) -> Node:
        self.tensors.append(tensor)
        return ["tensor"]

    @override
    def unknown(self, value: Any) -> Node:
        kind = type(value)
        if isinstance(value, tuple):  # its class may be local, so that the next stage could not find it
            items = self.sequence("tuple", value)
            return ["namedtuple", [kind.__name__, value._fields], items] if hasattr(value, "_fields") else items
        if isinstance(value, int | float | str):
            return value
        if _top_level_class(self.class_name(value)) is kind and (node := self.instance(value)):
            return node
        if node := self.array(value):
            return node
        raise UserError(
            f"block {self._block} returns a {kind.__name__}, which cannot be sent to another stage; return tensors, "
            "numbers or None, in tuples, lists, dicts or top-level dataclasses, or use a --partition that keeps this "
            "block and the next together"
        )

    @override
    def class_name(self, value: Any) -> str:
        return f"{type(value).__module__}:{type(value).__qualname__}"


class _BoundaryDecoder(ObjectDecoder):
    def __init__(self, tensors: Tensors) -> None:
        self._tensors = iter(tensors)

    @override
    def other(self, node: Node) -> Any:
        if node[0] == "tensor":
            return next(self._tensors)
        if node[0] == "namedtuple":
            _, (name, fields), items = node
            return _namedtuple(name, tuple(fields))(*self.decode(items))
        return super().other(node)

    @override
    def find_class(self, name: str) -> Any:
        kind = _top_level_class(name)
        if kind is None:
            raise UserError(
                f"the previous stage sends a {name}, a class that this stage has not imported; import it on every rank"
            )
        return kind


def _top_level_class(name: str) -> type | None:
    """Return the class MODULE:NAME if it is imported already and only holds values."""
    module, _, attribute = name.rpartition(":")
    kind = getattr(sys.modules.get(module), "__dict__", {}).get(attribute)
    return kind if isinstance(kind, type) and holds_values(kind) else None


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
