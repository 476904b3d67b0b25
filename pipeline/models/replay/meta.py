"""Prepare a model that was built on the meta device, without reading its weights.

Buffers, which are small and may steer the forward, get their real values: from the file if it has them, else from the
model's own code. Parameters stay on the meta device until their block is built; a `Probe` has stand-ins for them.
"""

import copy
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from pipeline.errors import UserError
from pipeline.models.global_rng import seeded
from pipeline.models.libraries import is_diffusers_model
from pipeline.models.origins import StoredTensor
from pipeline.models.replay.adapters import adapters_of
from pipeline.models.replay.released import Released, give_value
from pipeline.models.replay.units import copy_modules, held_tensors

Stored = Mapping[str, StoredTensor]  # a tensor's name in the model -> its stored value


def first_on_meta(model: nn.Module) -> str | None:
    """Return the name of the first tensor that has no values, or None."""
    return next((name for name, tensor in held_tensors(model) if tensor.is_meta), None)


def check_has_values(model: nn.Module) -> None:
    """Raise `UserError` if a model for which no weights are named has a tensor on the meta device."""
    if (name := first_on_meta(model)) is not None:
        raise UserError(f"{name} is on the meta device; set init= to a Hub name, a directory or a safetensors file")


def fill_buffers(model: nn.Module, stored: Stored) -> None:
    """Give all tensors but the stored parameters and peft's adapters their values, in place.

    Raises:
        UserError: a tensor is on the meta device, is not stored, and cannot be rebuilt.
    """
    tensors = list(held_tensors(model))
    done = {id(tensor) for name, tensor in tensors if name in stored}
    for name, tensor in (named for named in tensors if isinstance(named[1], Released)):  # released by an earlier run
        if isinstance(tensor, nn.Parameter) and id(tensor) not in done:
            raise UserError(
                f"{name} was trained on another stage, so this rank does not have its value, and init= does not "
                "provide it; build the model again"
            )
        give_value(tensor, torch.empty(tensor.shape, dtype=tensor.dtype, device="meta"))
    done |= {id(parameter) for adapter in adapters_of(model) for parameter in adapter.parameters.values()}
    values = [
        (buffer, stored[name].value())
        for name, buffer in tensors
        if name in stored and not isinstance(buffer, nn.Parameter)
    ]
    rebuilt: dict[str, Tensor] | None = None
    for name, tensor in tensors:
        if tensor.is_meta and id(tensor) not in done:
            if isinstance(tensor, nn.Parameter):
                raise UserError(
                    f"{name} is on the meta device, and init= does not provide it; use weights that match the model, "
                    "or initialise any new layer first, with to_empty(device='cpu') and reset_parameters()"
                )
            rebuilt = _constructed_buffers(model) if rebuilt is None else rebuilt
            values.append((tensor, rebuilt[name] if name in rebuilt else _reset_buffer(model, name)))
            done.add(id(tensor))
    for tensor, value in values:
        give_value(tensor, value.to(tensor.dtype, copy=True))


def _constructed_buffers(model: nn.Module) -> dict[str, Tensor]:
    """Construct the outermost models of transformers and diffusers again, with only parameters on the meta device."""
    buffers: dict[str, Tensor] = {}
    done: list[str] = []
    for path, module in model.named_modules():
        prefix = f"{path}.".lstrip(".")
        kind: Any = type(module)
        if prefix.startswith(tuple(done)):
            continue
        if is_diffusers_model(module) and hasattr(kind, "from_config"):
            construct = kind.from_config
        elif "config" in vars(module) and hasattr(kind, "from_pretrained"):
            construct = kind
        else:
            continue
        done.append(prefix)
        try:
            with seeded(0), torch.device("cpu"), _parameters_on_meta():
                again = construct(copy.deepcopy(module.config))
        except TypeError:  # the model's constructor takes more than the config
            continue
        buffers |= {prefix + name: tensor for name, tensor in held_tensors(again) if not tensor.is_meta}
    return buffers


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
    if hasattr(model.get_submodule(path), "reset_parameters"):
        for filling in (0, 1):
            module: Any = copy_modules(model.get_submodule(path), copy.deepcopy)
            setattr(module, attribute, torch.full_like(getattr(module, attribute), filling, device="cpu"))
            with seeded(0), torch.no_grad(), torch.device("cpu"):
                module.reset_parameters()
            results.append(getattr(module, attribute))
    if not results or any(result.is_meta for result in results) or not torch.equal(*results):
        raise UserError(
            f"{name} is on the meta device, and init= does not provide it; create it with device='cpu', or compute it "
            "in its module's reset_parameters()"
        )
    return results[0]  # type: ignore[no-any-return]
