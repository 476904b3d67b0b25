"""MXNet's `resnet-v1` and `resnext`: post-activation residual units (He et al. 2015; Xie et al. 2017).

x ── conv1 bn1 relu ─ conv2 bn2 relu ─ conv3 bn3 ── + ─ relu ──►
└── conv 1x1, norm, in the first unit of a stage ──►│

resnet-v1    a bottleneck has 1/4 of the output channels, and the stride in its first convolution
resnext      1/2 of the output channels in 32 groups, stride in the second; the input is normalised as in `resnet`

Depths and widths are those of `resnet`, but a resnext has the CIFAR widths for images of up to 32 pixels, not 28.
"""

from functools import partial
from typing import override

import torch
from torch import Tensor, nn

from pipeline.models.layered import Block, LayeredModel
from pipeline.zoo.mxnet.initializers import network
from pipeline.zoo.mxnet.resnet import (
    IMAGENET,
    SMALL,
    SMALL_STEM,
    batch_norm,
    head_layers,
    layout_of,
    normalising_stem,
    random_images,
    residual_stages,
    stem_layers,
    unit_convolutions,
)
from pipeline.zoo.registry import numbers_of
from pipeline.zoo.resnet import sequence

GROUPS = 32


def resnet_v1(
    name: str, *, num_classes: int = 1000, image_size: int | None = None, channels: int = 3, stem: str = ""
) -> LayeredModel:
    """Build mxnet-resnet50-v1 and other depths; the arguments are those of `mxnet.resnet.resnet`."""
    depth = numbers_of(name)[0]
    side = image_size or (224 if depth in IMAGENET else SMALL)
    layout = layout_of(depth, side)
    widths = layout.widths
    unit = partial(PostActivationUnit, narrows=4 if layout.bottleneck else 1, shortcut=("conv1sc", "sc"))
    blocks = [
        Block("stem", "", partial(_plain_stem, channels, widths[0], shrinks=side > SMALL_STEM)),
        *residual_stages(layout, unit),
        Block("head", "", partial(_head, widths[-1], num_classes)),
    ]
    return network(name, blocks, sample=partial(random_images, channels, side))


def resnext(
    name: str, *, num_classes: int = 1000, image_size: int | None = None, channels: int = 3, stem: str = ""
) -> LayeredModel:
    """Build mxnet-resnext50 and other depths; the arguments are those of `mxnet.resnet.resnet`."""
    depth = numbers_of(name)[0]
    side = image_size or (224 if depth in IMAGENET else SMALL)
    layout = layout_of(depth, SMALL if side <= SMALL_STEM else side)
    widths = layout.widths
    narrows = 2 if layout.bottleneck else 1
    unit = partial(
        PostActivationUnit, narrows=narrows, groups=GROUPS if layout.bottleneck else 1, shortcut=("sc", "sc_bn")
    )
    blocks = [
        Block("stem", "", partial(normalising_stem, channels, widths[0], shrinks=side > SMALL_STEM)),
        *residual_stages(layout, unit),
        Block("head", "", partial(_head, widths[-1], num_classes)),
    ]
    return network(name, blocks, sample=partial(random_images, channels, side))


class PostActivationUnit(nn.Module):
    """Residual unit: (batch, inputs, height, width) -> (batch, outputs, height / stride, width / stride).

    Args:
        narrows: the factor by which the bottleneck reduces the channels; 1 for a basic unit.
        groups: the number of groups in the middle convolution; with several, that convolution has the stride.
        shortcut: the names of the projection's convolution and norm.
    """

    def __init__(
        self,
        inputs: int,
        outputs: int,
        stride: int,
        *,
        projects: bool,
        narrows: int,
        shortcut: tuple[str, str],
        groups: int = 1,
    ) -> None:
        super().__init__()
        convolutions = unit_convolutions(
            inputs, outputs, stride, narrows=narrows, groups=groups, strides_first=groups == 1
        )
        self._count = len(convolutions)
        for number, convolution in enumerate(convolutions, start=1):
            self.add_module(f"conv{number}", convolution)
            self.add_module(f"bn{number}", batch_norm(convolution.out_channels))
        self._shortcut = shortcut if projects else ()
        if projects:
            self.add_module(shortcut[0], nn.Conv2d(inputs, outputs, 1, stride=stride, bias=False))
            self.add_module(shortcut[1], batch_norm(outputs))

    @override
    def forward(self, x: Tensor) -> Tensor:
        y = x
        for number in range(1, self._count + 1):
            y = self.get_submodule(f"bn{number}")(self.get_submodule(f"conv{number}")(y))
            if number < self._count:
                y = torch.relu_(y)
        for name in self._shortcut:
            x = self.get_submodule(name)(x)
        return torch.relu_(y + x)


def _plain_stem(channels: int, width: int, *, shrinks: bool) -> nn.Module:
    return sequence(
        **{**stem_layers(channels, width, shrinks=shrinks), **({} if shrinks else {"bn0": batch_norm(width)})}
    )


def _head(width: int, num_classes: int) -> nn.Module:
    return sequence(**head_layers(width, num_classes))
