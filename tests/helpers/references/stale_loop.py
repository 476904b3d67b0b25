"""A plain PyTorch loop with the recurrences of PipeDream and 2BW, and with lagged clipping and loss scaling."""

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
        self.stage_of = {}
        for stage, modules in enumerate(self.stages):
            for parameter in nn.ModuleList(modules).parameters():
                self.stage_of.setdefault(parameter, stage)
        self.reported_squares = [0.0] * len(self.stages)  # of each stage's gradient norm, as the others last heard it
        self.good_steps = 0

    def train_until_drained(self, updates):
        """Make one update per item: a function from the model to the losses of its micro-batches."""
        num_stages = len(self.stages)
        versions = []  # the weights before each update
        reports = []  # of each update: the stages' squared gradient norms, and the loss scale
        for update, losses_of in enumerate(updates):
            if update >= num_stages:
                self._receive_report(*reports[update - num_stages])
            versions.append([parameter.detach().clone() for parameter in self.model.parameters()])

            stale_model = self._stale_model(versions)
            scale = self.scale or 1.0
            for loss in losses_of(stale_model):
                (loss * scale).backward()
            for parameter, stale_parameter in zip(self.model.parameters(), stale_model.parameters(), strict=True):
                parameter.grad = None if stale_parameter.grad is None else stale_parameter.grad / scale

            squares = [self._clip_or_skip(stage) for stage in range(num_stages)]
            reports.append((squares, scale))
            self.scales.append(scale)
            self.optimizer.step()
        for report in reports[-num_stages:]:
            self._receive_report(*report)
        return self

    def _stale_model(self, versions):
        """Return a copy of the model in which each stage has the weights that its schedule gives the next update."""
        stale_model = copy.deepcopy(self.model)
        stale_model.zero_grad()
        newest = len(versions) - 1
        stale_parameters = list(stale_model.parameters())
        for index, parameter in enumerate(self.model.parameters()):
            later_stages = len(self.stages) - 1 - self.stage_of[parameter]
            delay = 1 if self.schedule == "2bw" else later_stages
            stale_parameters[index].data = versions[max(0, newest - delay)][index]
        return stale_model

    def _clip_or_skip(self, stage):
        """Clip a stage's gradients, or drop them if they have overflowed; return their squared norm before that."""
        parameters = [
            parameter
            for parameter in self.model.parameters()
            if self.stage_of[parameter] == stage and parameter.grad is not None
        ]
        square = sum(float(parameter.grad.double().square().sum()) for parameter in parameters)
        if not math.isfinite(square):
            self.skips.append((len(self.scales), stage))
            for parameter in parameters:
                parameter.grad = None
        elif self.max_norm is not None:
            other_squares = self.reported_squares[:stage] + self.reported_squares[stage + 1 :]
            norm = math.sqrt(square + sum(other_squares))
            for parameter in parameters:
                parameter.grad *= min(1.0, self.max_norm / (norm + 1e-6))
        return square

    def _receive_report(self, squares, scale):
        """Let all stages learn the squared norms of an earlier update, which had this loss scale."""
        for stage, square in enumerate(squares):
            if math.isfinite(square):
                self.reported_squares[stage] = square
        if self.scale is None:
            return
        if all(math.isfinite(square) for square in squares):
            self.good_steps += 1
        else:
            self.good_steps = 0
            if self.scale >= scale:  # else an earlier overflow of this burst has halved it
                self.scale = scale / 2
        if self.good_steps == self.growth:
            self.scale = self.scale * 2
            self.good_steps = 0
