"""Record simulated jobs in the files that real jobs write under --trace."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from pipeline.core.actions import Action, Handlers, Op
from pipeline.core.trace import Recorder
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

    def watched(place: Place, handlers: Handlers) -> Handlers:
        recorders[place] = Recorder(pipeline=place.pipeline, stage=place.stage, steps=1, actions=ACTIONS)
        return recorded(handlers, recorders[place], now=lambda: run.engine.now)

    run = make(watched=watched)
    run.run(until)
    for place, recorder in recorders.items():
        write_recording(folder, Recording(_report(run.job, place, recorder), settings=settings))
    return run


def recorded(handlers: Handlers, recorder: Recorder, *, now: Callable[[], float]) -> Handlers:
    """Wrap handlers so that each action is recorded as a span; an update ends a step.

    A simulated GPU learns of an exchange when it has waited for it, so that span begins where the last one has ended.
    """
    last_end: float | None = None

    def timed(handler: Callable[[Action], object]) -> Callable[[Action], object]:
        def act(action: Action) -> None:
            nonlocal last_end
            start = last_end if action.op.traits.is_exchange and last_end is not None else now()
            handler(action)
            last_end = now()
            recorder.record(action, start, last_end)
            if action.op is Op.UPDATE:
                recorder.end_step()

        return act

    return {op: timed(handler) for op, handler in handlers.items()}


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
