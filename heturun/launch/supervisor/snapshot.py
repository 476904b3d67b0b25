"""A running job as somebody sees who looks at it: one value, made of what the launcher knows and its workers say."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from heturun.launch.process_plan import Process
from heturun.launch.supervisor.elastic_policy import PipelineState, SupervisorState
from heturun.launch.supervisor.status_poll import StatusReply

SILENT_S = 3.0  # a worker that says nothing for longer, though it was asked, is frozen or cut off

WorkerReport = Mapping[str, Any]  # what a worker says of itself: `pipeline.train.trainer.Trainer.build_snapshot`


@dataclass(frozen=True, kw_only=True)
class WorkerSnapshot:
    """A worker; None is what it has not said (yet).

    own_s: seconds of its own computing for an update. busy, waits: the shares of time in which it computes, in which
    it waits for replicas. together: the pipelines that averaged last, this one among them.
    """

    pipeline: int
    stage: int
    device: str
    samples_per_s: float | None = None
    own_s: float | None = None
    busy: float | None = None
    waits: float | None = None
    together: tuple[int, ...] = ()
    loss: float | None = None
    memory_bytes: int | None = None


@dataclass(frozen=True, kw_only=True)
class PipelineSnapshot:
    """A pipeline: what it does, in a word, and how often it was lost, came back, and was started again."""

    number: int
    state: str
    lost: int = 0
    joined: int = 0
    restarts: int = 0


@dataclass(frozen=True, kw_only=True)
class JobSnapshot:
    """A job that has run for `seconds`.

    progress: how far it is, in words. notes: what the launcher said last, each with its age in seconds.
    """

    command: str
    seconds: float
    pipelines: tuple[PipelineSnapshot, ...]
    workers: tuple[WorkerSnapshot, ...]
    progress: str = ""
    notes: tuple[tuple[float, str], ...] = ()

    @property
    def samples_per_s(self) -> float:
        """Of all pipelines that train: every stage of one sees the same samples."""
        trains = [pipeline.number for pipeline in self.pipelines if pipeline.state == "trains"]
        return sum(
            max((w.samples_per_s or 0.0 for w in self.workers if w.pipeline == one), default=0.0) for one in trains
        )

    def to_values(self) -> dict[str, Any]:
        """As JSON-able values."""
        return asdict(self)

    @classmethod
    def from_values(cls, values: Mapping[str, Any]) -> JobSnapshot:
        """The inverse of `to_values`, also when they have been JSON."""
        workers = (WorkerSnapshot(**{**each, "together": tuple(each["together"])}) for each in values["workers"])
        return cls(
            **{
                **values,
                "pipelines": tuple(PipelineSnapshot(**each) for each in values["pipelines"]),
                "workers": tuple(workers),
                "notes": tuple((float(age_s), str(line)) for age_s, line in values["notes"]),
            }
        )


def build_snapshot(
    processes: Sequence[Process],
    job_state: SupervisorState,
    told: Mapping[int, StatusReply],
    *,
    now: float,
    command: str,
    seconds: float,
    progress: str = "",
    notes: Sequence[tuple[float, str]] = (),
) -> JobSnapshot:
    """The job at time `now`; `notes` are (time, line), and `told` is by rank."""
    rows = {rank: [row for row in said.rows if now - said.time < SILENT_S] for rank, said in told.items()}
    workers = [worker for process in processes for worker in _workers(process, rows.get(process.rank, []))]
    silent = {rank for rank, said in told.items() if now - said.time >= SILENT_S}
    everything = [row for said in rows.values() for row in said]
    by_rank = {rank: part for part in job_state.pipelines for rank in part.outcome.ranks}
    states = {process.pipeline: by_rank[process.rank] for process in processes}
    several = {worker.pipeline: job_state.pipelines[0] for worker in workers}  # of one process, where they are threads
    return JobSnapshot(
        command=command,
        seconds=seconds,
        pipelines=tuple(_pipeline(*item, everything, silent) for item in sorted({**several, **states}.items())),
        workers=tuple(sorted(workers, key=lambda worker: (worker.pipeline, worker.stage))),
        progress=progress,
        notes=tuple((now - time, line) for time, line in notes),
    )


def _workers(process: Process, rows: Sequence[WorkerReport]) -> list[WorkerSnapshot]:
    """Those of a process, as they say, or as it was planned."""
    if not rows:
        return [WorkerSnapshot(pipeline=process.pipeline, stage=process.stage, device=process.device)]
    return [
        WorkerSnapshot(
            pipeline=row["pipeline"],
            stage=row["stage"],
            device=f"{process.host}:{row['device']}",
            together=tuple(row["together"]),
            loss=row["loss"],
            memory_bytes=row["memory_bytes"],
            **(row["pace"] or {}),
        )
        for row in rows
    ]


def _pipeline(number: int, ranks: PipelineState, rows: Sequence[WorkerReport], silent: set[int]) -> PipelineSnapshot:
    """Who was lost and is back knows best who has seen the most losses."""
    own = [row for row in rows if row["pipeline"] == number]
    witness = max(rows, key=lambda row: len(row["lost"]), default=None)
    away = witness is None or number not in witness["live"]
    lost = max(0 if witness is None else list(witness["lost"]).count(number), ranks.incarnation + ranks.lost)
    return PipelineSnapshot(
        number=number,
        state=_state(ranks, own, away=away, silent=bool(silent & set(ranks.outcome.ranks))),
        lost=lost,
        joined=max(0, lost - (away or ranks.lost)),
        restarts=ranks.incarnation,
    )


def _state(ranks: PipelineState, rows: Sequence[WorkerReport], *, away: bool, silent: bool) -> str:
    """What a pipeline does, in a word."""
    if ranks.lost:
        return "lost"
    if ranks.outcome.over:
        return "ended"
    if silent or ranks.unreachable:
        return "silent"
    if ranks.outcome.missing:
        return "starts"
    if not rows:
        return "runs"
    if away:
        return "joins"
    if any(row["trains"] for row in rows):
        return "trains"
    return "pauses" if any(row["updates"] for row in rows) else "begins"
