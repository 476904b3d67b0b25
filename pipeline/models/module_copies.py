"""Copies of modules: a skeleton without data, to inspect, and a private copy, to run without side effects."""

import copy
from collections import OrderedDict
from collections.abc import Callable, Iterator, MutableMapping
from functools import partial
from types import FunctionType, MethodType
from typing import Any

import torch
from torch import Tensor, nn

from pipeline.models.memory_tracker import STORED_BYTES, stored_bytes
from pipeline.torch_internals import FakeTensor, unset_fake_temporarily

_CONTAINERS = (OrderedDict, dict, list, set)


def tensors_of(module: nn.Module) -> Iterator[Tensor]:
    """Parameters, buffers and plain tensor attributes of a module and its descendants."""
    yield from module.parameters()
    yield from module.buffers()
    for part in module.modules():
        yield from (value for value in vars(part).values() if isinstance(value, Tensor))


def with_tensors(module: nn.Module, replace: Callable[[Tensor], Tensor]) -> nn.Module:
    """Return a copy of the module tree with `replace(tensor)` for each tensor; what attributes hold is shared."""
    if isinstance(module, torch.jit.ScriptModule):  # its tensors live in C++
        return module

    def twin(value: Any) -> Any:
        return replace(value) if isinstance(value, Tensor) else value

    result = object.__new__(type(module))
    vars(result).update(
        {name: value.copy() if type(value) in _CONTAINERS else twin(value) for name, value in vars(module).items()},
        _parameters={name: twin(value) for name, value in module._parameters.items()},
        _buffers={name: twin(value) for name, value in module._buffers.items()},
        _modules={
            name: None if part is None else with_tensors(part, replace) for name, part in module._modules.items()
        },
    )
    return result


def without_data(module: nn.Module, twins: MutableMapping[Tensor, Tensor]) -> nn.Module:
    """Return a copy of the module tree with meta tensors.

    Args:
        twins: tensor -> its meta tensor. Copies made with the same mapping share what their originals share.
    """

    def twin(value: Tensor) -> Tensor:
        if value not in twins:
            empty = torch.empty(value.shape, dtype=value.dtype, device="meta")
            twins[value] = nn.Parameter(empty, value.requires_grad) if isinstance(value, nn.Parameter) else empty
            setattr(twins[value], STORED_BYTES, stored_bytes(value))
        return twins[value]

    return with_tensors(module, twin)


def private_copy(module: nn.Module) -> nn.Module | None:
    """Return a deep copy that can be run without changing `module`, or None if that is impossible.

    `copy.deepcopy` does not copy functions, so a lambda or a hook that closes over a module or a tensor would still
    use the original.
    """
    if any(_closes_over_state(value) for part in module.modules() for value in vars(part).values()):
        return None
    with unset_fake_temporarily():
        memo: dict[int, Any] = {id(tensor): _cloned(tensor) for tensor in tensors_of(module)}
        try:
            return copy.deepcopy(module, memo)
        except TypeError, RuntimeError, copy.Error:  # the module holds a lock, a file or the like
            return None


def _cloned(tensor: Tensor) -> Tensor:
    if isinstance(tensor, FakeTensor):
        return tensor
    clone = tensor.detach().clone()
    return nn.Parameter(clone, tensor.requires_grad) if isinstance(tensor, nn.Parameter) else clone


def _closes_over_state(value: Any, depth: int = 3) -> bool:
    """Whether `value` is, or directly holds, a function whose closure or defaults may lead to a module."""
    if isinstance(value, MethodType):  # deepcopy binds a method to the copy
        return False
    if isinstance(value, FunctionType):
        captured = [*(cell.cell_contents for cell in value.__closure__ or ()), *(value.__defaults__ or ())]
        return any(not isinstance(element, int | float | str | type | None) for element in captured)
    if isinstance(value, partial):
        value = [value.func, *value.args, *value.keywords.values()]
    elif isinstance(value, dict):
        value = list(value.values())
    return depth > 0 and isinstance(value, list | tuple) and any(_closes_over_state(v, depth - 1) for v in value)
