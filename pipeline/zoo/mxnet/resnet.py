"""MXNet's `resnet`: pre-activated residual units (He et al. 2016, arXiv:1603.05027), with MXNet's names.

bn_data, conv0 [bn0, relu0, pool0]  |  stage1_unit1  stage1_unit2  ...  |  bn1, relu1, pool1, fc1

unit    x ── bn1 relu ─┬─ conv1 ─ bn2 relu ─ conv2 ─ bn3 relu ─ conv3 ── + ──►
        │              └─ sc ───────────────────────────────────────────►│         in the first unit of a stage
        └───────────────────────────────────────────────────────────────►│         in all others

The input passes through a BatchNorm whose scale is frozen at 1. Images of up to 32 pixels get a stem without
downsampling, and images of up to 28 pixels get the narrow units of the paper's CIFAR networks.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import NamedTuple, override

import torch
from torch import Tensor, nn

from pipeline.errors import UserError
from pipeline.models.layered import Block, LayeredModel, Tensors
from pipeline.zoo.mxnet.initializers import network
from pipeline.zoo.registry import numbers_of
from pipeline.zoo.resnet import sequence

EPS = 2e-5
IMAGENET = {
    18: (2, 2, 2, 2),
    34: (3, 4, 6, 3),
    50: (3, 4, 6, 3),
    101: (3, 4, 23, 3),
    152: (3, 8, 36, 3),
    200: (3, 24, 36, 3),
    269: (3, 30, 48, 8),
}
# Largest image sides, in pixels, that get narrow units and a stem without downsampling.
SMALL = 28
SMALL_STEM = 32
# Depths from which units are bottlenecks, for large and for small images.
DEEP = 50
DEEP_SMALL = 164


class UnitLayout(NamedTuple):
    """How many units each stage has, how wide the stem and the stages are, and whether units have a bottleneck."""

    units: tuple[int, ...]
    widths: tuple[int, ...]
    bottleneck: bool


def layout_of(depth: int, side: int) -> UnitLayout:
    """Return the layout of a network with `depth` layers for images of `side` pixels.

    >>> layout_of(110, 28)
    UnitLayout(units=(18, 18, 18), widths=(16, 16, 32, 64), bottleneck=False)

    Raises:
        UserError: there is no network of this depth for this image size.
    """
    if side > SMALL:
        if depth not in IMAGENET:
            known = ", ".join(map(str, IMAGENET))
            raise UserError(f"unsupported resnet depth {depth} for {side}x{side} images: expected {known}; try 50")
        deep = depth >= DEEP
        return UnitLayout(IMAGENET[depth], (64, 256, 512, 1024, 2048) if deep else (64, 64, 128, 256, 512), deep)
    deep = depth >= DEEP_SMALL
    step = 9 if deep else 6
    if depth <= 2 or (depth - 2) % step:
        raise UserError(
            f"unsupported resnet depth {depth} for {side}x{side} images: expected 6n + 2, or 9n + 2 for 164 or more "
            "layers; try 20, 110 or 164"
        )
    return UnitLayout(((depth - 2) // step,) * 3, (16, 64, 128, 256) if deep else (16, 16, 32, 64), deep)


def resnet(
    name: str, *, num_classes: int = 1000, image_size: int | None = None, channels: int = 3, stem: str = ""
) -> LayeredModel:
    """Build mxnet-resnet50, mxnet-resnet110, ...: images (batch, channels, side, side) -> scores (batch, num_classes).

    Args:
        image_size: determines the architecture; default 224, or 28 for depths that exist only for small images.
        stem: ignored; the stem follows from the image size.
    """
    depth = numbers_of(name)[0]
    side = image_size or (224 if depth in IMAGENET else SMALL)
    layout = layout_of(depth, side)
    blocks = [
        Block("stem", "", partial(normalising_stem, channels, layout.widths[0], shrinks=side > SMALL_STEM)),
        *residual_stages(layout, partial(ResidualUnit, bottleneck=layout.bottleneck)),
        Block("head", "", partial(_head, layout.widths[-1], num_classes)),
    ]
    return network(name, blocks, sample=partial(random_images, channels, side))


def random_images(channels: int, side: int, batch: int) -> Tensors:
    """Return random images (batch, channels, side, side), the same at every call."""
    return (torch.randn(batch, channels, side, side, generator=torch.Generator().manual_seed(0)),)


def batch_norm(channels: int) -> nn.BatchNorm2d:
    return nn.BatchNorm2d(channels, eps=EPS)  # torch's momentum of 0.1 equals MXNet's momentum of 0.9


def residual_stages(layout: UnitLayout, build: Callable[..., nn.Module]) -> Iterator[Block]:
    """Yield a block per residual unit, built by `build(inputs, outputs, stride, projects=first in its stage)`."""
    inputs = layout.widths[0]
    for stage, (count, outputs) in enumerate(zip(layout.units, layout.widths[1:], strict=True), start=1):
        for unit in range(1, count + 1):
            name = f"stage{stage}_unit{unit}"
            first = unit == 1
            stride = 2 if first and stage > 1 else 1
            yield Block(name, f"{name}_", partial(build, inputs, outputs, stride, projects=first))
            inputs = outputs


class ResidualUnit(nn.Module):
    """(batch, inputs, height, width) -> (batch, outputs, height / stride, width / stride)."""

    def __init__(self, inputs: int, outputs: int, stride: int, *, bottleneck: bool, projects: bool) -> None:
        super().__init__()
        convolutions = unit_convolutions(inputs, outputs, stride, narrows=4 if bottleneck else 1)
        self._count = len(convolutions)
        for number, convolution in enumerate(convolutions, start=1):
            self.add_module(f"bn{number}", batch_norm(convolution.in_channels))
            self.add_module(f"conv{number}", convolution)
        self.sc = nn.Conv2d(inputs, outputs, 1, stride=stride, bias=False) if projects else None

    @override
    def forward(self, x: Tensor) -> Tensor:
        shortcut = x
        y = x
        for number in range(1, self._count + 1):
            y = torch.relu_(self.get_submodule(f"bn{number}")(y))
            if number == 1 and self.sc is not None:
                shortcut = self.sc(y)
            y = self.get_submodule(f"conv{number}")(y)
        return y + shortcut


def unit_convolutions(
    inputs: int, outputs: int, stride: int, *, narrows: int, groups: int = 1, strides_first: bool = False
) -> Sequence[nn.Conv2d]:
    """Return a basic unit's convolutions if `narrows` is 1, else a bottleneck's, whose first or second one strides."""
    if narrows == 1:
        return (
            nn.Conv2d(inputs, outputs, 3, stride=stride, padding=1, bias=False),
            nn.Conv2d(outputs, outputs, 3, padding=1, bias=False),
        )
    narrow = outputs // narrows
    first, second = (stride, 1) if strides_first else (1, stride)
    return (
        nn.Conv2d(inputs, narrow, 1, stride=first, bias=False),
        nn.Conv2d(narrow, narrow, 3, stride=second, padding=1, groups=groups, bias=False),
        nn.Conv2d(narrow, outputs, 1, bias=False),
    )


def normalising_stem(channels: int, width: int, *, shrinks: bool) -> nn.Module:
    return sequence(bn_data=input_batch_norm(channels), **stem_layers(channels, width, shrinks=shrinks))


def input_batch_norm(channels: int) -> nn.BatchNorm2d:
    norm = batch_norm(channels)
    norm.weight.requires_grad_(False)
    return norm


def stem_layers(channels: int, width: int, *, shrinks: bool) -> dict[str, nn.Module]:
    """Return the stem's layers by name: a 3x3 convolution, or with `shrinks` a strided 7x7 one and max pooling."""
    if not shrinks:
        return {"conv0": nn.Conv2d(channels, width, 3, padding=1, bias=False)}
    return {
        "conv0": nn.Conv2d(channels, width, 7, stride=2, padding=3, bias=False),
        "bn0": batch_norm(width),
        "relu0": nn.ReLU(inplace=True),
        "pool0": nn.MaxPool2d(3, stride=2, padding=1),
    }


def _head(width: int, num_classes: int) -> nn.Module:
    return sequence(bn1=batch_norm(width), relu1=nn.ReLU(inplace=True), **head_layers(width, num_classes))


def head_layers(width: int, num_classes: int) -> dict[str, nn.Module]:
    """Return the classifier's layers by name: (batch, width, ...) -> scores (batch, num_classes)."""
    return {"pool1": nn.AdaptiveAvgPool2d((1, 1)), "flatten": nn.Flatten(1), "fc1": nn.Linear(width, num_classes)}
