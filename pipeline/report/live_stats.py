"""A worker's recent throughput and time shares, for `heturun top`, --replan and the launcher's advice.

update  │ │ │ │ │ │ │ │ │  sync  │ │ │ │ │ │
mark    ▼   ▼   ▼   ▼   ▼  point ▼   ▼   ▼        counters, sampled at most every EVERY_S; sync points do not count
        └──────── the last MARKS of them ┘        rates are computed between the oldest and the newest mark
"""

from collections import deque
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import NamedTuple

from pipeline.core.loading_time import Loading

EVERY_S = 0.5
MARKS = 20
WARM_UP_UPDATES = 4  # early updates, in which replicas select kernels and fill their loaders at their own pace
RECENT_WAITS = 32
RECENT_READS = 128  # the loading time is averaged over at most this many reads
READING_S = 1.0  # only reads this close to the newest one count, so that one stall does not seem to last


class Mark(NamedTuple):
    """A sample of a worker's cumulative counters.

    Attributes:
        busy_s, waited_s: the time spent computing, and waiting for replicas.
        updates, updates_s: the updates that the device has finished, and their part of `busy_s`.
    """

    time: float
    samples: int
    busy_s: float
    waited_s: float
    updates: int
    updates_s: float


class _Read(NamedTuple):
    """How long some samples took to read, in one of `processes` loader processes (0: in the training process)."""

    time: float
    seconds: float
    samples: int
    processes: int


class RecentThroughput(NamedTuple):
    """A worker's recent rates.

    Attributes:
        own_s: compute seconds per update.
        busy, waits: the fractions of time spent computing and waiting for replicas. The rest is waiting for other
        stages and for data, and mixing.
    """

    samples_per_s: float
    own_s: float
    busy: float
    waits: float


def throughput_of(marks: Sequence[Mark], now: float) -> RecentThroughput | None:
    """Return the rates between these marks, or None if there was no update.

    If the next mark is overdue by twice the longest interval so far, the time since the last one counts too.

    >>> throughput_of([Mark(0, 0, 0, 0, 0, 0), Mark(2, 32, 1.5, 0.25, 4, 1.5)], now=2)
    RecentThroughput(samples_per_s=16.0, own_s=0.375, busy=0.75, waits=0.125)
    >>> throughput_of([Mark(0, 0, 0, 0, 0, 0), Mark(2, 32, 1.5, 0.25, 4, 1.5)], now=8).samples_per_s
    4.0
    """
    if len(marks) < 2:
        return None
    first = marks[0]
    last = marks[-1]
    late = now - last.time > 2 * max(later.time - earlier.time for earlier, later in pairwise(marks))
    seconds = (now if late else last.time) - first.time
    updates = last.updates - first.updates
    busy_s = last.busy_s - first.busy_s
    if seconds <= 0 or updates == 0:
        return None
    return RecentThroughput(
        samples_per_s=(last.samples - first.samples) / seconds,
        own_s=(last.updates_s - first.updates_s) / updates,
        busy=min(1.0, busy_s / seconds),
        waits=min(1.0, (last.waited_s - first.waited_s) / seconds),
    )


class LiveStats:
    """Counters that the training thread updates and any thread may read.

    Args:
        spent: returns the seconds spent computing and waiting for replicas; called by the training thread.
        now: the clock, in seconds.
        finished: returns the updates that a GPU has finished, and their compute seconds; its host is further ahead.

    Attributes:
        trains: whether the worker is training, as opposed to starting or at a sync point.
        updates: the updates that the host has launched.
        reduce_waits_s: how long each of some recent updates has waited for the replicas.
    """

    def __init__(
        self,
        spent: Callable[[], tuple[float, float]],
        *,
        now: Callable[[], float],
        finished: Callable[[], tuple[int, float]] | None = None,
    ) -> None:
        self._spent = spent
        self._finished = finished
        self._now = now
        self._marks: tuple[Mark, ...] = ()  # replaced as a whole, so that other threads can read it without a lock
        self._stopped_at = now()
        self._stood_s = 0.0
        self._due = 0.0
        self.trains = False
        self.updates = 0
        self.reduce_waits_s: tuple[float, ...] = ()
        self._reductions = 0
        self._vote_s = 0.0
        self._reads = deque[_Read](maxlen=RECENT_READS)

    def begin(self, samples: int) -> None:
        """Start or resume the clock; `samples` is the total so far."""
        self._stood_s += self._now() - self._stopped_at
        self.trains = True
        if not self._marks:
            self._mark(self._time(), samples)

    def stop(self) -> None:
        """Pause the clock for a sync point."""
        self._stopped_at = self._now()
        self.trains = False

    def updated(self, samples: int) -> None:
        """Count an update; `samples` is the total so far."""
        self.updates += 1
        now = self._time()
        if now >= self._due:
            self._mark(now, samples)

    def reduced(self, waited_s: float) -> None:
        """Note an update's wait for the replicas' counts and gradients."""
        self._reductions += 1
        if self._reductions > WARM_UP_UPDATES:
            self.reduce_waits_s = (*self.reduce_waits_s, self._vote_s + waited_s)[-RECENT_WAITS:]

    def prepared(self, seconds: float) -> None:
        """Count a time between two steps of the caller's loop as training, such as the wait for its next batches."""
        self._stood_s -= seconds

    def voted(self, waited_s: float) -> None:
        """Note the wait for the replicas in the vote before a step of the caller's loop."""
        self._vote_s = waited_s

    def read(self, seconds: float, samples: int, *, processes: int) -> None:
        """Note how long it has taken to read some training samples.

        Args:
            processes: the number of loader processes, one of which has read the samples; 0 for the training process.
        """
        self._reads.append(_Read(self._now(), seconds, samples, processes))

    def loading(self) -> Loading | None:
        """Return the recent loading time, or None if this worker reads no data whose cost depends on its share."""
        reads = self._reads.copy()
        if not reads:
            return None
        newest = reads[-1]
        recent = [read for read in reads if read.time > newest.time - READING_S]
        sample_s = sum(read.seconds for read in recent) / max(1, sum(read.samples for read in recent))
        return Loading(sample_s / max(1, newest.processes), in_processes=newest.processes > 0)

    def computed(self) -> tuple[int, float] | None:
        """Return a recent count of the finished updates, and their compute seconds; None before the first."""
        marks = self._marks
        return (marks[-1].updates, marks[-1].updates_s) if len(marks) > 1 and marks[-1].updates else None

    def trained(self) -> tuple[int, float] | None:
        """Return the samples and the seconds of training at the end of a recent update, or None before the first."""
        marks = self._marks
        return (marks[-1].samples, marks[-1].time) if len(marks) > 1 else None

    def throughput(self) -> RecentThroughput | None:
        """Return the recent rates, or None before the first updates."""
        return throughput_of(self._marks, self._time())

    def _time(self) -> float:
        """Return the time spent training."""
        return (self._now() if self.trains else self._stopped_at) - self._stood_s

    def _mark(self, now: float, samples: int) -> None:
        self._due = now + EVERY_S
        busy_s, waited_s = self._spent()
        updates, updates_s = (self.updates, busy_s) if self._finished is None else self._finished()
        self._marks = (*self._marks, Mark(now, samples, busy_s, waited_s, updates, updates_s))[-MARKS:]
