"""A plain PyTorch loop with the recurrences of PipeDream and 2BW, and with lagged clipping and loss scaling."""

from __future__ import annotations

import copy
import math
from dataclasses import dataclass, field

import torch
from torch import nn


@dataclass
class StaleLoop:
    """Trains a whole model; `stages` lists the modules of each stage, and a shared parameter belongs to its first.

    Attributes:
        scales, skips: the loss scale of every update, and the (update, stage) pairs that were skipped.
    """

    model: nn.Module
    stages: list[list[nn.Module]]
    optimizer: torch.optim.Optimizer
    schedule: str
    max_norm: float | None = None
    scale: float | None = None
    growth: int = 2000
    scales: list[float] = field(default_factory=list)
    skips: list[tuple[int, int]] = field(default_factory=list)

    def __post_init__(self):
        owner = {}
        for stage, modules in enumerate(self.stages):
            for parameter in nn.ModuleList(modules).parameters():
                owner.setdefault(parameter, stage)
        self.owned = [(parameter, owner[parameter]) for parameter in self.model.parameters()]
        self.known = [0.0] * len(self.stages)
        self.good = 0

    def train_until_drained(self, updates):
        """Make one update per item: a function from the model to the losses of its micro-batches."""
        lag = len(self.stages)
        history = []
        reports = []
        for n, losses in enumerate(updates):
            if n >= lag:
                self._learn(*reports[n - lag])
            history.append([parameter.detach().clone() for parameter, _ in self.owned])
            stale = copy.deepcopy(self.model)
            stale.zero_grad()
            for index, parameter in enumerate(stale.parameters()):
                delay = 1 if self.schedule == "2bw" else lag - 1 - self.owned[index][1]
                parameter.data = history[max(0, n - delay)][index]
            scale = self.scale or 1.0
            for loss in losses(stale):
                (loss * scale).backward()
            for (parameter, _), used in zip(self.owned, stale.parameters(), strict=True):
                parameter.grad = None if used.grad is None else used.grad / scale
            reports.append(([self._clip_or_skip(stage) for stage in range(lag)], scale))
            self.scales.append(scale)
            self.optimizer.step()
        for report in reports[-lag:]:
            self._learn(*report)
        return self

    def _clip_or_skip(self, stage):
        own = [parameter for parameter, owner in self.owned if owner == stage and parameter.grad is not None]
        square = sum(float(parameter.grad.double().square().sum()) for parameter in own)
        norm = math.sqrt(square + sum(each for other, each in enumerate(self.known) if other != stage))
        if not math.isfinite(square):
            self.skips.append((len(self.scales), stage))
        for parameter in own:
            if not math.isfinite(square):
                parameter.grad = None
            elif self.max_norm is not None:
                parameter.grad *= min(1.0, self.max_norm / (norm + 1e-6))
        return square

    def _learn(self, squares, scale):
        for stage, square in enumerate(squares):
            if math.isfinite(square):
                self.known[stage] = square
        if self.scale is None:
            return
        if all(math.isfinite(square) for square in squares):
            self.good += 1
        else:
            self.good = 0
            if self.scale >= scale:  # else an earlier overflow of this burst has halved it
                self.scale = scale / 2
        if self.good == self.growth:
            self.scale = self.scale * 2
            self.good = 0
