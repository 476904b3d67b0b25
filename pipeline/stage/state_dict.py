"""The parameters and buffers of a stage's modules, under their names in the whole model.

model.layer1.0.conv1.weight                  a parameter: the optimiser updates it (`weights.py`)
model.layer1.0.bn1.running_mean              a floating-point buffer: forwards update it, replicas average it
model.layer1.0.bn1.num_batches_tracked       any other buffer: only saved in checkpoints
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn

Modules = Sequence[tuple[str, nn.Module]]  # (prefix of its names, module)


def model_state(modules: Modules, aliases: frozenset[str]) -> dict[str, Tensor]:
    """Return views of the parameters and persistent buffers, except those named in `aliases`."""
    return {
        f"model.{prefix}{name}": tensor
        for prefix, module in modules
        for name, tensor in module.state_dict().items()
        if prefix + name not in aliases
    }


def buffer_names(modules: Modules) -> set[str]:
    """Return the names of all buffers (running statistics), as in `model_state`."""
    return {f"model.{prefix}{name}" for prefix, module in modules for name, _ in module.named_buffers()}


def floating_buffers(modules: Modules) -> list[Tensor]:
    """Return the `.data` of each persistent floating-point buffer."""
    parts = [part for _, module in modules for part in module.modules()]
    kept = [
        buffer.data
        for part in parts
        for name, buffer in part._buffers.items()
        if buffer is not None and name not in part._non_persistent_buffers_set and buffer.is_floating_point()
    ]
    return list({id(buffer): buffer for buffer in kept}.values())


def copied(tensor: Tensor) -> Tensor:
    """Return a detached copy on the CPU."""
    return tensor.detach().to("cpu", copy=True)


class BufferBackup:
    """Saves and restores a stage's buffers (running statistics) around a recomputation, with one kernel per dtype."""

    def __init__(self, modules: Modules) -> None:
        live: dict[torch.dtype, list[Tensor]] = {}
        for _, module in modules:
            for buffer in module.buffers():
                # `.data`: autograd saves these but never reads them
                live.setdefault(buffer.dtype, []).append(buffer.data)
        self._pairs = [(tensors, [torch.empty_like(tensor) for tensor in tensors]) for tensors in live.values()]

    def keep(self) -> None:
        for live, kept in self._pairs:
            torch._foreach_copy_(kept, live)

    def restore(self) -> None:
        for live, kept in self._pairs:
            torch._foreach_copy_(live, kept)
