r"""The model and the data of `make compare`: a perceptron that really learns, on devices that sleep like slow GPUs.

    heturun -w 4 python3 train_resnet.py --placement 2x2 --batch-size 16 --epochs 2 --partition 1,1 \
        --model examples/paced.py:perceptron --dataset examples/paced.py:digits

Each of its two blocks sleeps 96 ms for a batch of 16, and computes for a few. So many workers can share a few
cores, and a step takes about as long on any machine.
"""

from __future__ import annotations

import time
import warnings
from collections.abc import Callable

from torch import Tensor, nn

from pipeline.datasets.base import Labels, Split, Splits, TensorInputs
from pipeline.datasets.vision.digits import MEAN, STD, held_out, read_images

INPUTS = 8 * 8
WIDTH = 320


class Paced(nn.Sequential):
    """Layers on a slower device: in training, each pass also sleeps in proportion to its samples."""

    forward_s_per_sample = 0.002  # a backward takes twice as long

    def forward(self, inputs: Tensor) -> Tensor:
        outputs: Tensor = super().forward(inputs)  # type: ignore[no-untyped-call]
        if outputs.requires_grad:
            forward_s = len(inputs) * self.forward_s_per_sample
            time.sleep(forward_s)
            outputs.register_hook(lambda _: time.sleep(2 * forward_s))  # type: ignore[no-untyped-call]
        return outputs


def hidden_layer(in_features: int, out_features: int = WIDTH) -> nn.Module:
    """Return a layer with He's initialisation; PyTorch's smaller default takes more epochs."""
    linear = nn.Linear(in_features, out_features)
    nn.init.kaiming_normal_(linear.weight)
    return nn.Sequential(linear, nn.ReLU())


def perceptron(num_classes: int) -> list[Callable[[], nn.Module]]:
    """Return two equally slow blocks for images of 8 x 8 pixels, with 0.5 and 0.4 MB of weights."""
    # A comparison's page lists the warnings of its jobs.
    warnings.warn("the devices are CPUs that sleep in place of GPUs", stacklevel=1)
    return [
        lambda: Paced(nn.Flatten(), hidden_layer(INPUTS), hidden_layer(WIDTH)),
        lambda: Paced(hidden_layer(WIDTH), nn.Linear(WIDTH, num_classes)),
    ]


def digits() -> Splits:
    """Return the images of --dataset digits without its augmentation, whose speed would depend on the machine."""
    pixels, labels = read_images(8)
    inputs = (pixels - MEAN) / STD

    def split(rows: Tensor) -> Split:
        return Split(inputs=TensorInputs(inputs[rows]), targets=Labels(labels[rows]), size=len(rows), num_classes=10)

    training_rows, validation_rows = held_out(labels)
    return Splits(split(training_rows), split(validation_rows))
