"""Local SGD with sign compression: replicas apply the same update and recover from a missed exchange."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Size, Tensor

from pipeline.settings import Settings
from pipeline.sync import make_synchroniser
from pipeline.sync.model_averaging.local_sign_sgd import ANCHOR, ERROR, fingerprint
from pipeline.sync.protocol import BaseSynchroniser, Part
from tests.conftest import thorough
from tests.helpers.sync_harness import Replicas
from tests.integration.test_elastic import summary
from tests.integration.test_jobs import heturun
from tests.unit.sync.test_compression import vector

pytestmark = pytest.mark.forkable

PARTS = (Part("weight", Size((5, 4)), 0), Part("bias", Size((10,)), 32))
SIZE = 48
H = 2
NAMES = ("local_sign_sgd", "local_ef_sign_sgd")


def three_replicas(name: str, x: Tensor) -> tuple[list[BaseSynchroniser], Replicas]:
    syncs = [make_synchroniser(Settings(sync=name, local_steps=H)) for _ in range(3)]
    for sync in syncs:
        sync.begin(x, PARTS)
    return syncs, Replicas([x] * 3)


def gradient_of(x: Tensor, worker: int, step: int) -> Tensor:
    """Return the gradient of a least-squares problem drawn per worker and step; zero in the padding."""
    a = vector(8 * SIZE, worker, step).view(8, SIZE).double()
    b = vector(8, worker, step, 1).double()
    g = a.T @ (a @ x - b) / 8
    g[20:32] = 0
    g[42:] = 0
    return g


def reference_local_sign(steps: int, rate: float, *, feedback: bool) -> Any:
    """Return three workers' weights under local SGD with sign-compressed deltas and optional error feedback."""
    anchor = np.zeros(SIZE)
    x = np.zeros((3, SIZE))
    errors = np.zeros((3, SIZE))
    for step in range(1, steps + 1):
        x = x - rate * np.stack([gradient_of(torch.from_numpy(x[i]), i, step).numpy() for i in range(3)])
        if step % H:
            continue
        p = anchor - x + feedback * errors
        sent = np.zeros((3, SIZE))
        for _, shape, start in PARTS:
            place = slice(start, start + shape.numel())
            sizes = np.abs(p[:, place]).mean(axis=1, keepdims=True)
            sent[:, place] = sizes * np.where(p[:, place] >= 0, 1.0, -1.0)
        anchor = anchor - sent.mean(0)
        errors = p - sent
        x = np.stack([anchor] * 3)
    return x


@pytest.mark.parametrize("name", NAMES)
def test_fifty_steps_match_the_reference(name: str) -> None:
    (syncs, replicas) = three_replicas(name, torch.zeros(SIZE, dtype=torch.float64))
    rate = 0.02
    for step in range(1, 51):
        for worker, x in replicas.models.items():
            replicas.models[worker] = x - rate * gradient_of(x, worker, step)
        replicas.mix(syncs, step, rate)
        assert replicas.equal == (step % H == 0)
    expected = torch.from_numpy(reference_local_sign(50, rate, feedback="ef" in name))
    torch.testing.assert_close(
        torch.stack(list(replicas.models.values())), expected, rtol=0, atol=1e-5
    )  # scales travel as float32
    assert replicas.models[0].norm() > 0.1


@pytest.mark.parametrize("name", NAMES)
def test_stale_anchor_triggers_a_full_average(name: str) -> None:
    """After the full average, the next exchange is compressed again."""
    syncs, replicas = three_replicas(name, torch.zeros(SIZE))
    syncs[1].load_state({ANCHOR: vector(SIZE, 7)})
    for worker in range(3):
        replicas.models[worker] = vector(SIZE, worker)
    mean = replicas.mean
    replicas.mix(syncs, H)
    assert replicas.equal and torch.equal(replicas.models[0], mean)
    assert all(torch.equal(sync.state()[ANCHOR], mean) for sync in syncs)
    replicas.models = {worker: mean - vector(SIZE, worker).abs() for worker in range(3)}
    replicas.mix(syncs, 2 * H)
    assert replicas.equal and len((mean - replicas.models[0])[:20].unique()) < 5, "one size for a parameter"


def test_lost_peer_leaves_local_weights_and_state_unchanged() -> None:
    syncs, replicas = three_replicas(NAMES[1], torch.zeros(SIZE))
    replicas.models = {worker: vector(SIZE, worker) for worker in range(3)}
    replicas.mix(syncs, H)
    before = [{name: tensor.clone() for name, tensor in sync.state().items()} for sync in syncs]
    replicas.models = {worker: vector(SIZE, worker, 1) for worker in range(3)}
    replicas.lost = (2,)
    replicas.mix(syncs, 2 * H)
    assert all(torch.equal(x, vector(SIZE, worker, 1)) for worker, x in replicas.models.items())
    for sync, old in zip(syncs, before, strict=True):
        assert old.keys() == sync.state_keys == {ANCHOR, ERROR}
        assert all(torch.equal(sync.state()[name], old[name]) for name in old)


def test_state_appended_to_the_weights_is_averaged_uncompressed() -> None:
    """Running statistics have no update direction to take the sign of."""
    syncs, replicas = three_replicas(NAMES[0], torch.zeros(SIZE))
    replicas.models = {
        worker: torch.cat([vector(SIZE, worker), torch.full((3,), float(worker))]) for worker in range(3)
    }
    replicas.mix(syncs, H)
    assert replicas.equal and replicas.models[0][SIZE:].tolist() == [1.0, 1.0, 1.0]


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64])
def test_fingerprint_detects_a_change_in_the_last_bit(dtype: torch.dtype) -> None:
    x = vector(1000).to(dtype)
    other = x.clone()
    other[500] *= 1 + torch.finfo(dtype).eps
    assert fingerprint(x) == fingerprint(x.clone()) != fingerprint(other)


@pytest.mark.integration
@thorough
def test_job_sends_fewer_bytes_than_local_sgd(tmp_path: Path) -> None:
    options: dict[str, Any] = {"task": {"train_size": 160}, "batch_size": 4, "epochs": 1, "local_steps": 2}
    options |= {"launcher": "threads", "pipeline": "dp", "microbatches": None}
    for name in ("local_sgd", "local_ef_sign_sgd"):
        heturun(tmp_path / name, "local_1x2", sync=name, **options)
    whole, small = (summary(tmp_path / name)["ranks"][0]["mixing"] for name in ("local_sgd", "local_ef_sign_sgd"))
    assert small["groups_of_2"] == whole["groups_of_2"] == 10
    assert small["mixed_bytes"] < whole["mixed_bytes"] / 2, "the mean at the end is in full"
