"""How the launcher waits between two attempts: slow calls run on threads, so that it still answers signals."""

import signal
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from math import inf
from queue import Empty, SimpleQueue
from typing import TypeVar

from heturun.launch.backends.launchers import LaunchEnded
from heturun.launch.events import JobEvent, Signalled
from heturun.launch.supervisor.grace_period import SAVING_SIGNALS
from heturun.replan.members import Members
from heturun.replan.saves import Saves
from heturun.replan.snapshot_keeper import SnapshotKeeper

T = TypeVar("T")
QUIET_S = 5.0  # a longer wait is reported to the user
SUPERSEDED = "another launcher has taken over this job's hosts; if that one has ended, run this command again"


class JobEnds(Exception):
    """The job ends between two attempts, with this exit status and message."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class Waiter:
    """Waits while no attempt runs, and ends the job cleanly if a signal arrives meanwhile.

    Args:
        grace_s: how long copying the last snapshot may take after such a signal.

    Attributes:
        events: where the signals arrive.
    """

    def __init__(
        self, members: Members, keeper: SnapshotKeeper, saves: Saves, note: Callable[[str], None], *, grace_s: float
    ) -> None:
        self._members = members
        self._keeper = keeper
        self._saves = saves
        self._note = note
        self._grace_s = grace_s
        self.events: SimpleQueue[JobEvent | LaunchEnded] = SimpleQueue()

    def idle(self, seconds: float) -> None:
        """Wait; raise `JobEnds` on a signal, or if this launcher has lost its hosts."""
        with suppress(Empty):
            event = self.events.get(timeout=seconds)
            if isinstance(event, Signalled):
                number = self.stop_on(event).number
                raise JobEnds(128 + number, f"ended by {signal.Signals(number).name}")
        if self._members.superseded:
            raise JobEnds(1, SUPERSEDED)

    def stop_on(self, signalled: Signalled) -> Signalled:
        """Prepare the hosts for a new launcher, unless the signal is Ctrl-C; return the signal that ends the job.

        This host may be about to disappear with its disk, so the last snapshot gets its second copy first.
        """
        if signalled.number not in SAVING_SIGNALS:
            return signalled
        deadline = time.monotonic() + self._grace_s
        copying = in_background(self._keeper.tend)
        line_at = time.monotonic() + QUIET_S
        while not copying.done():
            if time.monotonic() >= line_at:
                line_at = inf
                self._note("copying the last snapshot to a second host")
            if time.monotonic() >= deadline:
                self._note(
                    f"the last snapshot was not copied within {self._grace_s:g} s; raise --grace to allow more time"
                )
                break
            with suppress(Empty):
                if self.events.get(timeout=0.02) == Signalled(signal.SIGINT):
                    return Signalled(signal.SIGINT)
        self._saves.record_snapshot()
        self._members.paused = True
        return signalled

    def wait_for(self, future: Future[T], what: str) -> T:
        """Return a future's result, and print `what` it does if the wait is long; raises as `idle`."""
        started_at = time.monotonic()
        line_after_s = QUIET_S
        while not future.done():
            self.idle(0.02)
            if time.monotonic() - started_at >= line_after_s:
                self._note(f"{what} ({line_after_s:g} s so far)")
                line_after_s *= 3
        return future.result()


def in_background[T](call: Callable[[], T]) -> Future[T]:
    """Call a function on a thread that, unlike an executor's, does not delay the launcher's exit."""
    future = Future[T]()

    def work() -> None:
        try:
            future.set_result(call())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=work, daemon=True).start()
    return future
