"""ResNet-18/34/50/101/152 (He et al. 2015, arXiv:1512.03385) as a list of torchvision's own residual blocks.

    ImageNet stem:  conv 7x7 stride 2, bn, relu, maxpool     CIFAR stem:  conv 3x3, bn, relu
    body:           layer1.0 .. layer4.n                     head:        average pool, flatten, fc

Names are torchvision's: the gathered weights load `strict=True` into torchvision.models.resnet50, and back.
The in-place ReLUs of torchvision's blocks write to outputs of their own batch norms only, never to a block's
input, which may be a tensor still on its way to another stage or one kept for recomputation.
"""

from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import nn
from torchvision.models.resnet import BasicBlock, Bottleneck, conv1x1, conv3x3

from pipeline.models.layered import Block, LayeredModel, Tensors


@dataclass(frozen=True)
class ResNetLayout:
    """The type of residual block, their number in each of the four layers, and SDPipe's partition into four stages."""

    kind: type[BasicBlock] | type[Bottleneck]
    layers: tuple[int, int, int, int]
    reference_cut: tuple[int, int, int, int]


SHAPES = {
    "resnet18": ResNetLayout(BasicBlock, (2, 2, 2, 2), (2, 2, 2, 2)),
    "resnet34": ResNetLayout(BasicBlock, (3, 4, 6, 3), (4, 4, 4, 4)),
    "resnet50": ResNetLayout(Bottleneck, (3, 4, 6, 3), (4, 4, 4, 4)),
    "resnet101": ResNetLayout(Bottleneck, (3, 4, 23, 3), (8, 9, 8, 8)),
    "resnet152": ResNetLayout(Bottleneck, (3, 8, 36, 3), (12, 13, 13, 12)),
}
PLANES = (64, 128, 256, 512)


def resnet(
    name: str,
    *,
    num_classes: int = 1000,
    stem: str = "imagenet",
    image_size: int | None = None,
    zero_init_residual: bool = False,
) -> LayeredModel:
    """Build a ResNet: images (batch, 3, side, side) -> scores (batch, num_classes).

    Args:
        stem: "imagenet" or "cifar".
        image_size: the size of the profiling sample only; default 224, or 32 with the CIFAR stem.
        zero_init_residual: initialise each branch's last BatchNorm to zero, so that each block starts as the identity.
    """
    if name not in SHAPES:
        raise ValueError(f"unknown ResNet {name!r}; choose from {sorted(SHAPES)}")
    if stem not in STEMS:
        raise ValueError(f"unknown stem {stem!r}; choose from {sorted(STEMS)}")
    shape = SHAPES[name]
    side = image_size or {"imagenet": 224, "cifar": 32}[stem]
    widths = [planes * shape.kind.expansion for planes in PLANES]
    build = partial(residual, shape.kind, zero_init_residual=zero_init_residual)
    blocks = (
        Block("stem", "", STEMS[stem]),
        *residual_layers(build, shape.layers, widths, channels=64),
        Block("head", "", partial(classifier_head, widths[-1], num_classes)),
    )
    config: dict[str, Any] = {"hidden_act": "relu", "downsample_in_first_stage": False}  # in transformers' terms
    if shape.kind is Bottleneck:
        config["downsample_in_bottleneck"] = False
    return LayeredModel(name, blocks, 1, 1, partial(random_rgb_images, side), shape.reference_cut, config=config)


def residual_layers(
    build: Callable[[int, int, int], nn.Module], counts: Sequence[int], widths: Sequence[int], *, channels: int
) -> list[Block]:
    """Return the blocks layer1.0, layer1.1, ..., each built by `build(in_channels, out_channels, stride)`.

    Args:
        counts: blocks per layer. The first block of every layer but the first has stride 2.
        widths: output channels per layer.
        channels: input channels of the first block.
    """
    blocks = []
    for layer, (count, width) in enumerate(zip(counts, widths, strict=True), start=1):
        for index in range(count):
            name = f"layer{layer}.{index}"
            stride = 2 if layer > 1 and index == 0 else 1
            blocks.append(Block(name, f"{name}.", partial(build, channels, width, stride)))
            channels = width
    return blocks


def residual(
    kind: type[BasicBlock] | type[Bottleneck],
    channels: int,
    outputs: int,
    stride: int,
    *,
    zero_init_residual: bool = False,
    norm: Callable[[int], nn.Module] = nn.BatchNorm2d,
    **shape: Any,
) -> nn.Module:
    """Build a torchvision block, with a projection shortcut if the shape changes; `shape`: groups and base_width."""
    shortcut = None
    if stride != 1 or channels != outputs:
        shortcut = nn.Sequential(conv1x1(channels, outputs, stride), norm(outputs))
    block = initialise(kind(channels, outputs // kind.expansion, stride, shortcut, norm_layer=norm, **shape))
    if zero_init_residual:
        nn.init.zeros_(block.get_parameter("bn3.weight" if kind is Bottleneck else "bn2.weight"))
    return block


def sequence(**layers: nn.Module) -> nn.Sequential:
    """Return an `nn.Sequential` of named layers."""
    return nn.Sequential(OrderedDict(layers))


def _imagenet_stem() -> nn.Module:
    return initialise(
        sequence(
            conv1=nn.Conv2d(3, 64, kernel_size=7, stride=2, padding=3, bias=False),
            bn1=nn.BatchNorm2d(64),
            relu=nn.ReLU(inplace=True),
            maxpool=nn.MaxPool2d(kernel_size=3, stride=2, padding=1),
        )
    )


def cifar_stem(channels: int = 64, norm: Callable[[int], nn.Module] = nn.BatchNorm2d) -> nn.Module:
    """(batch, 3, side, side) -> (batch, channels, side, side)."""
    return initialise(sequence(conv1=conv3x3(3, channels), bn1=norm(channels), relu=nn.ReLU(inplace=True)))


STEMS: dict[str, Callable[[], nn.Module]] = {"imagenet": _imagenet_stem, "cifar": cifar_stem}


def classifier_head(channels: int, num_classes: int) -> nn.Sequential:
    """(batch, channels, height, width) -> scores (batch, num_classes)."""
    return sequence(avgpool=nn.AdaptiveAvgPool2d((1, 1)), flatten=nn.Flatten(1), fc=nn.Linear(channels, num_classes))


def initialise(module: nn.Module) -> nn.Module:
    """Apply torchvision's initialisation: He normal (fan out) for convolutions, 1 and 0 for batch norms."""
    for part in module.modules():
        if isinstance(part, nn.Conv2d):
            nn.init.kaiming_normal_(part.weight, mode="fan_out", nonlinearity="relu")
        elif isinstance(part, nn.BatchNorm2d):
            nn.init.ones_(part.weight)
            nn.init.zeros_(part.bias)
    return module


def random_rgb_images(side: int, batch: int) -> Tensors:
    """Return random images (batch, 3, side, side), the same at every call."""
    return (torch.randn(batch, 3, side, side, generator=torch.Generator().manual_seed(0)),)
