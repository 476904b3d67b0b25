"""What a running job looks like as lines of text: pure, from a `JobSnapshot` and the room that there is.

heturun top  python3 train_resnet.py --preduce                       a row per worker, where all fit;
0:12:31  92.4 samples/s  2 of 2 pipelines train                      else one per pipeline, which is as slow as
pipeline  stage  device         samples/s     own  ...               its slowest stage;
0 trains      0  w0:cuda:0           46.7  171 ms  ...               else those that do not train and the slowest
...
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import NamedTuple

from heturun.launch.supervisor.snapshot import JobSnapshot, PipelineSnapshot, WorkerSnapshot
from pipeline.core.io.formatting import align_columns, human_bytes

NARROW = 80


class TableRow(NamedTuple):
    """A worker, or a whole pipeline. `stages`: which, in words."""

    pipeline: PipelineSnapshot
    stages: str
    worker: WorkerSnapshot
    first: bool  # of its pipeline


class TableColumn(NamedTuple):
    """A column: its title, what it means, the text of a cell, and whether that is a number."""

    title: str
    meaning: str
    text: Callable[[TableRow], str]
    numbers: bool = True


def _maybe(value: float | None, show: Callable[[float], str]) -> str:
    return "" if value is None else show(value)


def short_time(seconds: float) -> str:
    """
    >>> short_time(0.0042), short_time(0.171), short_time(12.3)
    ('4.2 ms', '171 ms', '12.3 s')
    """
    if seconds >= 0.9995:
        return f"{seconds:.3g} s"
    return f"{seconds * 1e3:.1f} ms" if seconds < 0.00995 else f"{seconds * 1e3:.0f} ms"


def _partners(row: TableRow) -> str:
    """The others of the last group; of many, their number."""
    others = [str(number) for number in row.worker.together if number != row.pipeline.number]
    return " ".join(others) if len(others) < 4 else f"{len(others)} others"


COLUMNS = (
    TableColumn(
        "pipeline",
        "its number, and what it does",
        lambda row: f"{row.pipeline.number} {row.pipeline.state}" if row.first else "",
        numbers=False,
    ),
    TableColumn("stage", "part of the model", lambda row: row.stages),
    TableColumn("device", "host and device", lambda row: row.worker.device, numbers=False),
    TableColumn("samples/s", "of late", lambda row: _maybe(row.worker.samples_per_s, "{:.1f}".format)),
    TableColumn("own", "time that it computes for an update", lambda row: _maybe(row.worker.own_s, short_time)),
    TableColumn(
        "idle",
        "share of time in which it does not compute: it waits for other stages, data or replicas",
        lambda row: _maybe(row.worker.busy, lambda busy: f"{1 - busy:.0%}"),
    ),
    TableColumn(
        "waits",
        "share of time in which it waits for replicas",
        lambda row: _maybe(row.worker.waits, "{:.0%}".format),
    ),
    TableColumn("with", "pipelines with which it averaged last", _partners, numbers=False),
    TableColumn("loss", "of the pipeline alone, when it was last read", lambda row: _maybe(row.worker.loss, _loss)),
    TableColumn("memory", "the most that it has used", lambda row: _maybe(row.worker.memory_bytes, human_bytes)),
)


def _loss(loss: float) -> str:
    return f"{loss:.4f}" if abs(loss) < 10 else f"{loss:.4g}"


# --- rows


def select_rows(snapshot: JobSnapshot, room: int | None = None) -> tuple[list[TableRow], str]:
    """At most `room` rows (None: any number), and a line about pipelines that have none."""
    workers = [row for pipeline in snapshot.pipelines for row in _stages(pipeline, snapshot.workers)]
    if room is None or len(workers) <= room:
        return workers, ""
    whole = [_as_one(rows) for pipeline in snapshot.pipelines if (rows := _stages(pipeline, snapshot.workers))]
    if len(whole) <= room:
        return whole, ""
    worth_a_look = sorted(whole, key=lambda row: (row.pipeline.state == "trains", row.worker.samples_per_s or 0.0))
    shown, hidden = worth_a_look[: room - 1], worth_a_look[room - 1 :]
    states = sorted({row.pipeline.state for row in hidden})
    return sorted(shown, key=lambda row: row.pipeline.number), (
        f"and {len(hidden)} more ({', '.join(states)}), none slower than these"
    )


def _stages(pipeline: PipelineSnapshot, workers: Iterable[WorkerSnapshot]) -> list[TableRow]:
    own = [worker for worker in workers if worker.pipeline == pipeline.number]
    return [TableRow(pipeline, str(worker.stage), worker, first=not place) for place, worker in enumerate(own)]


def _as_one(rows: Sequence[TableRow]) -> TableRow:
    """A pipeline in one row: its slowest stage, with the loss of the last one."""
    slowest = max((row.worker for row in rows), key=lambda worker: worker.own_s or 0.0)
    losses = [row.worker.loss for row in rows if row.worker.loss is not None]
    worker = replace(slowest, loss=losses[-1] if losses else None)
    return TableRow(rows[0].pipeline, str(slowest.stage), worker, first=True)


# --- lines


def head(snapshot: JobSnapshot) -> str:
    """How the whole job does, in a line."""
    trains = sum(pipeline.state == "trains" for pipeline in snapshot.pipelines)
    parts = [
        str(timedelta(seconds=int(snapshot.seconds))),
        f"{snapshot.samples_per_s:.1f} samples/s",
        f"{trains} of {len(snapshot.pipelines)} pipelines train",
        snapshot.progress,
    ]
    return "  ".join(part for part in parts if part)


def losses(snapshot: JobSnapshot) -> list[str]:
    """What became of pipelines that were lost, a line each."""
    return [
        f"pipeline {one.number}: lost {_times(one.lost)}, joined again {_times(one.joined)}, {_restarts(one.restarts)}"
        for one in snapshot.pipelines
        if one.lost
    ]


def _times(count: int) -> str:
    return {0: "never", 1: "once"}.get(count, f"{count} times")


def _restarts(count: int) -> str:
    return f"{count or 'no'} restart{'' if count == 1 else 's'}"


def notes(snapshot: JobSnapshot) -> list[str]:
    """What the launcher said, the last at the end."""
    return [f"{timedelta(seconds=int(age_s))} ago: {line}" for age_s, line in snapshot.notes]


def render_lines(snapshot: JobSnapshot, *, width: int | None = None, height: int | None = None) -> list[str]:
    """The whole picture; None: as wide, or as high, as it needs to be."""
    top = [f"heturun top  {snapshot.command}", head(snapshot), ""]
    below = losses(snapshot)
    if height is not None:
        below = below[: max(1, height // 6)]
    room = None if height is None else max(2, height - len(top) - 2 - len(below))
    rows, more = select_rows(snapshot, room)
    lines = [*top, *_aligned(rows, width), *([more] if more else []), *below]
    said = notes(snapshot)
    if height is None or height - len(lines) > 1:
        lines += ["", *(said if height is None else said[-(height - len(lines) - 1) :])] if said else []
    return [line.rstrip() if width is None else cut(line.rstrip(), width) for line in lines]


def _aligned(rows: Sequence[TableRow], width: int | None) -> list[str]:
    """The table; where it is too wide, columns move together, and long names of devices lose their beginning."""
    cells = [[column.title for column in COLUMNS], *([column.text(row) for column in COLUMNS] for row in rows)]
    wide = [max(map(len, column)) for column in zip(*cells, strict=True)]
    gap = 2 if width is None or sum(wide) + 2 * (len(wide) - 1) <= width else 1
    device = next(place for place, column in enumerate(COLUMNS) if column.title == "device")
    if width is not None:
        wide[device] = max(len("device"), wide[device] - max(0, sum(wide) + gap * (len(wide) - 1) - width))
    for line in cells:
        line[device] = line[device][-wide[device] :]
    return align_columns(cells, right=[i for i, column in enumerate(COLUMNS) if column.numbers], gap=gap)


def cut(line: str, width: int) -> str:
    """
    >>> cut("a long line", 8)
    'a long..'
    """
    return line if len(line) <= width else line[: width - 2] + ".."
