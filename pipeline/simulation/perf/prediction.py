"""The prediction from a timed run: throughput, waiting, memory per device and traffic per link.

    worker 0   F0 F1 ....... B0 ... B1        |........| its span: first forward to last backward
    worker 1      F0 F1 B0 B1                 the makespan covers all workers

The makespan bubble is the idle fraction of the makespan, including pipeline fill and drain. The span bubble leaves out
the time before a worker's first operation and after its last.
"""

import gc
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, replace
from itertools import cycle, islice
from statistics import mean
from typing import Any

from pipeline.core.io.formatting import human_bytes, human_number
from pipeline.errors import UserError
from pipeline.placement import Placement
from pipeline.replicas.sync_driver import mean_of
from pipeline.simulation.perf.job import TimedJob
from pipeline.simulation.perf.run import TimedRun
from pipeline.simulation.perf.worker import TimedWorker


@dataclass(frozen=True, kw_only=True)
class WorkerPrediction:
    """One device; `busy` (computing) and `waited` (for replicas) are fractions of the run's time."""

    pipeline: int
    stage: int
    device: str
    busy: float
    waited: float
    batches: int
    memory_bytes: int | None
    updates_per_round: float | None = None  # updates from one average with replicas to the next; None without any
    launching: float | None = None  # fraction of the time in which a GPU's host launches its work


@dataclass(frozen=True, kw_only=True)
class Prediction:
    """A run from its first forward to its last average. Bubbles are fractions; `links` has (from, to, bytes).

    Attributes:
        updates_per_round: the updates from one average to the next, in the fastest pipeline, averaged over its stages.
        correction_age: the mean updates from reading weights for an average in the background to correcting them.
    """

    samples_per_s: float
    seconds: float
    updates: int
    makespan_bubble: float
    span_bubble: float
    waited: float
    workers: tuple[WorkerPrediction, ...]
    links: tuple[tuple[str, str, int], ...]
    is_unequal: bool = False  # whether the pipelines have different partitions
    updates_per_round: float | None = None
    correction_age: float | None = None

    def to_values(self) -> dict[str, Any]:
        """Return the prediction as JSON values."""
        return asdict(self)


@contextmanager
def reduced_gc() -> Iterator[None]:
    """Run the cycle collector less often; with so many live objects it would take half of the time."""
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
    """Simulate a job on these devices; `memory_bytes` is the estimate for each rank, or for one pipeline's ranks.

    Raises:
        RuntimeError: the simulated job deadlocks.
    """
    workers = list(placement.workers())
    on_gpus = job.launch_costs is not None or all(worker.device.kind == "gpu" for worker in workers)
    if on_gpus and all(memory_bytes):
        job = replace(job, gpu_peak_bytes=tuple(islice(cycle(memory_bytes), len(workers))))
    with reduced_gc():
        devices = {(worker.pipeline, worker.stage): str(worker.device) for worker in workers}
        return _summarise(run(job), devices=devices, memory_bytes=memory_bytes)


def _summarise(run: TimedRun, *, devices: Mapping[tuple[int, int], str], memory_bytes: Sequence[int]) -> Prediction:
    why_stopped = run.coordinator.state_machine.stopped
    if why_stopped is not None:
        raise UserError(f"the simulated job stopped early: {why_stopped}; kill fewer pipelines with --hetero")
    if run.unfinished():
        raise RuntimeError(f"the simulated job got stuck: {'; '.join(run.unfinished()[:4])}")
    workers = run.timed_workers
    working = [worker for worker in workers if worker.busy_s]  # a worker may have left before it computed
    started = min(worker.began for worker in working)
    seconds = max(worker.stopped for worker in workers) - started
    makespan = max(worker.last for worker in workers) - min(worker.first for worker in working)
    predictions = tuple(
        WorkerPrediction(
            pipeline=worker.place.pipeline,
            stage=worker.place.stage,
            device=devices[worker.place.pipeline, worker.place.stage],
            busy=worker.busy_s / seconds,
            waited=worker.waited_s / seconds,
            batches=worker.batches,
            updates_per_round=_updates_per_round(worker),
            launching=None if run.job.launch_costs is None else worker.launching_s / seconds,
            memory_bytes=memory_bytes[rank % len(memory_bytes)],
        )
        for rank, worker in enumerate(workers)
    )
    fastest = max(predictions, key=lambda worker: worker.batches).pipeline
    spans = [worker.updates_per_round for worker in predictions if worker.pipeline == fastest]
    known_spans = [span for span in spans if span is not None]
    ages = sum((worker.ages for worker in workers), Counter[int]())
    return Prediction(
        samples_per_s=_trained_samples(run) / seconds,
        seconds=seconds,
        updates=run.segments.step_schedule.total_updates,
        makespan_bubble=1 - mean(worker.busy_s for worker in workers) / makespan,
        span_bubble=1 - mean(worker.busy_s / (worker.last - worker.first) for worker in working),
        waited=mean(worker.waited for worker in predictions),
        workers=predictions,
        updates_per_round=mean(known_spans) if known_spans else None,
        correction_age=mean_of(ages) if ages else None,
        is_unequal=bool(run.job.partitions),
        links=tuple((source, to, round(nbytes)) for (source, to), nbytes in sorted(run.network.sent.items())),
    )


def _trained_samples(run: TimedRun) -> float:
    job = run.job
    shares = job.batch_shares or (1.0,)
    samples = job.samples * mean(shares)
    if job.hetero.leaving:  # a lost pipeline's batches may be skipped or repeated
        trained = run.done - run.discarded
        samples = job.batch_size * sum(shares[batch_index % len(shares)] for batch_index in trained)
    return samples * job.team  # each team member has its own samples in every batch


def _updates_per_round(worker: TimedWorker) -> float | None:
    rounds = worker.rounds
    return worker.batches / worker.job.accumulate / rounds if rounds else None


def _round_lines(prediction: Prediction) -> list[str]:
    spans = [worker.updates_per_round for worker in prediction.workers if worker.updates_per_round is not None]
    if not spans:
        return []
    lines = [f"updates per average    {mean(spans):.1f}   (up to {max(spans):.1f} on one worker)"]
    if prediction.correction_age is not None:
        lines.append(f"age of a correction    {prediction.correction_age:.1f}   (updates since its weights were read)")
    return lines


def _host_lines(prediction: Prediction) -> list[str]:
    launching = max(worker.launching or 0.0 for worker in prediction.workers)
    if not launching:
        return []
    advice = ""
    if launching > max(worker.busy for worker in prediction.workers):
        advice = "; it limits the speed, so try larger micro-batches"
    return [f"launching GPU work     {launching:.1%}   (of the busiest host thread's time{advice})"]


def format_prediction(
    prediction: Prediction, title: str, *, by_worker: bool = False, below_speed: Sequence[str] = ()
) -> str:
    """Format a prediction as a table: the job, each stage averaged over pipelines or each worker, and the links."""
    rows = defaultdict[str, list[WorkerPrediction]](list)
    for worker in prediction.workers:
        rows[f"{worker.pipeline:>8} " * by_worker + f"{worker.stage:>5}"].append(worker)
    lines = [
        f"{title}: predicted, not measured",
        f"samples/s              {human_number(prediction.samples_per_s)}",
        *below_speed,
        f"idle in the makespan   {prediction.makespan_bubble:.1%}   (between the job's first and last op)",
        f"idle in the span       {prediction.span_bubble:.1%}   (between a worker's own first and last op)",
        f"waiting for replicas   {prediction.waited:.1%}",
        *_round_lines(prediction),
        *_host_lines(prediction),
        "",
        f"{'pipeline ' * by_worker}stage {'busy':>7} {'waits':>7} {'memory':>9}  devices",
    ]
    for label, here in rows.items():
        names = [worker.device for worker in here]
        shown = ", ".join(names[:4]) + (f" and {len(names) - 4} more" if len(names) > 4 else "")
        busy = mean(worker.busy for worker in here)
        waited = mean(worker.waited for worker in here)
        memory = "n/a" if here[0].memory_bytes is None else human_bytes(here[0].memory_bytes)
        lines.append(f"{label} {busy:>7.1%} {waited:>7.1%} {memory:>9}  {shown}")
    lines += ["", f"{'link':<24} {'an update':>10} {'a second':>10}"]
    for source, to, nbytes in prediction.links:
        route = f"{source} to {to}" if source != to else f"inside {source}"
        lines.append(
            f"{route:<24} {human_bytes(nbytes / prediction.updates):>10} {human_bytes(nbytes / prediction.seconds):>10}"
        )
    return "\n".join(lines)
