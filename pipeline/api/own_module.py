"""What `fit` and `Pipeline` do to the user's module besides training it, and how they undo that."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from pipeline.models.modes import training_mode
from pipeline.models.quantised import move_attached
from pipeline.models.replay.units import held_tensors
from pipeline.models.tensor_access import keeping_views


@contextmanager
def set_up_module(model: nn.Module, device: torch.device) -> Iterator[ExitStack]:
    """Prepare a module for a run on `device`, in training mode; yield the stack on which the run's clean-up goes.

    However the run ends, the module then has its modes, devices and gradients again, and every weight that is not
    released has memory of its own.
    """
    tensors = [(name, each) for name, each in held_tensors(model) if not (each.is_meta or is_lazy(each))]
    devices = {name: each.device for name, each in tensors}
    addresses = {None, *(_address(each) for _, each in tensors if not each.requires_grad)}
    gradients = [(each, each.grad) for _, each in tensors if each.is_leaf and each.grad is not None]
    with training_mode(model), keeping_views(model.parameters()), ExitStack() as stack:
        for parameter, gradient in gradients:
            parameter.grad = None
            stack.callback(_put_gradient, parameter, gradient)
        stack.callback(_move_back, model, devices, addresses)
        redirect_dispatch_hooks(model, device, stack)
        yield stack


def redirect_dispatch_hooks(model: nn.Module, device: torch.device, undo: ExitStack) -> None:
    """Make the hooks of accelerate's `device_map` send inputs to `device`, where the stage has all of its layers."""
    for module in model.modules():
        outer = vars(module).get("_hf_hook")
        for hook in getattr(outer, "hooks", [outer]):
            if getattr(hook, "execution_device", None) is not None:
                undo.callback(setattr, hook, "execution_device", hook.execution_device)
                hook.execution_device = device


def _move_back(model: nn.Module, devices: dict[str, torch.device], addresses: set[int | None]) -> None:
    usual = next(iter(devices.values()), torch.device("cpu"))
    for name, tensor in held_tensors(model):
        if not (tensor.is_meta or is_lazy(tensor)) and tensor.is_leaf and type(tensor.data) is torch.Tensor:
            device = devices.get(name, usual if isinstance(tensor, nn.Parameter) or tensor.is_cuda else tensor.device)
            has_moved = isinstance(tensor, nn.Parameter) and _address(tensor) not in addresses
            in_a_buffer = has_moved and tensor.untyped_storage().nbytes() > tensor.nbytes
            if in_a_buffer or tensor.device != device:
                tensor.data = tensor.data.to(device, copy=True)
    move_attached(model)


def _address(tensor: torch.Tensor) -> int | None:
    """Return where a plain tensor's memory is; a frozen weight that has not moved may be part of a mapped file."""
    if type(tensor.data) is not torch.Tensor or tensor.layout is not torch.strided:
        return None
    return tensor.data_ptr()


def _put_gradient(parameter: torch.Tensor, gradient: torch.Tensor) -> None:
    if not parameter.is_meta and (parameter.device, parameter.shape) == (gradient.device, gradient.shape):
        parameter.grad = gradient


@contextmanager
def replaced(owner: object, **values: Any) -> Iterator[None]:
    """Give an object these attributes in the body."""
    attributes = vars(owner)
    with ExitStack() as undo:
        for name in values:
            undo.callback(
                *((attributes.__setitem__, name, attributes[name]) if name in attributes else (attributes.pop, name))
            )
        attributes.update(values)
        yield
