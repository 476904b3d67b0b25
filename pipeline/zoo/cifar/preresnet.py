"""Pre-activation ResNets (He et al. 2016, arXiv:1603.05027) for small images.

x -> norm, relu, conv -> norm, relu, conv -> + x
                                             + conv 1x1 of x     where the size changes

preresnet110               6n + 2 = 110    n = 18 blocks of two convolutions in each of three layers, 16 to 64 wide
preresnet164-bottleneck    9n + 2 = 164    n = 18 bottleneck blocks of three convolutions, 64 to 256 wide
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, override

from torch import Tensor, nn
from torchvision.models.resnet import conv1x1, conv3x3

from pipeline.models.layered import Block, LayeredModel
from pipeline.zoo.cifar.common import convolution, preactivation_head, small_image_model
from pipeline.zoo.registry import numbers_of
from pipeline.zoo.resnet import initialise, residual_layers, sequence

WIDTHS = (16, 32, 64)
EXPANSION = 4  # a bottleneck's output channels over its inner channels


def basic(name: str, **options: Any) -> LayeredModel:
    """Build preresnet20, preresnet110, ...: images (batch, 3, side, side) -> scores (batch, num_classes)."""
    return _layered(name, _basic_block, numbers_of(name)[0] // 6, WIDTHS, **options)


def bottleneck(name: str, **options: Any) -> LayeredModel:
    """Build preresnet29-bottleneck, preresnet164-bottleneck, ..."""
    return _layered(
        name, _bottleneck_block, numbers_of(name)[0] // 9, [width * EXPANSION for width in WIDTHS], **options
    )


def _layered(
    name: str,
    build: Callable[[int, int, int], nn.Module],
    count: int,
    widths: Sequence[int],
    *,
    num_classes: int = 10,
    **images: Any,
) -> LayeredModel:
    blocks = [
        Block("stem", "", partial(convolution, WIDTHS[0])),
        *residual_layers(build, (count,) * 3, widths, channels=WIDTHS[0]),
        Block("head", "", partial(preactivation_head, widths[-1], num_classes)),
    ]
    return small_image_model(name, blocks, **images)


class PreActivated(nn.Module):
    """(batch, channels, height, width) -> (batch, outputs, height / stride, width / stride)."""

    def __init__(self, *convolutions: nn.Conv2d, stride: int) -> None:
        super().__init__()
        channels = convolutions[0].in_channels
        outputs = convolutions[-1].out_channels
        self.branch = nn.Sequential(
            *(
                sequence(norm=nn.BatchNorm2d(conv.in_channels), relu=nn.ReLU(inplace=True), conv=conv)
                for conv in convolutions
            )
        )
        changes = channels != outputs or stride != 1
        self.shortcut = conv1x1(channels, outputs, stride) if changes else nn.Identity()
        initialise(self)

    @override
    def forward(self, x: Tensor) -> Tensor:
        y: Tensor = self.branch(x) + self.shortcut(x)
        return y


def _basic_block(channels: int, outputs: int, stride: int) -> nn.Module:
    return PreActivated(conv3x3(channels, outputs, stride), conv3x3(outputs, outputs), stride=stride)


def _bottleneck_block(channels: int, outputs: int, stride: int) -> nn.Module:
    planes = outputs // EXPANSION
    narrow = (conv1x1(channels, planes), conv3x3(planes, planes, stride), conv1x1(planes, outputs))
    return PreActivated(*narrow, stride=stride)
