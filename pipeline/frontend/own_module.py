"""What `fit` and `Pipeline` do to the user's module besides training it, and how they undo that."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from pipeline.core import patches
from pipeline.errors import PeerLost
from pipeline.models.modes import training_mode
from pipeline.models.quantised import move_attached
from pipeline.models.replay.units import held_tensors
from pipeline.models.tensor_access import keeping_views


@contextmanager
def set_up_module(model: nn.Module, device: torch.device) -> Iterator[ExitStack]:
    """Prepare a module for a run on `device`, in training mode; yield the stack on which the run's clean-up goes.

    However the run ends, the module's modes, devices and gradients are restored, and every weight that is not
    released has memory of its own. Only after the loss of a peer do the weights stay on their GPU.
    """
    tensors = [(name, tensor) for name, tensor in held_tensors(model) if not (tensor.is_meta or is_lazy(tensor))]
    devices = {name: tensor.device for name, tensor in tensors}
    frozen_addresses = {None, *(_address(tensor) for _, tensor in tensors if not tensor.requires_grad)}
    gradients = [(tensor, tensor.grad) for _, tensor in tensors if tensor.is_leaf and tensor.grad is not None]
    with training_mode(model), keeping_views(model.parameters()), ExitStack() as stack:
        for parameter, gradient in gradients:
            parameter.grad = None
            stack.callback(_put_gradient, parameter, gradient)
        moves = stack.enter_context(ExitStack())
        moves.callback(_move_back, model, devices, frozen_addresses)
        redirect_dispatch_hooks(model, device, stack)
        try:
            yield stack
        except PeerLost:
            if device.type == "cuda":  # a copy would wait behind a transfer that never ends, and hold back the error
                moves.pop_all()
            raise


def redirect_dispatch_hooks(model: nn.Module, device: torch.device, undo: ExitStack) -> None:
    """Make the hooks of accelerate's `device_map` send inputs to `device`, where the stage has all of its layers."""
    for module in model.modules():
        outer = vars(module).get("_hf_hook")
        for hook in getattr(outer, "hooks", [outer]):  # a SequentialHook has several
            if getattr(hook, "execution_device", None) is not None:
                undo.callback(setattr, hook, "execution_device", hook.execution_device)
                patches.DISPATCH_HOOKS.note()
                hook.execution_device = device


def _move_back(model: nn.Module, devices: dict[str, torch.device], addresses: set[int | None]) -> None:
    """Return tensors to their `devices`, and copy parameters out of the stage's flat buffers.

    Args:
        addresses: the frozen tensors' memory addresses before the run. A tensor that has not moved needs no copy.
    """
    model_device = next(iter(devices.values()), torch.device("cpu"))
    for name, tensor in held_tensors(model):
        if tensor.is_meta or is_lazy(tensor):
            continue
        if not tensor.is_leaf or type(tensor.data) is not torch.Tensor:
            continue
        is_parameter = isinstance(tensor, nn.Parameter)
        if name in devices:
            device = devices[name]
        elif is_parameter or tensor.is_cuda:  # the tensor got its value during the run
            device = model_device
        else:
            device = tensor.device
        has_moved = is_parameter and _address(tensor) not in addresses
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
    if not parameter.is_meta and parameter.device == gradient.device and parameter.shape == gradient.shape:
        parameter.grad = gradient


@contextmanager
def replaced(owner: object, **values: Any) -> Iterator[None]:
    """Set these attributes on `owner` for the duration of the `with` block."""
    attributes = vars(owner)
    with ExitStack() as undo:
        for name in values:
            if name in attributes:
                undo.callback(attributes.__setitem__, name, attributes[name])
            else:
                undo.callback(attributes.pop, name)
        attributes.update(values)
        yield
