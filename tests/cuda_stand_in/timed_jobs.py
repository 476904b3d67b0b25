"""Run a job whose passes take given times, on the stand-in or on CPUs that sleep.

A sleeping CPU computes when its host says so, whereas a GPU has a queue. The model times its own passes on the device,
so no result depends on heturun's clocks.
"""

import json
import os
import random
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

import heturun
from tests.cuda_stand_in.hardware import run_ranks
from tests.cuda_stand_in.runtime import occupy

BATCH_SIZE = 8
MIN_WIDTH = 16


@dataclass(frozen=True, kw_only=True)
class TimedJob:
    """Equal stages, each with one square matrix.

    Attributes:
        pass_s: a stage's forward and backward together.
        batches: per replica and epoch, on average.
        slowdown: of the last replica's devices.
        load_s: the time for which the host reads a batch.
        spread: each batch's passes and loading take up to this fraction more or less time, at random.
        megabytes: of weights per stage.
        activations: the memory that a forward keeps for its backward, in copies of the stage's weights.
        is_tied: the first and the last stage share their matrix.
        reads: each forward first reads a value from its device, as transformers' models do for their attention mask.
    """

    flags: str
    device: str = "cuda"
    stages: int = 1
    replicas: int = 2
    pass_s: float = 0.15
    batches: int = 40
    slowdown: float = 1.0
    load_s: float = 0.0
    spread: float = 0.0
    megabytes: float = 0.0
    activations: int = 0
    is_tied: bool = False
    reads: bool = False


class Span(NamedTuple):
    """A pass on its device; `nominal_s` is its time on a device that is not slow."""

    is_backward: bool
    nominal_s: float
    began: Any
    ended: Any


class RankResult(NamedTuple):
    passes: list[Span]
    reserved_bytes: int


class Outcome(NamedTuple):
    """What the first stages of a job's replicas have done.

    Attributes:
        share_of_limit: the throughput, over that of devices that never wait.
        batches: trained by each replica.
        rounds_per_update: of the first replica.
        ages: in updates, of every average when it was added.
        reserved_bytes: the highest peak of torch's GPU allocator.
    """

    share_of_limit: float
    batches: list[int]
    rounds_per_update: float
    ages: list[int]
    reserved_bytes: int

    @property
    def mean_age(self) -> float:
        return fmean(self.ages or [0])


class _Device:
    """Spends the time of a rank's passes, and notes them once training has begun."""

    def __init__(self, job: TimedJob, replica: int) -> None:
        self._job = job
        self._is_gpu = job.device == "cuda"
        self._slowdown = job.slowdown if replica == job.replicas - 1 else 1.0
        self._random = random.Random(replica)
        self._passes: list[Span] = []
        self._origin: tuple[Any, float] | None = None

    def on_train_begin(self, *_: object, **__: object) -> None:
        if self._is_gpu:
            torch.cuda.synchronize()
        self._origin = self._stamp(), time.time()

    def vary(self, seconds: float) -> float:
        return seconds * self._random.uniform(1 - self._job.spread, 1 + self._job.spread)

    def compute(self, nominal_s: float, *, is_backward: bool) -> None:
        if self._origin is None:
            return
        began = self._stamp()
        spend = occupy if self._is_gpu else time.sleep
        spend(self._slowdown * nominal_s)
        self._passes.append(Span(is_backward, nominal_s, began, self._stamp()))

    def _stamp(self) -> Any:
        if not self._is_gpu:
            return time.time()
        return torch.cuda.current_stream().record_event(torch.cuda.Event(enable_timing=True))

    def result(self) -> RankResult:
        """Return the passes with their times on the wall clock."""
        if not self._is_gpu:
            return RankResult(self._passes, 0)
        torch.cuda.synchronize()
        event, origin_s = self._origin
        passes = []
        for span in self._passes:
            began = origin_s + event.elapsed_time(span.began) / 1e3
            ended = origin_s + event.elapsed_time(span.ended) / 1e3
            passes.append(span._replace(began=began, ended=ended))
        return RankResult(passes, torch.cuda.max_memory_reserved())


class _Timed(torch.autograd.Function):
    """Takes a third of a batch's time in the forward, and the rest in the backward."""

    device: _Device

    @staticmethod
    def forward(context: Any, x: Tensor, job: TimedJob) -> Tensor:
        context.save_for_backward(*(x.new_empty(x.shape[1] ** 2) for _ in range(job.activations)))
        context.pass_s = _Timed.device.vary(job.pass_s)
        _Timed.device.compute(context.pass_s / 3, is_backward=False)
        return x.clone()

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None]:
        _Timed.device.compute(2 * context.pass_s / 3, is_backward=True)
        return gradient, None


class _Block(nn.Linear):
    def __init__(self, width: int, job: TimedJob) -> None:
        super().__init__(width, width)
        self.job = job

    def forward(self, x: Tensor) -> Tensor:
        if self.job.reads:
            x.isfinite().all().item()
        return _Timed.apply(super().forward(x).tanh(), self.job)


def _train(job: TimedJob, folder: Path) -> RankResult:
    os.chdir(folder)
    os.environ["HETURUN_EVENT_LOG"] = str(folder)
    device = _Timed.device = _Device(job, int(os.environ["RANK"]) // job.stages)
    width = max(MIN_WIDTH, round((job.megabytes * 1e6 / 4) ** 0.5))
    model = nn.Sequential(*(_Block(width, job) for _ in range(job.stages)))
    if job.is_tied:
        model[-1].weight = model[0].weight

    def collate(samples: Sequence[Any]) -> Any:
        time.sleep(device.vary(job.load_s))
        return torch.utils.data.default_collate(samples)

    rows = job.replicas * job.batches * BATCH_SIZE
    schedule = "dp" if job.stages == 1 else "pipedream --no-predict-weights"
    layout = f"--placement {job.stages}x{job.replicas} --pipeline {schedule} --partition {','.join('1' * job.stages)}"
    heturun.fit(
        model,
        (torch.randn(rows, width), torch.randn(rows, width)),
        loss=lambda model, batch: (model(batch[0]) - batch[1]).square().mean(),
        collate=collate if job.load_s else None,
        optimizer="sgd",
        batch_size=BATCH_SIZE,
        device=job.device,
        callbacks=[device],
        argv=f"{layout} --no-plots --heartbeat-timeout 60 --accumulate 1 {job.flags}".split(),
    )
    return device.result()


def _events(folder: Path, replica: int, kind: str) -> list[dict[str, Any]]:
    path = folder / f"p{replica}.s0.i0.jsonl"
    if not path.exists():  # a static job has no event log
        return []
    events = map(json.loads, path.read_text().splitlines())
    return [event for event in events if event["event"] == kind]


def run_job(job: TimedJob, folder: Path, **options: Any) -> Outcome:
    """Train in an empty `folder`; the options are those of `run_ranks`."""
    ranks = run_ranks(job.stages * job.replicas, _train, job, folder, timeout_s=280, **options)
    by_replica = [rank.passes for rank in ranks[:: job.stages]]
    passes = [span for spans in by_replica for span in spans]
    seconds = max(span.ended for span in passes) - min(span.began for span in passes)
    total_speed = job.replicas - 1 + 1 / job.slowdown

    rounds = [_events(folder, replica, "round") for replica in range(job.replicas)]
    # Partial reduce logs each part of a round under the round's number, and AD-PSGD logs each swap once.
    first_rounds = {event.get("round", -1 - index) for index, event in enumerate(rounds[0])}
    return Outcome(
        share_of_limit=sum(span.nominal_s for span in passes) / total_speed / seconds,
        batches=[sum(span.is_backward for span in spans) for spans in by_replica],
        rounds_per_update=len(first_rounds) / max(1, len(_events(folder, 0, "update"))),
        ages=[event["applied"] - event["step"] for events in rounds for event in events],
        reserved_bytes=max(rank.reserved_bytes for rank in ranks),
    )
