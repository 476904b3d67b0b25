"""How fast a worker is of late, and where its time goes: what it says of itself when somebody looks at the job.

update  │ │ │ │ │ │ │ │ │  stop  │ │ │ │ │ │
mark    ▼   ▼   ▼   ▼   ▼        ▼   ▼   ▼        all counts, at most every EVERY_S; the clock stands still at a stop
        └──────── the last MARKS of them ┘        speed and shares are what happened between the oldest and the newest
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import NamedTuple

EVERY_S = 0.5
MARKS = 20


class Mark(NamedTuple):
    """What a worker had done at a time: everything since it began.

    busy_s: spent computing. waited_s: spent waiting for replicas.
    """

    time: float
    updates: int
    samples: int
    busy_s: float
    waited_s: float


class RecentThroughput(NamedTuple):
    """What a worker does of late.

    own_s: seconds of its own computing for an update. busy, waits: the shares of time in which it computes and in which
    it waits for replicas; what is left went into waiting for the other stages of its pipeline, for data, and mixing.
    """

    samples_per_s: float
    own_s: float
    busy: float
    waits: float


def throughput_of(marks: Sequence[Mark], now: float) -> RecentThroughput | None:
    """What happened between these marks; None where nothing did.

    An update that takes more than twice as long as any before it makes the pace slower already now.

    >>> throughput_of([Mark(0, 0, 0, 0, 0), Mark(2, 4, 32, 1.5, 0.25)], now=2)
    RecentThroughput(samples_per_s=16.0, own_s=0.375, busy=0.75, waits=0.125)
    >>> throughput_of([Mark(0, 0, 0, 0, 0), Mark(2, 4, 32, 1.5, 0.25)], now=8).samples_per_s
    4.0
    """
    if len(marks) < 2:
        return None
    first, last = marks[0], marks[-1]
    late = now - last.time > 2 * max(later.time - earlier.time for earlier, later in pairwise(marks))
    seconds = (now if late else last.time) - first.time
    updates, busy_s = last.updates - first.updates, last.busy_s - first.busy_s
    if seconds <= 0 or updates == 0:
        return None
    return RecentThroughput(
        samples_per_s=(last.samples - first.samples) / seconds,
        own_s=busy_s / updates,
        busy=min(1.0, busy_s / seconds),
        waits=min(1.0, (last.waited_s - first.waited_s) / seconds),
    )


class LiveStats:
    """Counts for the thread that trains, and tells any other.

    Args:
        spent: seconds that went into computing, and into waiting for replicas; called by the thread that trains.
        now: the time in seconds.

    Attributes:
        trains: whether it does, and is not at a stop or yet to begin. updates: made so far.
    """

    def __init__(self, spent: Callable[[], tuple[float, float]], *, now: Callable[[], float]) -> None:
        self._spent, self._now = spent, now
        self._marks: tuple[Mark, ...] = ()  # replaced as a whole, so that another thread may look at any time
        self._stopped_at, self._stood_s = now(), 0.0
        self._due = 0.0
        self.trains, self.updates = False, 0

    def begin(self, samples: int) -> None:
        """Training begins, or goes on after a stop; `samples` were trained so far."""
        self._stood_s += self._now() - self._stopped_at
        self.trains = True
        if not self._marks:
            self._mark(self._time(), samples)

    def stop(self) -> None:
        """Training stands still: to validate, to save."""
        self._stopped_at, self.trains = self._now(), False

    def updated(self, samples: int) -> None:
        """An update was made; `samples` were trained so far."""
        self.updates += 1
        now = self._time()
        if now >= self._due:
            self._mark(now, samples)

    def pace(self) -> RecentThroughput | None:
        """What it does of late; None before its first updates."""
        return throughput_of(self._marks, self._time())

    def _time(self) -> float:
        """Of training."""
        return (self._now() if self.trains else self._stopped_at) - self._stood_s

    def _mark(self, now: float, samples: int) -> None:
        self._due = now + EVERY_S
        self._marks = (*self._marks, Mark(now, self.updates, samples, *self._spent()))[-MARKS:]
