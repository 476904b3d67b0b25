r"""A custom model, data set, schedule and synchroniser. Options that take a name also take FILE.py:NAME.

    heturun -w 4 python3 train_resnet.py --placement 2x2 --batch-size 32 --epochs 20 --learning-rate 0.05 \
        --model examples/own.py:net --dataset examples/own.py:spirals --pipeline examples/own.py:deep \
        --sync examples/own.py:HalfWay

Arguments are passed by name: a function receives those that it declares, such as `num_classes`, `seed` or `settings`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import pi
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from pipeline.schedules.orders import Schedule, compute_order
from pipeline.sync.comm_ops import CommGenerator
from pipeline.sync.model_averaging.partial_reduce import PartialReduce


def net(num_classes: int) -> list[Callable[[], nn.Module]]:
    """Return a model as a list of block factories, so that a stage builds only its blocks. nn.Sequential works too."""
    return [
        partial(nn.Linear, 2, 64),
        nn.Tanh,
        partial(nn.Linear, 64, 64),
        nn.Tanh,
        partial(nn.Linear, 64, num_classes),
    ]


def spirals(seed: int) -> tuple[TensorDataset, TensorDataset]:
    """Return the training set and the validation set; each sample is (input, label)."""
    generator = torch.Generator().manual_seed(seed)
    radius = torch.rand(4000, generator=generator)
    arm = torch.randint(3, (4000,), generator=generator)
    angle = 4 * radius + 2 * pi * arm / 3 + 0.1 * torch.randn(4000, generator=generator)
    points = torch.stack((radius * angle.cos(), radius * angle.sin()), dim=1)
    return TensorDataset(points[:3200], arm[:3200]), TensorDataset(points[3200:], arm[3200:])


deep = Schedule(
    name="deep",
    order=lambda worker, shape, feed: compute_order(feed, 2 * (shape.workers - worker) - 1),
    splits_batches=False,
    doc="PipeDream with more batches in flight: a slow link hurts less, but weights are staler",
)


class HalfWay(PartialReduce):
    """Partial reduce in which each replica moves only halfway to the average of its group."""

    elastic = True  # the job survives a lost pipeline; the launcher reads this line from the source

    def mix(self, x: Tensor, *args: Any, **kwargs: Any) -> CommGenerator[Tensor]:
        mean = yield from super().mix(x, *args, **kwargs)
        return (x + mean) / 2
