"""SGD whose layers move at rates of their own: LARS (You, Gitman, Ginsburg 2017), and the "lars" of MXNet's lbsgd.

m <- mu m + eta rate (g + lambda w);  w <- w - m        eta: the learning rate, common to all

lars     rate = phi |w| / (|g| + lambda |w| + eps)      a step is a thousandth of the layer's length
lbsgd    rate = sqrt(|w|^2 / (|g|^2 + lambda |w|^2)), from 0.01 to 100
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from pipeline.stage.optim.base import ForeachOptimizer

PHI, EPS = 0.001, 1e-9
VELOCITY = "velocity"  # m; it has the rate in it, so it is no momentum_buffer of plain SGD
Rates = Callable[[list[Tensor], list[Tensor], float], list[Tensor]]  # weights, gradients, lambda


def lengths(tensors: list[Tensor]) -> Tensor:
    """The norm of each: (tensors,) float64."""
    return torch.stack(torch._foreach_norm(tensors, 2, dtype=torch.float64))


def lars_rates(weights: list[Tensor], gradients: list[Tensor], decay: float) -> list[Tensor]:
    """Norms and biases, which have one dimension, move at rate 1, and so does a layer of zeros: else it never would."""
    w, g = lengths(weights), lengths(gradients)
    rates = torch.where(w > 0, PHI * w / (g + decay * w + EPS), 1.0)
    one = rates.new_ones(())
    return [rate if weight.dim() > 1 else one for weight, rate in zip(weights, rates, strict=True)]


def lbsgd_rates(weights: list[Tensor], gradients: list[Tensor], decay: float) -> list[Tensor]:
    """Of every parameter, whatever its shape, as the original does."""
    w, g = lengths(weights).square(), lengths(gradients).square()
    return list((w / (g + decay * w + 1e-18)).sqrt().clamp(0.01, 100))


class Lars(ForeachOptimizer):
    """The rule above; `rates` decides which of the two."""

    def __init__(
        self, params: Any, *, lr: float, momentum: float = 0.9, weight_decay: float = 0.0, rates: Rates = lars_rates
    ) -> None:
        super().__init__(params, {"lr": lr, "momentum": momentum, "weight_decay": weight_decay})
        self._rates = rates

    def _move(self, weights: list[Tensor], gradients: list[Tensor], group: dict[str, Any]) -> None:
        rates = self._rates(weights, gradients, group["weight_decay"])
        moves = torch._foreach_add(gradients, weights, alpha=group["weight_decay"])
        torch._foreach_mul_(moves, [group["lr"] * rate for rate in rates])
        if group["momentum"]:
            velocities = self._remembered(weights, VELOCITY)
            torch._foreach_mul_(velocities, group["momentum"])
            torch._foreach_add_(velocities, moves)
            torch._foreach_sub_(weights, velocities)
        else:
            torch._foreach_sub_(weights, moves)
