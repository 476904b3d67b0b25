"""ResNets for small images (He et al. 2015, arXiv:1512.03385, section 4.2): three layers of n residual blocks each.

stem 16 | layer1 16 16 .. | layer2 32 32 .. | layer3 64 64 .. | head        channels; layers 2 and 3 halve the image

resnet56                6n + 2 = 56     n = 9  basic blocks, of two convolutions
resnet164-bottleneck    9n + 2 = 164    n = 18 bottlenecks, of three convolutions, which end four times as wide
choco-resnet56          6n + 2 = 56     n = 9  bottlenecks, which ChocoSGD uses from depth 44 on
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from torch import nn
from torchvision.models.resnet import BasicBlock, Bottleneck

from pipeline.models.layered import Block, LayeredModel
from pipeline.zoo.cifar.common import small_image_model
from pipeline.zoo.registry import numbers_of
from pipeline.zoo.resnet import cifar_stem, classifier_head, residual, residual_layers

WIDTHS = (16, 32, 64)
FIRST_CHOCO_BOTTLENECK = 44
CHANNELS_PER_GROUP = 8


def basic(name: str, **options: Any) -> LayeredModel:
    """Build resnet20, resnet56, ...; `options` go to `layered`."""
    return layered(name, BasicBlock, numbers_of(name)[0] // 6, **options)


def bottleneck(name: str, **options: Any) -> LayeredModel:
    """Build resnet29-bottleneck, resnet164-bottleneck, ...; `options` go to `layered`."""
    return layered(name, Bottleneck, numbers_of(name)[0] // 9, **options)


def choco(name: str, **options: Any) -> LayeredModel:
    """Build choco-resnet20, choco-resnet56, ...; `options` go to `layered`."""
    size = numbers_of(name)[0]
    return layered(name, BasicBlock if size < FIRST_CHOCO_BOTTLENECK else Bottleneck, size // 6, **options)


def layered(
    name: str,
    kind: type[BasicBlock] | type[Bottleneck],
    count: int,
    *,
    num_classes: int = 10,
    norm: str = "batch",
    **images: Any,
) -> LayeredModel:
    """Three layers of `count` blocks: images (batch, 3, side, side) -> scores (batch, num_classes).

    norm: "batch" or "group"; images: the options of `small_image_model`.
    """
    if norm not in NORMS:
        raise ValueError(f"unknown norm {norm!r}; choose from {sorted(NORMS)}")
    widths = [width * kind.expansion for width in WIDTHS]
    blocks = [
        Block("stem", "", partial(cifar_stem, WIDTHS[0], NORMS[norm])),
        *residual_layers(partial(residual, kind, norm=NORMS[norm]), (count,) * 3, widths, channels=WIDTHS[0]),
        Block("head", "", partial(classifier_head, widths[-1], num_classes)),
    ]
    return small_image_model(name, blocks, **images)


def _group_norm(channels: int) -> nn.Module:
    """Build a GroupNorm (Wu and He 2018, arXiv:1803.08494), which is independent of the other samples in a batch."""
    return nn.GroupNorm(channels // CHANNELS_PER_GROUP, channels)


NORMS: dict[str, Callable[[int], nn.Module]] = {"batch": nn.BatchNorm2d, "group": _group_norm}
