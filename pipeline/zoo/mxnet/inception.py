"""MXNet's Inception networks.

googlenet       Szegedy et al. 2014, arXiv:1409.4842; no normalisation, MXNet's parameter names
inception-v3    Szegedy et al. 2015, arXiv:1512.00567; built from torchvision's blocks, and loads its weights
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import override

import torch
from torch import Tensor, nn
from torchvision.models.inception import BasicConv2d, InceptionA, InceptionB, InceptionC, InceptionD, InceptionE

from pipeline.models.layered import Block, LayeredModel
from pipeline.zoo.mxnet.initializers import network
from pipeline.zoo.mxnet.resnet import random_images
from pipeline.zoo.resnet import sequence

POOL = partial(nn.MaxPool2d, 3, stride=2)  # rounds down, as MXNet's does
SMALLEST_SIDE = 61  # pixels; with floor rounding, smaller images vanish before googlenet's last pooling
INCEPTIONS: Mapping[str, tuple[int, ...]] = {  # channels: 1x1, 3x3 reduce, 3x3, 5x5 reduce, 5x5, pool projection
    "in3a": (64, 96, 128, 16, 32, 32),
    "in3b": (128, 128, 192, 32, 96, 64),
    "in4a": (192, 96, 208, 16, 48, 64),
    "in4b": (160, 112, 224, 24, 64, 64),
    "in4c": (128, 128, 256, 24, 64, 64),
    "in4d": (112, 144, 288, 32, 64, 64),
    "in4e": (256, 160, 320, 32, 128, 128),
    "in5a": (256, 160, 320, 32, 128, 128),
    "in5b": (384, 192, 384, 48, 128, 128),
}
POOLED_FIRST = ("in3a", "in4a", "in5a")


def googlenet(
    name: str, *, num_classes: int = 1000, image_size: int | None = None, channels: int = 3, stem: str = ""
) -> LayeredModel:
    """Build GoogLeNet: images (batch, channels, side, side) -> scores (batch, num_classes).

    For images that are too small for MXNet's network, max pooling rounds up.
    """
    inputs = 192
    blocks = [Block("stem", "", partial(_googlenet_stem, channels))]
    for unit, widths in INCEPTIONS.items():
        build = partial(InceptionUnit, inputs, widths, pools=unit in POOLED_FIRST)
        blocks.append(Block(unit, f"conv_{unit}_", build))
        inputs = widths[0] + widths[2] + widths[4] + widths[5]
    head = Block("head", "", partial(_head, "fullyconnected0", inputs, num_classes))
    side = image_size or 224
    model = network(name, [*blocks, head], sample=partial(random_images, channels, side))
    return model if side >= SMALLEST_SIDE else with_ceil_pooling(model)


def with_ceil_pooling(model: LayeredModel) -> LayeredModel:
    """Return the same model with max pooling that rounds its output size up."""
    blocks = (replace(block, build=partial(_build_with_ceil_pooling, block.build)) for block in model.blocks)
    return replace(model, blocks=tuple(blocks))


def _build_with_ceil_pooling(build: Callable[[], nn.Module]) -> nn.Module:
    module = build()
    for part in module.modules():
        if isinstance(part, nn.MaxPool2d):
            part.ceil_mode = True
    return module


class InceptionUnit(nn.Module):
    """Inception module: four branches, concatenated along the channels. With `pools`, it first halves the image."""

    def __init__(self, inputs: int, widths: tuple[int, ...], *, pools: bool) -> None:
        super().__init__()
        one, three_reduce, three, five_reduce, five, projected = widths
        self.pool = POOL() if pools else nn.Identity()
        self.around = nn.MaxPool2d(3, stride=1, padding=1)
        for branch, module in (
            ("1x1", nn.Conv2d(inputs, one, 1)),
            ("3x3_reduce", nn.Conv2d(inputs, three_reduce, 1)),
            ("3x3", nn.Conv2d(three_reduce, three, 3, padding=1)),
            ("5x5_reduce", nn.Conv2d(inputs, five_reduce, 1)),
            ("5x5", nn.Conv2d(five_reduce, five, 5, padding=2)),
            ("proj", nn.Conv2d(inputs, projected, 1)),
        ):
            self.add_module(branch, module)

    @override
    def forward(self, x: Tensor) -> Tensor:
        x = self.pool(x)
        branches = (
            self._branch(x, "1x1"),
            self._branch(x, "3x3_reduce", "3x3"),
            self._branch(x, "5x5_reduce", "5x5"),
            self._branch(self.around(x), "proj"),
        )
        return torch.cat(branches, 1)

    def _branch(self, x: Tensor, *names: str) -> Tensor:
        for name in names:
            x = torch.relu_(self.get_submodule(name)(x))
        return x


def _googlenet_stem(channels: int) -> nn.Module:
    return sequence(
        conv_conv1=nn.Conv2d(channels, 64, 7, stride=2, padding=3),
        relu_conv1=nn.ReLU(inplace=True),
        pool1=POOL(),
        conv_conv2=nn.Conv2d(64, 64, 1),
        relu_conv2=nn.ReLU(inplace=True),
        conv_conv3=nn.Conv2d(64, 192, 3, padding=1),
        relu_conv3=nn.ReLU(inplace=True),
    )


def _head(name: str, width: int, num_classes: int) -> nn.Module:
    last = {name: nn.Linear(width, num_classes)}
    return sequence(avgpool=nn.AdaptiveAvgPool2d((1, 1)), flatten=nn.Flatten(1), **last)


def inception_v3(
    name: str, *, num_classes: int = 1000, image_size: int | None = None, channels: int = 3, stem: str = ""
) -> LayeredModel:
    """Build Inception-v3, meant for images of 299 pixels; it needs at least 75."""
    mixed: dict[str, Callable[[], nn.Module]] = {
        "Mixed_5b": partial(InceptionA, 192, pool_features=32),
        "Mixed_5c": partial(InceptionA, 256, pool_features=64),
        "Mixed_5d": partial(InceptionA, 288, pool_features=64),
        "Mixed_6a": partial(InceptionB, 288),
        "Mixed_6b": partial(InceptionC, 768, channels_7x7=128),
        "Mixed_6c": partial(InceptionC, 768, channels_7x7=160),
        "Mixed_6d": partial(InceptionC, 768, channels_7x7=160),
        "Mixed_6e": partial(InceptionC, 768, channels_7x7=192),
        "Mixed_7a": partial(InceptionD, 768),
        "Mixed_7b": partial(InceptionE, 1280),
        "Mixed_7c": partial(InceptionE, 2048),
    }
    blocks = [
        Block("stem", "", partial(_inception_v3_stem, channels)),
        *(Block(unit, f"{unit}.", build) for unit, build in mixed.items()),
        Block("head", "", partial(_head, "fc", 2048, num_classes)),
    ]
    return network(name, blocks, sample=partial(random_images, channels, image_size or 299))


def _inception_v3_stem(channels: int) -> nn.Module:
    return sequence(
        Conv2d_1a_3x3=BasicConv2d(channels, 32, kernel_size=3, stride=2),
        Conv2d_2a_3x3=BasicConv2d(32, 32, kernel_size=3),
        Conv2d_2b_3x3=BasicConv2d(32, 64, kernel_size=3, padding=1),
        maxpool1=nn.MaxPool2d(3, stride=2),
        Conv2d_3b_1x1=BasicConv2d(64, 80, kernel_size=1),
        Conv2d_4a_3x3=BasicConv2d(80, 192, kernel_size=3),
        maxpool2=nn.MaxPool2d(3, stride=2),
    )
