"""A stand-in for the optimiser when parameter servers make the updates: it only stashes the gradients."""

from typing import Any, override

import torch
from torch import Tensor


class GradientStash(torch.optim.Optimizer):
    """An optimiser whose `step` copies the gradients to flat buffers laid out like the weights', one per dtype.

    Attributes:
        unused: (dtype, offset) of the parameters that had no gradient in the last step; their entries are zero.
    """

    def __init__(self, params: Any) -> None:
        super().__init__(params, {"lr": 0.0, "weight_decay": 0.0})
        self._flats: dict[torch.dtype, Tensor] = {}
        self.unused: set[tuple[torch.dtype, int]] = set()

    @torch.no_grad()
    @override
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        self.unused = set()
        for group in self.param_groups:
            for weight in group["params"]:
                place = self._flat_for(weight).as_strided(weight.shape, weight.stride(), weight.storage_offset())
                if weight.grad is None:
                    place.zero_()
                    self.unused.add((weight.dtype, int(weight.storage_offset())))
                else:
                    place.copy_(weight.grad)

    def _flat_for(self, weight: Tensor) -> Tensor:
        if weight.dtype not in self._flats:
            count = weight.untyped_storage().nbytes() // weight.itemsize
            self._flats[weight.dtype] = torch.zeros(count, dtype=weight.dtype, device=weight.device)
        return self._flats[weight.dtype]

    def kept(self) -> list[Tensor]:
        """Return the live buffers; there are none before the first step."""
        return list(self._flats.values())
