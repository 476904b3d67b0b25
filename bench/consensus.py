"""Convergence of gossip algorithms on two problems with known solutions.

    agree       average consensus from random vectors:       sum_i |x_i - mean|^2, relative to its initial value
    regress     logistic regression on 25 non-IID nodes:     f(mean of the replicas) - f*, f the mean objective

All replicas run in this process and use the same synchronisers as training jobs. For similar curves see Koloskova,
Stich, Jaggi, ICML 2019 (figures 2 to 6) and Zhao et al., NeurIPS 2022 (BEER).
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache

import torch
from torch import Tensor
from torch.nn.functional import softplus

from pipeline.settings import Settings
from pipeline.sync import make_synchroniser
from pipeline.sync.comm_ops import CommGenerator
from pipeline.sync.decentralized.stepsize_tuning import distances, mix_all
from pipeline.sync.protocol import BaseSynchroniser, Part
from pipeline.train.lr.schedules import make_learning_rate

NODES = 25
DIMENSION = 2000
SAMPLES, FEATURES, PENALTY = 40, 20, 0.05  # samples per node, features, L2 penalty
NEWTON_STEPS = 20
ROUNDS = 1000  # without --max-steps


def agree(settings: Settings, *, replicas: int = NODES, numbers: int = DIMENSION) -> list[float]:
    """Return the relative squared consensus distance after each of --max-steps gossip rounds."""
    x = torch.randn(replicas, numbers, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    found = distances([make_synchroniser(settings) for _ in x], x, settings.max_steps or ROUNDS)
    return [distance**2 for distance in found]


@dataclass(frozen=True)
class Regression:
    """Logistic regression: f = mean_i f_i, with f_i(x) = mean_j log(1 + exp(-b_ij a_ij x)) + mu / 2 |x|^2.

    rows: b_ij a_ij, (nodes, samples, features). optimum: f*.
    """

    rows: Tensor
    optimum: float

    def gap(self, x: Tensor) -> float:
        """Return the suboptimality f(x) - f*; x has shape (features,)."""
        return float(_loss(self.rows, x)) - self.optimum

    def gradients(self, x: Tensor, chosen: Tensor | None = None) -> Tensor:
        """Return the gradient of each f_i at row i of x, shape (nodes, features).

        `chosen`, of shape (nodes,), selects one sample per node instead of the full batch.
        """
        rows = self.rows if chosen is None else self.rows[torch.arange(len(x)), chosen][:, None]
        weights = -torch.sigmoid(-(rows @ x[:, :, None]))  # (nodes, samples, 1)
        return (weights * rows).mean(1) + PENALTY * x


@cache
def non_iid_problem(nodes: int = NODES) -> Regression:
    """Build a non-IID problem: each node has one class and its own feature mean. Newton's method finds f*."""
    rng = torch.Generator().manual_seed(1)

    def normal(*shape: int) -> Tensor:
        return torch.randn(*shape, generator=rng, dtype=torch.float64)

    labels = torch.tensor([1.0, -1.0], dtype=torch.float64).repeat(nodes)[:nodes, None, None]
    node_means = normal(nodes, 1, FEATURES) + labels * normal(FEATURES) / FEATURES**0.5
    rows = labels * (normal(nodes, SAMPLES, FEATURES) + node_means)
    x = torch.zeros(FEATURES, dtype=torch.float64)
    flat = rows.flatten(0, 1)
    for _ in range(NEWTON_STEPS):
        wrong = torch.sigmoid(-(flat @ x))  # predicted probability of the wrong class
        gradient = PENALTY * x - wrong @ flat / len(flat)
        hessian = PENALTY * torch.eye(FEATURES) + (flat.T * wrong * (1 - wrong)) @ flat / len(flat)
        x = x - torch.linalg.solve(hessian, gradient)
    return Regression(rows, float(_loss(rows, x)))


def _loss(rows: Tensor, x: Tensor) -> Tensor:
    return softplus(-(rows @ x)).mean() + PENALTY / 2 * x.square().sum()


def regress(settings: Settings, *, nodes: int = NODES) -> list[float]:
    """Return the suboptimality of the replicas' mean after each of --max-steps SGD steps.

    With --batch-size 1 each node uses one sample per step, otherwise its full batch.
    """
    problem = non_iid_problem(nodes)
    steps = settings.max_steps or ROUNDS
    lr = make_learning_rate(settings, updates_per_epoch=steps)
    x = torch.zeros(nodes, FEATURES, dtype=torch.float64)
    rng = torch.Generator().manual_seed(0)
    syncs = [make_synchroniser(settings) for _ in x]
    for sync, weights in zip(syncs, x, strict=True):
        sync.begin(weights, (Part("x", weights.shape, 0),))
    alongside = syncs[0].timing == "alongside"
    gaps = list[float]()
    for step in range(1, steps + 1):
        chosen = torch.randint(SAMPLES, (nodes,), generator=rng) if settings.batch_size == 1 else None
        directions = _combined(syncs, problem.gradients(x, chosen), step)
        if alongside and step > 1:  # the previous step's exchange overlaps with the gradient computation
            x = torch.stack(mix_all(syncs, list(x), step - 1))
        x = x - lr(step - 1) * directions
        if not alongside:
            x = torch.stack(mix_all(syncs, list(x), step))
        gaps.append(problem.gap(x.mean(0)))
    return gaps


def _combined(syncs: Sequence[BaseSynchroniser], gradients: Tensor, step: int) -> Tensor:
    """Apply each synchroniser's local gradient transformation, if it has one; it must not communicate."""
    if "gradients" not in syncs[0].acts_on:
        return gradients
    return torch.stack(
        [_run_without_communication(sync.combine(g, step, None)) for sync, g in zip(syncs, gradients, strict=True)]
    )


def _run_without_communication(generator: CommGenerator[Tensor]) -> Tensor:
    try:
        request = next(generator)
    except StopIteration as end:
        return end.value
    raise ValueError(f"{type(request).__name__}: synchronisers that communicate gradients are not supported")
