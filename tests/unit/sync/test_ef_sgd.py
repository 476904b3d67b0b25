"""Compressed all-reduce with error feedback, against its paper."""

from typing import Any

import numpy as np
import pytest
import torch
from torch import Size

from pipeline.core.peers import Group
from pipeline.settings import Settings
from pipeline.sync import make_synchroniser
from pipeline.sync.comm_ops import Exchange, ReplicaContext
from pipeline.sync.gradient.ef_sgd import ERROR, EfSgd
from pipeline.sync.protocol import Part
from tests.helpers.sync_harness import Replicas
from tests.unit.sync.test_compression import BIASED, named, vector


def reference_ef_sgd(start: np.ndarray[Any, Any], gradients: Any, steps: int, rate: float) -> np.ndarray[Any, Any]:
    """EF-SGD, algorithm 2, with scaled sign and a residual e per worker: p = lr g + e; e = p - C(p)."""
    x = start.copy()
    errors = np.zeros((3, len(start)))
    for step in range(1, steps + 1):
        p = rate * np.stack([gradients(worker, x, step) for worker in range(3)]) + errors
        sent = np.abs(p).mean(axis=1, keepdims=True) * np.where(p >= 0, 1.0, -1.0)
        x = x - sent.mean(axis=0)
        errors = p - sent
    return x


def test_error_feedback_matches_the_reference() -> None:
    def gradient(worker: int, x: Any, step: int) -> Any:
        rng = np.random.default_rng((worker, step))
        a = rng.standard_normal((8, 6))
        b = rng.standard_normal(8)
        return a.T @ (a @ x - b) / 8

    start = np.linspace(-1, 1, 6)
    rate = 0.05
    x = torch.from_numpy(start)
    syncs = [make_synchroniser(Settings(sync="ef_sgd")) for _ in range(3)]
    replicas = Replicas([x] * 3)
    for step in range(1, 51):
        gradients = [torch.from_numpy(gradient(worker, x.numpy(), step)) for worker in range(3)]
        combined = replicas.combine(syncs, gradients, step)
        assert all(torch.equal(each, combined[0]) for each in combined)
        x = x - rate * combined[0]
    expected = torch.from_numpy(reference_ef_sgd(start, gradient, 50, rate))
    torch.testing.assert_close(x, expected, rtol=0, atol=1e-6)  # scales travel as float32
    assert float((x - torch.from_numpy(start)).norm()) > 0.1


@pytest.mark.parametrize("name", BIASED)
def test_error_feedback_conserves_the_gradient_sum(name: str) -> None:
    """The applied gradients plus the mean residual equal the sum of the mean gradients."""
    syncs = [EfSgd(named(name)) for _ in range(3)]
    replicas = Replicas([torch.zeros(40)] * 3)
    given = torch.zeros(40)
    used = torch.zeros(40)
    for step in range(1, 20):
        gradients = [vector(40, worker, step) for worker in range(3)]
        given += torch.stack(gradients).mean(0)
        used += replicas.combine(syncs, gradients, step)[0]
    residuals = torch.stack([sync.state()[ERROR] for sync in syncs]).mean(0)
    torch.testing.assert_close(used + residuals, given, rtol=0, atol=1e-4)


def test_unbiased_compressor_keeps_no_residual() -> None:
    """QSGD's rounding noise averages out without error feedback."""
    syncs = [EfSgd(named("qsgd:4"), seed=5) for _ in range(2)]
    replicas = Replicas([torch.zeros(40)] * 2)
    gradient = vector(40, 1)
    total = torch.zeros(40)
    for step in range(1, 401):
        combined = replicas.combine(syncs, [gradient, gradient], step)
        assert torch.equal(combined[0], combined[1])
        total += combined[0]
    assert not syncs[0].state() and not syncs[0].state_keys
    torch.testing.assert_close(total / 400, gradient, rtol=0, atol=0.2)


def test_bucketed_parameters_share_a_scale() -> None:
    parts = tuple(Part(str(i), Size((8,)), 8 * i) for i in range(10))
    for together, sizes in ((0, 10), (20, 4), (1000, 1)):
        sync = make_synchroniser(Settings(sync="ef_sgd", compress_together=together))
        sync.begin(torch.zeros(80), parts)
        generator = sync.combine(vector(80), 1, Group(0, (0, 1)))
        next(generator)
        request = generator.send(ReplicaContext(0, 0, (0, 1)))
        assert isinstance(request, Exchange) and request.payloads[1][1].numel() == sizes


def test_lost_peer_leaves_local_gradients_and_residuals_unchanged() -> None:
    syncs = [EfSgd(named("sign")) for _ in range(3)]
    replicas = Replicas([torch.zeros(9)] * 3)
    gradients = [vector(9, worker) for worker in range(3)]
    replicas.combine(syncs, gradients, 1)
    before = [sync.state()[ERROR].clone() for sync in syncs]
    replicas.lost = (2,)
    assert all(map(torch.equal, replicas.combine(syncs, gradients, 2), gradients))
    assert all(torch.equal(sync.state()[ERROR], old) for sync, old in zip(syncs, before, strict=True))


def test_single_replica_applies_gradient_and_residual_uncompressed() -> None:
    sync = EfSgd(named("sign"))
    sync.load_state({ERROR: torch.tensor([1.0, 2.0])})
    assert Replicas([torch.zeros(2)]).combine([sync], [torch.tensor([0.5, 0.5])], 1)[0].tolist() == [1.5, 2.5]
    assert not sync.state()
