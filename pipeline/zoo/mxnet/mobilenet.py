"""MXNet's `mobilenet` (Howard et al. 2017, arXiv:1704.04861), made of depthwise separable convolutions.

    conv_1 | conv_2_dw 3x3, conv_2 1x1 | conv_3_dw, conv_3 | ... | conv_14_dw, conv_14 | fc

Also `mobilenetv2` (Sandler et al. 2018, arXiv:1801.04381), which is built from torchvision's blocks and loads its
weights.
"""

from collections.abc import Callable
from functools import partial

from torch import nn
from torchvision.models.mobilenetv2 import InvertedResidual
from torchvision.ops import Conv2dNormActivation

from pipeline.models.layered import Block, LayeredModel
from pipeline.zoo.mxnet.initializers import network
from pipeline.zoo.mxnet.resnet import random_images
from pipeline.zoo.resnet import sequence

EPS = 1e-3
FIRST = 32  # output channels of the stem
PAIRS = (  # output channels and stride of each depthwise separable convolution
    (64, 1), (128, 2), (128, 1), (256, 2), (256, 1), (512, 2), *[(512, 1)] * 5, (1024, 2), (1024, 1),
)  # fmt: skip

UNITS = (  # MobileNet v2: expansion factor, output channels, repeats, stride of the first repeat
    (1, 16, 1, 1), (6, 24, 2, 2), (6, 32, 3, 2), (6, 64, 4, 2), (6, 96, 3, 1), (6, 160, 3, 2), (6, 320, 1, 1),
)  # fmt: skip
LAST = 1280  # input channels of MobileNet v2's classifier


def mobilenet(
    name: str, *, num_classes: int = 1000, image_size: int | None = None, channels: int = 3, stem: str = ""
) -> LayeredModel:
    """Build MobileNet v1: images (batch, channels, side, side) -> scores (batch, num_classes)."""
    inputs = FIRST
    blocks = [Block("conv_1", "", partial(_stem, channels))]
    for number, (outputs, stride) in enumerate(PAIRS, start=2):
        blocks.append(Block(f"conv_{number}", "", partial(_separable, number, inputs, outputs, stride)))
        inputs = outputs
    blocks.append(Block("head", "", partial(_head, inputs, num_classes)))
    return network(name, blocks, sample=partial(random_images, channels, image_size or 224))


def mobilenet_v2(
    name: str, *, num_classes: int = 1000, image_size: int | None = None, channels: int = 3, stem: str = ""
) -> LayeredModel:
    """Build MobileNet v2: images (batch, channels, side, side) -> scores (batch, num_classes)."""
    clipped = partial(Conv2dNormActivation, activation_layer=nn.ReLU6)
    inputs = FIRST
    builds: list[Callable[[], nn.Module]] = [partial(clipped, channels, FIRST, stride=2)]
    for expansion, outputs, count, stride in UNITS:
        for number in range(count):
            builds.append(partial(InvertedResidual, inputs, outputs, 1 if number else stride, expansion))
            inputs = outputs
    builds.append(partial(clipped, inputs, LAST, kernel_size=1))
    blocks = [Block(f"features.{number}", f"features.{number}.", build) for number, build in enumerate(builds)]
    blocks.append(Block("head", "classifier.", partial(_head, LAST, num_classes, name="1")))
    return network(name, blocks, sample=partial(random_images, channels, image_size or 224))


def _normalised(name: str, convolution: nn.Conv2d) -> dict[str, nn.Module]:
    """Return the convolution, a BatchNorm whose scale is frozen at 1, and a ReLU."""
    norm = nn.BatchNorm2d(convolution.out_channels, eps=EPS)
    norm.weight.requires_grad_(False)
    return {f"{name}_conv2d": convolution, f"{name}_batchnorm": norm, f"{name}_relu": nn.ReLU(inplace=True)}


def _stem(channels: int) -> nn.Module:
    return sequence(**_normalised("conv_1", nn.Conv2d(channels, FIRST, 3, stride=2, padding=1, bias=False)))


def _separable(number: int, inputs: int, outputs: int, stride: int) -> nn.Module:
    depthwise = nn.Conv2d(inputs, inputs, 3, stride=stride, padding=1, groups=inputs, bias=False)
    pointwise = nn.Conv2d(inputs, outputs, 1, bias=False)
    return sequence(**_normalised(f"conv_{number}_dw", depthwise), **_normalised(f"conv_{number}", pointwise))


def _head(width: int, num_classes: int, name: str = "fc") -> nn.Module:
    last = {name: nn.Linear(width, num_classes)}
    return sequence(global_pool=nn.AdaptiveAvgPool2d((1, 1)), flatten=nn.Flatten(1), **last)
