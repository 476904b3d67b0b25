"""What optimisers of this project have in common: a rule that moves all parameters at once."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor

ParamGroups = Iterable[Tensor] | Iterable[dict[str, Any]]
OptimizerFactory = Callable[[ParamGroups], torch.optim.Optimizer]


class ForeachOptimizer(torch.optim.Optimizer):
    """Moves all parameters that have a gradient; what it remembers of them begins at zero."""

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """One update."""
        for group in self.param_groups:
            weights = [weight for weight in group["params"] if weight.grad is not None]
            if weights:
                self._move(weights, [weight.grad for weight in weights], group)

    def _move(self, weights: list[Tensor], gradients: list[Tensor], group: dict[str, Any]) -> None:
        raise NotImplementedError

    def _remembered(self, weights: list[Tensor], key: str) -> list[Tensor]:
        for weight in weights:
            if key not in self.state[weight]:
                self.state[weight][key] = torch.zeros_like(weight)
        return [self.state[weight][key] for weight in weights]
