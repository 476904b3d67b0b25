"""Record simulated jobs in the files that real jobs write under --trace."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, override

from pipeline.core.actions import Action, Op
from pipeline.core.observers import Observer
from pipeline.core.trace import STALL, Recorder, Span
from pipeline.placement import Place
from pipeline.report.recording import Recording, write_recording
from pipeline.report.summary import RankReport
from pipeline.simulation.events.job import JobRun
from pipeline.simulation.events.spec import VirtualJob

ACTIONS = 100_000  # actions kept per worker


def recording[AnyRun: JobRun](
    folder: str | Path, make: Callable[..., AnyRun], *, until: float, settings: Mapping[str, Any] | None = None
) -> AnyRun:
    """Make and run a job, and write its trace in virtual seconds; a restarted worker records its last incarnation."""
    recorders: dict[Place, Recorder] = {}

    def watched(place: Place) -> list[Observer]:
        recorders[place] = Recorder(pipeline=place.pipeline, stage=place.stage, steps=1, actions=ACTIONS)
        return [SpanRecorder(recorders[place], now=lambda: run.engine.now)]

    run = make(watched=watched)
    run.run(until)
    for place, recorder in recorders.items():
        stalls = run.workers[place.pipeline, place.stage].stalls
        marks = tuple(Span(place.pipeline, place.stage, STALL, start, end) for start, end in stalls)
        write_recording(folder, Recording(replace(_report(run.job, place, recorder), marks=marks), settings=settings))
    return run


class SpanRecorder(Observer):
    """Records each action as a span on the clock of `now`; an update ends a step.

    A simulated GPU learns of an exchange when it has waited for it, so that span begins where the last one has ended.
    """

    def __init__(self, recorder: Recorder, *, now: Callable[[], float]) -> None:
        self._recorder = recorder
        self._now = now
        self._start = 0.0
        self._last_end: float | None = None

    @override
    def before(self, action: Action) -> None:
        if action.op.traits.is_exchange and self._last_end is not None:
            self._start = self._last_end
        else:
            self._start = self._now()

    @override
    def after(self, action: Action) -> None:
        self._last_end = self._now()
        self._recorder.record(action, self._start, self._last_end)
        if action.op is Op.UPDATE:
            self._recorder.end_step()


def _report(job: VirtualJob, place: Place, recorder: Recorder) -> RankReport:
    spans = tuple(recorder.spans())
    return RankReport(
        rank=sum(map(job.depth, range(place.pipeline))) + place.stage,
        host=place.host,
        device="virtual",
        pipeline=place.pipeline,
        stage=place.stage,
        samples=0,
        seconds=spans[-1].end - spans[0].start if spans else 0.0,
        versions=0,
        peak_bytes=0,
        bytes_sent=0,
        spans=spans,
    )
