r"""The model of `make compare`: a perceptron that really learns, on devices that sleep like slow GPUs.

    heturun -w 4 python3 train_resnet.py --placement 2x2 --dataset digits --image-size 8 --batch-size 20 --epochs 4 \
        --model examples/paced.py:perceptron --partition 1,1

Each of its two blocks sleeps 90 ms for a batch of 20, and computes for a few. So many workers can share a few
cores, and a step takes about as long on any machine.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from torch import Tensor, nn

INPUTS = 3 * 8 * 8
WIDTH = 320


class Paced(nn.Sequential):
    """Layers on a slower device: in training, each pass also sleeps in proportion to its samples."""

    forward_s_per_sample = 0.0015  # a backward takes twice as long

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
    """Return two equally slow blocks for images of 8 x 8 pixels, with 0.7 and 0.4 MB of weights."""
    return [
        lambda: Paced(nn.Flatten(), hidden_layer(INPUTS), hidden_layer(WIDTH)),
        lambda: Paced(hidden_layer(WIDTH), nn.Linear(WIDTH, num_classes)),
    ]
