"""The report of `heturun trace` on one or more recorded runs: throughput, causes of waiting, and possible gains."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pipeline.analysis.wait_analysis import (
    AVERAGING,
    Cause,
    History,
    TimedAction,
    analyse_spans,
    causes_of_waiting,
    recorded_spans,
    with_stalls,
)
from pipeline.analysis.what_if import Resimulate, gains, planned_bubble, speed
from pipeline.core.trace import Span, bubble_fraction, kind, steady_part, write_chrome_trace
from pipeline.errors import UserError
from pipeline.report.plots import draw_timelines
from pipeline.report.recording import longest_segment, read_recordings
from pipeline.report.summary import RankReport
from pipeline.schedules.validator import WorkerId

BOXES = 20  # forwards per row of the timeline plot; more would be unreadable
CAUSES = 3


@dataclass(frozen=True, kw_only=True)
class RecordedRun:
    """One recorded run, analysed."""

    name: str
    reports: Sequence[RankReport]
    within_s: float  # the error bound of the hosts' clock offsets
    spans: Sequence[Span]  # spans of the longest segment
    history: History
    settings: Mapping[str, Any] | None = None  # the run's settings as JSON values, if they were recorded
    is_unequal: bool = False  # as in `Recording`

    @property
    def hosts(self) -> Mapping[WorkerId, str]:
        return {(report.pipeline, report.stage): report.host for report in self.reports}

    @property
    def microbatches(self) -> int:
        """The mean number of analysed micro-batches per pipeline."""
        done = {
            (worker_id[0], entry.action.microbatch) for worker_id, entries in self.history.items() for entry in entries
        }
        return len(done) // len({pipeline for pipeline, _ in self.history})

    def name_of(self, worker_id: WorkerId) -> str:
        return f"pipeline {worker_id[0]} stage {worker_id[1]} on {self.hosts[worker_id]}"


Resimulator = Callable[[RecordedRun], Resimulate | None]


def describe_traces(directories: Sequence[Path], *, resimulator: Resimulator = lambda run: None) -> str:
    """Read each directory's trace, write trace.json and the timeline there, and return the report.

    `resimulator` predicts the effect of speed changes in runs whose replicas average weights (see `gains`).

    Raises:
        UserError: a directory has no trace, or cannot be written.
    """
    runs = [read_run(directory) for directory in directories]
    plots = {
        directory / name: [run]
        for directory, run in zip(directories, runs, strict=True)
        for name in ("timeline.png", "timeline.pdf")
    }
    if len(runs) > 1:
        plots[directories[-1] / "beside.png"] = runs
    try:
        for directory, run in zip(directories, runs, strict=True):
            write_chrome_trace(directory / "trace.json", [span for report in run.reports for span in report.spans])
        for path, shown in plots.items():
            draw_timelines(path, {recorded.name: _shown_part(recorded) for recorded in shown})
    except OSError as error:
        raise UserError(f"{error.filename}: cannot be written ({error.strerror or error})") from None
    written = [*(directory / "trace.json" for directory in directories), *plots]
    lines = [*_table(runs), *(line for run in runs for line in _explained(run, resimulator))]
    return "\n".join([*lines, "", f"wrote {', '.join(map(str, written))} (open trace.json at ui.perfetto.dev)"])


def read_run(directory: Path) -> RecordedRun:
    """Read and analyse the run recorded in a directory.

    Raises:
        UserError: the trace is missing or too short.
    """
    recordings = read_recordings(directory)
    reports = [recording.report for recording in recordings]
    spans = longest_segment(reports)
    history = analyse_spans(spans, is_unequal=recordings[0].is_unequal)
    if not history:
        raise UserError(f"{directory}: no micro-batch was recorded by all stages; train for more steps")
    within_s = max(recording.clock.within_s for recording in recordings)
    return RecordedRun(
        name=str(directory),
        reports=reports,
        within_s=within_s,
        spans=spans,
        history=with_stalls(history, (mark for report in reports for mark in report.marks)),
        settings=recordings[0].settings,
        is_unequal=recordings[0].is_unequal,
    )


def _shown_part(run: RecordedRun) -> list[Span]:
    marks = [mark for report in run.reports for mark in report.marks]
    return steady_part(last_part(run.spans), marks)


def last_part(spans: Sequence[Span], boxes: int = BOXES) -> list[Span]:
    """Return the end of a run, with at most `boxes` forwards per worker."""
    starts: dict[WorkerId, list[float]] = {}
    for span in spans:
        if kind(span.action) == "F":
            starts.setdefault(span[:2], []).append(span.start)
    begin = max((times[-boxes:][0] for times in starts.values()), default=0.0)
    return [span for span in spans if span.start >= begin]


def _table(runs: Sequence[RecordedRun]) -> Iterator[str]:
    """Yield a row per metric, with a column per run, and the ratio if there are two runs."""
    rows: list[tuple[str, Callable[[RecordedRun], float | None], Callable[[float], str]]] = [
        ("micro-batches per second", lambda recorded: speed(recorded_spans(recorded.history)), "{:.1f}".format),
        ("idle", lambda recorded: bubble_fraction(recorded_spans(recorded.history)), "{:.1%}".format),
        ("bubble of the schedule itself", lambda recorded: planned_bubble(recorded.history), "{:.1%}".format),
    ]
    for worker_id in sorted({worker_id for run in runs for worker_id in run.history}):
        name = f"pipeline {worker_id[0]} stage {worker_id[1]}"
        rows.append((f"{name}: compute ms per micro-batch", _of(worker_id, _compute_ms), "{:.2f}".format))
        if any(entry.stalls for run in runs for entry in run.history.get(worker_id, ())):
            rows.append((f"{name}: stalled ms per micro-batch", _of(worker_id, _stalled_ms), "{:.2f}".format))
        rows.append((f"{name}: waits", _of(worker_id, _waiting), "{:.1%}".format))
    width = max(12, *(len(run.name) + 2 for run in runs))
    yield " " * 48 + "".join(f"{run.name:>{width}}" for run in runs)
    for label, value, shown in rows:
        figures = [value(run) for run in runs]
        cells = "".join(f"{'' if figure is None else shown(figure):>{width}}" for figure in figures)
        yield f"{label:48}{cells}{_compared(figures)}"


def _compared(figures: Sequence[float | None]) -> str:
    """Format the ratio of the second value to the first."""
    if len(figures) != 2 or not figures[0] or figures[1] is None:
        return ""
    return f"{figures[1] / figures[0]:>9.2f}x"


def _of(worker_id: WorkerId, value: Callable[[Sequence[TimedAction]], float]) -> Callable[[RecordedRun], float | None]:
    return lambda run: value(run.history[worker_id]) if worker_id in run.history else None


def _compute_ms(entries: Sequence[TimedAction]) -> float:
    return 1e3 * sum(entry.compute_s for entry in entries) / len({entry.action.microbatch for entry in entries})


def _stalled_ms(entries: Sequence[TimedAction]) -> float:
    return 1e3 * sum(entry.stalled_s for entry in entries) / len({entry.action.microbatch for entry in entries})


def _waiting(entries: Sequence[TimedAction]) -> float:
    """Return the fraction of time spent waiting."""
    return sum(entry.waited_s for entry in entries) / max(1e-9, entries[-1].over - entries[0].start)


def _explained(run: RecordedRun, resimulator: Resimulator) -> Iterator[str]:
    """Yield the lines on the causes of waiting and the possible gains."""
    all_s = sum(entries[-1].over - entries[0].start for entries in run.history.values())
    agree = f"clocks agree to within {1e3 * run.within_s:.2g} ms" if run.within_s < 1e3 else "clocks not aligned"
    yield ""
    yield f"{run.name}: {run.microbatches} micro-batches per pipeline; {agree}"
    yield "share of all workers' time spent waiting while"
    for cause, seconds in list(causes_of_waiting(run.history).items())[:CAUSES]:
        yield f"  {seconds / all_s:6.1%}  {_describe(cause, run)}"
    if run.is_unequal:
        yield "no speed-ups are predicted for unequal pipelines; heturun simulate compares layouts and batch sizes"
        return
    yield "predicted speed-up with"
    for label, gain in gains(run.history, run.hosts, resimulator(run)).items():
        yield f"  {gain:+6.1%}  {label}"


def _describe(cause: Cause, run: RecordedRun) -> str:
    if run.is_unequal and cause.what == AVERAGING:
        return "pipelines wait for each other, or synchronise"
    return cause.what if cause.peer is None else f"{run.name_of(cause.peer)} {cause.what}"
