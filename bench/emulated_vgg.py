"""A scaled-down VGG-16 on an emulated device: each layer keeps its share of the weights and of the compute time.

Layers sleep instead of computing, which leaves the CPU free for communication, as on a GPU host.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

LAYERS = (  # thousands of weights, millions of multiply-adds
    (2, 87), (37, 1850), (74, 925), (148, 1850), (295, 925), (590, 1850), (590, 1850), (1180, 925), (2360, 1850),
    (2360, 1850), (2360, 462), (2360, 462), (2360, 462), (102765, 103), (16781, 17), (4097, 4),
)  # fmt: skip


class _Compute(torch.autograd.Function):
    """y = x; a backward takes twice as long as its forward."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, seconds: float) -> Tensor:
        time.sleep(seconds)
        ctx.seconds = seconds
        ctx.shape = weight.shape
        return x.clone()

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, Tensor, None]:  # type: ignore[override]
        time.sleep(2 * ctx.seconds)
        return gradient, torch.ones(ctx.shape), None


class Layer(nn.Module):
    def __init__(self, weights: int, seconds: float) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(weights))
        self._seconds = seconds

    def forward(self, x: Tensor) -> Tensor:
        y: Tensor = _Compute.apply(x, self.weight, self._seconds)  # type: ignore[no-untyped-call]
        return y


def layers(weights: int, seconds: float) -> Sequence[Layer]:
    """Return layers with `weights` parameters in total, whose forward and backward passes together take `seconds`."""
    all_weights, products = (sum(column) for column in zip(*LAYERS, strict=True))
    return [Layer(weights * size // all_weights, seconds / 3 * work / products) for size, work in LAYERS]
