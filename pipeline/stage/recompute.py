"""The state of a stage's modules around a forward that --recompute repeats.

The repetition must see the buffers and attributes that the forward saw, such as a codebook or a step count, and must
not change them a second time.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor, nn

from pipeline.models.snapshot import Reachable, Snapshot

_KEPT_TABLES = ("_buffers", "_forward_hooks", "_forward_pre_hooks")  # a forward may add to these


class ForwardState:
    """The buffers and attributes of some modules, without their parameters."""

    def __init__(self, reachable: Reachable) -> None:
        self._modules = [module for _, module in reachable.modules.values()]
        internal = [name for name in vars(nn.Module()) if name not in _KEPT_TABLES]
        skipped = {id(vars(module).get(name)) for module in self._modules for name in internal}
        self._holders = {name: each for name, each in reachable.holders.items() if id(each) not in skipped}

    def save(self) -> Callable[[], None]:
        """Return a function that restores the present state."""
        snapshot, tensors = Snapshot(self._holders), self._tensors()
        live = [tensor.data for tensor in tensors]  # whose writes autograd does not see
        kept = [tensor.clone() for tensor in live]

        def restore() -> None:
            snapshot.restore()
            for tensor, memory, values in zip(tensors, live, kept, strict=True):
                tensor.data = memory.copy_(values) if memory.shape == values.shape else values

        return restore

    def _tensors(self) -> list[Tensor]:
        held = (each for module in self._modules for _, each in (*module._buffers.items(), *vars(module).items()))
        found = (each for each in held if isinstance(each, Tensor) and not each.is_meta and not each.requires_grad)
        return list(
            {id(each): each for each in found if each.layout is torch.strided and 0 not in each.stride()}.values()
        )
