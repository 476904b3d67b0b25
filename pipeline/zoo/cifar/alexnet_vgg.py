"""AlexNet (Krizhevsky et al. 2012) and VGG (Simonyan and Zisserman 2014, arXiv:1409.1556) for small images.

Each has one linear layer where the original has three.

    features.0 conv, .1 relu | features.2 conv, .3 relu, .4 pool | ... | classifier

A block is a convolution and the layers up to the next one. Names match torchvision's `features`, so they load with
`strict=True` into torchvision.models.vgg16, and back. Pooling rounds up, so that no image is too small.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

from torch import nn

from pipeline.models.layered import Block, LayeredModel
from pipeline.zoo.cifar.common import small_image_model
from pipeline.zoo.registry import numbers_of
from pipeline.zoo.resnet import initialise, sequence

MakeLayer = Callable[[], nn.Module]

RELU = partial(nn.ReLU, inplace=True)
POOL = partial(nn.MaxPool2d, kernel_size=2, stride=2, ceil_mode=True)
VGG_WIDTHS = (64, 128, 256, 512, 512)
# convolutions before each pooling
VGG_COUNTS = {11: (1, 1, 2, 2, 2), 13: (2, 2, 2, 2, 2), 16: (2, 2, 3, 3, 3), 19: (2, 2, 4, 4, 4)}


def alexnet(name: str, *, num_classes: int = 10, **images: Any) -> LayeredModel:
    """Build AlexNet: (batch, 3, side, side) -> (batch, num_classes); `images` goes to `small_image_model`."""
    features: list[list[MakeLayer]] = [
        [partial(nn.Conv2d, 3, 64, kernel_size=11, stride=4, padding=5), RELU, POOL],
        [partial(nn.Conv2d, 64, 192, kernel_size=5, padding=2), RELU, POOL],
        [partial(nn.Conv2d, 192, 384, kernel_size=3, padding=1), RELU],
        [partial(nn.Conv2d, 384, 256, kernel_size=3, padding=1), RELU],
        [partial(nn.Conv2d, 256, 256, kernel_size=3, padding=1), RELU, POOL],
    ]
    head = Block("head", "", partial(_classifier, 256, num_classes))
    return small_image_model(name, [*_numbered(features), head], **images)


def vgg(name: str, *, num_classes: int = 10, **images: Any) -> LayeredModel:
    """Build vgg11, vgg16_bn, ...; `_bn` adds a BatchNorm after each convolution."""
    return _vgg(name, partial(_vgg_classifier, VGG_WIDTHS[-1], num_classes), **images)


def choco_vgg(name: str, *, num_classes: int = 10, dropout: float = 0.0, **images: Any) -> LayeredModel:
    """Build choco-vgg11, choco-vgg16_bn, ...: VGG with ChocoSGD's three linear layers, and dropout before two."""
    return _vgg(name, partial(_three_layers, VGG_WIDTHS[-1], num_classes, dropout), **images)


def _vgg(name: str, head: MakeLayer, **images: Any) -> LayeredModel:
    features: list[list[MakeLayer]] = []
    channels = 3
    for width, count in zip(VGG_WIDTHS, VGG_COUNTS[numbers_of(name)[0]], strict=True):
        norm = [partial(nn.BatchNorm2d, width)] if name.endswith("_bn") else []
        for _ in range(count):
            features.append([partial(_convolution, channels, width), *norm, RELU])
            channels = width
        features[-1].append(POOL)
    return small_image_model(name, [*_numbered(features), Block("head", "", head)], **images)


def _numbered(features: Iterable[Sequence[MakeLayer]]) -> Iterable[Block]:
    """Yield one block per list of layers, numbering the layers consecutively across blocks."""
    first = 0
    for layers in features:
        yield Block(f"features.{first}", "features.", partial(_built, layers, first))
        first += len(layers)


def _built(layers: Sequence[MakeLayer], first: int) -> nn.Module:
    return sequence(**{str(number): layer() for number, layer in enumerate(layers, start=first)})


def _convolution(channels: int, outputs: int) -> nn.Module:
    convolution = initialise(nn.Conv2d(channels, outputs, kernel_size=3, padding=1))
    nn.init.zeros_(convolution.get_parameter("bias"))
    return convolution


def _classifier(channels: int, num_classes: int) -> nn.Module:
    return sequence(
        avgpool=nn.AdaptiveAvgPool2d((1, 1)), flatten=nn.Flatten(1), classifier=nn.Linear(channels, num_classes)
    )


def _vgg_classifier(channels: int, num_classes: int) -> nn.Module:
    head = _classifier(channels, num_classes)
    nn.init.normal_(head.get_parameter("classifier.weight"), std=0.01)
    nn.init.zeros_(head.get_parameter("classifier.bias"))
    return head


def _three_layers(width: int, num_classes: int, dropout: float) -> nn.Module:
    drop = partial(nn.Dropout, dropout) if dropout > 0 else nn.Identity
    return sequence(
        avgpool=nn.AdaptiveAvgPool2d((1, 1)),
        flatten=nn.Flatten(1),
        classifier=sequence(
            drop1=drop(),
            fc1=nn.Linear(width, width),
            relu1=nn.ReLU(inplace=True),
            drop2=drop(),
            fc2=nn.Linear(width, width),
            relu2=nn.ReLU(inplace=True),
            fc3=nn.Linear(width, num_classes),
        ),
    )
