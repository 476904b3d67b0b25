"""The optimiser factory type, and a base class for optimisers written with `torch._foreach_*` operations."""

import inspect
from collections.abc import Callable, Iterable
from typing import Any, override

import torch
from torch import Tensor

ParamGroups = Iterable[Tensor] | Iterable[dict[str, Any]]
OptimizerFactory = Callable[[ParamGroups], torch.optim.Optimizer]


def state_dtype(weight: Tensor) -> torch.dtype:
    """Return the dtype of built-in momenta: the weight's, but float32 for float16, as squared gradients underflow."""
    return torch.float32 if weight.dtype is torch.float16 else weight.dtype


def step_without_hooks(optimizer: torch.optim.Optimizer) -> None:
    """Run the `step` of an optimiser's class, without the hooks and the scheduler's counter that torch wraps it in."""
    with torch.no_grad():
        inspect.unwrap(type(optimizer).step)(optimizer)


class ForeachOptimizer(torch.optim.Optimizer):
    """Updates all parameters that have a gradient, one group at a time; state tensors start at zero."""

    @torch.no_grad()
    @override
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """Make one update."""
        for group in self.param_groups:
            weights = [weight for weight in group["params"] if weight.grad is not None]
            if weights:
                self._update_group(weights, [weight.grad for weight in weights], group)

    def _update_group(self, weights: list[Tensor], gradients: list[Tensor], group: dict[str, Any]) -> None:
        raise NotImplementedError

    def _state_tensors(self, weights: list[Tensor], key: str) -> list[Tensor]:
        for weight in weights:
            if key not in self.state[weight]:
                self.state[weight][key] = torch.zeros_like(weight)
        return [self.state[weight][key] for weight in weights]
