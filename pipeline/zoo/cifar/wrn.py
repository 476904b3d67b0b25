"""Wide ResNets (Zagoruyko and Komodakis 2016, arXiv:1605.07146): few residual blocks, k times as wide as a ResNet's.

wrn-28-10       6n + 4 = 28: n = 4 blocks in each of three layers, 160, 320 and 640 wide: k = 10

x -> norm, relu -> conv, norm, relu, dropout, conv -> + x
                                                      + conv 1x1 of norm, relu     where the size changes
"""

from functools import partial
from typing import Any, override

from torch import Tensor, nn
from torchvision.models.resnet import conv1x1, conv3x3

from pipeline.models.layered import Block, LayeredModel
from pipeline.zoo.cifar.common import convolution, preactivation_head, small_image_model
from pipeline.zoo.registry import numbers_of
from pipeline.zoo.resnet import initialise, residual_layers, sequence

WIDTHS = (16, 32, 64)


class WideBlock(nn.Module):
    """(batch, channels, height, width) -> (batch, outputs, height / stride, width / stride)."""

    def __init__(self, channels: int, outputs: int, stride: int, *, dropout: float) -> None:
        super().__init__()
        self.activate = sequence(norm=nn.BatchNorm2d(channels), relu=nn.ReLU(inplace=True))
        self.branch = sequence(
            conv1=conv3x3(channels, outputs, stride),
            norm=nn.BatchNorm2d(outputs),
            relu=nn.ReLU(inplace=True),
            dropout=nn.Dropout(dropout) if dropout > 0 else nn.Identity(),
            conv2=conv3x3(outputs, outputs),
        )
        self.shortcut = conv1x1(channels, outputs, stride) if channels != outputs or stride != 1 else None
        initialise(self)

    @override
    def forward(self, x: Tensor) -> Tensor:
        activated = self.activate(x)
        y: Tensor = self.branch(activated)
        return y + (x if self.shortcut is None else self.shortcut(activated))


def wide_resnet(name: str, *, num_classes: int = 10, dropout: float = 0.0, **images: Any) -> LayeredModel:
    """Build wrn-28-10, wrn-16-4, ...: images (batch, 3, side, side) -> scores (batch, num_classes).

    `dropout` applies between the convolutions of each block; `images` goes to `small_image_model`.
    """
    depth, widening = numbers_of(name)
    widths = [width * widening for width in WIDTHS]
    blocks = [
        Block("stem", "", partial(convolution, WIDTHS[0])),
        *residual_layers(partial(WideBlock, dropout=dropout), (depth // 6,) * 3, widths, channels=WIDTHS[0]),
        Block("head", "", partial(_head, widths[-1], num_classes)),
    ]
    return small_image_model(name, blocks, **images)


def _head(channels: int, num_classes: int) -> nn.Module:
    head = preactivation_head(channels, num_classes)
    nn.init.zeros_(head.get_parameter("fc.bias"))
    return head
