"""MoTEF and BEER: agreement with the paper, and convergence to the global optimum on non-IID data."""

import numpy as np
import pytest
import torch

from pipeline.errors import UserError
from tests.conftest import thorough
from tests.helpers.references.reference_algorithms import (
    COMPRESSORS,
    RATE,
    REPLICAS,
    Compressing,
    Rows,
    Trained,
    gradients,
    make_replicas,
    ring,
    start,
)
from tests.unit.sync.test_gossip import apart

STEPS = 50
GAMMA = 0.3
W = ring()


def reference_motef(compress: Compressing, follow: float) -> Rows:
    """Islamov et al. 2025, algorithm 1, with the first messages uncompressed."""
    x = start()
    momentum = follow * gradients(x, 1)
    tracker = momentum  # of the mean gradient
    x = x - RATE * tracker
    public_tracker = tracker
    public_x = x
    for step in range(2, STEPS + 1):
        earlier_momentum = momentum
        momentum = (1 - follow) * momentum + follow * gradients(x, step)
        tracker = tracker + GAMMA * (W @ public_tracker - public_tracker) + momentum - earlier_momentum
        x = x - RATE * tracker + GAMMA * (W @ public_x - public_x)
        public_x = public_x + compress(x - public_x)
        public_tracker = public_tracker + compress(tracker - public_tracker)
    return x


def train(trained: Trained, steps: range, rate: float, *, noise: bool = True) -> Trained:
    """Run steps in the order of a job: combine gradients, update, mix weights."""
    for step in steps:
        local_gradients = torch.from_numpy(gradients(trained.x, step if noise else 1))
        moves = trained.replicas.combine(trained.syncs, list(local_gradients), step)
        trained.replicas.models = {n: x - rate * moves[n] for n, x in trained.replicas.models.items()}
        trained.replicas.mix(trained.syncs, step, rate)
    return trained


@thorough(except_cases=["*-top-k:0.25"])
@pytest.mark.parametrize("compressor", COMPRESSORS)
@pytest.mark.parametrize(("name", "follow"), [("motef", 0.1), ("beer", 1.0)])
def test_fifty_steps_match_the_reference(name: str, follow: float, compressor: str) -> None:
    ours = train(make_replicas(sync=name, compressor=compressor, consensus_stepsize=GAMMA), range(1, STEPS + 1), RATE).x
    np.testing.assert_allclose(ours, reference_motef(COMPRESSORS[compressor], follow), atol=1e-5)
    assert np.abs(ours - start()).max() > 0.1, "it has learnt something"


def test_motef_lambda_matches_the_reference_and_is_range_checked() -> None:
    trained = make_replicas(sync="motef", compressor="sign", consensus_stepsize=GAMMA, motef_lambda=0.02)
    ours = train(trained, range(1, STEPS + 1), RATE).x
    np.testing.assert_allclose(ours, reference_motef(COMPRESSORS["sign"], 0.02), atol=1e-5)
    with pytest.raises(UserError, match=r"^--motef-lambda 1\.5: expected a number in \(0, 1\]"):
        make_replicas(sync="motef", motef_lambda=1.5)


@thorough(except_cases=["motef"])
@pytest.mark.parametrize("name", ["motef", "beer"])
def test_gossip_without_updates_preserves_the_mean(name: str) -> None:
    trained = make_replicas(sync=name, compressor="sign")
    x = apart()
    trained.replicas.models = dict(enumerate(torch.from_numpy(x.copy())))
    train(trained, range(1, 101), 0.0)
    np.testing.assert_allclose(trained.x.mean(0), x.mean(0), atol=1e-6)
    assert np.ptp(trained.x, axis=0).max() < 0.5 * np.ptp(x, axis=0).max()


@thorough
def test_beer_reaches_the_global_optimum_where_choco_does_not() -> None:
    """The noise is the same in every step, so it acts as a difference between the replicas' data."""
    zero = np.zeros((1, REPLICAS, start().shape[1]))
    slope = []
    for column in np.eye(start().shape[1]):
        slope.append((gradients(np.tile(column, (REPLICAS, 1)), 1) - gradients(zero[0], 1)).mean(0))
    optimum = np.linalg.solve(np.stack(slope, 1), -gradients(zero[0], 1).mean(0))
    beer = train(make_replicas(sync="beer", compressor="sign"), range(1, 601), 0.05, noise=False).x
    choco = make_replicas(sync="parallel_choco", compressor="sign")
    for step in range(1, 601):
        moved = choco.x - 0.05 * gradients(choco.x, 1)
        choco.replicas.models = {n: torch.from_numpy(row) for n, row in enumerate(moved)}
        choco.replicas.mix(choco.syncs, step, 0.05)
    assert np.abs(beer - optimum).max() < 1e-3 < 0.05 < np.abs(choco.x - optimum).max()
