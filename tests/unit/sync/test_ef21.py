"""EF21 with momentum: fifty steps are those of the paper, and in the end nothing is left out."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from pipeline.errors import UserError
from pipeline.settings import Settings
from pipeline.sync import make_synchroniser
from tests.helpers.reference_algorithms import COMPRESSORS, RATE, Compressing, Rows, gradients, make_replicas, start
from tests.helpers.sync_harness import Replicas
from tests.unit.sync.test_motef import train

STEPS, FOLLOW = 50, 0.1


def of_the_paper(compress: Compressing) -> Rows:
    """Fatkhullin et al. 2023, algorithm 1, where all know the first gradients."""
    x = start()
    v = h = gradients(x, 1)
    for step in range(1, STEPS + 1):
        v = v if step == 1 else (1 - FOLLOW) * v + FOLLOW * gradients(x, step)
        h = h + compress(v - h)
        x = x - RATE * h.mean(0)
    return x


@pytest.mark.parametrize("compressor", COMPRESSORS)
def test_fifty_steps_are_those_of_the_paper(compressor: str) -> None:
    trained = train(make_replicas(sync="ef21", compressor=compressor), range(1, STEPS + 1), RATE).x
    np.testing.assert_allclose(trained, of_the_paper(COMPRESSORS[compressor]), atol=1e-5)
    assert np.abs(trained - start()).max() > 0.1, "it has learnt something"


def test_nothing_is_left_out_in_the_end_where_error_feedback_stays_beside_the_optimum() -> None:
    """The noise is the same in every step, and so a part of each replica's data."""
    found = {
        name: train(make_replicas(3, sync=name, compressor="top-k:0.25"), range(1, 501), 0.1, noise=False).x
        for name in ("ef21", "ef_sgd")
    }
    slopes = {name: np.abs(gradients(x, 1).mean(0)).max() for name, x in found.items()}
    assert slopes["ef21"] < 1e-6 < 1e-3 < slopes["ef_sgd"]


def test_whoever_is_left_begins_afresh_with_all_that_it_has() -> None:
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


def test_all_restart_after_a_stop_even_those_who_sat_out_the_last_update() -> None:
    trained = train(make_replicas(3, sync="ef21"), range(1, 4), 0.0)
    given = [torch.from_numpy(g) for g in gradients(trained.x, 4)]
    Replicas(given[:2]).combine(trained.syncs[:2], given[:2], 4)
    trained.replicas.settle(trained.syncs)
    v = [sync.state()["followed_gradient"].lerp(g, FOLLOW) for sync, g in zip(trained.syncs, given, strict=True)]
    for each in trained.replicas.combine(trained.syncs, given, 5):
        torch.testing.assert_close(each, torch.stack(v).mean(0))


def test_what_is_right_on_average_only_is_refused() -> None:
    with pytest.raises(UserError, match=r"^--compressor qsgd:4 is not contractive: .* give a contractive one"):
        make_synchroniser(Settings(sync="ef21", compressor="qsgd:4"))
