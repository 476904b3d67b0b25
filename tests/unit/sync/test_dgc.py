"""Deep Gradient Compression: sparse updates, local accumulation, and momentum that is applied only once."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Size, Tensor

from pipeline.cli import parse_resnet
from pipeline.errors import UserError
from pipeline.settings import Settings
from pipeline.sync import make_synchroniser
from pipeline.sync.compression.sparsification import TopK
from pipeline.sync.gradient.dgc import COLLECTED, LAST, MOMENTUM, Dgc, density_after
from pipeline.sync.protocol import Part
from tests.conftest import thorough
from tests.helpers.sync_harness import Replicas
from tests.integration.test_elastic import summary
from tests.integration.test_jobs import heturun
from tests.unit.sync.test_compression import vector

pytestmark = pytest.mark.forkable

PARTS = (Part("weight", Size((5, 4)), 0), Part("bias", Size((10,)), 32))
SIZE = 48
M = 0.9
DENSITY = 0.1


def replicas_of(count: int, **options: Any) -> tuple[list[Dgc], Replicas]:
    syncs = [Dgc(TopK(DENSITY), momentum=M, **options) for _ in range(count)]
    for sync in syncs:
        sync.begin(torch.zeros(SIZE), PARTS)
    return syncs, Replicas([torch.zeros(SIZE)] * count)


def gradient_of(x: Tensor, worker: int, step: int) -> Tensor:
    """Return the gradient of a least-squares problem drawn per worker and step; zero in the padding."""
    a = vector(8 * SIZE, worker, step).view(8, SIZE).double()
    b = vector(8, worker, step, 1).double()
    g = a.T @ (a @ x - b) / 8
    g[20:32] = 0
    g[42:] = 0
    return g


def reference_dgc(
    steps: int, rate: float, *, warm: bool = False, norm: float = np.inf, nesterov: bool = False, masks: bool = True
) -> Any:
    """Run the paper's algorithm 4: momentum correction, local accumulation and momentum factor masking.

    `warm` drops 75 % in the first ten steps; the next level, 93.75 %, would exceed the final sparsity. `norm` is the
    global clipping threshold.
    """
    x = np.zeros(SIZE)
    velocity = np.zeros((3, SIZE))  # the paper's u
    accumulated = np.zeros((3, SIZE))  # the paper's v
    for step in range(1, steps + 1):
        sent = np.zeros((3, SIZE))
        density = 0.25 if warm and step <= 10 else DENSITY
        for worker in range(3):
            gradient = gradient_of(torch.from_numpy(x), worker, step).numpy()
            gradient = gradient * min(1.0, norm / np.sqrt(3) / np.linalg.norm(gradient))
            velocity[worker] = M * velocity[worker] + gradient
            if nesterov:
                accumulated[worker] += M * velocity[worker] + gradient
            else:
                accumulated[worker] += velocity[worker]
            for _, shape, start in PARTS:
                count = shape.numel()
                magnitudes = np.abs(accumulated[worker, start : start + count])
                largest = start + np.argsort(-magnitudes)[: round(density * count)]
                sent[worker, largest] = accumulated[worker, largest]
                accumulated[worker, largest] = 0
                if masks:
                    velocity[worker, largest] = 0
        x = x - rate * sent.mean(0)
    return x


@pytest.mark.parametrize(
    ("options", "of_paper"),
    [
        ({}, {}),
        ({"warm_up": 10}, {"warm": True}),
        ({"clip": 4.0}, {"norm": 4.0}),
        ({"nesterov": True},) * 2,
        ({"masks": False},) * 2,
    ],
    ids=["plain", "warm-up", "clipped", "nesterov", "unmasked"],
)
def test_matches_the_reference_despite_optimizer_momentum(options: dict[str, Any], of_paper: dict[str, Any]) -> None:
    (syncs, replicas) = replicas_of(3, **options)
    rate = 0.01
    x = torch.zeros(SIZE, dtype=torch.float64)
    optimizer = torch.optim.SGD([x], lr=rate, momentum=M, nesterov="nesterov" in options)
    for step in range(1, 51):
        combined = replicas.combine(syncs, [gradient_of(x, worker, step) for worker in range(3)], step)
        assert all(torch.equal(each, combined[0]) for each in combined)
        x.grad = combined[0]
        optimizer.step()
    torch.testing.assert_close(x, torch.from_numpy(reference_dgc(50, rate, **of_paper)), rtol=0, atol=1e-9)
    assert float(x.norm()) > 0.1
    assert not of_paper or np.abs(reference_dgc(50, rate, **of_paper) - reference_dgc(50, rate)).max() > 1e-4, (
        "it does something"
    )


def test_warm_up_sparsity_follows_the_paper() -> None:
    dropped = [100 * (1 - density_after(epoch, 0.001, warm_up=4)) for epoch in range(6)]
    assert dropped == pytest.approx([75, 93.75, 98.4375, 99.609375, 99.9, 99.9])


def test_warmup_parts_are_the_fractions_sent_in_each_phase() -> None:
    flags = "--sync dgc --compressor top-k:0.1 --compress-warmup 4 --compress-warmup-parts 0.8,0.4"
    syncs = [make_synchroniser(parse_resnet(flags.split())) for _ in range(2)]
    for sync in syncs:
        sync.begin(torch.zeros(SIZE), (Part("weight", Size((40,)), 0),))
    replicas = Replicas([torch.zeros(SIZE)] * 2)
    sent = []
    for step in range(1, 6):
        replicas.combine(syncs, [vector(SIZE, worker, step) for worker in range(2)], step)
        sent.append(int((syncs[0].state()[COLLECTED][:40] == 0).sum()))  # what is sent leaves the accumulator
    assert sent == [32, 32, 16, 16, 4]


def test_single_replica_equals_sgd_with_momentum() -> None:
    syncs, replicas = replicas_of(1)
    x = torch.zeros(SIZE, dtype=torch.float64)
    plain = torch.zeros(SIZE, dtype=torch.float64)
    ours = torch.optim.SGD([x], lr=0.01, momentum=M)
    theirs = torch.optim.SGD([plain], lr=0.01, momentum=M)
    for step in range(1, 20):
        (x.grad,) = replicas.combine(syncs, [gradient_of(x, 0, step)], step)
        plain.grad = gradient_of(plain, 0, step)
        ours.step()
        theirs.step()
    torch.testing.assert_close(x, plain, rtol=0, atol=1e-9)


def test_failed_exchange_keeps_the_update_in_the_accumulator() -> None:
    """Nothing accumulated in v is lost, and the returned gradient cancels the optimiser's momentum."""
    syncs, replicas = replicas_of(3)
    gradients = [vector(SIZE, worker) for worker in range(3)]
    first = replicas.combine(syncs, gradients, 1)[0]
    before = [sync.state() for sync in syncs]
    replicas.lost = (2,)
    assert all(torch.equal(each, -M * first) for each in replicas.combine(syncs, gradients, 2))
    for sync, old, g in zip(syncs, before, gradients, strict=True):
        now = sync.state()
        assert torch.equal(now[COLLECTED], old[COLLECTED] + (M * old[MOMENTUM] + g)) and not now[LAST].any()


def test_state_round_trip_gives_the_same_next_update() -> None:
    (syncs, replicas) = replicas_of(3)
    (later, _) = replicas_of(3)
    for step in range(1, 4):
        replicas.combine(syncs, [vector(SIZE, worker, step) for worker in range(3)], step)
    for sync, other in zip(syncs, later, strict=True):
        assert sync.state().keys() == sync.state_keys
        other.load_state(sync.state())
    gradients = [vector(SIZE, worker, 4) for worker in range(3)]
    assert torch.equal(replicas.combine(syncs, gradients, 4)[0], replicas.combine(later, gradients, 4)[0])


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (
            {"compressor": "sign"},
            "--compressor sign is not supported with --sync dgc, .*; use top-k:FRACTION or random-k:FRACTION",
        ),
        ({"compressor": "random-k-unbiased"}, "--compressor random-k-unbiased is not supported with --sync dgc"),
        ({"optimizer": "adamw"}, "--optimizer adamw is not supported with --sync dgc, which compresses SGD's momentum"),
        ({"optimizer": "lbsgd", "warmup_strategy": "lars"}, "--warmup-strategy lars is not supported with --sync dgc"),
        ({"clip_grad_norm": 1.0}, "--clip-grad-norm cannot be used with --sync dgc"),
    ],
)
def test_incompatible_options_are_rejected(options: dict[str, Any], words: str) -> None:
    with pytest.raises(UserError, match=f"^{words}"):
        make_synchroniser(Settings(sync="dgc", **options))


@pytest.mark.integration
@thorough
def test_job_keeps_replicas_equal_and_sends_fewer_bytes(tmp_path: Path) -> None:
    options: dict[str, Any] = {"task": {"train_size": 80}, "batch_size": 4, "epochs": 1, "consensus_every": 1}
    options |= {"launcher": "threads", "pipeline": "dp", "microbatches": None}
    heturun(tmp_path / "whole", "local_1x2", sync="ef_sgd", compressor="none", **options)
    heturun(tmp_path / "small", "local_1x2", sync="dgc", **options)
    mixing = {name: summary(tmp_path / name)["ranks"][0]["mixing"] for name in ("whole", "small")}
    assert mixing["small"]["groups_of_2"] == 10
    assert mixing["small"]["mixed_bytes"] < mixing["whole"]["mixed_bytes"] / 4
    events = [json.loads(line) for line in (tmp_path / "small" / "metrics.jsonl").read_text().splitlines()]
    assert {event["distance"] for event in events if event["event"] == "consensus"} == {0.0}
