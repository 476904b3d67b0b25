"""When plain partial reduce asks for its group, and whole jobs with and without shared memory."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest
import torch
from torch import Tensor

from pipeline.core.actions import Action, Handlers, Op
from pipeline.replicas import elastic_collectives
from pipeline.replicas.background import InlineRunner
from pipeline.replicas.elastic import ElasticReplicas
from pipeline.replicas.flat_params import StageVector
from pipeline.replicas.group_mean_mixer import HISTORY_SIZE, GroupMeanMixer
from pipeline.replicas.shm.outbox import Outbox
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import program
from pipeline.stage.executor import Executor
from pipeline.stage.protocols import Hooks
from pipeline.sync.model_averaging.partial_reduce import PartialReduce
from pipeline.transport import shared_memory
from pipeline.transport.local import local_transports
from tests.conftest import thorough
from tests.helpers.scripts.tiny_task import even_cut
from tests.helpers.threaded_jobs import train_here
from tests.unit.replicas.test_mixer import Room, comm_context, plain_stage, small_job

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="segments need Linux")


def order_of_requests(backwards_s: Sequence[float], *, accumulate: int = 1, asks_early: bool = True) -> str:
    """Train with backward passes of these durations, and return the order of them (B) and of the requests (J)."""
    job = small_job()
    events = list[str]()
    clock = [0.0]
    stage = plain_stage(job)
    context = comm_context(Room(1), 0)
    groups: Any = context.groups
    ready = groups.ready

    def record_request(*values: Any) -> Any:
        events.append("J")
        return ready(*values)

    def timed(handlers: Handlers) -> Handlers:
        def backward(action: Action) -> None:
            events.append("B")
            clock[0] += backwards_s[action.microbatch]
            handlers[Op.BACKWARD](action)

        return {**handlers, Op.BACKWARD: backward}

    groups.ready = record_request
    options = {"guard": nullcontext(), "background": InlineRunner(), "now": lambda: clock[0]}
    mixer = GroupMeanMixer(StageVector(stage), PartialReduce(), context, asks_early=asks_early, **options)
    inputs, targets = job.batch(0)
    hooks = Hooks(inputs=lambda m: inputs, targets=lambda m: (targets, job.criterion.count(targets)))
    shape = PipelineSpec(stages=1, mixing=1, first_come=True, accumulate=accumulate)
    end = local_transports(1)[0]
    executor = Executor(stage, end, position=0, spec=shape, hooks=hooks, mixer=mixer, wrap=timed, look_ahead=1)
    executor.run(program(SCHEDULES["dp"], shape, 0, range(len(backwards_s))))
    return "".join(events)


def test_group_is_requested_before_a_short_backward_only() -> None:
    assert order_of_requests([1.0] + [0.003] * 4) == "BJ" * 2 + "JB" * 3
    assert order_of_requests([0.07] * 5) == "BJ" * 5
    assert order_of_requests([0.003] * 5, asks_early=False) == "BJ" * 5


def test_early_request_precedes_only_the_last_backward_of_an_update() -> None:
    assert order_of_requests([0.003] * 7, accumulate=2) == "BBJ" * 2 + "BJB" + "JB"


def test_replica_that_has_paused_in_a_backward_asks_late_for_a_while() -> None:
    order = order_of_requests([0.003] * 3 + [0.5] + [0.003] * (HISTORY_SIZE + 1))
    assert order == "BJ" * 2 + "JB" * 2 + "BJ" * HISTORY_SIZE + "JB"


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


@thorough(except_cases=["in place"])
@on_linux
@pytest.mark.parametrize(
    "options",
    [
        {**MATCHED, "pipeline": "pipedream", "stages": 2, "partition": even_cut(2), "sync_momentum": "reset"},
        {**MATCHED, "sync_momentum": "average"},
        {"sync": "powersgd", "pipelines": 3},
        {"sync": "d_psgd", "pipelines": 4, "team": 2},
    ],
    ids=["in place", "with momentum", "gradients", "gossip of teams"],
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
