"""Timed spans of each worker's actions: recording, busy and bubble fractions, and export as a Chrome trace.

    stage 1  |  wait  | F0 | F1 | wait | B0 | U0 |     busy = (F + B + U) / total; bubble = 1 - busy
             first start                         last end

Times are seconds on any clock, such as `perf_counter` or the simulator's. An action may be any object whose `str` is
the text form of an action: `F3` or `SA0`, or `5F3` if a worker holds several stages.
"""

import json
import re
from collections import deque
from collections.abc import Iterable, Sequence
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

from pipeline.core.actions import Op

COMPUTE = frozenset(op.value for op in Op if op.traits.computes)
STALL = "stall"  # the action of a mark for a delay that --hetero has injected
ROUND = "round "  # followed by its members, the action of a mark for a round of averaging
_WITHOUT_STAGE = frozenset(op.value for op in Op if op.traits.is_exchange or op.traits.is_tied)
_TEXT = re.compile(r"(\d*)(\D*)(\d*)")  # parts of an action's text: stage, letters, micro-batch


class Span(NamedTuple):
    """One action of one worker of one pipeline, from `start` to `end` seconds.

    stage: the worker's stage, or its first stage if it holds several.
    """

    pipeline: int
    stage: int
    action: Any
    start: float
    end: float


class Recorder:
    """Ring buffer of the spans of one rank's last `steps` steps; `record` only appends a tuple.

    Earlier steps are kept too, as long as the buffer holds at most `actions` spans.

    >>> recorder = Recorder(pipeline=0, stage=1, steps=2)
    >>> recorder.record("F0", 0.0, 1.5)
    >>> recorder.end_step()
    >>> recorder.spans()
    [Span(pipeline=0, stage=1, action='F0', start=0.0, end=1.5)]
    """

    def __init__(self, *, pipeline: int, stage: int, steps: int, actions: int = 0) -> None:
        self._rank = (pipeline, stage)
        self._steps = steps
        self._actions = actions
        self._kept = 0
        self._done: deque[list[tuple[Any, float, float]]] = deque()
        self._current: list[tuple[Any, float, float]] = []

    def record(self, action: Any, start: float, end: float) -> None:
        """Add an action to the current step."""
        self._current.append((action, start, end))

    def end_step(self) -> None:
        """Close the current step, and drop the oldest steps if the buffer is full."""
        if self._current:
            self._done.append(self._current)
            self._kept += len(self._current)
            self._current = []
            while len(self._done) > self._steps and self._kept > self._actions:
                self._kept -= len(self._done.popleft())

    def spans(self, *, steps: int | None = None) -> list[Span]:
        """Return the spans of the last `steps` steps (default: all that are kept), oldest first.

        Before the first step is closed, return the spans of the current step.
        """
        recorded_steps = list(self._done) or [self._current]
        return [
            Span(*self._rank, *timed)
            for timed in chain.from_iterable(recorded_steps if steps is None else recorded_steps[-steps:])
        ]


def kind(action: Any) -> str:
    """Return the letters of an action: "SA" for `SA3` and `5SA3`."""
    return _parts(action)[1]


def number(action: Any) -> str:
    """Return the micro-batch of an action, as text: "3" for `SA3`."""
    return _parts(action)[2]


def stage_of(action: Any) -> int | None:
    """Return the stage of an action: 5 for `5SA3`, None for `SA3`, or if the number is a peer's or a link's."""
    stage, letters, _ = _parts(action)
    return int(stage) if stage and letters not in _WITHOUT_STAGE else None


def _parts(action: Any) -> tuple[str, str, str]:
    match = _TEXT.match(str(action))
    assert match is not None, "the pattern matches any text"
    return match[1], match[2], match[3]


def stages_held(spans: Iterable[Span]) -> dict[tuple[int, int], list[int]]:
    """Return (pipeline, worker) -> the stages that the worker holds, inferred from its actions.

    >>> stages_held([Span(0, 1, "1F0", 0, 1), Span(0, 1, "3F0", 1, 2), Span(0, 0, "F0", 0, 1)])
    {(0, 0): [0], (0, 1): [1, 3]}
    """
    stages_by_place: dict[tuple[int, int], set[int]] = {}
    for span in spans:
        stage = stage_of(span.action)
        stages_by_place.setdefault(span[:2], set()).update(() if stage is None else (stage,))
    return {place: sorted(stages_by_place[place] or {place[1]}) for place in sorted(stages_by_place)}


def format_stages(stages: Sequence[int]) -> str:
    """Return a label such as "stage 1" or "stages 1, 3"."""
    return f"stage{'s' if len(stages) > 1 else ''} {', '.join(map(str, stages))}"


def busy_fraction(spans: Sequence[Span]) -> float:
    """Return the fraction of time spent computing (F, B, U), from the first start to the last end.

    Spans of several ranks share one window, and the mean over the ranks is returned; no spans give 0.
    """
    if not spans:
        return 0.0
    window_s = max(span.end for span in spans) - min(span.start for span in spans)
    ranks = len({span[:2] for span in spans})
    busy_s = sum(span.end - span.start for span in spans if kind(span.action) in COMPUTE)
    return busy_s / (window_s * ranks) if window_s > 0 else 0.0


def bubble_fraction(spans: Sequence[Span]) -> float:
    """Return the fraction of time not spent computing, 1 - `busy_fraction`; 0 without spans."""
    return 1.0 - busy_fraction(spans) if spans else 0.0


def steady_part(spans: Sequence[Span], marks: Sequence[Span] = ()) -> list[Span]:
    """Cut spans and marks to the time that all workers have recorded, before any pipeline drains.

    A pipeline drains after its first stage's last forward. If no update lies before that, all spans are kept.
    """
    first_starts = {span[:2]: span.start for span in reversed(spans)}
    last_forwards = {span.pipeline: span.end for span in spans if span.stage == 0 and kind(span.action) == "F"}
    begin = max(first_starts.values())
    end = min(last_forwards.values(), default=begin)
    if not any(kind(span.action) == "U" and begin <= span.start < end for span in spans):
        begin = min(first_starts.values())
        end = max(span.end for span in spans)
    inside = (span for span in chain(spans, marks) if span.end >= begin and span.start <= end)
    return [span._replace(start=max(span.start, begin), end=min(span.end, end)) for span in inside]


def shift(spans: Iterable[Span], by_s: float) -> list[Span]:
    """Return the spans with `by_s` seconds added to each start and end."""
    return [span._replace(start=span.start + by_s, end=span.end + by_s) for span in spans]


CHROME_TRACE_FORMAT = 1  # viewers take keys that they do not know as metadata


def chrome_trace(spans: Sequence[Span]) -> dict[str, Any]:
    """Convert spans to Chrome trace events: one process per pipeline, one thread per worker, times in microseconds."""
    first = min((span.start for span in spans), default=0.0)
    stages_by_place = stages_held(spans)
    names = [
        _name("process_name", pipeline, 0, f"pipeline {pipeline}")
        for pipeline in sorted({p for p, _ in stages_by_place})
    ]
    names += [_name("thread_name", *place, format_stages(stages)) for place, stages in stages_by_place.items()]
    events = names + [_event(span, first) for span in spans]
    return {"format": CHROME_TRACE_FORMAT, "traceEvents": events, "displayTimeUnit": "ms"}


def write_chrome_trace(path: str | Path, spans: Sequence[Span]) -> None:
    """Write `chrome_trace(spans)` to a file, for chrome://tracing or ui.perfetto.dev."""
    Path(path).write_text(json.dumps(chrome_trace(spans)), encoding="utf-8")


def spans_to_values(spans: Iterable[Span]) -> list[list[Any]]:
    """Convert spans to JSON rows; actions become text."""
    return [[span.pipeline, span.stage, str(span.action), span.start, span.end] for span in spans]


def spans_from_values(rows: Iterable[Sequence[Any]]) -> list[Span]:
    """The inverse of `spans_to_values`; actions stay text."""
    return [Span(*row) for row in rows]


def _name(what: str, pipeline: int, stage: int, name: str) -> dict[str, Any]:
    return {"ph": "M", "name": what, "pid": pipeline, "tid": stage, "args": {"name": name}}


def _event(span: Span, first: float) -> dict[str, Any]:
    return {
        "ph": "X",
        "name": str(span.action),
        "cat": kind(span.action),
        "pid": span.pipeline,
        "tid": span.stage,
        "ts": (span.start - first) * 1e6,
        "dur": (span.end - span.start) * 1e6,
    }
