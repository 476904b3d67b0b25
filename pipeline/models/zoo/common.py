"""What the models for small images have in common: one stem, a body, and a head that averages what is left."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from torch import nn
from torchvision.models.resnet import conv3x3

from pipeline.models.layered import Block, LayeredModel
from pipeline.models.resnet import classifier_head, initialise, random_rgb_images, sequence


def small_image_model(
    name: str, blocks: Sequence[Block], *, image_size: int | None = None, stem: str = "cifar"
) -> LayeredModel:
    """A model of images (batch, 3, side, side), whose first block is the stem, and the last one the head.

    image_size only sizes the profiling sample: 32. stem: whatever is asked for, there is one, and it shrinks no image.
    """
    return LayeredModel(name, tuple(blocks), 1, 1, partial(random_rgb_images, image_size or 32))


def convolution(channels: int) -> nn.Module:
    """The stem of models that normalise and activate first: (batch, 3, ...) -> (batch, channels, ...)."""
    return initialise(sequence(conv1=conv3x3(3, channels)))


def preactivation_head(channels: int, num_classes: int) -> nn.Sequential:
    """Their head: (batch, channels, ...) -> scores (batch, num_classes)."""
    rest = dict(classifier_head(channels, num_classes).named_children())
    return sequence(norm=nn.BatchNorm2d(channels), relu=nn.ReLU(inplace=True), **rest)
