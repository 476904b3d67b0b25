"""EF21 with momentum: agreement with the paper, exact convergence, and restarts after membership changes."""

import numpy as np
import pytest
import torch

from pipeline.errors import UserError
from pipeline.settings import Settings
from pipeline.sync import make_synchroniser
from tests.helpers.references.reference_algorithms import (
    COMPRESSORS,
    RATE,
    Compressing,
    Rows,
    gradients,
    make_replicas,
    start,
)
from tests.helpers.sync_harness import Replicas
from tests.unit.sync.test_motef import train

STEPS = 50
ETA = 0.1


def reference_ef21(compress: Compressing) -> Rows:
    """Fatkhullin et al. 2023, algorithm 1, with the first gradients sent uncompressed."""
    x = start()
    momentum = gradients(x, 1)  # the paper's v
    estimate = momentum  # of it, which all replicas know
    for step in range(1, STEPS + 1):
        if step > 1:
            momentum = (1 - ETA) * momentum + ETA * gradients(x, step)
        estimate = estimate + compress(momentum - estimate)
        x = x - RATE * estimate.mean(0)
    return x


@pytest.mark.parametrize("compressor", COMPRESSORS)
def test_fifty_steps_match_the_reference(compressor: str) -> None:
    trained = train(make_replicas(sync="ef21", compressor=compressor), range(1, STEPS + 1), RATE).x
    np.testing.assert_allclose(trained, reference_ef21(COMPRESSORS[compressor]), atol=1e-5)
    assert np.abs(trained - start()).max() > 0.1, "it has learnt something"


def test_ef21_reaches_the_optimum_where_ef_sgd_stalls() -> None:
    """The noise is the same in every step, so it acts as a difference between the replicas' data."""
    found = {
        name: train(make_replicas(3, sync=name, compressor="top-k:0.25"), range(1, 501), 0.1, noise=False).x
        for name in ("ef21", "ef_sgd")
    }
    slopes = {name: np.abs(gradients(x, 1).mean(0)).max() for name, x in found.items()}
    assert slopes["ef21"] < 1e-6 < 1e-3 < slopes["ef_sgd"]


def test_lost_peer_restarts_from_the_local_gradient_estimates() -> None:
    trained = train(make_replicas(3, sync="ef21"), range(1, 6), 0.0)
    own = [sync.state()["followed_gradient"] for sync in trained.syncs]
    given = [torch.from_numpy(g) for g in gradients(trained.x, 6)]
    trained.replicas.lost = (2,)
    for left, before, g in zip(trained.replicas.combine(trained.syncs, given, 6), own, given, strict=True):
        assert torch.equal(left, before.lerp(g, 0.1))
    trained.replicas.lost = ()
    v = [sync.state()["followed_gradient"].lerp(g, 0.1) for sync, g in zip(trained.syncs, given, strict=True)]
    for each in trained.replicas.combine(trained.syncs, given, 7):
        torch.testing.assert_close(each, torch.stack(v).mean(0))


def test_sync_point_restarts_all_replicas_including_those_that_skipped_an_update() -> None:
    trained = train(make_replicas(3, sync="ef21"), range(1, 4), 0.0)
    given = [torch.from_numpy(g) for g in gradients(trained.x, 4)]
    Replicas(given[:2]).combine(trained.syncs[:2], given[:2], 4)
    trained.replicas.settle(trained.syncs)
    v = [sync.state()["followed_gradient"].lerp(g, ETA) for sync, g in zip(trained.syncs, given, strict=True)]
    for each in trained.replicas.combine(trained.syncs, given, 5):
        torch.testing.assert_close(each, torch.stack(v).mean(0))


def test_non_contractive_compressor_is_rejected() -> None:
    with pytest.raises(UserError, match=r"^--compressor qsgd:4 is not contractive: .* use a contractive one"):
        make_synchroniser(Settings(sync="ef21", compressor="qsgd:4"))
