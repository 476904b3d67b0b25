"""Estimate the consensus distance between the replicas during training, from a few coordinates of each.

    distance = sqrt(mean over pipelines of ||x_i - mean(x)||^2),  x_i all weights of pipeline i

Each stage samples m of its n coordinates, the same on all its replicas, and scales their squares by n / m.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from typing import Any, Protocol

import torch
from torch import Tensor

from pipeline.coordination.rpc.messages import PROBE

COORDINATES = 1024  # coordinates sampled per pipeline
MAX_PENDING = 32  # the most probes that may be pending

Rows = Mapping[int, Sequence[float]]
Samples = Mapping[int, Sequence[tuple[int, Sequence[float]]]]  # worker -> (row number, row) of each of its sections


class Gather(Protocol):
    """Contributes a value; the future holds all live workers' values by rank on the logging rank, else None."""

    def __call__(self, key: str, value: Any, scope: str, fold: str, /) -> Future[Samples | None]: ...


def estimate(rows: Rows, *, stages: int, scale: Mapping[int, float]) -> float:
    """Return the distance, from the sampled coordinates by rank (pipeline * stages + stage) and each stage's n / m."""
    pipelines = {rank // stages for rank in rows}
    total = 0.0
    for stage in {rank % stages for rank in rows}:
        samples = torch.tensor([rows[rank] for rank in sorted(rows) if rank % stages == stage], dtype=torch.float64)
        total += scale[stage] * float((samples - samples.mean(0)).square().sum())
    return math.sqrt(total / len(pipelines))


def probes(last: int | None, update: int, every: int) -> range:
    """Return the probes that are due when a replica advances from update `last` (None: just joined) to `update`."""
    before = update - 1 if last is None else last
    return range((before // every + 1) * every, update + 1, every)


class ConsensusProbe:
    """Samples a stage's weights every `every` updates of the job, and reports the distance when all have sampled.

        pipeline 0   updates 1 2 3 4 5 6 ...        every = 2: samples at 2, 4, 6
        pipeline 1           1     4     ...        slow: its weights at 4 also stand for update 2

    So every replica contributes to every probe at about the same time, whatever its speed.

    Args:
        reads: for each of the worker's sections by number, a function that returns its flat weights, (n,).
        stages: the number of sections in the job.
        report: called with (update, distance) on the logging rank.
        first_logs: whether the logging rank is a pipeline's first worker, as in the V placement, and not its last.
    """

    def __init__(
        self,
        gather: Gather,
        reads: Mapping[int, Callable[[], Tensor]],
        *,
        every: int,
        pipeline: int,
        stages: int,
        report: Callable[[int, float], object],
        first_logs: bool = False,
    ) -> None:
        self._fold = "rows to first" if first_logs else "rows to speaker"
        self._gather = gather
        self._on_distance = report
        self._reads = {pipeline * stages + section: read for section, read in reads.items()}
        self._every = every
        self._stages = stages
        self._last: int | None = None  # the last update that was handled
        self._pending: dict[int, Future[Samples | None]] = {}

    @property
    def enabled(self) -> bool:
        """Whether probing is turned on."""
        return self._every > 0

    def updated(self, update: int) -> None:
        """Sample and report as needed, now that the job has reached `update`, from 1."""
        if not self._every:
            return
        due = probes(self._last, update, self._every)
        if due:
            sample = [(row, self._sample(read())) for row, read in self._reads.items()]
            self._pending |= {number: self._gather(f"{PROBE}{number}", sample, "all", self._fold) for number in due}
        self._last = max(update, self._last or 0)
        for number in list(self._pending)[:-MAX_PENDING]:  # some replica will never sample
            del self._pending[number]
        for number in [number for number, rows in self._pending.items() if rows.done()]:
            self._report(number, self._pending.pop(number))

    def reset(self) -> None:
        """Drop the pending probes after this replica has rejoined."""
        self._last = None
        self._pending.clear()

    def _sample(self, x: Tensor) -> list[float]:
        """Return n followed by m coordinates; only n, which is 0, if all parameters of the stage are frozen."""
        count = min(x.numel(), max(1, COORDINATES // self._stages))
        chosen = torch.linspace(0, x.numel() - 1, count).long()
        return [float(x.numel()), *x[chosen.to(x.device)].double().tolist()]

    def _report(self, update: int, future: Future[Samples | None]) -> None:
        if future.cancelled() or future.exception() is not None:
            return  # the training loop meets the error where it can act on it
        by_worker = future.result()
        if by_worker is None:
            return  # this is not the logging rank
        rows = {number: row for sections in by_worker.values() for number, row in sections}
        scale = {rank % self._stages: row[0] / max(1, len(row) - 1) for rank, row in rows.items()}
        samples = {rank: row[1:] for rank, row in rows.items()}
        self._on_distance(update, estimate(samples, stages=self._stages, scale=scale))
