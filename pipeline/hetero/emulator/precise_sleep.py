"""Clocks with precise waits. A system sleep ends 50 to 200 us late, which is several per cent of an emulated operation.

`SpinClock` shortens the sleep by its usual overshoot, and spins for the rest.
"""

import ctypes
import time
from typing import Protocol, override

MAX_SPIN_S = 2.5e-4
_PR_SET_TIMERSLACK = 29


class Clock(Protocol):
    """A clock that can wait for a duration."""

    def now(self) -> float: ...
    def wait(self, seconds: float) -> None: ...


class DeadlineClock(Protocol):
    """A clock that can wait until a given time."""

    def now(self) -> float: ...
    def wait_until(self, moment: float) -> None: ...


class SleepClock:
    """A clock that waits by sleeping. Thread-safe and picklable.

    Only threads started after the first clock inherit the reduced timer slack.
    """

    def __init__(self) -> None:
        reduce_timer_slack()

    def now(self) -> float:
        return time.perf_counter()

    def wait(self, seconds: float) -> None:
        self.wait_until(time.perf_counter() + seconds)

    def wait_until(self, moment: float) -> None:
        """Sleep until slightly after `moment`; return at once if it has passed."""
        left = moment - time.perf_counter()
        if left > 0:
            time.sleep(left)


class SpinClock(SleepClock):
    """A clock that spins at the end of each wait, at the cost of a fraction of a millisecond of CPU time."""

    def __init__(self) -> None:
        super().__init__()
        self._early_s = 1e-4  # the estimated overshoot of a sleep

    @override
    def wait_until(self, moment: float) -> None:
        """Return at `moment`, never before it."""
        left = moment - time.perf_counter() - self._early_s
        if left > 0:
            time.sleep(left)
            late = time.perf_counter() - (moment - self._early_s)
            self._early_s = min(0.9 * self._early_s + 0.12 * late, MAX_SPIN_S)
        while time.perf_counter() < moment:
            time.sleep(0)  # other threads of this process may run


def reduce_timer_slack() -> None:
    """Turn off Linux's 50 us timer slack for this thread and the threads that it starts."""
    ctypes.CDLL(None).prctl(_PR_SET_TIMERSLACK, 1, 0, 0, 0)
