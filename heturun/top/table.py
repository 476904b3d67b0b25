"""Text rendering of a `JobView` for `heturun top`, fitted to the terminal's size.

    heturun top  python3 train_resnet.py --preduce
    0:12:31  92.4 samples/s  2 of 2 pipelines training
    pipeline    stage  device     samples/s  compute  ...
    0 training      0  w0:cuda:0       46.7   171 ms  ...

There is one row per worker if all fit, else one per pipeline (its slowest stage), else rows only for the pipelines that
are not training and for the slowest pipelines.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import NamedTuple

from heturun.launch.supervisor.job_view import JobView, PipelineView, WorkerView
from pipeline.core.io.formatting import align_columns, human_bytes


class TableRow(NamedTuple):
    """A row for one worker or for a whole pipeline. `stages` is the text of the stage column."""

    pipeline: PipelineView
    stages: str
    worker: WorkerView
    first: bool  # whether this is its pipeline's first row


class TableColumn(NamedTuple):
    """A column: its title, a description, the function that gives a cell's text, and whether it is numeric."""

    title: str
    meaning: str
    text: Callable[[TableRow], str]
    numbers: bool = True


def _maybe(value: float | None, show: Callable[[float], str]) -> str:
    return "" if value is None else show(value)


def short_time(seconds: float) -> str:
    """Format a duration in milliseconds or seconds.

    >>> short_time(0.0042), short_time(0.171), short_time(12.3)
    ('4.2 ms', '171 ms', '12.3 s')
    """
    if seconds >= 0.9995:
        return f"{seconds:.3g} s"
    return f"{seconds * 1e3:.1f} ms" if seconds < 0.00995 else f"{seconds * 1e3:.0f} ms"


def _partners(row: TableRow) -> str:
    """List the other pipelines of the last averaging group, or count them if there are many."""
    others = [str(number) for number in row.worker.together if number != row.pipeline.number]
    return " ".join(others) if len(others) < 4 else f"{len(others)} others"


COLUMNS = (
    TableColumn(
        "pipeline",
        "pipeline number and state",
        lambda row: f"{row.pipeline.number} {row.pipeline.state}" if row.first else "",
        numbers=False,
    ),
    TableColumn("stage", "pipeline stage", lambda row: row.stages),
    TableColumn("device", "host and device", lambda row: row.worker.device, numbers=False),
    TableColumn("samples/s", "recent throughput", lambda row: _maybe(row.worker.samples_per_s, "{:.1f}".format)),
    TableColumn("compute", "compute time per step, without waiting", lambda row: _maybe(row.worker.own_s, short_time)),
    TableColumn(
        "idle",
        "fraction of time not computing: waiting for other stages, data or replicas",
        lambda row: _maybe(row.worker.busy, lambda busy: f"{1 - busy:.0%}"),
    ),
    TableColumn(
        "sync",
        "fraction of time waiting to synchronise with replicas (part of idle)",
        lambda row: _maybe(row.worker.waits, "{:.0%}".format),
    ),
    TableColumn("peers", "other pipelines in its last averaging group", _partners, numbers=False),
    TableColumn("loss", "latest training loss of this pipeline", lambda row: _maybe(row.worker.loss, _loss)),
    TableColumn("memory", "peak memory", lambda row: _maybe(row.worker.memory_bytes, human_bytes)),
)


def _loss(loss: float) -> str:
    return f"{loss:.4f}" if abs(loss) < 10 else f"{loss:.4g}"


# --- rows


def select_rows(view: JobView, max_rows: int | None = None) -> tuple[list[TableRow], str]:
    """Return at most `max_rows` rows (None: no limit) and a line that summarises the omitted pipelines."""
    workers = [row for pipeline in view.pipelines for row in _stages(pipeline, view.workers)]
    if max_rows is None or len(workers) <= max_rows:
        return workers, ""
    whole = [_as_one(rows) for pipeline in view.pipelines if (rows := _stages(pipeline, view.workers))]
    if len(whole) <= max_rows:
        return whole, ""
    by_priority = sorted(whole, key=lambda row: (row.pipeline.state == "training", row.worker.samples_per_s or 0.0))
    shown = by_priority[: max_rows - 1]
    hidden = by_priority[max_rows - 1 :]
    states = sorted({row.pipeline.state for row in hidden})
    return sorted(shown, key=lambda row: row.pipeline.number), (
        f"and {len(hidden)} more ({', '.join(states)}), none slower than these"
    )


def _stages(pipeline: PipelineView, workers: Iterable[WorkerView]) -> list[TableRow]:
    pipeline_workers = [worker for worker in workers if worker.pipeline == pipeline.number]
    return [
        TableRow(pipeline, str(worker.stage), worker, first=not place) for place, worker in enumerate(pipeline_workers)
    ]


def _as_one(rows: Sequence[TableRow]) -> TableRow:
    """Collapse a pipeline to one row: its slowest stage, with the loss of its last stage."""
    slowest = max((row.worker for row in rows), key=lambda worker: worker.own_s or 0.0)
    losses = [row.worker.loss for row in rows if row.worker.loss is not None]
    worker = replace(slowest, loss=losses[-1] if losses else None)
    return TableRow(rows[0].pipeline, str(slowest.stage), worker, first=True)


# --- lines


def head(view: JobView) -> str:
    """Return the job's summary line."""
    training = sum(pipeline.state == "training" for pipeline in view.pipelines)
    parts = [
        str(timedelta(seconds=int(view.seconds))),
        f"{view.samples_per_s:.1f} samples/s",
        f"{training} of {len(view.pipelines)} pipelines training",
        f"relaunched {_times(view.relaunches)}" if view.relaunches else "",
        view.progress,
    ]
    return "  ".join(part for part in parts if part)


def last_checkpoint(view: JobView) -> list[str]:
    """Return a line with the last checkpoint and its age, if the job has written one."""
    if view.checkpoint is None:
        return []
    return [f"last checkpoint: {view.checkpoint}, {timedelta(seconds=int(view.checkpoint_age_s))} ago"]


def losses(view: JobView) -> list[str]:
    """Return one line for each pipeline that has been lost."""
    return [
        f"pipeline {one.number}: lost {_times(one.lost)}, rejoined {_times(one.joined)}, {_restarts(one.restarts)}"
        for one in view.pipelines
        if one.lost
    ]


def host_lines(view: JobView) -> list[str]:
    """Return the age of the last snapshot and a table of the hosts; nothing for a job without --replan."""
    if not view.hosts:
        return []
    snapshot = "no snapshot yet"
    if view.snapshot_step is not None:
        snapshot = f"last snapshot: step {view.snapshot_step}, {timedelta(seconds=int(view.snapshot_age_s))} ago"
    rows = [("host", "link", "work")]
    for host in view.hosts:
        link = "launcher" if host.is_launcher else ""
        if host.bytes_per_s is not None and host.latency_s is not None:
            link = f"{human_bytes(host.bytes_per_s)}/s, {short_time(host.latency_s)}"
        rows.append((host.name, link, host.work))
    return [snapshot, *align_columns(rows)]


def _times(count: int) -> str:
    return {0: "never", 1: "once"}.get(count, f"{count} times")


def _restarts(count: int) -> str:
    return f"{count or 'no'} restart{'' if count == 1 else 's'}"


def notes(view: JobView) -> list[str]:
    """Return the journal's latest entries, oldest first."""
    return [f"{timedelta(seconds=int(age_s))} ago: {line}" for age_s, line in view.notes]


def render_lines(view: JobView, *, width: int | None = None, height: int | None = None) -> list[str]:
    """Render the whole view; a `width` or `height` of None means no limit."""
    top = [f"heturun top  {view.command}", head(view), *last_checkpoint(view), ""]
    below = losses(view)
    if height is not None:
        below = below[: max(1, height // 6)]
    hosts = host_lines(view)
    if hosts:
        below += ["", *hosts[: None if height is None else max(4, height // 3)]]
    max_rows = None if height is None else max(2, height - len(top) - 2 - len(below))
    rows, more = select_rows(view, max_rows)
    lines = [*top, *_table_lines(rows, width), *([more] if more else []), *below]
    messages = notes(view)
    if height is None or height - len(lines) > 1:
        lines += ["", *(messages if height is None else messages[-(height - len(lines) - 1) :])] if messages else []
    return [line.rstrip() if width is None else truncate(line.rstrip(), width) for line in lines]


def _table_lines(rows: Sequence[TableRow], width: int | None) -> list[str]:
    """Align the table. If it is too wide, narrow the gaps, then cut device names from the left."""
    cells = [[column.title for column in COLUMNS], *([column.text(row) for column in COLUMNS] for row in rows)]
    wide = [max(map(len, column)) for column in zip(*cells, strict=True)]
    gap = 2 if width is None or sum(wide) + 2 * (len(wide) - 1) <= width else 1
    device = next(place for place, column in enumerate(COLUMNS) if column.title == "device")
    if width is not None:
        wide[device] = max(len("device"), wide[device] - max(0, sum(wide) + gap * (len(wide) - 1) - width))
    for line in cells:
        line[device] = line[device][-wide[device] :]
    return align_columns(cells, right=[i for i, column in enumerate(COLUMNS) if column.numbers], gap=gap)


def truncate(line: str, width: int) -> str:
    """Truncate a line to `width`.

    >>> truncate("a long line", 8)
    'a long..'
    """
    return line if len(line) <= width else line[: width - 2] + ".."
