"""Find a model's units, and copy its module tree without copying its weights."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from pipeline.errors import UserError

_LISTS = (nn.ModuleList, nn.Sequential, nn.ModuleDict)
_NOT_CALLABLE = (nn.ParameterList, nn.ParameterDict)

Memo = dict[int, Any]  # id of an original -> its replacement, as `copy.deepcopy` takes it


def find_units(model: nn.Module) -> list[str]:
    """Return the paths of the units in the order of definition; a module with several paths appears once.

    Units are the submodules with state that are members of a module list, or that contain no such list. One that has
    most of the model's parameters is split further, unless it is one of several layers of its class.
    """
    found, total = list(_units_below(model, "")), _size(model)
    while found:
        path, largest = max(found, key=lambda unit: _size(unit[1]))
        inner = list(_units_below(largest, f"{path}."))
        has_peers = any(type(other) is type(largest) and other is not largest for _, other in found)
        if not inner or has_peers or 2 * _size(largest) <= total:
            break
        index = found.index((path, largest))
        found[index : index + 1] = inner
    paths: dict[int, str] = {}
    for path, module in found:
        paths.setdefault(id(module), path)
    return list(paths.values())


def _units_below(module: nn.Module, prefix: str) -> Iterator[tuple[str, nn.Module]]:
    for name, child in module._modules.items():
        if child is None or isinstance(child, _NOT_CALLABLE) or not any(map(own_state, child.modules())):
            continue
        holds_list = any(isinstance(part, _LISTS) and len(part) > 1 for part in child.modules())
        if isinstance(child, _LISTS) or (holds_list and not isinstance(module, _LISTS)):
            yield from _units_below(child, f"{prefix}{name}.")
        else:
            yield prefix + name, child


def _size(module: nn.Module) -> int:
    return sum(parameter.numel() for parameter in module.parameters())


def own_state(module: nn.Module) -> dict[str, Tensor]:
    """Return the parameters and persistent buffers that a module holds directly, by attribute."""
    buffers = {name: each for name, each in module._buffers.items() if name not in module._non_persistent_buffers_set}
    return {name: each for name, each in {**module._parameters, **buffers}.items() if each is not None}


def named_state(model: nn.Module) -> Iterator[tuple[str, Tensor]]:
    """Yield every parameter and persistent buffer under each of its full names."""
    for path, module in model.named_modules(remove_duplicate=False):
        yield from ((f"{path}.{name}".lstrip("."), tensor) for name, tensor in own_state(module).items())


def alias(tensor: Tensor, values: Tensor | None = None) -> Tensor:
    """Return a new parameter over a parameter's memory, or a copy of any other tensor, which a forward may change.

    The result is on the CPU. With `values`, it has those instead of the tensor's own.
    """
    values = tensor if values is None else values
    if not isinstance(tensor, nn.Parameter):
        return values.detach().to("cpu", copy=True)
    twin = nn.Parameter(values.data.cpu(), tensor.requires_grad)
    vars(twin).update(vars(tensor))
    for hook in (tensor._backward_hooks or {}).values():
        twin.register_hook(hook)  # type: ignore[no-untyped-call]
    return twin


def copy_modules(module: nn.Module, replace: Callable[[Tensor], Tensor], memo: Memo | None = None) -> nn.Module:
    """Deep-copy a module tree, with `replace(tensor)` for each of its tensors that is not in `memo`.

    Hugging Face configs stay shared, as they are between the layers of the original.

    Raises:
        UserError: the module cannot be copied.
    """
    memo = {} if memo is None else memo
    for part in module.modules():
        for value in (*part._parameters.values(), *part._buffers.values(), *vars(part).values()):
            if isinstance(value, Tensor) and id(value) not in memo:
                memo[id(value)] = replace(value)
        if "config" in vars(part):
            memo.setdefault(id(part.config), part.config)
    try:
        return copy.deepcopy(module, dict(memo))
    except (TypeError, RuntimeError, copy.Error) as error:
        raise UserError(
            f"{type(module).__name__} cannot be copied ({error}); keep files and locks out of the model's attributes"
        ) from None


def check_is_cuttable(model: nn.Module) -> None:
    """Raise `UserError` for the kinds of model that replay cannot serve."""
    if not isinstance(model, nn.Module):
        raise UserError(f"the model is a {type(model).__name__}; expected a torch.nn.Module")
    for path, module in model.named_modules():
        if isinstance(module, torch.jit.ScriptModule):
            raise UserError(f"{path or 'the model'} is TorchScript, which cannot be cut; give the plain nn.Module")
    first: dict[int, tuple[str, Tensor]] = {}
    for name, tensor in named_state(model):
        if is_lazy(tensor):
            raise UserError(f"{name} has no shape yet; run one forward of the model before it is cut")
        if tensor.requires_grad and not tensor.is_meta and tensor.numel():
            other, same = first.setdefault(tensor.data_ptr(), (name, tensor))
            if same is not tensor:
                raise UserError(
                    f"{other} and {name} are two Parameters over the same memory; tie them with `b.weight = a.weight`, "
                    "or give each a copy with .clone()"
                )
