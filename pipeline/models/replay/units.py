"""Find a model's units and its state, and copy its module tree without copying its weights."""

import copy
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from pipeline.errors import UserError, first_line
from pipeline.models.quantised import attached_tensors
from pipeline.models.replay.released import parameter_like
from pipeline.models.tensor_access import views_of_others
from pipeline.models.tensor_subclasses import is_wrapper

_LISTS = (nn.ModuleList, nn.Sequential, nn.ModuleDict)
_NOT_UNITS = (nn.ParameterList, nn.ParameterDict, torch.jit.ScriptModule)
LEVEL_SHARE = 0.4  # levels are split only if one of them has this share of all parameters
SPLIT_SHARE = 0.1  # then every level with at least this share is split too

COPY_REMEDY = (
    "heturun.cut and --launcher threads both copy the model, so pass it directly to fit, with one process per worker"
)

Memo = dict[int, Any]  # id of an original -> its replacement, as `copy.deepcopy` takes it
Found = list[tuple[str, nn.Module]]


def find_units(model: nn.Module, *, levels: bool = True) -> list[str]:
    """Return the paths of the units in the order of definition; a module with several paths appears once.

    Units are the submodules with state that are members of a module list, or that contain no such list. A unit that
    has most of the model's parameters is split further, unless it is one of several layers of its class.

    Args:
        levels: also split large levels of layers, as in Swin, ConvNeXt and U-Nets.
    """
    units = list(_units_below(model, ""))
    total = _size(model)
    while units:
        path, largest = max(units, key=lambda unit: _size(unit[1]))
        has_peers = any(type(other) is type(largest) and other is not largest for _, other in units)
        if has_peers or 2 * _size(largest) <= total or not _split(units, path, largest):
            break
    share = LEVEL_SHARE
    while levels and (large := [unit for unit in units if _size(unit[1]) >= share * total and _is_level(unit[1])]):
        if not sum(_split(units, *unit) for unit in large):
            break
        share = SPLIT_SHARE
    paths: dict[int, str] = {}
    for path, module in units:
        paths.setdefault(id(module), path)
    return list(paths.values())


def _split(units: Found, path: str, module: nn.Module) -> bool:
    """Replace a unit by the units below it, and return whether there are any."""
    inner = [] if _has_backward_hooks(module) else list(_units_below(module, f"{path}."))
    index = units.index((path, module))
    units[index : index + 1] = inner or [(path, module)]
    return bool(inner)


def _is_level(module: nn.Module) -> bool:
    """Whether a module holds a list of layers of one class. Experts do not count: the data decide which run."""
    for path, part in module.named_modules():
        if isinstance(part, nn.ModuleList | nn.Sequential) and "expert" not in path.lower():
            layers = [child for child in part if child is not None and _has_state(child)]
            if len({type(layer) for layer in layers}) == 1 and len(layers) >= (2 if layers[0]._modules else 3):
                return True
    return False


def _units_below(module: nn.Module, prefix: str) -> Iterator[tuple[str, nn.Module]]:
    for name, child in module._modules.items():
        if child is None or isinstance(child, _NOT_UNITS) or not _has_state(child):
            continue
        holds_list = any(isinstance(part, _LISTS) and len(part) > 1 for part in child.modules())
        is_container = isinstance(child, _LISTS) or (holds_list and not isinstance(module, _LISTS))
        if is_container and not _has_backward_hooks(child):
            yield from _units_below(child, f"{prefix}{name}.")
        else:
            yield prefix + name, child


def _has_state(module: nn.Module) -> bool:
    return any(map(own_state, module.modules()))


def _has_backward_hooks(module: nn.Module) -> bool:
    """Whether hooks need the gradients of a module's inputs and outputs together, so that it must stay whole."""
    return bool(module._backward_hooks or module._backward_pre_hooks)


def has_extra_state(module: nn.Module) -> bool:
    """Whether a module adds to its state dict by `get_extra_state`."""
    return type(module).get_extra_state is not nn.Module.get_extra_state


def _size(module: nn.Module) -> int:
    return sum(parameter.numel() for parameter in module.parameters())


def own_state(module: nn.Module) -> dict[str, Tensor]:
    """Return the parameters and persistent buffers that a module holds directly, by attribute."""
    buffers = {
        name: buffer for name, buffer in module._buffers.items() if name not in module._non_persistent_buffers_set
    }
    return {name: tensor for name, tensor in {**module._parameters, **buffers}.items() if tensor is not None}


def named_state(model: nn.Module) -> Iterator[tuple[str, Tensor]]:
    """Yield every parameter and persistent buffer under each of its full names."""
    for path, module in model.named_modules(remove_duplicate=False):
        yield from ((f"{path}.{name}".lstrip("."), tensor) for name, tensor in own_state(module).items())


def held_tensors(model: nn.Module) -> Iterator[tuple[str, Tensor]]:
    """Yield all parameters, buffers and plain tensor attributes, under each of their full names."""
    for path, module in model.named_modules(remove_duplicate=False):
        for name, value in (*vars(module).items(), *module._parameters.items(), *module._buffers.items()):
            if isinstance(value, Tensor):
                yield f"{path}.{name}".lstrip("."), value


def alias(tensor: Tensor) -> Tensor:
    """Return a same-class parameter that shares a parameter's memory; copy other tensors, which forwards may change."""
    if not isinstance(tensor, nn.Parameter):
        return tensor.detach().clone()
    if tensor.is_meta:  # the parameter may be released
        return parameter_like(tensor, torch.empty(tensor.shape, dtype=tensor.dtype, device="meta"))
    twin = parameter_like(tensor, tensor.data)
    for hook in (tensor._backward_hooks or {}).values():
        twin.register_hook(hook)  # type: ignore[no-untyped-call]
    for hook in (tensor._post_accumulate_grad_hooks or {}).values():
        twin.register_post_accumulate_grad_hook(hook)  # type: ignore[no-untyped-call]
    return twin


def copy_modules(module: nn.Module, replace: Callable[[Tensor], Tensor] = alias) -> nn.Module:
    """Deep-copy a module tree, with `replace(tensor)` for each of its tensors.

    Hugging Face configs stay shared, as they are between the layers of the original.

    Raises:
        UserError: the module cannot be copied.
    """
    memo: Memo = {}
    for part in module.modules():
        for value in (*part._parameters.values(), *part._buffers.values(), *vars(part).values()):
            if isinstance(value, Tensor) and id(value) not in memo:
                memo[id(value)] = replace(value)
        if "config" in vars(part):
            memo.setdefault(id(part.config), part.config)
    attached = attached_tensors(module)
    memo = {id(scale.tensor): scale.tensor.detach() for scale in attached} | memo
    try:
        result = copy.deepcopy(module, memo)
        for twin in {id(scale.parameter): memo[id(scale.parameter)] for scale in attached}.values():
            vars(twin).update(copy.deepcopy(dict(vars(twin)), memo))  # such as `quant_state`, which moves in place
        return result
    except (TypeError, RuntimeError, copy.Error) as error:
        raise UserError(f"{type(module).__name__} cannot be copied ({first_line(error):.100}); {COPY_REMEDY}") from None


def check_is_cuttable(model: nn.Module) -> None:
    """Raise `UserError` for the kinds of model that replay cannot serve."""
    for path, module in model.named_modules():
        if isinstance(module, torch.jit.ScriptModule):
            raise UserError(f"{path or 'the model'} is TorchScript, which cannot be cut; pass the plain nn.Module")
    for name, tensor in named_state(model):
        if is_lazy(tensor):
            raise UserError(f"{name} is lazy and has no shape yet; run the model once before it is split")


def check_is_module(model: nn.Module) -> None:
    """Raise `UserError` unless `model` is a module whose parameters can be laid out in a stage's buffer."""
    if not isinstance(model, nn.Module):
        raise UserError(f"the model is a {type(model).__name__}; expected a torch.nn.Module")
    views = {id(view) for view, _ in views_of_others(model.parameters())}
    first: dict[int, str] = {}
    for name, tensor in model.named_parameters():
        is_trained = not is_lazy(tensor) and tensor.requires_grad and not tensor.is_meta and tensor.numel()
        if is_trained and is_wrapper(tensor):
            raise UserError(
                f"{name} is a {type(tensor).__name__} that requires a gradient, but only plain tensors can be trained; "
                "freeze it and train an adapter, or leave it unquantised"
            )
        if is_trained and id(tensor) not in views and first.setdefault(tensor.data_ptr(), name) != name:
            raise UserError(
                f"{first[tensor.data_ptr()]} and {name} are two Parameters whose memory overlaps; "
                "slice one in the forward pass, or copy each with .clone()"
            )
