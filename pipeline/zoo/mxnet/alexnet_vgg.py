"""MXNet's sequential networks `alexnet`, `vgg`, `lenet` and `mlp`, with MXNet's parameter names.

A block is a layer with weights plus the activation and pooling after it. The size of the first linear layer depends on
the image size, so weights fit only one image size.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial

from torch import nn

from pipeline.errors import UserError
from pipeline.models.layered import Block, LayeredModel
from pipeline.zoo.mxnet.initializers import network
from pipeline.zoo.mxnet.resnet import random_images
from pipeline.zoo.registry import numbers_of
from pipeline.zoo.resnet import sequence

MakeLayers = Mapping[str, Callable[[], nn.Module]]  # layer name -> builder, in order
RELU = partial(nn.ReLU, inplace=True)
DROPOUT = partial(nn.Dropout, 0.5)
# convolutions before each pooling
VGG_COUNTS = {11: (1, 1, 2, 2, 2), 13: (2, 2, 2, 2, 2), 16: (2, 2, 3, 3, 3), 19: (2, 2, 4, 4, 4)}
VGG_CHANNELS = (64, 128, 256, 512, 512)


def alexnet(
    name: str, *, num_classes: int = 1000, image_size: int | None = None, channels: int = 3, stem: str = ""
) -> LayeredModel:
    """Build single-GPU AlexNet (Krizhevsky et al. 2012): (batch, channels, side, side) -> (batch, num_classes)."""
    side = image_size or 224
    pool = partial(nn.MaxPool2d, 3, stride=2)
    local = partial(nn.LocalResponseNorm, 5, alpha=1e-4, beta=0.75, k=2.0)
    left = _pooled(_pooled(_pooled((side - 11) // 4 + 1, 3), 3), 3)
    layers: list[MakeLayers] = [
        {"conv1": partial(nn.Conv2d, channels, 96, 11, stride=4), "relu1": RELU, "lrn1": local, "pool1": pool},
        {"conv2": partial(nn.Conv2d, 96, 256, 5, padding=2), "relu2": RELU, "lrn2": local, "pool2": pool},
        {"conv3": partial(nn.Conv2d, 256, 384, 3, padding=1), "relu3": RELU},
        {"conv4": partial(nn.Conv2d, 384, 384, 3, padding=1), "relu4": RELU},
        {"conv5": partial(nn.Conv2d, 384, 256, 3, padding=1), "relu5": RELU, "pool3": pool},
        *_linear(("fc1", "fc2", "fc3"), _flat_size(name, 256, left, side=side), num_classes),
    ]
    return network(name, _blocks(layers), sample=partial(random_images, channels, side), initializer="normal")


def vgg(
    name: str, *, num_classes: int = 1000, image_size: int | None = None, channels: int = 3, stem: str = ""
) -> LayeredModel:
    """Build mxnet-vgg11, 13, 16 or 19 (Simonyan and Zisserman 2014, arXiv:1409.1556)."""
    side = image_size or 224
    layers: list[dict[str, Callable[[], nn.Module]]] = []
    inputs = channels
    for stage, (count, width) in enumerate(zip(VGG_COUNTS[numbers_of(name)[0]], VGG_CHANNELS, strict=True), start=1):
        for number in range(1, count + 1):
            convolution = partial(nn.Conv2d, inputs, width, 3, padding=1)
            layers.append({f"conv{stage}_{number}": convolution, f"relu{stage}_{number}": RELU})
            inputs = width
        layers[-1][f"pool{stage}"] = partial(nn.MaxPool2d, 2)
    linear = _linear(("fc6", "fc7", "fc8"), _flat_size(name, inputs, side // 32, side=side), num_classes)
    blocks = _blocks([*layers, *linear])
    return network(name, blocks, sample=partial(random_images, channels, side), initializer="xavier")


def lenet(
    name: str, *, num_classes: int = 10, image_size: int | None = None, channels: int = 3, stem: str = ""
) -> LayeredModel:
    """Build LeNet (LeCun et al. 1998), for small images."""
    side = image_size or 28
    left = ((side - 4) // 2 - 4) // 2
    pool = partial(nn.MaxPool2d, 2)
    flat = _flat_size(name, 50, left, side=side)
    layers: list[MakeLayers] = [
        {"convolution0": partial(nn.Conv2d, channels, 20, 5), "activation0": nn.Tanh, "pooling0": pool},
        {"convolution1": partial(nn.Conv2d, 20, 50, 5), "activation1": nn.Tanh, "pooling1": pool},
        {"flatten0": nn.Flatten, "fullyconnected0": partial(nn.Linear, flat, 500), "activation2": nn.Tanh},
        {"fullyconnected1": partial(nn.Linear, 500, num_classes)},
    ]
    return network(name, _blocks(layers), sample=partial(random_images, channels, side))


def mlp(
    name: str, *, num_classes: int = 10, image_size: int | None = None, channels: int = 3, stem: str = ""
) -> LayeredModel:
    """Build an MLP with hidden layers of 128 and 64 units."""
    side = image_size or 28
    layers: list[MakeLayers] = [
        {"flatten0": nn.Flatten, "fc1": partial(nn.Linear, channels * side * side, 128), "relu1": RELU},
        {"fc2": partial(nn.Linear, 128, 64), "relu2": RELU},
        {"fc3": partial(nn.Linear, 64, num_classes)},
    ]
    return network(name, _blocks(layers), sample=partial(random_images, channels, side))


def _pooled(side: int, kernel: int) -> int:
    """Return the side of a feature map after pooling with stride 2."""
    return (side - kernel) // 2 + 1


def _flat_size(name: str, channels: int, left: int, *, side: int) -> int:
    """Return the number of elements in a feature map of side `left`.

    Raises:
        UserError: the feature map is empty, because the images are too small.
    """
    if left < 1:
        raise UserError(f"{side}x{side} images are too small for {name}; use larger ones")
    return channels * left * left


def _linear(names: Sequence[str], in_features: int, num_classes: int) -> list[MakeLayers]:
    """Return the classifier: two hidden layers of 4096 units, and the output layer."""
    first, second, last = names
    return [
        {"flatten": nn.Flatten, first: partial(nn.Linear, in_features, 4096), f"{first}_relu": RELU, "drop1": DROPOUT},
        {second: partial(nn.Linear, 4096, 4096), f"{second}_relu": RELU, "drop2": DROPOUT},
        {last: partial(nn.Linear, 4096, num_classes)},
    ]


def _blocks(layers: Sequence[MakeLayers]) -> list[Block]:
    return [Block(next(iter(made)), "", partial(_build_sequence, made)) for made in layers]


def _build_sequence(layers: MakeLayers) -> nn.Module:
    return sequence(**{name: make() for name, make in layers.items()})
