"""A plain multi-layer perceptron: equal layers that are cheap to build, for benches and tests."""

from functools import partial
from typing import override

import torch
from torch import Tensor, nn

from pipeline.models.layered import Block, LayeredModel, Tensors

ACTIVATIONS: dict[str, type[nn.Module]] = {"relu": nn.ReLU, "tanh": nn.Tanh, "gelu": nn.GELU}


class MlpLayer(nn.Module):
    """Linear, then optionally BatchNorm, activation and dropout."""

    def __init__(self, inputs: int, outputs: int, *, activation: str, batchnorm: bool, dropout: float) -> None:
        super().__init__()
        self.linear = nn.Linear(inputs, outputs)
        self.norm = nn.BatchNorm1d(outputs) if batchnorm else nn.Identity()
        self.activation = ACTIVATIONS[activation]()
        self.dropout = nn.Dropout(dropout) if dropout > 0 else nn.Identity()

    @override
    def forward(self, x: Tensor) -> Tensor:  # (batch, ...) is flattened to (batch, inputs)
        y: Tensor = self.dropout(self.activation(self.norm(self.linear(x.flatten(1)))))
        return y


class MlpHead(nn.Module):
    """Linear alone: (batch, inputs) -> scores (batch, outputs)."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        self.linear = nn.Linear(inputs, outputs)

    @override
    def forward(self, x: Tensor) -> Tensor:
        y: Tensor = self.linear(x)
        return y


def mlp(
    name: str = "mlp",
    *,
    inputs: int = 1024,
    width: int = 1024,
    depth: int = 8,
    num_classes: int = 1024,
    activation: str = "relu",
    batchnorm: bool = False,
    dropout: float = 0.0,
) -> LayeredModel:
    """Build an MLP of `depth` linear layers: depth - 1 hidden layers of `width`, and one with `num_classes` outputs.

    >>> [block.name for block in mlp(depth=3).blocks]
    ['layer0', 'layer1', 'head']
    """
    if depth < 2:
        raise ValueError(f"an mlp needs at least 2 layers; got depth {depth}")
    if activation not in ACTIVATIONS:
        raise ValueError(f"unknown activation {activation!r}; choose from {sorted(ACTIVATIONS)}")
    layer = partial(MlpLayer, activation=activation, batchnorm=batchnorm, dropout=dropout)
    sizes = [inputs] + [width] * (depth - 1)
    hidden = [Block(f"layer{i}", f"layer{i}.", partial(layer, sizes[i], sizes[i + 1])) for i in range(depth - 1)]
    head = Block("head", "head.", partial(MlpHead, width, num_classes))
    return LayeredModel(name, (*hidden, head), 0, 0, partial(_sample, inputs))


def _sample(inputs: int, batch: int) -> Tensors:
    return (torch.randn(batch, inputs, generator=torch.Generator().manual_seed(0)),)
