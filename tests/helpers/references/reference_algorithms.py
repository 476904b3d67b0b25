"""A test problem and NumPy building blocks for the papers' decentralised algorithms, with one row per replica.

Each replica has a different optimum, so replicas that do not synchronise never agree:

    gradient of replica i in step t at x:   A_i x - b_i + noise of (i, t)
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache

import numpy as np
import torch
from numpy.typing import NDArray

from pipeline.settings import Settings
from pipeline.sync import make_synchroniser
from pipeline.sync.protocol import BaseSynchroniser
from tests.helpers.sync_harness import Replicas

Rows = NDArray[np.float64]  # (replicas, weights)
Compressing = Callable[[Rows], Rows]
REPLICAS = 8
WEIGHTS = 12
RATE = 0.05


def gradients(x: Rows, step: int) -> Rows:
    """Return each replica's gradient at its own weights."""
    rows = []
    for replica, weights in enumerate(x):
        curvature, offset = _objective(replica)
        rows.append(curvature @ weights / WEIGHTS - offset + _noise(replica, step))
    return np.stack(rows)


@cache
def _objective(replica: int) -> tuple[Rows, Rows]:
    generator = np.random.default_rng(replica)
    a = generator.standard_normal((WEIGHTS, WEIGHTS))
    return a.T @ a, generator.standard_normal(WEIGHTS)


@cache
def _noise(replica: int, step: int) -> Rows:
    return 0.1 * np.random.default_rng((replica, step)).standard_normal(WEIGHTS)


def ring(replicas: int = REPLICAS) -> Rows:
    """The mixing matrix of a ring."""
    eye = np.eye(replicas)
    return (eye + np.roll(eye, 1, 0) + np.roll(eye, -1, 0)) / 3


def scaled_sign(x: Rows) -> Rows:
    """Return |x|_1 / n * sign(x) for every row, with the scale rounded to float32 as on the wire."""
    scale = np.abs(x).mean(axis=1, keepdims=True).astype(np.float32)
    return scale * np.where(x >= 0, 1.0, -1.0)


def top_k(fraction: float) -> Compressing:
    def largest(x: Rows) -> Rows:
        order = np.argsort(-np.abs(x), axis=1)[:, : round(fraction * x.shape[1])]
        sparse = np.zeros_like(x)
        np.put_along_axis(sparse, order, np.take_along_axis(x, order, 1), 1)
        return sparse

    return largest


def identity(x: Rows) -> Rows:
    return x


COMPRESSORS: dict[str, Compressing] = {"none": identity, "sign": scaled_sign, "top-k:0.25": top_k(0.25)}


@dataclass(frozen=True)
class Trained:
    """The synchronisers under test and the replicas that they train on the problem."""

    syncs: Sequence[BaseSynchroniser]
    replicas: Replicas

    @property
    def x(self) -> Rows:
        return np.stack([x.numpy() for x in self.replicas.models.values()])

    def run_steps(self, steps: range, rate: float = RATE) -> Trained:
        """In each step, take a plain SGD step on every replica and then mix."""
        for step in steps:
            moved = self.x - rate * gradients(self.x, step)
            self.replicas.models = {replica: torch.from_numpy(row) for replica, row in enumerate(moved.copy())}
            self.replicas.mix(self.syncs, step, rate)
        return self

    def run_overlapped_steps(self, steps: range) -> Trained:
        """Like `run_steps`, but the previous step's mixing overlaps with computing the gradients."""
        for step in steps:
            moves = RATE * gradients(self.x, step)
            self.replicas.mix(self.syncs, step - 1, RATE)
            self.replicas.models = {n: x - torch.from_numpy(moves[n]) for n, x in self.replicas.models.items()}
        return self


def make_replicas(replicas: int = REPLICAS, **settings: object) -> Trained:
    """Return replicas with the synchroniser of `settings`, all at the same initial weights."""
    syncs = [make_synchroniser(Settings(**settings)) for _ in range(replicas)]  # type: ignore[arg-type]
    x = torch.from_numpy(start(replicas)[0])
    for sync in syncs:
        sync.begin(x)
    return Trained(syncs, Replicas([x.clone() for _ in syncs]))


def start(replicas: int = REPLICAS) -> Rows:
    return np.tile(np.linspace(-1, 1, WEIGHTS), (replicas, 1))
