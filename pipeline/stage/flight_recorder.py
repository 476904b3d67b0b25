"""What a worker is doing and has just done, for those who want to know why nothing goes on."""

from __future__ import annotations

from collections import deque

from pipeline.core.actions import Action
from pipeline.core.worker_status import RECENT_ACTIONS, WorkerStatus
from pipeline.schedules.pipeline_spec import PipelineSpec


class FlightRecorder:
    """The actions of one worker, each written down when it begins; any thread may read.

    Attributes:
        begun: (action, when), the newest last; None for an action: the program is over, and what comes next has none.
    """

    def __init__(self, worker: int, shape: PipelineSpec) -> None:
        self._worker, self._shape = worker, shape
        self.begun: deque[tuple[Action | None, float]] = deque(maxlen=RECENT_ACTIONS + 1)

    def standing(self, now: float) -> WorkerStatus:
        """Where the worker stands at this time, on the clock of the entries."""
        begun = self.begun.copy()
        if not begun:
            return WorkerStatus("getting ready", 0.0, "", ())
        action, since = begun.pop()
        before = tuple(str(each) for each, _ in begun if each is not None)
        if action is None:
            return WorkerStatus("between two stretches", now - since, "the other pipelines, or its own stages", before)
        return WorkerStatus(str(action), now - since, self.waits_for(action), before)

    def waits_for(self, action: Action) -> str:
        """Who has to do something before this action can end; "" where nobody else has a part in it."""
        traits, shape = action.op.traits, self._shape
        partner = shape.partner(action, self._worker)
        if partner is not None or traits.is_exchange:
            worker = action.peer if partner is None else partner.worker
            return f"{'stage' if shape.stages == shape.workers else 'worker'} {worker}"
        if traits.meets == "pipeline":
            return "the other stages"
        return "other pipelines" if traits.needs_others else ""
