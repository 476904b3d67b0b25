"""Views of a running job for `heturun top`, built from the supervisor's state and the workers' status replies."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from heturun.launch.journal import Journal
from heturun.launch.process_plan import Process
from heturun.launch.supervisor.elastic_policy import PipelineState, SupervisorState
from heturun.launch.supervisor.status_poll import StatusReply

SILENT_S = 3.0  # a worker whose last reply is older than this is frozen or unreachable

WorkerReport = Mapping[str, Any]  # one status row, from the provider that the trainer registers


@dataclass(frozen=True, kw_only=True)
class WorkerView:
    """Status of one worker; None marks a value that it has not reported.

    Attributes:
        own_s: compute time per step, without waiting.
        busy, waits: fractions of time spent computing and waiting for replicas.
        together: the pipelines of its last averaging group, including its own.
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
class PipelineView:
    """Status of one pipeline: its state, and how often it was lost, rejoined and restarted."""

    number: int
    state: str
    lost: int = 0
    joined: int = 0
    restarts: int = 0


@dataclass(frozen=True, kw_only=True)
class HostView:
    """Status of one host under --replan: its share of the layout or why it has none, and its measured link."""

    name: str
    work: str
    is_launcher: bool = False
    bytes_per_s: float | None = None
    latency_s: float | None = None


@dataclass(frozen=True, kw_only=True)
class JobView:
    """Status of a job that has run for `seconds`.

    Attributes:
        notes: the latest entries of the journal that are not routine, as (age in s, line).
        checkpoint, checkpoint_age_s: path and age of the last checkpoint, if any was written.
        step: the number of updates so far, once the workers train.
        snapshot_step, snapshot_age_s: step and age of the newest complete snapshot, if there is one.
    """

    command: str
    seconds: float
    pipelines: tuple[PipelineView, ...]
    workers: tuple[WorkerView, ...]
    progress: str = ""
    notes: tuple[tuple[float, str], ...] = ()
    relaunches: int = 0
    step: int | None = None
    hosts: tuple[HostView, ...] = ()
    snapshot_step: int | None = None
    snapshot_age_s: float = 0.0
    checkpoint: str | None = None
    checkpoint_age_s: float = 0.0

    @property
    def samples_per_s(self) -> float:
        """Total throughput of the training pipelines; all stages of a pipeline process the same samples."""
        training = [pipeline.number for pipeline in self.pipelines if pipeline.state == "training"]
        return sum(
            max((w.samples_per_s or 0.0 for w in self.workers if w.pipeline == one), default=0.0) for one in training
        )

    def to_values(self) -> dict[str, Any]:
        """Return the view as JSON values."""
        return asdict(self)

    @classmethod
    def from_values(cls, values: Mapping[str, Any]) -> JobView:
        """Rebuild a view from `to_values`, also after a JSON round trip."""
        workers = (
            WorkerView(**{**view_fields, "together": tuple(view_fields["together"])})
            for view_fields in values["workers"]
        )
        return cls(
            **{
                **values,
                "pipelines": tuple(PipelineView(**view_fields) for view_fields in values["pipelines"]),
                "workers": tuple(workers),
                "hosts": tuple(HostView(**host) for host in values["hosts"]),
                "notes": tuple((float(age_s), str(line)) for age_s, line in values["notes"]),
            }
        )


def build_view(
    processes: Sequence[Process],
    job_state: SupervisorState,
    replies: Mapping[int, StatusReply],
    *,
    now: float,
    command: str,
    seconds: float,
    progress: str = "",
) -> JobView:
    """Return the job's view at time `now`. `replies` is keyed by rank."""
    rows = {rank: [row for row in reply.rows if now - reply.time < SILENT_S] for rank, reply in replies.items()}
    workers = [worker for process in processes for worker in _workers(process, rows.get(process.rank, []))]
    silent = {rank for rank, reply in replies.items() if now - reply.time >= SILENT_S}
    all_rows = [row for reply in rows.values() for row in reply]
    by_rank = {rank: part for part in job_state.pipelines for rank in part.outcome.ranks}
    states = {process.pipeline: by_rank[process.rank] for process in processes}
    # Under --launcher threads, one process runs the workers of all pipelines.
    several = {worker.pipeline: job_state.pipelines[0] for worker in workers}
    return JobView(
        command=command,
        seconds=seconds,
        pipelines=tuple(
            _pipeline(*item, job_state, all_rows, silent) for item in sorted({**several, **states}.items())
        ),
        workers=tuple(sorted(workers, key=lambda worker: (worker.pipeline, worker.stage))),
        progress=progress,
        step=max((row["step"] for row in all_rows if row["updates"] and "step" in row), default=None),
    )


def with_journal(view: JobView, journal: Journal, *, now: float) -> JobView:
    """Add the journal's latest entries and its last checkpoint to a view; `now` is in seconds since the epoch."""
    view = replace(view, notes=tuple((max(0.0, now - entry.time), entry.text) for entry in journal.recent()))
    save = journal.last_save
    if save is None:
        return view
    return replace(view, checkpoint=save.text, checkpoint_age_s=max(0.0, now - save.time))


def _workers(process: Process, rows: Sequence[WorkerReport]) -> list[WorkerView]:
    """Return the workers of a process as it reported them, or as planned if it has not replied."""
    if not rows:
        return [WorkerView(pipeline=process.pipeline, stage=process.stage, device=process.device)]
    return [
        WorkerView(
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


def _pipeline(
    number: int, ranks: PipelineState, job_state: SupervisorState, rows: Sequence[WorkerReport], silent: set[int]
) -> PipelineView:
    """Summarise a pipeline. Losses are taken from the worker that has seen the most, since a rejoined one saw fewer."""
    pipeline_rows = [row for row in rows if row["pipeline"] == number]
    witness = max(rows, key=lambda row: len(row["lost"]), default=None)
    away = witness is None or number not in witness["live"]
    losses = [loss for loss in job_state.losses if loss.pipeline == ranks.number]
    lost = sum(loss.had_joined or not loss.incarnation for loss in losses)  # a restart that fails loses nothing
    if witness is not None:
        lost = max(lost, list(witness["lost"]).count(number))
    return PipelineView(
        number=number,
        state=_state(ranks, pipeline_rows, away=away, silent=bool(silent & set(ranks.outcome.ranks))),
        lost=lost,
        joined=max(0, lost - (away or ranks.lost)),
        restarts=min(ranks.incarnation, job_state.record_of(ranks.number).restarts),
    )


def _state(ranks: PipelineState, rows: Sequence[WorkerReport], *, away: bool, silent: bool) -> str:
    """Return a pipeline's state as one word."""
    if ranks.lost:
        return "lost"
    if ranks.outcome.over:
        return "finished"
    if silent or ranks.unreachable:
        return "silent"
    if ranks.outcome.missing:
        return "starting"
    if not rows:
        return "running"
    if away:
        return "joining"
    if any(row["trains"] for row in rows):
        return "training"
    return "paused" if any(row["updates"] for row in rows) else "loading"
