"""The executor sends only along the program's edges and leaves no buffers behind."""

import threading
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import Tensor

from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import edges, forward_only
from pipeline.stage.executor import Executor
from pipeline.stage.stage import StageOptions
from pipeline.transport.local import LocalTransport, local_transports
from pipeline.transport.protocol import HOST_CHANNELS
from tests.conftest import thorough
from tests.helpers.pipeline_harness import Job, assert_equal, cuts, run_threads, small_mlp
from tests.unit.stage.test_equivalence import bert_job

SCHEDULED = ("gpipe", "1f1b", "pipedream")


class RecordingTransport:
    """A transport that records the (sender, receiver, channel) of every send."""

    def __init__(self, inner: LocalTransport, stage: int) -> None:
        self._inner = inner
        self._stage = stage
        self.sent: set[tuple[int, int, str]] = set()

    def send(self, to: int, channel: str, microbatch: int, tensors: tuple[Tensor, ...]) -> None:
        self.sent.add((self._stage, to, channel))
        assert channel not in HOST_CHANNELS or all(tensor.device.type == "cpu" for tensor in tensors)
        self._inner.send(to, channel, microbatch, tensors)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)


def mlp_job(stages: int, schedule: str, **values: Any) -> Job:
    """Return a job of three updates of two batches each, with four micro-batches for flushed schedules."""
    model = small_mlp(dropout=0.3)
    flushed = schedule in ("gpipe", "1f1b")
    return Job(
        model=model, counts=cuts(len(model.blocks), stages), schedule=schedule,
        microbatches=4 if flushed else 1, batches=6, accumulate=2, **values,
    )  # fmt: skip


def evaluate_all(executors: Sequence[Executor], job: Job, count: int) -> list[dict[str, float]]:
    """Evaluate `count` micro-batches on all stages concurrently."""
    results: list[dict[str, float]] = [{}] * len(executors)
    shape = PipelineSpec(stages=sum(len(executor.stage.chunks) for executor in executors))

    def work(position: int) -> None:
        results[position] = executors[position].evaluate([forward_only(shape, position, range(count))], job.feed())

    threads = [threading.Thread(target=work, args=(position,)) for position in range(len(executors))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    return results


NORMS = {"clipped": {"max_norm": 0.05}, "fp16": {"amp": torch.float16}, "free": {}}


@thorough(except_cases=["1-*", "4-*"])
@pytest.mark.parametrize("schedule", SCHEDULED)
@pytest.mark.parametrize(("stages", "kind"), [*((n, "clipped") for n in range(1, 9)), (4, "fp16"), (4, "free")])
def test_sends_follow_the_edges_and_all_buffers_end_empty(stages: int, kind: str, schedule: str) -> None:
    norm: dict[str, Any] = NORMS[kind]
    job = mlp_job(stages, schedule, options=StageOptions(**norm))
    watched = [RecordingTransport(end, stage) for stage, end in enumerate(local_transports(stages, timeout_s=60))]
    executors, _ = run_threads(job, watched)
    assert [executor.pending() for executor in executors] == [{}] * stages
    assert all(executor.stage.weights.newest.holders == 0 for executor in executors)
    assert all(gradient is None for executor in executors for gradient in executor.stage.weights.gradients)
    sums = evaluate_all(executors, job, 5)
    assert sums[-1]["samples"] == 5 * 6 and not any(sums[:-1])
    assert [executor.pending() for executor in executors] == [{}] * stages

    used = {each for transport in watched for each in transport.sent if each[2] not in HOST_CHANNELS}
    shape = PipelineSpec(stages=stages, microbatches=job.microbatches, accumulate=2, norm=bool(norm))
    assert used == edges(SCHEDULES[schedule], shape)
    norms = {each[:2] for transport in watched for each in transport.sent if each[2] == "N"}
    everybody = {(one, other) for one in range(stages) for other in range(stages) if one != other}
    assert norms == (everybody if norm else set())


@pytest.mark.parametrize("schedule", SCHEDULED)
def test_tied_weight_adds_its_own_edges(schedule: str) -> None:
    flushed = schedule != "pipedream"
    options = StageOptions(max_norm=0.5)
    job = bert_job(4, schedule, microbatches=3 if flushed else 1, batches=3, options=options)
    watched = [RecordingTransport(end, stage) for stage, end in enumerate(local_transports(4, timeout_s=60))]
    executors, _ = run_threads(job, watched)
    assert [executor.pending() for executor in executors] == [{}] * 4
    assert all(loan.gradient is None for executor in executors for loan in executor.stage.tied.borrowed)
    used = {each for transport in watched for each in transport.sent if each[2] not in HOST_CHANNELS}
    shape = PipelineSpec(stages=4, microbatches=job.microbatches, norm=True, tie=(0, 3))
    neighbours = {(0, 1, "A"), (1, 0, "G"), (1, 2, "A"), (2, 1, "G"), (2, 3, "A"), (3, 2, "G")}
    assert used == edges(SCHEDULES[schedule], shape) == neighbours | {(0, 3, "W"), (3, 0, "T")}


@pytest.mark.parametrize("tied", [False, True], ids=["mlp", "tied bert"])
@pytest.mark.parametrize("schedule", ["gpipe", "1f1b"])
def test_clipped_run_is_bitwise_independent_of_the_partition(schedule: str, tied: bool) -> None:
    options = StageOptions(max_norm=0.05)

    def trained(stages: int) -> dict[str, Tensor]:
        job = mlp_job(stages, schedule, optimizer="adamw", options=options)
        if tied:
            job = bert_job(stages, schedule, batches=4, optimizer="adamw", options=options)
        return run_threads(job, local_transports(stages, timeout_s=60))[1]

    whole = trained(1)
    for stages in (2, 3):
        assert_equal(trained(stages), whole, tolerance=0)


def test_gradient_squares_cover_every_parameter() -> None:
    job = mlp_job(1, "gpipe", options=StageOptions(max_norm=1e9))
    executors, _ = run_threads(replace(job, batches=2), local_transports(1))
    stage = executors[0].stage
    stage.weights.gradients[:] = [torch.full(slot.shape, 3.0) for slot in stage.weights.slots]
    stage.weights.gradients[0] = None
    sizes = [slot.size for slot in stage.weights.slots]
    assert stage.updater.gradient_squares().dtype is torch.float64
    torch.testing.assert_close(
        stage.updater.gradient_squares(), torch.tensor([0.0, *(9.0 * size for size in sizes[1:])], dtype=torch.float64)
    )
