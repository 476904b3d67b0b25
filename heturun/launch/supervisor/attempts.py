"""The launcher's outer loop: every job is a series of attempts, usually just one.

    prepare ──► start ──► supervise (`job.py`) ──► follow up ──► exit status
       ▲                                               │
       └───────────────────────────────────────────────┘

`restarts.py` repeats one layout (--max-restarts); `heturun/replan/relaunch.py` plans each attempt (--replan). Every
attempt has its own processes, ports and key, so nothing from an earlier attempt can reach it.
"""

import contextlib
import re
import shutil
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path
from queue import SimpleQueue
from typing import Protocol, TypeVar

from heturun.launch.backends.launchers import (
    LaunchEnded,
)
from heturun.launch.events import (
    JobEvent,
    Signalled,
)
from heturun.launch.supervisor.job import SIGNALS, End, Job
from pipeline.core.io.tmp_cleaners import spared_by_cleaners

J = TypeVar("J", bound=Job)


class AttemptSeries(Protocol[J]):
    """Decides what each attempt of a job runs, and whether another follows it."""

    def prepare(self) -> contextlib.AbstractContextManager[J]:
        """Provide the next attempt, not yet started, and hold its resources until it has been followed up."""

    def follow_up(self, job: J, end: End) -> int | None:
        """Return None for another attempt, or print the final message and return the exit status."""


def run_attempts[J: Job](series: AttemptSeries[J], signals: Signals) -> int:
    """Run attempts until one is the last, and return the exit status. No process outlives its attempt."""
    while True:
        with series.prepare() as job:
            try:
                signals.send_to(job.events)
                job.start()
                end = job.run_to_end()
            finally:
                job.kill_all()
            status = series.follow_up(job, end)
        if status is not None:
            return status


class Signals:
    """Signal handler that forwards to an event queue, or exits if there is none.

    Attributes:
        has_arrived: whether any signal has arrived, so that the job is about to end.
    """

    def __init__(self) -> None:
        self.has_arrived = False
        self._events: SimpleQueue[JobEvent | LaunchEnded] | None = None

    def send_to(self, events: SimpleQueue[JobEvent | LaunchEnded] | None) -> None:
        """Forward signals to `events` from now on, beginning with the unread signals of the previous queue."""
        previous = self._events
        self._events = events
        while previous is not None and not previous.empty():
            event = previous.get()
            if isinstance(event, Signalled):
                self.handle(event.number, None)

    def handle(self, number: int, _: object) -> None:
        self.has_arrived = True
        if self._events is None:
            raise SystemExit(128 + number)
        self._events.put(Signalled(number))


@contextlib.contextmanager
def handling_signals() -> Iterator[Signals]:
    """Install the handler, except for ignored signals such as SIGHUP under nohup, and restore the old ones after."""
    signals = Signals()
    handled = [number for number in SIGNALS if signal.getsignal(number) is not signal.SIG_IGN]
    before = {number: signal.signal(number, signals.handle) for number in handled}
    try:
        yield signals
    finally:
        for number, handler in before.items():
            signal.signal(number, signal.SIG_DFL if handler is None else handler)


@contextlib.contextmanager
def private_folder() -> Iterator[Path]:
    """Create the job's temporary directory; in /tmp if mpirun would split the name of the user's TMPDIR."""
    simple = re.fullmatch(r"[\w./+-]*", tempfile.gettempdir(), re.ASCII)
    directory = Path(tempfile.mkdtemp(prefix="heturun-", dir=None if simple else "/tmp"))
    try:
        with spared_by_cleaners(directory):
            yield directory
    finally:
        shutil.rmtree(directory, ignore_errors=True)
