"""LAMB: Adam with a layer-wise trust ratio (You et al., ICLR 2020, algorithm 2).

m <- b1 m + (1 - b1) g;  v <- b2 v + (1 - b2) g^2
r = (m / (1 - b1^t)) / (sqrt(v / (1 - b2^t)) + eps) + lambda w
w <- w - eta |w| / |r| r                                        |w| / |r| = 1 where either is 0
"""

from typing import Any, override

import torch
from torch import Tensor

from pipeline.stage.optim.base import ForeachOptimizer
from pipeline.stage.optim.lars import l2_norms


class Lamb(ForeachOptimizer):
    """LAMB. Norm and bias parameters without weight decay have a trust ratio of 1, as in the authors' code."""

    def __init__(
        self,
        params: Any,
        *,
        lr: float,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-6,
        weight_decay: float = 0.0,
    ) -> None:
        super().__init__(params, {"lr": lr, "betas": betas, "eps": eps, "weight_decay": weight_decay})

    @override
    def _update_group(self, weights: list[Tensor], gradients: list[Tensor], group: dict[str, Any]) -> None:
        updates = self._directions(weights, gradients, group)
        torch._foreach_mul_(updates, _ratios(weights, updates, group["weight_decay"]))
        torch._foreach_sub_(weights, updates, alpha=group["lr"])

    def _directions(self, weights: list[Tensor], gradients: list[Tensor], group: dict[str, Any]) -> list[Tensor]:
        """Return the update direction r of every parameter."""
        b1, b2 = group["betas"]
        states = [self._state(weight) for weight in weights]
        m = [state["exp_avg"] for state in states]
        v = [state["exp_avg_sq"] for state in states]
        torch._foreach_lerp_(m, gradients, 1 - b1)
        torch._foreach_mul_(v, b2)
        torch._foreach_addcmul_(v, gradients, gradients, 1 - b2)
        for state in states:
            state["step"] += 1
        steps = [float(state["step"]) for state in states]
        roots = torch._foreach_div(v, [1 - b2**t for t in steps])
        torch._foreach_sqrt_(roots)
        torch._foreach_add_(roots, group["eps"])
        r = torch._foreach_div(m, [1 - b1**t for t in steps])
        torch._foreach_div_(r, roots)
        torch._foreach_add_(r, weights, alpha=group["weight_decay"])
        return list(r)

    def _state(self, weight: Tensor) -> dict[str, Any]:
        state: dict[str, Any] = self.state[weight]
        if not state:
            state["step"] = torch.tensor(0.0, dtype=torch.float32)
            state["exp_avg"] = torch.zeros_like(weight)
            state["exp_avg_sq"] = torch.zeros_like(weight)
        return state


def _ratios(weights: list[Tensor], updates: list[Tensor], decay: float) -> list[Tensor]:
    """Return the trust ratio |w| / |r| of every parameter."""
    w = l2_norms(weights)
    r = l2_norms(updates)
    ratios = torch.where((w > 0) & (r > 0), w / r, 1.0)
    one = ratios.new_ones(())
    return [ratio if decay or weight.dim() > 1 else one for weight, ratio in zip(weights, ratios, strict=True)]
