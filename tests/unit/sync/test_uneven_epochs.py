"""Epochs whose batch count is not a multiple of the pipeline count: replicas split the remainder or skip an update."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch

from pipeline.sync.registry import SYNCHRONISERS
from tests.conftest import thorough
from tests.helpers.threaded_jobs import train_here
from tests.integration.test_jobs import final

PIPELINES = 4
BATCH = 8
EPOCHS = 3


def train(folder: Path, name: str, *, samples: int, **more: Any) -> None:
    options: dict[str, Any] = {"sync": name, "pipeline": SYNCHRONISERS[name].schedule or "dp", "epochs": EPOCHS}
    options |= {"learning_rate": 0.01, "momentum": 0.5, "lr_schedule": "constant", "validate_every": 0}
    train_here(folder, pipelines=PIPELINES, task={"train_size": samples}, **options, **more)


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
