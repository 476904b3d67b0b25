"""Local SGD with signs: everybody goes the same way, and finds back to it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Size, Tensor

from pipeline.settings import Settings
from pipeline.sync import Synchroniser, make_synchroniser
from pipeline.sync.model_averaging.local_sign_sgd import ANCHOR, ERROR, fingerprint
from pipeline.sync.protocol import Part
from tests.conftest import thorough
from tests.helpers.sync_harness import Replicas
from tests.integration.test_elastic import summary
from tests.integration.test_jobs import heturun
from tests.unit.sync.test_compression import vector

pytestmark = pytest.mark.forkable

PARTS = (Part("weight", Size((5, 4)), 0), Part("bias", Size((10,)), 32))
SIZE, H = 48, 2
NAMES = ("local_sign_sgd", "local_ef_sign_sgd")


def three(name: str, x: Tensor) -> tuple[list[Synchroniser], Replicas]:
    syncs = [make_synchroniser(Settings(sync=name, local_steps=H)) for _ in range(3)]
    for sync in syncs:
        sync.begin(x, PARTS)
    return syncs, Replicas([x] * 3)


def gradient_of(x: Tensor, worker: int, step: int) -> Tensor:
    """Of a least-squares problem that every worker draws anew; nothing between the parameters."""
    a, b = vector(8 * SIZE, worker, step).view(8, SIZE).double(), vector(8, worker, step, 1).double()
    g = a.T @ (a @ x - b) / 8
    g[20:32], g[42:] = 0, 0
    return g


def papers(steps: int, rate: float, *, feedback: bool) -> Any:
    """x of three workers after local steps, signs of their differences, and perhaps a memory of what those left out."""
    anchor, x, errors = np.zeros(SIZE), np.zeros((3, SIZE)), np.zeros((3, SIZE))
    for step in range(1, steps + 1):
        x = x - rate * np.stack([gradient_of(torch.from_numpy(x[i]), i, step).numpy() for i in range(3)])
        if step % H:
            continue
        p, sent = anchor - x + feedback * errors, np.zeros((3, SIZE))
        for _, shape, start in PARTS:
            place = slice(start, start + shape.numel())
            sizes = np.abs(p[:, place]).mean(axis=1, keepdims=True)
            sent[:, place] = sizes * np.where(p[:, place] >= 0, 1.0, -1.0)
        anchor, errors = anchor - sent.mean(0), p - sent
        x = np.stack([anchor] * 3)
    return x


@pytest.mark.parametrize("name", NAMES)
def test_it_is_the_recurrence(name: str) -> None:
    (syncs, replicas), rate = three(name, torch.zeros(SIZE, dtype=torch.float64)), 0.02
    for step in range(1, 51):
        for worker, x in replicas.models.items():
            replicas.models[worker] = x - rate * gradient_of(x, worker, step)
        replicas.mix(syncs, step, rate)
        assert replicas.equal == (step % H == 0)
    expected = torch.from_numpy(papers(50, rate, feedback="ef" in name))
    torch.testing.assert_close(
        torch.stack(list(replicas.models.values())), expected, rtol=0, atol=1e-5
    )  # float32 sizes
    assert replicas.models[0].norm() > 0.1


@pytest.mark.parametrize("name", NAMES)
def test_whoever_has_missed_an_exchange_finds_back(name: str) -> None:
    """One has an old anchor: all take the mean, and signs do again for the next exchange."""
    syncs, replicas = three(name, torch.zeros(SIZE))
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


def test_a_lost_member_leaves_the_others_with_their_own_weights_and_memories() -> None:
    syncs, replicas = three(NAMES[1], torch.zeros(SIZE))
    replicas.models = {worker: vector(SIZE, worker) for worker in range(3)}
    replicas.mix(syncs, H)
    before = [{name: tensor.clone() for name, tensor in sync.state().items()} for sync in syncs]
    replicas.models, replicas.lost = {worker: vector(SIZE, worker, 1) for worker in range(3)}, (2,)
    replicas.mix(syncs, 2 * H)
    assert all(torch.equal(x, vector(SIZE, worker, 1)) for worker, x in replicas.models.items())
    for sync, old in zip(syncs, before, strict=True):
        assert old.keys() == sync.remembers == {ANCHOR, ERROR}
        assert all(torch.equal(sync.state()[name], old[name]) for name in old)


def test_what_follows_the_weights_is_averaged() -> None:
    """Statistics have no direction in which they go."""
    syncs, replicas = three(NAMES[0], torch.zeros(SIZE))
    replicas.models = {
        worker: torch.cat([vector(SIZE, worker), torch.full((3,), float(worker))]) for worker in range(3)
    }
    replicas.mix(syncs, H)
    assert replicas.equal and replicas.models[0][SIZE:].tolist() == [1.0, 1.0, 1.0]


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64])
def test_a_fingerprint_tells_the_last_bit(dtype: torch.dtype) -> None:
    x = vector(1000).to(dtype)
    other = x.clone()
    other[500] *= 1 + torch.finfo(dtype).eps
    assert fingerprint(x) == fingerprint(x.clone()) != fingerprint(other)


@pytest.mark.integration
@thorough
def test_a_job_sends_less(tmp_path: Path) -> None:
    options: dict[str, Any] = {"task": {"train_size": 160}, "batch_size": 4, "epochs": 1, "local_steps": 2}
    options |= {"launcher": "threads", "pipeline": "dp", "microbatches": None}
    for name in ("local_sgd", "local_ef_sign_sgd"):
        heturun(tmp_path / name, "local_1x2", sync=name, **options)
    whole, small = (summary(tmp_path / name)["ranks"][0]["mixing"] for name in ("local_sgd", "local_ef_sign_sgd"))
    assert small["groups_of_2"] == whole["groups_of_2"] == 10
    assert small["mixed_bytes"] < whole["mixed_bytes"] / 2, "the mean at the end is in full"
