"""Epochs whose batch count is not a multiple of the pipeline count: replicas split the remainder or skip an update."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from pipeline.frontend.options import resolve_options
from pipeline.stage.optim.user import UserOptimizer
from pipeline.sync.registry import SYNCHRONISERS
from tests.conftest import thorough
from tests.helpers.threaded_jobs import task_for_threads, train_here, train_in_threads
from tests.integration.test_jobs import final

PIPELINES = 4
BATCH = 8
EPOCHS = 3


def train(folder: Path, name: str, *, samples: int, **more: Any) -> None:
    options: dict[str, Any] = {"sync": name, "pipeline": SYNCHRONISERS[name].schedule or "dp", "epochs": EPOCHS}
    options |= {"learning_rate": 0.01, "momentum": 0.5, "lr_schedule": "constant", "validate_every": 0}
    train_here(folder, pipelines=PIPELINES, task={"train_size": samples}, **(options | more))


@thorough(
    except_cases=[
        "allreduce-two-left-over",
        "preduce-two-left-over",
        "adpsgd-two-left-over",
        "local_sgd-two-left-over",
        "hetpipe-two-left-over",
    ]
)
@pytest.mark.parametrize(
    "samples",
    [
        pytest.param(6 * BATCH, id="two-left-over"),
        pytest.param(5 * BATCH, id="one-left-over"),
        pytest.param(6 * BATCH + 4, id="two-and-a-half-left-over"),
    ],
)
@pytest.mark.parametrize("name", SYNCHRONISERS)
def test_every_synchroniser_trains_on_all_samples_of_three_epochs(tmp_path: Path, name: str, samples: int) -> None:
    train(tmp_path, name, samples=samples)
    ranks = json.loads((tmp_path / "out" / "summary.json").read_text())["ranks"]
    assert sum(rank["samples"] for rank in ranks) == EPOCHS * samples
    rows = map(json.loads, (tmp_path / "metrics.jsonl").read_text().splitlines())
    losses = [row["loss"] for row in rows if row["event"] == "train"]
    assert len(losses) == EPOCHS and losses[-1] < losses[0]


@thorough(except_cases=["signum-sgd"])
@pytest.mark.parametrize(
    ("name", "optimizer"), [("signum", "sgd"), ("sign_sgd", "adamw"), ("powersgd", "adamw"), ("ef21", "sgd")]
)
def test_replicas_that_exchange_only_gradients_stay_equal(tmp_path, name, optimizer):
    train(tmp_path, name, samples=6 * BATCH, optimizer=optimizer, consensus_every=1)
    rows = map(json.loads, (tmp_path / "metrics.jsonl").read_text().splitlines())
    distances = [row["distance"] for row in rows if row["event"] == "consensus"]
    assert distances == pytest.approx([0.0] * 2 * EPOCHS, abs=1e-6)


@thorough
@pytest.mark.parametrize(("users_momentum", "shares"), [(None, [8, 16]), (0.0, [8, 16]), (0.5, [12, 12])])
def test_sign_votes_divide_the_last_batch_only_if_the_optimiser_has_state(tmp_path, users_momentum, shares):
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 2))
    options = {"device": "cpu", "sync": "signum", "epochs": 1, "batch_size": BATCH, "out": tmp_path}
    if users_momentum is None:
        options["optimizer"] = "sgd"
    settings = resolve_options(options, []).settings
    task = task_for_threads(model, (torch.randn(24, 4), torch.arange(24) % 2), settings)
    if users_momentum is not None:
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=users_momentum)
        task = replace(task, optimizer=UserOptimizer(model, optimizer))
    train_in_threads(settings, task, pipelines=2)
    ranks = json.loads((tmp_path / "summary.json").read_text())["ranks"]
    assert sorted(rank["samples"] for rank in ranks) == shares


@thorough
@pytest.mark.parametrize("name", ["parallel_choco", "relaysum"])
def test_gossip_resumed_before_a_partial_update_equals_the_uninterrupted_run(tmp_path: Path, name: str) -> None:
    whole = tmp_path / "whole" / "ck"
    resumed = tmp_path / "resumed" / "ck"
    options: dict[str, Any] = {"samples": 10 * BATCH, "checkpoint_every": 2, "keep": 99}
    train(whole.parent, name, checkpoint=str(whole), **options)
    train(resumed.parent, name, checkpoint=str(resumed), resume=str(whole / "step-00000002"), **options)
    one = final(whole)
    two = final(resumed)
    assert one.keys() == two.keys() and all(torch.equal(one[key], two[key]) for key in one)
