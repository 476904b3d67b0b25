"""A model, a data set, a schedule and a synchroniser of one's own: FILE.py:NAME stands where a name may stand.

    heturun -w 4 python3 train_resnet.py --placement 2x2 --batch-size 32 --epochs 20 --learning-rate 0.05 \\
        --model examples/own.py:net --dataset examples/own.py:spirals --pipeline examples/own.py:deep \\
        --sync examples/own.py:HalfWay

Functions get what they ask for by name: `num_classes`, `seed`, `settings` ...
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import pi

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from pipeline.schedules.orders import Schedule, compute_order
from pipeline.sync.comm_ops import CommGenerator
from pipeline.sync.model_averaging.partial_reduce import PartialReduce


def net(num_classes: int) -> list[Callable[[], nn.Module]]:
    """A model is a list of what builds its blocks; a stage builds its own. (An nn.Sequential will do, too.)"""
    hidden = [partial(nn.Linear, 2, 64), nn.Tanh, partial(nn.Linear, 64, 64), nn.Tanh]
    return [*hidden, partial(nn.Linear, 64, num_classes)]


def spirals(seed: int) -> tuple[TensorDataset, TensorDataset]:
    """A data set gives (input, label) under every index; one to train on, one to validate on."""
    generator = torch.Generator().manual_seed(seed)
    radius, arm = torch.rand(4000, generator=generator), torch.randint(3, (4000,), generator=generator)
    angle = 4 * radius + 2 * pi * arm / 3 + 0.1 * torch.randn(4000, generator=generator)
    points = torch.stack((radius * angle.cos(), radius * angle.sin()), dim=1)
    return TensorDataset(points[:3200], arm[:3200]), TensorDataset(points[3200:], arm[3200:])


deep = Schedule(
    name="deep",
    order=lambda worker, shape, feed: compute_order(feed, 2 * (shape.workers - worker) - 1),
    splits_batches=False,
    doc="PipeDream with more batches on their way: a slow link hurts less, and weights are staler",
)


class HalfWay(PartialReduce):
    """A synchroniser: partial reduce, but each replica goes only half of the way to the mean of its group."""

    elastic = True  # a lost pipeline is no end of the job; heturun reads this line

    def mix(self, x: Tensor, *more: object, **rest: object) -> CommGenerator[Tensor]:
        mean = yield from super().mix(x, *more, **rest)
        return (x + mean) / 2
