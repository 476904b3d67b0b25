"""MXNet's variants of two element-wise optimisers; lambda is the weight decay.

Adagrad (Duchi et al., 2011)      h <- h + g^2;  w <- w - lr (g / sqrt(h + eps) + lambda w)
Signum (Bernstein et al., 2018)   m <- mu m + (1 - mu) (g + lambda w);  w <- w - lr sign(m)
"""

from typing import Any, override

import torch
from torch import Tensor

from pipeline.stage.optim.base import ForeachOptimizer

SQUARES = "sum"
MOMENTUM = "momentum_buffer"


class Adagrad(ForeachOptimizer):
    """Adagrad with eps inside the square root, and decoupled weight decay."""

    def __init__(self, params: Any, *, lr: float, eps: float = 1e-7, weight_decay: float = 0.0) -> None:
        super().__init__(params, {"lr": lr, "eps": eps, "weight_decay": weight_decay})

    @override
    def _update_group(self, weights: list[Tensor], gradients: list[Tensor], group: dict[str, Any]) -> None:
        squares = self._state_tensors(weights, SQUARES)
        torch._foreach_addcmul_(squares, gradients, gradients)
        roots = torch._foreach_add(squares, group["eps"])
        torch._foreach_sqrt_(roots)
        updates = torch._foreach_div(gradients, roots)
        torch._foreach_add_(updates, weights, alpha=group["weight_decay"])
        torch._foreach_sub_(weights, updates, alpha=group["lr"])


class SignMomentum(ForeachOptimizer):
    """Signum: steps by the sign of the momentum."""

    def __init__(self, params: Any, *, lr: float, momentum: float = 0.9, weight_decay: float = 0.0) -> None:
        super().__init__(params, {"lr": lr, "momentum": momentum, "weight_decay": weight_decay})

    @override
    def _update_group(self, weights: list[Tensor], gradients: list[Tensor], group: dict[str, Any]) -> None:
        updates = torch._foreach_add(gradients, weights, alpha=group["weight_decay"])
        if group["momentum"]:
            momenta = self._state_tensors(weights, MOMENTUM)
            torch._foreach_lerp_(momenta, updates, 1 - group["momentum"])
            updates = tuple(momenta)
        torch._foreach_sub_(weights, torch._foreach_sign(updates), alpha=group["lr"])
