"""Give a model that was built on the meta device enough values to be traced, without holding its weights.

Parameters become views of one small pool of random numbers. Buffers, which are small and may steer the forward, get
their real values: from the file if it has them, else from the model's own code.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from pipeline.errors import UserError
from pipeline.models.global_rng import seeded
from pipeline.models.replay.units import alias, copy_modules, named_state

Stored = Mapping[str, Callable[[], Tensor]]  # name in the model -> reads that tensor from a file
STRIDE = 64  # elements between the starts of two stand-ins, so that no two layers are equal
STD = 0.02


def held_tensors(model: nn.Module) -> Iterator[tuple[str, Tensor]]:
    """Yield all parameters, buffers and plain tensor attributes, under each of their full names."""
    for path, module in model.named_modules(remove_duplicate=False):
        for name, value in {**vars(module), **module._parameters, **module._buffers}.items():
            if isinstance(value, Tensor):
                yield f"{path}.{name}".lstrip("."), value


def first_on_meta(model: nn.Module) -> str | None:
    """Return the name of the first tensor that has no values, or None."""
    return next((name for name, tensor in held_tensors(model) if tensor.is_meta), None)


def with_stand_ins(model: nn.Module, stored: Stored) -> nn.Module:
    """Return a copy of the model on the CPU in which the stored parameters are stand-ins.

    Raises:
        UserError: a tensor is on the meta device, is not stored, and cannot be rebuilt.
    """
    parameters = {name: each for name, each in model.named_parameters(remove_duplicate=False) if name in stored}
    values = _stand_ins({id(each): each for each in parameters.values()})
    for name, tensor in named_state(model):
        if name in stored and name not in parameters:
            values[id(tensor)] = stored[name]().to(tensor.dtype, copy=True)
    rebuilt: dict[str, Tensor] | None = None
    for name, tensor in held_tensors(model):
        if tensor.is_meta and id(tensor) not in values:
            if isinstance(tensor, nn.Parameter):
                raise UserError(
                    f"{name} is on the meta device, and `init` does not have it; give it values first, with its "
                    "module's to_empty(device='cpu') and reset_parameters(), or name weights that fit the model"
                )
            rebuilt = _constructed_buffers(model) if rebuilt is None else rebuilt
            found = rebuilt[name] if name in rebuilt else _reset_buffer(model, name)
            values[id(tensor)] = found.to(tensor.dtype)
    return copy_modules(model, lambda tensor: alias(tensor, values.get(id(tensor))))


def _stand_ins(parameters: Mapping[int, Tensor]) -> dict[int, Tensor]:
    size = max((each.numel() for each in parameters.values()), default=0) + STRIDE * len(parameters)
    pools, values = {}, {}
    with seeded(0):
        for dtype in dict.fromkeys(each.dtype for each in parameters.values()):
            pool = torch.zeros(size, dtype=dtype, device="cpu")
            pools[dtype] = pool.normal_(std=STD) if dtype.is_floating_point else pool
    for index, (key, each) in enumerate(parameters.items()):
        view = pools[each.dtype][STRIDE * index :][: each.numel()].view(each.shape)
        values[key] = view if each.dim() > 1 else view + 1  # the scale of a norm must not vanish
    return values


def _constructed_buffers(model: nn.Module) -> dict[str, Tensor]:
    """Construct the outermost transformers models again, with only their parameters on the meta device."""
    found: dict[str, Tensor] = {}
    done: list[str] = []
    for path, module in model.named_modules():
        prefix = f"{path}.".lstrip(".")
        if "config" in vars(module) and hasattr(type(module), "from_pretrained") and not prefix.startswith(tuple(done)):
            done.append(prefix)
            try:
                with seeded(0), torch.device("cpu"), _parameters_on_meta():
                    again = type(module)(copy.deepcopy(module.config))
            except TypeError:  # its constructor takes more than the config
                continue
            found |= {prefix + name: tensor for name, tensor in held_tensors(again) if not tensor.is_meta}
    return found


@contextmanager
def _parameters_on_meta() -> Iterator[None]:
    def to_meta(module: nn.Module, name: str, parameter: nn.Parameter) -> nn.Parameter:
        return parameter if parameter.is_meta else nn.Parameter(parameter.to("meta"), parameter.requires_grad)

    with register_module_parameter_registration_hook(to_meta):  # type: ignore[arg-type]
        yield


def _reset_buffer(model: nn.Module, name: str) -> Tensor:
    """Return what its module's `reset_parameters` makes of a buffer, if that does not depend on the old contents."""
    path, _, attribute = name.rpartition(".")
    results = []
    for filling in (0, 1) if hasattr(model.get_submodule(path), "reset_parameters") else ():
        module: Any = copy_modules(model.get_submodule(path), copy.deepcopy)
        setattr(module, attribute, torch.full_like(getattr(module, attribute), filling, device="cpu"))
        with seeded(0), torch.no_grad(), torch.device("cpu"):
            module.reset_parameters()
        results.append(getattr(module, attribute))
    if not results or any(each.is_meta for each in results) or not torch.equal(*results):
        raise UserError(
            f"{name} is on the meta device, and `init` does not have it; create it with device='cpu', or compute it "
            "in its module's reset_parameters()"
        )
    return results[0]  # type: ignore[no-any-return]
