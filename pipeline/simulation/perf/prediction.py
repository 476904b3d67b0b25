"""What a timed job tells of the real one: its speed, who waits how much, what each device holds and each link carries.

    worker 0   F0 F1 ....... B0 ... B1        |........| its span: first forward to last backward
    worker 1      F0 F1 B0 B1                 the makespan is that of all together

The bubble of the makespan is the part of it that workers do not compute, fill and drain of the pipe included; that of
the span leaves out what a worker has to wait before its first op and after its last one.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from statistics import mean
from typing import Any

from pipeline.core.io.formatting import human_bytes
from pipeline.placement import Placement
from pipeline.simulation.perf.job import TimedJob
from pipeline.simulation.perf.run import TimedRun


@dataclass(frozen=True, kw_only=True)
class WorkerPrediction:
    """One device. busy, waited: of the run's time, computing and waiting for other replicas; batches: that it did."""

    pipeline: int
    stage: int
    device: str
    busy: float
    waited: float
    batches: int
    memory_bytes: int


@dataclass(frozen=True, kw_only=True)
class Prediction:
    """A run from its first forward to the last average: `seconds`; shares are of 1, links [from, to, bytes]."""

    samples_per_s: float
    seconds: float
    updates: int
    makespan_bubble: float
    span_bubble: float
    waited: float
    workers: tuple[WorkerPrediction, ...]
    links: tuple[tuple[str, str, int], ...]

    def to_values(self) -> dict[str, Any]:
        """As JSON-able values."""
        return asdict(self)


@contextmanager
def reduced_gc() -> Iterator[None]:
    """Python looks for unreachable circles less often: among so many live objects that takes half of the time."""
    before = gc.get_threshold()
    gc.set_threshold(3_000_000, 50, 100)
    try:
        yield
    finally:
        gc.set_threshold(*before)


def predict_job(
    job: TimedJob,
    placement: Placement,
    *,
    memory_bytes: Sequence[int],
    run: Callable[[TimedJob], TimedRun] = lambda job: TimedRun(job).run(),
) -> Prediction:
    """What a job on these devices will show; `memory_bytes`: that a worker of each stage needs.

    Raises:
        RuntimeError: it does not come to its end: everybody waits for somebody.
    """
    with reduced_gc():
        devices = {(worker.pipeline, worker.stage): str(worker.device) for worker in placement.workers()}
        return _shown(run(job), devices=devices, memory_bytes=memory_bytes)


def _shown(run: TimedRun, *, devices: Mapping[tuple[int, int], str], memory_bytes: Sequence[int]) -> Prediction:
    if run.unfinished():
        raise RuntimeError(f"the simulated job got stuck: {'; '.join(run.unfinished()[:4])}")
    workers = run.timed_workers
    working = [worker for worker in workers if worker.busy_s]  # those that had left by then did not
    begun = min(worker.began for worker in working)
    seconds = max(worker.stopped for worker in workers) - begun
    makespan = max(worker.last for worker in workers) - min(worker.first for worker in working)
    found = tuple(
        WorkerPrediction(
            pipeline=worker.place.pipeline,
            stage=worker.place.stage,
            device=devices[worker.place.pipeline, worker.place.stage],
            busy=worker.busy_s / seconds,
            waited=worker.waited_s / seconds,
            batches=worker.batches,
            memory_bytes=memory_bytes[worker.place.stage],
        )
        for worker in workers
    )
    return Prediction(
        samples_per_s=run.job.samples / seconds,
        seconds=seconds,
        updates=run.segments.calendar.total_updates,
        makespan_bubble=1 - mean(worker.busy_s for worker in workers) / makespan,
        span_bubble=1 - mean(worker.busy_s / (worker.last - worker.first) for worker in working),
        waited=mean(worker.waited for worker in found),
        workers=found,
        links=tuple((source, to, round(nbytes)) for (source, to), nbytes in sorted(run.network.sent.items())),
    )


def format_prediction(found: Prediction, title: str) -> str:
    """A short table: the whole job, a line per stage with its mean over pipelines, and the links."""
    stages = sorted({worker.stage for worker in found.workers})
    lines = [
        f"{title}: predicted, not measured",
        f"samples/s              {found.samples_per_s:.4g}",
        f"bubble of the makespan {found.makespan_bubble:.1%}   (idle from the first op of all to the last)",
        f"bubble of the span     {found.span_bubble:.1%}   (idle between a worker's own first and last op)",
        f"waiting for replicas   {found.waited:.1%}",
        "",
        f"{'stage':>5} {'busy':>7} {'waits':>7} {'memory':>9}  devices",
    ]
    for stage in stages:
        here = [worker for worker in found.workers if worker.stage == stage]
        names = [worker.device for worker in here]
        shown = ", ".join(names[:4]) + (f" and {len(names) - 4} more" if len(names) > 4 else "")
        busy, waited = mean(worker.busy for worker in here), mean(worker.waited for worker in here)
        lines.append(f"{stage:>5} {busy:>7.1%} {waited:>7.1%} {human_bytes(here[0].memory_bytes):>9}  {shown}")
    lines += ["", f"{'link':<24} {'an update':>10} {'a second':>10}"]
    for source, to, nbytes in found.links:
        way = f"{source} to {to}" if source != to else f"inside {source}"
        lines.append(f"{way:<24} {human_bytes(nbytes / found.updates):>10} {human_bytes(nbytes / found.seconds):>10}")
    return "\n".join(lines)
