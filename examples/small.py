"""A small network for quick CPU experiments on small images: 12,000 weights in seven blocks.

heturun -w 4 python3 train_resnet.py --placement 2x2 --model examples/small.py:net --dataset digits --batch-size 32
"""

from collections.abc import Callable
from functools import partial

from torch import nn


def net(num_classes: int) -> list[Callable[[], nn.Module]]:
    """Two convolutions and a linear layer."""
    first = partial(nn.Conv2d, 3, 16, 5, stride=2, padding=2)
    second = partial(nn.Conv2d, 16, 32, 3, stride=2, padding=1)
    return [
        first,
        nn.ReLU,
        second,
        nn.ReLU,
        partial(nn.AdaptiveAvgPool2d, 4),
        nn.Flatten,
        partial(nn.Linear, 512, num_classes),
    ]
