"""Two shallow ResNets against plain PyTorch loops: one with loader processes, one with large images in float16."""

from collections.abc import Sequence
from itertools import cycle, islice
from typing import Any, override

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader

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
from pipeline.selfcheck.timing import note_forward, seconds_per_forward

CHANNELS = 8
SIDE = 16
CLASSES = 4
LARGE_CHANNELS = 64
LARGE_SIDE = 320  # activations of 52 MB, as in ResNet-50's second level at a batch of 64
LARGE_BATCHES = 24
DISTINCT_IMAGES = 7  # repeated, to save the hosts' memory
LOSS_SCALE = 2.0**16


class BasicBlock(nn.Module):
    """Two convolutions with BatchNorm, and a shortcut. Unlike ReLU, GELU has no kink for rounding to cross."""

    def __init__(self, channels: int = CHANNELS) -> None:
        super().__init__()
        self.branch = nn.Sequential(_convolution(channels, channels), nn.GELU(), _convolution(channels, channels))

    @override
    def forward(self, images: Tensor) -> Tensor:
        return functional.gelu(images + self.branch(images))


class LargeStage(nn.Module):
    """Layers that stay together on one stage, and note when each forward begins."""

    def __init__(self, layers: Sequence[nn.Module]) -> None:
        super().__init__()
        self.layers = nn.Sequential(*layers)

    @override
    def forward(self, images: Tensor) -> Any:
        note_forward(images.device)
        return self.layers(images)


def _convolution(channels_in: int, channels: int) -> nn.Module:
    return nn.Sequential(nn.Conv2d(channels_in, channels, 3, padding=1, bias=False), nn.BatchNorm2d(channels))


def _head(channels: int) -> nn.Module:
    return nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(channels, CLASSES))


class ResNet(Experiment):
    """Compares the weights. BatchNorm normalises each micro-batch, so the plain loop uses the same micro-batches."""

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
        return nn.Sequential(_convolution(3, CHANNELS), *blocks, _head(CHANNELS))

    def _rows(self) -> list[tuple[Tensor, int]]:
        generator = torch.Generator().manual_seed(1)
        images = torch.randn(STEPS * self.global_batch_size, 3, SIDE, SIDE, generator=generator)
        return [(image, index % CLASSES) for index, image in enumerate(images)]


def _squared_error(model: nn.Module, batch: Any) -> Any:
    """Return a loss without class labels, since checking such labels would make the host wait for its GPU."""
    images, targets = batch
    return (model(images).float() - targets).square().mean()


class ChannelsLastResNet(Experiment):
    """Runs cuDNN's BatchNorm, which needs the whole GPU, together with the transfers of the presets' schedule.

    All batches make one update, so no weights are stale.
    """

    flags = "--pipeline pipedream --no-predict-weights --extra-in-flight 2 --amp fp16"

    @override
    def reference(self) -> Outcome:
        model = self._build().to(self.device)
        initial = trained_weights(model)
        batches = DataLoader(self._rows(), BATCH_SIZE)  # type: ignore[arg-type, var-annotated]
        for batch in batches:
            with torch.autocast(self.device.type, torch.float16):
                loss = _squared_error(model, [tensor.to(self.device) for tensor in batch])
            (loss * LOSS_SCALE / len(batches)).backward()
        torch.optim.SGD(model.parameters(), lr=LEARNING_RATE / LOSS_SCALE).step()
        return Outcome(updates_between(initial, trained_weights(model)), {})

    @override
    def run(self) -> Outcome:
        model = self._build()
        initial = trained_weights(model)
        partition = [1] * self.num_stages
        result = fit_with_sgd(
            model, self._rows(), loss=_squared_error, accumulate=LARGE_BATCHES, partition=partition, check=False
        )
        return Outcome(updates_between(initial, result.weights), {})

    @override
    def batch_s(self) -> float:
        return seconds_per_forward()

    def _build(self) -> nn.Module:
        torch.manual_seed(0)
        by_stage: list[list[nn.Module]] = [[BasicBlock(LARGE_CHANNELS)] for _ in range(self.num_stages)]
        by_stage[0].insert(0, _convolution(3, LARGE_CHANNELS))
        by_stage[-1].append(_head(LARGE_CHANNELS))
        model = nn.Sequential(*map(LargeStage, by_stage))
        return model.to(memory_format=torch.channels_last)

    def _rows(self) -> list[tuple[Tensor, Tensor]]:
        """Return images with a colour cast, which is their target; pooled noise alone would give no gradient."""
        generator = torch.Generator().manual_seed(1)
        targets = torch.randn(DISTINCT_IMAGES, CLASSES, generator=generator) / 2
        images = torch.randn(DISTINCT_IMAGES, 3, LARGE_SIDE, LARGE_SIDE, generator=generator)
        images += targets[:, :3, None, None]
        return list(islice(cycle(zip(images, targets, strict=True)), LARGE_BATCHES * self.global_batch_size))
