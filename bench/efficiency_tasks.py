"""The two small models of `bench/sample_efficiency.py`, each in four stages, with their data and their preset's recipe.

Their cost is that of torch's calls, so they compute for many replicas at once: every tensor has a leading replica axis.
"""

import gzip
import math
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

BYTES = 128
CONTEXT = 24
WIDTH = 48
HEADS = 3
VALIDATION_ROWS = 2000

Weights = Mapping[str, Tensor]  # by name: (replica, *shape)


class Samples(NamedTuple):
    inputs: Tensor
    labels: Tensor


class Task(NamedTuple):
    """A model and how it trains.

    Attributes:
        stages: returns each stage's initial weights, by name. Matrices and kernels decay, and vectors do not.
        logits: of (replica, sample, ...) inputs, as (replica, label, class).
        data: reads the training and validation samples.
        optimizer: takes torch's parameter groups.
        rate_factor: of the peak rate, after this fraction of the run.
        first_rate: the rate at which tuning starts.
        horizon: as in `algorithms.Recipe`.
        needs_shapes: whether the optimiser needs each tensor as a parameter of its own.
        weight_dtype: to which the weights are rounded; all arithmetic is in float32.
    """

    stages: Callable[[], list[dict[str, Tensor]]]
    logits: Callable[[Weights, Tensor], Tensor]
    data: Callable[[Path], tuple[Samples, Samples]]
    optimizer: Callable[[Sequence[dict]], torch.optim.Optimizer]
    rate_factor: Callable[[float], float]
    max_norm: float | None
    global_batch: int
    first_rate: float
    horizon: int = 8
    needs_shapes: bool = False
    weight_dtype: torch.dtype = torch.float32


def uniform(*shape: int, fan_in: int) -> Tensor:
    """Initialise as torch's linear and convolutional layers do."""
    return (2 * torch.rand(shape) - 1) / math.sqrt(fan_in)


def linear_weights(name: str, inputs: int, outputs: int) -> dict[str, Tensor]:
    return {name: uniform(inputs, outputs, fan_in=inputs), f"{name}.bias": uniform(outputs, fan_in=inputs)}


def norm_weights(name: str, width: int) -> dict[str, Tensor]:
    return {f"{name}.gain": torch.ones(width), f"{name}.shift": torch.zeros(width)}


def linear(weights: Weights, name: str, hidden: Tensor) -> Tensor:
    return torch.baddbmm(weights[f"{name}.bias"].unsqueeze(1), hidden, weights[name])


# --- a causal transformer of four layers, which predicts the next byte


def transformer_stages() -> list[dict[str, Tensor]]:
    stages: list[dict[str, Tensor]] = [{}, {}, {}, {}]
    stages[0] |= {"tokens": 0.1 * torch.randn(BYTES, WIDTH), "positions": 0.1 * torch.randn(CONTEXT, WIDTH)}
    for layer, stage in enumerate(stages):
        stage |= norm_weights(f"{layer}.project", WIDTH) | linear_weights(f"{layer}.project", WIDTH, 3 * WIDTH)
        stage |= linear_weights(f"{layer}.combine", WIDTH, WIDTH)
        stage |= norm_weights(f"{layer}.up", WIDTH) | linear_weights(f"{layer}.up", WIDTH, 128)
        stage |= linear_weights(f"{layer}.down", 128, WIDTH)
    stages[-1] |= norm_weights("head", WIDTH) | linear_weights("head", WIDTH, BYTES)
    return stages


def transformer_logits(weights: Weights, text: Tensor) -> Tensor:
    def normed_linear(name: str, hidden: Tensor) -> Tensor:
        gain = weights[f"{name}.gain"].unsqueeze(1)
        shift = weights[f"{name}.shift"].unsqueeze(1)
        return linear(weights, name, torch.addcmul(shift, F.layer_norm(hidden, (WIDTH,)), gain))

    replicas = len(text)
    rows = text + BYTES * torch.arange(replicas).view(-1, 1, 1)
    hidden = F.embedding(rows, weights["tokens"].flatten(0, 1)) + weights["positions"].unsqueeze(1)
    hidden = hidden.flatten(1, 2)
    for layer in range(4):
        projected = normed_linear(f"{layer}.project", hidden).view(-1, CONTEXT, 3, HEADS, WIDTH // HEADS)
        query, key, value = projected.permute(2, 0, 3, 1, 4)
        attended = F.scaled_dot_product_attention(query, key, value, is_causal=True)
        hidden = hidden + linear(weights, f"{layer}.combine", attended.transpose(1, 2).reshape(replicas, -1, WIDTH))
        hidden = hidden + linear(weights, f"{layer}.down", normed_linear(f"{layer}.up", hidden).relu_())
    return normed_linear("head", hidden)


def text_data(path: Path) -> tuple[Samples, Samples]:
    """Return all windows of a text, and its held-out end."""
    text = torch.frombuffer(bytearray(path.read_bytes()), dtype=torch.uint8).clamp(max=BYTES - 1).long()
    held_out = VALIDATION_ROWS * CONTEXT + 1
    train = text[:-held_out].unfold(0, CONTEXT + 1, 1)
    val = text[-held_out:].unfold(0, CONTEXT + 1, CONTEXT)
    return Samples(train[:, :-1], train[:, 1:]), Samples(val[:, :-1], val[:, 1:])


def linear_decay(progress: float) -> float:
    warmup = 0.06
    return min(progress / warmup, (1 - progress) / (1 - warmup))


# --- a ResNet-8. It has GroupNorm, since under BatchNorm the loss would also depend on how a batch is divided


def resnet_stages() -> list[dict[str, Tensor]]:
    def convolution(name: str, inputs: int, outputs: int) -> dict[str, Tensor]:
        return {name: uniform(outputs, inputs, 3, 3, fan_in=9 * inputs)} | norm_weights(name, outputs)

    return [
        convolution("stem", 1, 16),
        convolution("1a", 16, 16) | convolution("1b", 16, 16),
        convolution("2a", 16, 32) | convolution("2b", 32, 32) | {"shortcut": uniform(32, 16, 1, 1, fan_in=16)},
        convolution("3a", 32, 32) | convolution("3b", 32, 32) | linear_weights("head", 32, 10),
    ]


def resnet_logits(weights: Weights, images: Tensor) -> Tensor:
    replicas = len(images)

    def convolve(name: str, hidden: Tensor, stride: int = 1) -> Tensor:
        hidden = F.conv2d(hidden, weights[name].flatten(0, 1), stride=stride, padding=1, groups=replicas)
        return F.group_norm(hidden, 4 * replicas, weights[f"{name}.gain"].flatten(), weights[f"{name}.shift"].flatten())

    hidden = convolve("stem", images.transpose(0, 1), 2).relu()  # the replicas are groups of channels
    hidden = (hidden + convolve("1b", convolve("1a", hidden).relu())).relu()
    shortcut = F.conv2d(hidden, weights["shortcut"].flatten(0, 1), stride=2, groups=replicas)
    hidden = (shortcut + convolve("2b", convolve("2a", hidden, 2).relu())).relu()
    hidden = (hidden + convolve("3b", convolve("3a", hidden).relu())).relu()
    return linear(weights, "head", hidden.mean((2, 3)).view(-1, replicas, 32).transpose(0, 1))


def fashion_mnist(directory: Path, split: str) -> Samples:
    """Return the split "train" or "t10k", with pixels as bytes."""

    def read(kind: str, header_bytes: int) -> Tensor:
        content = gzip.decompress((directory / f"{split}-{kind}-ubyte.gz").read_bytes())
        return torch.frombuffer(bytearray(content), dtype=torch.uint8, offset=header_bytes)

    return Samples(read("images-idx3", 16).view(-1, 28, 28), read("labels-idx1", 8).long())


def image_data(directory: Path) -> tuple[Samples, Samples]:
    """Return Fashion-MNIST at 14 pixels."""

    def halved(split: str) -> Samples:
        pixels, labels = fashion_mnist(directory, split)
        return Samples(torch.cat([F.avg_pool2d(part / 90 - 0.8, 2) for part in pixels.split(1000)]), labels)

    return halved("train"), halved("t10k")


def cosine_decay(progress: float) -> float:
    warmup = 8 / 90
    if progress < warmup:
        return progress / warmup
    return (1 + math.cos(math.pi * (progress - warmup) / (1 - warmup))) / 2


TASKS = {
    "transformer": Task(
        transformer_stages,
        transformer_logits,
        text_data,
        lambda groups: torch.optim.AdamW(groups, betas=(0.9, 0.98), eps=1e-6, weight_decay=0.02, fused=True),
        linear_decay,
        max_norm=1.0,
        global_batch=32,
        first_rate=7e-3,
    ),
    "resnet": Task(
        resnet_stages,
        resnet_logits,
        image_data,
        lambda groups: torch.optim.SGD(groups, momentum=0.875, weight_decay=2**-15, fused=True),
        cosine_decay,
        max_norm=None,
        global_batch=64,
        first_rate=0.05,
    ),
}
