"""ResNeXt (Xie et al. 2017, arXiv:1611.05431) for small images: bottlenecks with a grouped middle convolution.

resnext-29-8x64     9n + 2 = 29: n = 3 bottlenecks in each of three layers, which end 256, 512 and 1024 wide;
                    8 groups of 64 channels in the first layer, and of twice as many in the next ones
"""

from functools import partial
from typing import Any

from torch import nn
from torchvision.models.resnet import Bottleneck

from pipeline.models.layered import Block, LayeredModel
from pipeline.zoo.cifar.common import small_image_model
from pipeline.zoo.registry import numbers_of
from pipeline.zoo.resnet import cifar_stem, classifier_head, residual, residual_layers

WIDTHS = (256, 512, 1024)


def resnext(name: str, *, num_classes: int = 10, **images: Any) -> LayeredModel:
    """Build ResNeXt: (batch, 3, side, side) -> (batch, num_classes); `images` goes to `small_image_model`."""
    depth, cardinality, group_width = numbers_of(name)
    build = partial(residual, Bottleneck, groups=cardinality, base_width=group_width)
    blocks = [
        Block("stem", "", cifar_stem),
        *residual_layers(build, (depth // 9,) * 3, WIDTHS, channels=64),
        Block("head", "", partial(_head, num_classes)),
    ]
    return small_image_model(name, blocks, **images)


def _head(num_classes: int) -> nn.Module:
    head = classifier_head(WIDTHS[-1], num_classes)
    nn.init.kaiming_normal_(head.get_parameter("fc.weight"))
    nn.init.zeros_(head.get_parameter("fc.bias"))
    return head
