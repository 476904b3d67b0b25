"""Time a CPU worker's actions on the host's clock. `cuda_timer.py` does the same for a GPU."""

from collections.abc import Callable
from time import perf_counter
from typing import override

from pipeline.core.actions import Action, Op
from pipeline.core.observers import Observer


class HostTimer(Observer):
    """Passes each action's span to `record`, and sums the compute time.

    Args:
        record: takes (action, start, end).
        end_step: called for each `end_step()`.
        reduced: takes the seconds for which each step has waited for the replicas' counts and gradients.
        paused_s: returns the total time in which forwards have waited for weights; each wait is a span of its own.
    """

    def __init__(
        self,
        *,
        record: Callable[[Action, float, float], object],
        end_step: Callable[[], object] = lambda: None,
        reduced: Callable[[float], object] = lambda seconds: None,
        paused_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self._record = record
        self._end_step = end_step
        self._reduced = reduced
        self._paused_s = paused_s
        self._start = 0.0
        self._paused_before_s = 0.0
        self._busy_s = 0.0
        self._reduce_s = 0.0
        self._reported_reduce_s = 0.0

    @override
    def before(self, action: Action) -> None:
        self._paused_before_s = self._paused_s()
        self._start = perf_counter()

    @override
    def after(self, action: Action) -> None:
        end = perf_counter()
        start = self._start
        if action.op.traits.computes:
            paused_s = self._paused_s() - self._paused_before_s
            if paused_s:
                self._record(action._replace(op=Op.PACE), start, start + paused_s)
                start += paused_s
            self._busy_s += end - start
        elif action.op is Op.REDUCE:
            self._reduce_s += end - start
            self._reduced(self._reduce_s - self._reported_reduce_s)
            self._reported_reduce_s = self._reduce_s
        self._record(action, start, end)

    def waiting_for_replicas[T](self, exchange: Callable[[], T]) -> T:
        """Return the result of an exchange inside an action that does not compute, and count its time as a wait."""
        start = perf_counter()
        result = exchange()
        self._reduce_s += perf_counter() - start
        return result

    def end_step(self, *, records_next: bool = True) -> None:
        """Mark the end of a step. Spans cost a CPU next to nothing, so all steps are recorded."""
        self._end_step()

    def settle(self) -> None:
        """Return at once, since a CPU queues no work."""

    def busy_s(self) -> float:
        """Return the seconds of forwards, backwards and updates."""
        return self._busy_s

    def reduce_s(self) -> float:
        """Return the seconds of waiting for the mean of the replicas' counts and gradients."""
        return self._reduce_s
