"""A small ResNet whose images come from loader processes, against a plain PyTorch loop."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader
from typing_extensions import override

from pipeline.selfcheck.experiment import (
    BATCH_SIZE,
    LEARNING_RATE,
    STEPS,
    Experiment,
    Outcome,
    fit_with_sgd,
    trained_weights,
    updates_between,
)
from pipeline.selfcheck.scenarios import MICROBATCHES

CHANNELS = 8
SIDE = 16
CLASSES = 4


class BasicBlock(nn.Module):
    """Two convolutions with BatchNorm, and a shortcut. Unlike ReLU, GELU has no kink for rounding to cross."""

    def __init__(self) -> None:
        super().__init__()
        self.branch = nn.Sequential(_convolution(CHANNELS), nn.GELU(), _convolution(CHANNELS))

    @override
    def forward(self, images: Tensor) -> Tensor:
        return functional.gelu(images + self.branch(images))


def _convolution(channels_in: int) -> nn.Module:
    return nn.Sequential(nn.Conv2d(channels_in, CHANNELS, 3, padding=1, bias=False), nn.BatchNorm2d(CHANNELS))


class ResNet(Experiment):
    """Compares the weights. BatchNorm normalises each micro-batch, so the plain loop makes the same ones."""

    flags = f"{Experiment.flags} --pipeline 1f1b --workers 2"

    @override
    def reference(self) -> Outcome:
        model = self._build().to(self.device)
        initial = trained_weights(model)
        optimizer = torch.optim.SGD(model.parameters(), lr=LEARNING_RATE)
        size = BATCH_SIZE // MICROBATCHES
        for images, labels in DataLoader(self._rows(), self.global_batch_size):  # type: ignore[arg-type]
            optimizer.zero_grad()
            logits = torch.cat([model(part) for part in images.to(self.device).split(size)])
            functional.cross_entropy(logits, labels.to(self.device)).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
        return Outcome(updates_between(initial, trained_weights(model)), {})

    @override
    def run(self) -> Outcome:
        model = self._build()
        initial = trained_weights(model)
        result = fit_with_sgd(model, self._rows())
        return Outcome(updates_between(initial, result.weights), {})

    def _build(self) -> nn.Module:
        torch.manual_seed(0)
        blocks = [BasicBlock() for _ in range(self.num_stages)]
        head = nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(CHANNELS, CLASSES))
        return nn.Sequential(_convolution(3), *blocks, head)

    def _rows(self) -> list[tuple[Tensor, int]]:
        generator = torch.Generator().manual_seed(1)
        images = torch.randn(STEPS * self.global_batch_size, 3, SIDE, SIDE, generator=generator)
        return [(image, index % CLASSES) for index, image in enumerate(images)]
