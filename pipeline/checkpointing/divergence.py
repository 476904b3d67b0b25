"""Decide which values that are not finite mean that a run has diverged, so that its weights must not be saved.

                                                  infinity      NaN
    trained parameters, running statistics        diverged      diverged
    other buffers, such as attention masks                      diverged

Either is allowed in a tensor that the model was built with it in, and frozen parameters cannot diverge.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor

from pipeline.stage.stage import Stage
from pipeline.stage.state_dict import STATISTICS, buffer_names


class DivergenceCheck:
    """Knows the tensors of a stage that were not finite before training."""

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        buffers = buffer_names(stage.modules)
        largest = {name: _largest(tensor) for name, tensor in self._changing().items()}
        self._infinite = {name for name, value in largest.items() if math.isinf(value)}
        self._undefined = {name for name, value in largest.items() if math.isnan(value) and name in buffers}

    def must_be_finite(self) -> list[str]:
        """Return the names, as in `Stage.model_state`, of the tensors that have diverged unless they are finite now."""
        buffers = buffer_names(self._stage.modules)
        free = self._infinite | {name for name in buffers if not name.endswith(STATISTICS)}
        return [
            name
            for name, tensor in self._changing().items()
            if name not in self._undefined and (name not in free or math.isnan(_largest(tensor)))
        ]

    def _changing(self) -> dict[str, Tensor]:
        names = buffer_names(self._stage.modules) | {f"model.{name}" for name in self._stage.weights.slot_of}
        return {name: tensor for name, tensor in self._stage.model_state().items() if name in names}


def _largest(tensor: Tensor) -> float:
    """Return the largest magnitude in a dense floating-point tensor, or NaN if it holds one; 0 for other tensors."""
    dense = tensor.layout == torch.strided and not tensor.is_meta and tensor.numel()
    if not (dense and tensor.is_floating_point() and tensor.element_size() > 1):
        return 0.0
    return float(torch.stack(torch.aminmax(tensor.detach())).abs().max())
