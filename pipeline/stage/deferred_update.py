"""An update of the weights that is applied parameter by parameter, while its inputs are still arriving.

U5    F6: | block 0 ─── | block 1 ─── | block 2 ───        each block waits only for its own parameters;
          ^ update 0, 1 ^ 2, 3        ^ 4, 5               reading all weights waits for the rest
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from threading import RLock
from time import perf_counter

ForParameters = Callable[[Collection[int]], object]  # acts on the parameters with these slot numbers


class DeferredUpdate:
    """A pending update of `count` parameters; safe for the compute thread and for threads that copy the weights.

    Args:
        ready: blocks until the inputs for these parameters have arrived.
        change: updates these parameters.
    """

    def __init__(self, count: int, ready: ForParameters, change: ForParameters) -> None:
        self._pending = set(range(count))
        self._ready, self._change = ready, change
        self._lock = RLock()

    @property
    def is_over(self) -> bool:
        return not self._pending

    def reach(self, slots: Collection[int]) -> float:
        """Apply the update to these parameters if it is still pending, and return the seconds spent waiting."""
        started = perf_counter()
        with self._lock:
            due = sorted(self._pending.intersection(slots))
            if due:
                self._ready(due)
            waited_s = perf_counter() - started
            if due:
                self._change(due)
                self._pending.difference_update(due)
        return waited_s
