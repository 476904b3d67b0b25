"""A change of the newest weights that is made parameter by parameter, since what it needs is still on its way.

U5    F6: | block 0 ─── | block 1 ─── | block 2 ───        a block waits for what its own parameters need,
          ^ 0, 1 change ^ 2, 3        ^ 4, 5               who looks at all weights for all that is left
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from threading import RLock
from time import perf_counter

ForParameters = Callable[[Collection[int]], object]  # done for some of them, by their numbers


class DeferredUpdate:
    """Of so many parameters; for the thread that computes, and for those that copy the weights.

    Args:
        ready: returns when all is there that these parameters need. change: changes these.
    """

    def __init__(self, count: int, ready: ForParameters, change: ForParameters) -> None:
        self._left = set(range(count))
        self._ready, self._change = ready, change
        self._lock = RLock()

    @property
    def is_over(self) -> bool:
        return not self._left

    def reach(self, slots: Collection[int]) -> float:
        """Returns when these are changed; the seconds that it waited."""
        started = perf_counter()
        with self._lock:
            due = sorted(self._left.intersection(slots))
            if due:
                self._ready(due)
            waited_s = perf_counter() - started
            if due:
                self._change(due)
                self._left.difference_update(due)
        return waited_s
