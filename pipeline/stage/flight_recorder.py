"""A record of a worker's current and recent actions, for diagnosing hangs."""

from collections import deque

from pipeline.core.actions import Action
from pipeline.core.worker_status import RECENT_ACTIONS, WorkerStatus
from pipeline.schedules.pipeline_spec import PipelineSpec


class FlightRecorder:
    """The recent actions of one worker, each recorded when it starts; any thread may read them.

    Attributes:
        started: (action, start time), newest last. The action None marks the end of a program.
    """

    def __init__(self, worker: int, spec: PipelineSpec) -> None:
        self._worker = worker
        self._spec = spec
        self.started: deque[tuple[Action | None, float]] = deque(maxlen=RECENT_ACTIONS + 1)

    def status(self, now: float) -> WorkerStatus:
        """Return the worker's status at time `now`, on the clock of the entries."""
        started = self.started.copy()
        if not started:
            return WorkerStatus("getting ready", 0.0, "", ())
        action, since = started.pop()
        before = tuple(str(begun) for begun, _ in started if begun is not None)
        if action is None:
            return WorkerStatus("between two segments", now - since, "the other pipelines, or its own stages", before)
        return WorkerStatus(str(action), now - since, self.waits_for(action), before)

    def waits_for(self, action: Action) -> str:
        """Return whom this action waits for; "" if it is local."""
        traits = action.op.traits
        spec = self._spec
        partner = spec.partner(action, self._worker)
        if partner is not None or traits.is_exchange:
            worker = action.peer if partner is None else partner.worker
            return f"{'stage' if spec.stages == spec.workers else 'worker'} {worker}"
        if traits.meets == "pipeline":
            return "the other stages"
        return "other pipelines" if traits.needs_others else ""
