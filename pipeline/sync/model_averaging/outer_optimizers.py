"""Outer optimisers for local SGD: they treat the replicas' average change as a pseudo-gradient.

    anchor a ---- H local steps of each replica ----> mean m          a - m is the pseudo-gradient
       |                                                |
       '--- outer step, with its own momentum ----------'--> x, the next anchor

Anchor and momentum depend only on means, so they are equal on all replicas. They stay in host memory, and are copied to
the weights' device a slice at a time. With no momentum and an outer learning rate of 1, x = m.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar, Protocol

import torch
from torch import Tensor

ANCHOR = "anchor"
# The most elements that an outer step processes at a time.
CPU_SLICE = 1 << 16
GPU_SLICE = 1 << 22
MIN_SLICES = 32  # fewest slices of a vector on a GPU, since a rule makes several temporaries


class OuterRule(Protocol):
    """An outer update: (anchor, mean, momentum, inner learning rate) -> new tensors (x, momentum), all (n,).

    `momentum_name` is the momentum's checkpoint key; the rules' momenta are not interchangeable.
    """

    @property
    def momentum_name(self) -> str: ...

    def __call__(
        self, anchor: Tensor, mean: Tensor, momentum: Tensor, learning_rate: float
    ) -> tuple[Tensor, Tensor]: ...


@dataclass(frozen=True, kw_only=True)
class SlowMo:
    """Slow momentum (Wang et al., "SlowMo", ICLR 2020, algorithm 1).

    u <- beta u + (a - m) / lr ;  x <- a - alpha lr u       lr: the learning rate of the local steps
    """

    beta: float = 0.5
    alpha: float = 1.0
    momentum_name: ClassVar[str] = "slowmo_momentum"

    def __call__(self, anchor: Tensor, mean: Tensor, momentum: Tensor, learning_rate: float) -> tuple[Tensor, Tensor]:
        if learning_rate == 0:  # avoid 0 / 0
            return mean.clone(), momentum * self.beta
        u = momentum * self.beta + (anchor - mean) / learning_rate
        return anchor - self.alpha * learning_rate * u, u


@dataclass(frozen=True, kw_only=True)
class DiLoCo:
    """Nesterov momentum on the averaged step (Douillard et al., "DiLoCo", 2023, algorithm 1; Sutskever et al., 2013).

    b <- mu b + (a - m) ;  x <- a - lr (a - m + mu b)       lr: outer learning rate; as torch.optim.SGD(nesterov=True)
    """

    momentum: float = 0.9
    outer_learning_rate: float = 0.7
    momentum_name: ClassVar[str] = "diloco_momentum"

    def __call__(self, anchor: Tensor, mean: Tensor, momentum: Tensor, learning_rate: float) -> tuple[Tensor, Tensor]:
        return self.descend(anchor, anchor - mean, momentum)

    def descend(self, anchor: Tensor, delta: Tensor, momentum: Tensor) -> tuple[Tensor, Tensor]:
        """Return the next anchor and momentum, given the pseudo-gradient a - m."""
        b = momentum * self.momentum + delta
        return anchor - self.outer_learning_rate * (delta + self.momentum * b), b


class OuterOptimiser:
    """Holds one stage's anchor and momentum, and applies `rule` to every mean; a first mean becomes the anchor."""

    def __init__(self, rule: OuterRule) -> None:
        self._rule = rule
        self._anchor: Tensor | None = None  # (weights,)
        self._momentum: Tensor | None = None
        self._weights: int | None = None

    def begin(self, x: Tensor, weights: int | None = None) -> None:
        """Set the anchor to x, which all replicas share. Entries after the first `weights` are statistics, and are
        skipped.
        """
        self._weights = x.numel() if weights is None else weights
        self._anchor = self._momentum = None  # freed first, so that two sets are never held
        self._anchor = x[: self._weights].to("cpu", copy=True)
        self._momentum = torch.zeros_like(self._anchor)

    def restart(self, x: Tensor) -> None:
        """Reset the anchor and momentum after an average or broadcast that was not an outer step."""
        self.begin(x, self._weights)

    def step(self, mean: Tensor, learning_rate: float, *, in_place: bool = False) -> Tensor:
        """Apply one outer step, and return the weights to continue with: as a new tensor, or `in_place` of `mean`."""
        result = mean if in_place else mean.clone()
        if self._anchor is None or self._momentum is None:
            self.restart(mean)
            return result
        count = self._anchor.numel()
        size = CPU_SLICE if mean.is_cpu else min(GPU_SLICE, max(CPU_SLICE, count // MIN_SLICES))
        vectors = (result[:count], self._anchor, self._momentum)
        for x, anchor, momentum in zip(*(torch.split(vector, size) for vector in vectors), strict=True):
            moved, new_momentum = self._rule(anchor.to(x.device), x, momentum.to(x.device), learning_rate)
            anchor.copy_(moved)
            momentum.copy_(new_momentum)
            x.copy_(moved)
        return result

    @property
    def state_keys(self) -> frozenset[str]:
        return frozenset({ANCHOR, self._rule.momentum_name})

    def state(self) -> dict[str, Tensor]:
        if self._anchor is None or self._momentum is None:
            return {}
        return {ANCHOR: self._anchor, self._rule.momentum_name: self._momentum}

    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        """Load `state`; a missing anchor means not started, and a missing momentum means zero."""
        if ANCHOR not in tensors:
            self._anchor = self._momentum = None
            return
        anchor = tensors[ANCHOR]
        momentum = tensors.get(self._rule.momentum_name)
        if anchor is not self._anchor:  # else the anchor was loaded in place
            self._anchor = anchor.to("cpu", copy=True)
        if momentum is None:
            self._momentum = torch.zeros_like(self._anchor)
        elif momentum is not self._momentum:
            self._momentum = momentum.to("cpu", copy=True)
        self._weights = self._anchor.numel()
