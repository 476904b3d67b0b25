"""SGD with layer-wise rates: LARS (You, Gitman, Ginsburg, 2017), and the "lars" strategy of MXNet's lbsgd.

m <- mu m + eta rate (g + lambda w);  w <- w - m        eta: the global learning rate

lars     rate = phi |w| / (|g| + lambda |w| + eps)      phi = 0.001, the trust coefficient
lbsgd    rate = sqrt(|w|^2 / (|g|^2 + lambda |w|^2)), clamped to [0.01, 100]
"""

from collections.abc import Callable
from typing import Any, override

import torch
from torch import Tensor

from pipeline.stage.optim.base import ForeachOptimizer

PHI = 0.001
EPS = 1e-9
VELOCITY = "velocity"  # m includes the learning rate, unlike SGD's momentum_buffer
Rates = Callable[[list[Tensor], list[Tensor], float], list[Tensor]]  # weights, gradients, lambda


def l2_norms(tensors: list[Tensor]) -> Tensor:
    """Return each tensor's L2 norm: (tensors,) float64."""
    return torch.stack(torch._foreach_norm(tensors, 2, dtype=torch.float64))


def lars_rates(weights: list[Tensor], gradients: list[Tensor], decay: float) -> list[Tensor]:
    """Return LARS's trust ratios: 1 for one-dimensional parameters, and for all-zero ones, which would never move."""
    w = l2_norms(weights)
    g = l2_norms(gradients)
    rates = torch.where(w > 0, PHI * w / (g + decay * w + EPS), 1.0)
    one = rates.new_ones(())
    return [rate if weight.dim() > 1 else one for weight, rate in zip(weights, rates, strict=True)]


def lbsgd_rates(weights: list[Tensor], gradients: list[Tensor], decay: float) -> list[Tensor]:
    """Return lbsgd's rates, which MXNet applies to parameters of every shape."""
    w = l2_norms(weights).square()
    g = l2_norms(gradients).square()
    return list((w / (g + decay * w + 1e-18)).sqrt().clamp(0.01, 100))


class Lars(ForeachOptimizer):
    """SGD with the layer-wise rates that `rates` computes."""

    def __init__(
        self, params: Any, *, lr: float, momentum: float = 0.9, weight_decay: float = 0.0, rates: Rates = lars_rates
    ) -> None:
        super().__init__(params, {"lr": lr, "momentum": momentum, "weight_decay": weight_decay})
        self._rates = rates

    @override
    def _update_group(self, weights: list[Tensor], gradients: list[Tensor], group: dict[str, Any]) -> None:
        rates = self._rates(weights, gradients, group["weight_decay"])
        updates = torch._foreach_add(gradients, weights, alpha=group["weight_decay"])
        torch._foreach_mul_(updates, [group["lr"] * rate for rate in rates])
        if group["momentum"]:
            velocities = self._state_tensors(weights, VELOCITY)
            torch._foreach_mul_(velocities, group["momentum"])
            torch._foreach_add_(velocities, updates)
            torch._foreach_sub_(weights, velocities)
        else:
            torch._foreach_sub_(weights, updates)
