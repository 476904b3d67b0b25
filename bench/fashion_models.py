"""The model and data of `bench/time_to_accuracy.py`, as plug-ins of train_resnet.py."""

from collections.abc import Callable
from pathlib import Path

from torch import nn

from examples import paced
from pipeline.datasets.base import Labels, Options, Split, Splits, TensorInputs, required_data_dir
from pipeline.datasets.vision import fashion_mnist


class Paced(paced.Paced):
    """A stage takes 32 ms for a batch of 128, several times what its arithmetic needs."""

    forward_s_per_sample = 0.25e-3 / 3


def paced_perceptron(num_classes: int) -> list[Callable[[], nn.Module]]:
    """The 256-128-100 perceptron of Fashion-MNIST's README, as two equally slow blocks."""
    return [
        lambda: Paced(nn.Flatten(), nn.Linear(28 * 28, 256), nn.ReLU()),
        lambda: Paced(paced.hidden_layer(256, 128), paced.hidden_layer(128, 100), nn.Linear(100, num_classes)),
    ]


def images(options: Options) -> Splits:
    """Load Fashion-MNIST with one channel and without augmentation, as for the accuracies in its README."""
    remedy = "apt-get install dataset-fashion-mnist"
    directory = required_data_dir(options.data_dir or fashion_mnist.DEBIAN, what="Fashion-MNIST", remedy=remedy)
    return Splits(_split(directory, "train"), _split(directory, "t10k"))


def _split(directory: Path, name: str) -> Split:
    labels = fashion_mnist.read_idx(directory / f"{name}-labels-idx1-ubyte.gz").long()
    pixels = fashion_mnist.read_idx(directory / f"{name}-images-idx3-ubyte.gz")[:, None].float()
    pixels.div_(255).sub_(fashion_mnist.MEAN).div_(fashion_mnist.STD)
    return Split(inputs=TensorInputs(pixels), targets=Labels(labels), size=len(labels), num_classes=10)
