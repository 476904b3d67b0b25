"""Whole jobs with and without shared memory."""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest
import torch
from torch import Tensor

from pipeline.replicas import elastic_collectives
from pipeline.replicas.elastic import ElasticReplicas
from pipeline.replicas.shm.outbox import Outbox
from pipeline.transport import shared_memory
from tests.conftest import thorough
from tests.helpers.scripts.tiny_task import even_cut
from tests.helpers.threaded_jobs import train_here

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="segments need Linux")


def trained(folder: Path, **values: Any) -> dict[tuple[int, int, int], Tensor]:
    """Return (stage, pipeline, epoch) -> that replica's weights before the average that ends the epoch."""
    options: dict[str, Any] = {"pipelines": 2, "task": {"train_size": 96}, "validate_every": 0, **values}
    weights = {}
    average = ElasticReplicas._average

    def record(replicas: ElasticReplicas, local: list[Tensor]) -> Any:
        weights[replicas._group.stage, replicas._group.pipeline, replicas.segment] = torch.cat(local)
        return average(replicas, local)

    with patch.object(ElasticReplicas, "_average", record):
        train_here(folder, **options)
    assert weights
    return weights


def count_calls(monkeypatch: pytest.MonkeyPatch, owner: Any, name: str) -> list[None]:
    calls: list[None] = []
    original: Callable[..., Any] = getattr(owner, name)

    def counted(*values: Any) -> Any:
        calls.append(None)
        return original(*values)

    monkeypatch.setattr(owner, name, counted)
    return calls


MATCHED = {"sync": "adpsgd", "adpsgd_matching": "sync"}  # averages as partial reduce does, in groups that repeat


@thorough(except_cases=["live weights"])
@on_linux
@pytest.mark.parametrize(
    "options",
    [
        {**MATCHED, "pipeline": "pipedream", "stages": 2, "partition": even_cut(2), "sync_momentum": "reset"},
        {**MATCHED, "sync_momentum": "average"},
        {"sync": "powersgd", "pipelines": 3},
        {"sync": "d_psgd", "pipelines": 4, "team": 2},
    ],
    ids=["live weights", "with momentum", "gradients", "gossip of teams"],
)
def test_job_trains_the_same_weights_with_and_without_shared_memory(
    tmp_path: Path, options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    posts = count_calls(monkeypatch, Outbox, "post")
    over_tcp = trained(tmp_path / "tcp", no_shared_memory=True, **options)
    assert not posts
    torch.testing.assert_close(trained(tmp_path / "shared", **options), over_tcp, rtol=0, atol=0)
    assert len(posts) >= 24


@on_linux
def test_job_without_room_in_shared_memory_warns_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_memory, "DIRECTORY", tmp_path / "missing")
    monkeypatch.setattr(elastic_collectives, "log_fallback", warn := Mock())
    trained(tmp_path, pipelines=3, **MATCHED)
    assert warn.call_count == 1 and "cannot reserve" in warn.call_args[0][0]
