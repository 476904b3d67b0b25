"""Run a model whose weights are in host memory on a GPU, by copying each layer there for the duration of its call.

Accelerate's `cpu_offload` would leave the parameters on the meta device, where a script cannot merge or edit them.
"""

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor, nn

from pipeline.models.quantised import attached_tensors, move_attached
from pipeline.models.replay.released import parameter_like
from pipeline.models.tensor_access import tensors_in

_STACKS = (nn.ModuleList, nn.Sequential)


def offload_layers(model: nn.Module) -> None:
    """Let the layers in host memory follow their inputs to a GPU. Copies and parts of the model do so too."""
    stop_offloading(model)
    layers = set(_layers_of(model))
    for module in model.modules():
        is_layer = module in layers
        tensors = (*module.parameters(is_layer), *module.buffers(is_layer))
        if any(tensor.is_cpu for tensor in tensors):
            hooks = _FollowInputs(with_submodules=is_layer)
            module.register_forward_pre_hook(hooks.move, prepend=True, with_kwargs=True)
            module.register_forward_hook(hooks.move_back, always_call=True)


def stop_offloading(model: nn.Module) -> None:
    """Undo `offload_layers`, also on a copy of that model."""
    for module in model.modules():
        for hooks, flags in (
            (module._forward_pre_hooks, module._forward_pre_hooks_with_kwargs),
            (module._forward_hooks, module._forward_hooks_always_called),
        ):
            for key, hook in list(hooks.items()):
                if isinstance(getattr(hook, "__self__", None), _FollowInputs):
                    del hooks[key]
                    del flags[key]


def _layers_of(module: nn.Module) -> Iterator[nn.Module]:
    """Yield the submodules that move as a whole, since their code may read the weights of their parts."""
    for child in module.children():
        holds_a_stack = any(isinstance(part, _STACKS) for part in child.modules())
        if isinstance(module, nn.ModuleList) or not holds_a_stack:
            yield child
        else:
            yield from _layers_of(child)


class _FollowInputs:
    """The two hooks that move one module to its inputs' GPU, and back."""

    def __init__(self, *, with_submodules: bool) -> None:
        self._with_submodules = with_submodules
        self._calls: list[ExitStack] = []  # what undoes each call that is under way

    def move(self, module: nn.Module, args: Any, kwargs: Any) -> None:
        undo = ExitStack()
        self._calls.append(undo)
        device = next((tensor.device for tensor in tensors_in((args, kwargs)) if tensor.is_cuda), None)
        if device is None:
            return
        for attached in attached_tensors(module):
            undo.callback(attached.holder.__setitem__, attached.key, attached.tensor)
        parts = module.modules() if self._with_submodules else [module]
        for part in parts:
            _move_own_tensors(part, device, undo)
        move_attached(module)

    def move_back(self, *_: Any) -> None:
        self._calls.pop().close()


def _move_own_tensors(module: nn.Module, device: torch.device, undo: ExitStack) -> None:
    parameters: dict[str, Any] = module._parameters
    for name, parameter in parameters.items():
        if parameter is None or not parameter.is_cpu:
            continue
        undo.callback(parameters.__setitem__, name, parameter)
        if parameter.requires_grad and torch.is_grad_enabled():
            parameters[name] = parameter.to(device)  # its gradient flows back to the host
        else:
            parameters[name] = parameter_like(parameter, parameter.data.to(device))
    for name, buffer in module._buffers.items():
        if buffer is not None and buffer.is_cpu:
            undo.callback(_restore_buffer, module, name, buffer)
            module._buffers[name] = buffer.to(device)


def _restore_buffer(module: nn.Module, name: str, buffer: Tensor) -> None:
    """Put a buffer back, with the value that the forward has left."""
    value = module._buffers[name]
    if value is not None:
        buffer.data = value.cpu()
        module._buffers[name] = buffer
