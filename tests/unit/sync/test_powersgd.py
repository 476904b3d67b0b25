"""PowerSGD: low-rank gradient compression with error feedback."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Size, Tensor

from pipeline.errors import UserError
from pipeline.settings import Settings
from pipeline.sync import make_synchroniser
from pipeline.sync.compression.low_rank import LowRank
from pipeline.sync.compression.ops.gram_schmidt import all_orthonormal, orthonormal
from pipeline.sync.gradient.powersgd import ERROR, START, PowerSgd
from pipeline.sync.protocol import Part
from tests.conftest import thorough
from tests.helpers.sync_harness import Replicas
from tests.integration.test_elastic import summary
from tests.integration.test_jobs import heturun
from tests.unit.sync.test_compression import vector

pytestmark = pytest.mark.forkable

PARTS = (Part("conv", Size((6, 2, 4)), 0), Part("bias", Size((6,)), 48), Part("linear", Size((7, 9)), 64))
SIZE = 128
RANK = 2


def three_synchronisers(rank: int = RANK) -> list[PowerSgd]:
    syncs = [PowerSgd(LowRank(rank), seed=3) for _ in range(3)]
    for sync in syncs:
        sync.begin(torch.zeros(SIZE), PARTS)
    return syncs


def gradient_of(x: Tensor, worker: int, step: int) -> Tensor:
    """Return the gradient of a least-squares problem drawn per worker and step; zero in the padding."""
    a = vector(20 * SIZE, worker, step).view(20, SIZE).double()
    b = vector(20, worker, step, 1).double()
    g = a.T @ (a @ x - b) / 20
    places = torch.zeros(SIZE, dtype=torch.bool)
    for part in PARTS:
        places[part.start : part.start + part.shape.numel()] = True
    return g * places


def reference_powersgd(q: dict[str, Any], steps: int, rate: float) -> Any:
    """Run the paper's algorithms 1 and 2 without momentum: e = M - P Q^T, with Q shared by all workers."""
    x = np.zeros(SIZE)
    errors = np.zeros((3, SIZE))
    for step in range(1, steps + 1):
        gradients = np.stack([gradient_of(torch.from_numpy(x), worker, step).numpy() for worker in range(3)])
        update = np.zeros(SIZE)
        for name, shape, start in PARTS:
            place = slice(start, start + shape.numel())
            if name not in q:
                update[place] = gradients[:, place].mean(0)
                continue
            m = (gradients + errors)[:, place].reshape(3, shape[0], -1)
            p, _ = np.linalg.qr((m @ q[name]).mean(0))
            q[name] = (m.transpose(0, 2, 1) @ p).mean(0)
            update[place] = (p @ q[name].T).ravel()
            errors[:, place] = (m - p @ q[name].T).reshape(3, -1)
        x = x - rate * update
    return x, errors


def test_fifty_steps_match_the_reference() -> None:
    rng = np.random.default_rng(0)
    q = {"conv": rng.standard_normal((8, RANK)), "linear": rng.standard_normal((9, RANK))}
    start = torch.zeros(SIZE, dtype=torch.float64)
    start[:16] = torch.from_numpy(q["conv"].T.ravel())
    start[64:82] = torch.from_numpy(q["linear"].T.ravel())
    syncs = three_synchronisers()
    x = torch.zeros(SIZE, dtype=torch.float64)
    rate = 0.02
    for sync in syncs:
        sync.load_state({START: start})
    replicas = Replicas([x] * 3)
    for step in range(1, 51):
        combined = replicas.combine(syncs, [gradient_of(x, worker, step) for worker in range(3)], step)
        assert all(torch.equal(each, combined[0]) for each in combined)
        x = x - rate * combined[0]
    expected, errors = reference_powersgd(q, 50, rate)
    torch.testing.assert_close(x, torch.from_numpy(expected), rtol=0, atol=1e-9)
    our_errors = torch.stack([sync.state()[ERROR] for sync in syncs])
    torch.testing.assert_close(our_errors.mean(0), torch.from_numpy(errors.mean(0)), rtol=0, atol=1e-8)
    assert float(x.norm()) > 0.1 and float(our_errors.norm()) < np.linalg.norm(errors), "each memory stays small"


def test_error_feedback_conserves_the_gradient_sum() -> None:
    """The applied gradients plus the mean residual equal the sum of the mean gradients."""
    syncs = three_synchronisers()
    replicas = Replicas([torch.zeros(SIZE)] * 3)
    given = torch.zeros(SIZE)
    used = torch.zeros(SIZE)
    for step in range(1, 20):
        gradients = [gradient_of(torch.zeros(SIZE).double(), worker, step).float() for worker in range(3)]
        given += torch.stack(gradients).mean(0)
        used += replicas.combine(syncs, gradients, step)[0]
    residuals = torch.stack([sync.state()[ERROR] for sync in syncs]).mean(0)
    assert float(residuals.norm()) > 1
    torch.testing.assert_close(used + residuals, given, rtol=0, atol=1e-4)


def test_orthonormalisation_zeroes_linearly_dependent_columns() -> None:
    a = vector(37, 1).double()
    b = vector(37, 2).double()
    found = orthonormal(torch.stack([torch.stack([a, 2 * a, b, 0 * a], 1), vector(148, 3).double().view(37, 4)]))
    expected = torch.stack([torch.diag(torch.tensor([1.0, 0.0, 1.0, 0.0])), torch.eye(4)]).double()
    torch.testing.assert_close(found.mT @ found, expected, rtol=0, atol=1e-12)
    torch.testing.assert_close(found[0, :, 0], a / a.norm())


def test_matrices_of_different_heights_get_the_same_bits_together_as_alone() -> None:
    matrices = [vector(3 * rows, rows).double().view(rows, 3) for rows in (5, 4100, 37, 64, 1000, 9001, 37)]
    for p, together in zip(matrices, all_orthonormal(matrices), strict=True):
        assert torch.equal(together, orthonormal(p))
        q, r = np.linalg.qr(p.numpy())
        np.testing.assert_allclose(together, q * np.sign(r.diagonal()), atol=1e-12)


def test_parameter_recovers_after_a_zero_gradient() -> None:
    """A zero gradient makes Q zero; the next gradient, of rank one, must still be reproduced in full."""
    syncs = three_synchronisers()
    replicas = Replicas([torch.zeros(SIZE)] * 3)
    nothing = torch.zeros(SIZE)
    something = torch.zeros(SIZE)
    something[64:127] = torch.outer(vector(7, 1), vector(9, 2)).flatten()
    assert not replicas.combine(syncs, [nothing] * 3, 1)[0].any()
    torch.testing.assert_close(replicas.combine(syncs, [something] * 3, 2)[0], something)


def test_lost_peer_leaves_local_gradients_and_state_unchanged() -> None:
    syncs = three_synchronisers()
    replicas = Replicas([torch.zeros(SIZE)] * 3)
    gradients = [vector(SIZE, worker) for worker in range(3)]
    replicas.combine(syncs, gradients, 1)
    before = [{name: tensor.clone() for name, tensor in sync.state().items()} for sync in syncs]
    replicas.lost = (2,)
    assert all(map(torch.equal, replicas.combine(syncs, gradients, 2), gradients))
    for sync, old in zip(syncs, before, strict=True):
        assert old.keys() == sync.state_keys and all(torch.equal(sync.state()[name], old[name]) for name in old)


def test_single_replica_applies_gradient_and_residual_uncompressed() -> None:
    sync = three_synchronisers()[0]
    sync.load_state({ERROR: torch.ones(SIZE)})
    assert torch.equal(
        Replicas([torch.zeros(SIZE)]).combine([sync], [torch.ones(SIZE)], 1)[0], torch.full((SIZE,), 2.0)
    )
    assert not sync.state()[ERROR].any()


def test_state_round_trip_gives_the_same_next_update() -> None:
    syncs = three_synchronisers()
    later = three_synchronisers()
    replicas = Replicas([torch.zeros(SIZE)] * 3)
    for step in range(1, 4):
        replicas.combine(syncs, [vector(SIZE, worker, step) for worker in range(3)], step)
    for sync, other in zip(syncs, later, strict=True):
        other.load_state(sync.state())
        assert other.state().keys() == sync.state().keys()
    gradients = [vector(SIZE, worker, 4) for worker in range(3)]
    assert torch.equal(replicas.combine(syncs, gradients, 4)[0], replicas.combine(later, gradients, 4)[0])


def test_other_compressors_are_rejected() -> None:
    with pytest.raises(
        UserError, match=r"^--compressor sign is not supported with --sync powersgd, .*; use low-rank:RANK$"
    ):
        make_synchroniser(Settings(sync="powersgd", compressor="sign"))


@pytest.mark.integration
@thorough
def test_job_keeps_replicas_equal_and_sends_fewer_bytes(tmp_path: Path) -> None:
    options: dict[str, Any] = {"task": {"train_size": 80}, "batch_size": 4, "epochs": 1, "consensus_every": 1}
    options |= {"launcher": "threads", "pipeline": "dp", "microbatches": None}
    heturun(tmp_path / "whole", "local_1x2", sync="ef_sgd", compressor="none", **options)
    heturun(tmp_path / "small", "local_1x2", sync="powersgd", compressor="low-rank:1", **options)
    mixing = {name: summary(tmp_path / name)["ranks"][0]["mixing"] for name in ("whole", "small")}
    assert mixing["small"]["groups_of_2"] == 10
    assert mixing["small"]["mixed_bytes"] < mixing["whole"]["mixed_bytes"] / 2
    events = [json.loads(line) for line in (tmp_path / "small" / "metrics.jsonl").read_text().splitlines()]
    assert {event["distance"] for event in events if event["event"] == "consensus"} == {0.0}
