"""Decide which non-finite values mean that a run has diverged, so that its weights must not be saved.

                                                  infinity      NaN
    trained parameters, running statistics        diverged      diverged
    other buffers, such as attention masks                      diverged

A tensor that held such a value when the model was built may keep it. Frozen parameters cannot diverge.
"""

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
        """Return the names, as in `model_state`, of the tensors that have diverged unless they are finite now."""
        buffers = buffer_names(self._stage.modules)
        other_buffers = {name for name in buffers if not name.endswith(STATISTICS)}
        may_be_infinite = self._infinite | other_buffers
        names = []
        for name, tensor in self._changing().items():
            if name in self._undefined:
                continue
            # A tensor that may be infinite is listed only if it holds NaN, so that the check then fails.
            if name not in may_be_infinite or math.isnan(_largest(tensor)):
                names.append(name)
        return names

    def _changing(self) -> dict[str, Tensor]:
        """Return the tensors that training can change: buffers and trained parameters."""
        names = buffer_names(self._stage.modules) | {f"model.{name}" for name in self._stage.weights.slot_of}
        return {name: tensor for name, tensor in self._stage.state.model_state().items() if name in names}


def _largest(tensor: Tensor) -> float:
    """Return the largest magnitude in a dense floating-point tensor, or NaN if it holds one; 0 for other tensors."""
    if tensor.layout != torch.strided or tensor.is_meta or tensor.numel() == 0:
        return 0.0
    if not tensor.is_floating_point() or tensor.element_size() <= 1:
        return 0.0
    extremes = torch.stack(torch.aminmax(tensor.detach()))  # `tensor.abs()` would allocate a copy
    return float(extremes.abs().max())
