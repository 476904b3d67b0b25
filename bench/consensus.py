"""What gossip comes to where the answer is known: the mean of random numbers, and the optimum of a regression.

    agree       nobody trains, all begin with other numbers:     sum_i |x_i - mean|^2, of that at first
    regress     25 logistic regressions, no two with like data:  f(mean of the replicas) - f*, f the mean of theirs

The replicas are all here, and what they tell each other comes from the synchronisers that jobs train with. Papers that
draw such curves: Koloskova, Stich, Jaggi, ICML 2019 (figures 2 to 6); Zhao et al., NeurIPS 2022 (BEER).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache

import torch
from torch import Tensor
from torch.nn.functional import softplus

from pipeline.settings import Settings
from pipeline.sync import Synchroniser, make_synchroniser
from pipeline.sync.comm_ops import CommGenerator
from pipeline.sync.decentralized.stepsize_tuning import distances, mix_all
from pipeline.sync.protocol import Part
from pipeline.train.lr.schedules import make_learning_rate

NODES, NUMBERS = 25, 2000
SAMPLES, FEATURES, PENALTY = 40, 20, 0.05  # of the regression; samples of each node
NEWTON = 20  # steps
ROUNDS = 1000  # without --max-steps


def agree(settings: Settings, *, replicas: int = NODES, numbers: int = NUMBERS) -> list[float]:
    """Their squared distance to the mean, as papers draw it, after every one of --max-steps rounds."""
    x = torch.randn(replicas, numbers, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    found = distances([make_synchroniser(settings) for _ in x], x, settings.max_steps or ROUNDS)
    return [distance**2 for distance in found]


@dataclass(frozen=True)
class Regression:
    """f = mean_i f_i;  f_i(x) = mean_j log(1 + exp(-b_ij a_ij x)) + mu / 2 |x|^2.

    rows: b_ij a_ij, (nodes, samples, features). optimum: f*.
    """

    rows: Tensor
    optimum: float

    def gap(self, x: Tensor) -> float:
        """f(x) - f*, of x (features,)."""
        return float(_loss(self.rows, x)) - self.optimum

    def gradients(self, x: Tensor, chosen: Tensor | None = None) -> Tensor:
        """Of every f_i at its own row of x, (nodes, features); of one sample each, (nodes,), if these are given."""
        rows = self.rows if chosen is None else self.rows[torch.arange(len(x)), chosen][:, None]
        weights = -torch.sigmoid(-(rows @ x[:, :, None]))  # (nodes, samples, 1)
        return (weights * rows).mean(1) + PENALTY * x


@cache
def unlike_nodes(nodes: int = NODES) -> Regression:
    """Nodes that have one class each, and features around a point of their own. Newton's steps find the optimum."""
    chance = torch.Generator().manual_seed(1)

    def normal(*shape: int) -> Tensor:
        return torch.randn(*shape, generator=chance, dtype=torch.float64)

    labels = torch.tensor([1.0, -1.0], dtype=torch.float64).repeat(nodes)[:nodes, None, None]
    apart = normal(nodes, 1, FEATURES) + labels * normal(FEATURES) / FEATURES**0.5
    rows, x = labels * (normal(nodes, SAMPLES, FEATURES) + apart), torch.zeros(FEATURES, dtype=torch.float64)
    flat = rows.flatten(0, 1)
    for _ in range(NEWTON):
        wrong = torch.sigmoid(-(flat @ x))  # how surely each sample is taken for the other class
        slope = PENALTY * x - wrong @ flat / len(flat)
        curvature = PENALTY * torch.eye(FEATURES) + (flat.T * wrong * (1 - wrong)) @ flat / len(flat)
        x = x - torch.linalg.solve(curvature, slope)
    return Regression(rows, float(_loss(rows, x)))


def _loss(rows: Tensor, x: Tensor) -> Tensor:
    return softplus(-(rows @ x)).mean() + PENALTY / 2 * x.square().sum()


def regress(settings: Settings, *, nodes: int = NODES) -> list[float]:
    """The gap of the replicas' mean after every one of --max-steps steps of plain SGD.

    With --batch-size 1 a gradient is that of one sample, else that of all that the node has.
    """
    problem, steps = unlike_nodes(nodes), settings.max_steps or ROUNDS
    rate = make_learning_rate(settings, updates_per_epoch=steps)
    x, chance = torch.zeros(nodes, FEATURES, dtype=torch.float64), torch.Generator().manual_seed(0)
    syncs = [make_synchroniser(settings) for _ in x]
    for sync, own in zip(syncs, x, strict=True):
        sync.begin(own, (Part("x", own.shape, 0),))
    alongside, gaps = syncs[0].timing == "alongside", list[float]()
    for step in range(1, steps + 1):
        chosen = torch.randint(SAMPLES, (nodes,), generator=chance) if settings.batch_size == 1 else None
        directions = _combined(syncs, problem.gradients(x, chosen), step)
        if alongside and step > 1:  # what was told after the last step comes while gradients are computed
            x = torch.stack(mix_all(syncs, list(x), step - 1))
        x = x - rate(step - 1) * directions
        if not alongside:
            x = torch.stack(mix_all(syncs, list(x), step))
        gaps.append(problem.gap(x.mean(0)))
    return gaps


def _combined(syncs: Sequence[Synchroniser], gradients: Tensor, step: int) -> Tensor:
    """What each makes of its own gradient, where it acts on that; it needs nobody for it."""
    if "gradients" not in syncs[0].acts_on:
        return gradients
    return torch.stack([_end(sync.combine(g, step, None)) for sync, g in zip(syncs, gradients, strict=True)])


def _end(dialogue: CommGenerator[Tensor]) -> Tensor:
    try:
        asked = next(dialogue)
    except StopIteration as end:
        return end.value
    raise ValueError(f"{type(asked).__name__}: only those who need nobody for their gradients can be tried")
