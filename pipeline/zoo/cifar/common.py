"""Stems, heads and assembly shared by the models for small images."""

from collections.abc import Sequence
from functools import partial

from torch import nn
from torchvision.models.resnet import conv3x3

from pipeline.models.layered import Block, LayeredModel
from pipeline.zoo.resnet import classifier_head, initialise, random_rgb_images, sequence


def small_image_model(
    name: str, blocks: Sequence[Block], *, image_size: int | None = None, stem: str = "cifar"
) -> LayeredModel:
    """Return a model for images (batch, 3, side, side) whose first block is the stem and last block the head.

    Args:
        image_size: the size of the profiling sample only; default 32.
        stem: ignored; these models have one stem, without downsampling.
    """
    return LayeredModel(name, tuple(blocks), 1, 1, partial(random_rgb_images, image_size or 32))


def convolution(channels: int) -> nn.Module:
    """Build the stem of a pre-activation model: (batch, 3, ...) -> (batch, channels, ...)."""
    return initialise(sequence(conv1=conv3x3(3, channels)))


def preactivation_head(channels: int, num_classes: int) -> nn.Sequential:
    """Build the head of a pre-activation model: (batch, channels, ...) -> scores (batch, num_classes)."""
    rest = dict(classifier_head(channels, num_classes).named_children())
    return sequence(norm=nn.BatchNorm2d(channels), relu=nn.ReLU(inplace=True), **rest)
