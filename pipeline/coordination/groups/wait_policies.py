"""Rules for how long a partial-reduce round waits for further replicas.

                 answered            expected      late
    worker 0  ──────┤·······compute time···├────────┤          waiting costs each waiting worker part of a batch;
    worker 1  ──────┤·································R        one more member is worth GAIN batches. The round waits
    worker 2  ──────┤·······························R          only if worker 0 is expected while that still pays.

A worker's compute time runs from a reply to its next request, so it excludes waiting. The estimate is the median of the
last few, so a rare long pause neither moves it nor makes the others wait.

Waiting can be hidden behind computation, when a request is sent before its reply is needed. The rule learns which
fraction of a wait delays the next request, and counts only that fraction as a cost.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable
from heapq import heappop, heappush
from math import inf
from typing import NamedTuple, Protocol, override

HISTORY_SIZE = 8  # compute times kept per worker
GAIN = 0.3  # the value of one more member, in batches
BUDGET = 0.1  # the fraction of its compute time that a worker waits on average, at most
OUTLIER = 1.5  # a compute time above this multiple of the typical one is a pause
BURST = 0.6  # the longest single wait, as a fraction of the compute time
FIRST_WAIT_S = 0.002  # wait of a worker whose compute time is unknown
LONGEST_FIRST_WAIT_S = 1.0  # longest wait while no worker's compute time is known


class Deadline(NamedTuple):
    """When to close a round if no replica arrives first, on the caller's clock; has a reason if that time is now."""

    time: float
    reason: str


class Wait(Protocol):
    """The waiting rule of one stage. The group scheduler reports every event to it."""

    def arrived(self, pipeline: int, now: float, elapsed_s: float = 0.0) -> None:
        """Record a request, `elapsed_s` after the segment began."""

    def answered(self, pipeline: int, now: float, *, size: int, held: bool) -> None:
        """Record that a pipeline got a group of `size`; `held` means that something other than this rule delayed it."""

    def absent(self, pipeline: int) -> None:
        """Stop expecting a pipeline that is lost or has drained."""

    def restarted(self, pipelines: Iterable[int]) -> None:
        """Record that these pipelines left a sync point together, so their next interval is not a compute time."""

    def deadline(self, now: float, *, missing: int, full: bool) -> Deadline:
        """Return the current round's deadline. `missing` replicas may still come; a `full` group cannot grow."""


class _Delay:
    """Estimates the fraction of a wait that delays the next request, by regressing periods on waits; it starts at 1."""

    PRIOR = 0.01
    FADING = 0.99
    SLOWNESS = 0.1
    LEAST = 0.02

    def __init__(self) -> None:
        self._variance = self._covariance = self.PRIOR
        self.part = 1.0

    def learn(self, wait: float, period: float, worker: _History) -> None:
        """Add a sample: a wait and the time to the next request, both in units of the worker's compute time."""
        if wait > 1 or period > 2.5:
            return
        wait_off = wait - worker.usual_wait
        period_off = period - worker.usual_period
        worker.usual_wait += self.SLOWNESS * wait_off
        worker.usual_period += self.SLOWNESS * period_off
        self._variance = self.FADING * self._variance + wait_off * wait_off
        self._covariance = self.FADING * self._covariance + wait_off * period_off
        part = (self._covariance + self.PRIOR) / (self._variance + self.PRIOR)
        self.part = min(1.0, max(self.LEAST, part))


class _NoDelay(_Delay):
    """The estimate for waits that are known to be hidden."""

    def __init__(self) -> None:
        self.part = self.LEAST

    @override
    def learn(self, wait: float, period: float, worker: _History) -> None:
        """There is nothing to learn."""


class _History:
    """One worker's timing history. `typical_s` is 0 while unknown."""

    __slots__ = (
        "asked_at",
        "began",
        "credit_s",
        "late_s",
        "recent",
        "since",
        "there",
        "turn",
        "typical_s",
        "usual_period",
        "usual_wait",
        "wait_s",
    )

    def __init__(self) -> None:
        self.recent: deque[float] = deque(maxlen=HISTORY_SIZE)
        self.typical_s = 0.0
        self.late_s = 0.0  # compute time after which the worker is no longer expected
        self.credit_s = 0.0  # how long the worker may still wait
        self.asked_at = self.wait_s = 0.0  # time of the last request, and how long that request waited
        self.usual_wait = 0.0  # moving average of the waits, in units of the compute time
        self.usual_period = 1.0  # moving average of the time between requests, in the same units
        self.began: float | None = None  # start of the compute time: the reply, or earlier if waits are hidden
        self.since: float | None = None  # start of the current wait; None while the worker is not waiting
        self.there = True
        self.turn = 0  # raised to invalidate the worker's older entries in the heap

    def learn(self, compute_s: float) -> None:
        first = not self.recent
        self.recent.append(max(compute_s, 1e-9))
        ordered = sorted(self.recent)
        self.typical_s = ordered[(len(ordered) - 1) // 2]
        slowest_s = ordered[bisect_right(ordered, OUTLIER * self.typical_s) - 1]
        self.late_s = 1.1 * slowest_s if len(ordered) > HISTORY_SIZE // 2 else OUTLIER * self.typical_s
        cap = BURST * self.typical_s
        self.credit_s = cap if first else min(cap, self.credit_s + BUDGET * compute_s)


class AdaptiveWait:
    """Waits for the next replica as long as one more member is worth more than the time of those waiting.

    Waiting for `d` seconds costs the sum of `d / compute time` over the waiting replicas, in batches. One more member
    is worth GAIN batches: twice that if a replica would otherwise be alone, a quarter if the group is full. On average
    no replica waits longer than BUDGET of its compute time. Hidden waiting is free, up to BURST.

    The first round waits for BUDGET of the first step's time. Replicas that it splits would stay out of step for dozens
    of rounds, since their averages take unequal times.
    """

    def __init__(self, pipelines: int) -> None:
        self._workers = [_History() for _ in range(pipelines)]
        self._expected: list[tuple[float, float, int, int]] = []  # heap of (expected, late, pipeline, turn)
        self._delay = _Delay()
        self._waiting = 0
        self._rate = 0.0  # batches per second that the waiting replicas would train
        self._opened = 0.0
        self._budget_end = inf
        self._worth_end: float | None = None  # time until which waiting pays; recomputed when a replica comes or goes
        self._must_guess = True
        self._latest: _History | None = None  # the last worker with a known compute time
        self._first_wait_s = FIRST_WAIT_S

    def arrived(self, pipeline: int, now: float, elapsed_s: float = 0.0) -> None:
        worker = self._workers[pipeline]
        if worker.began is not None:
            if worker.typical_s:
                unit = 1 / worker.typical_s
                self._delay.learn(worker.wait_s * unit, (now - worker.asked_at) * unit, worker)
            worker.learn(now - worker.began)
        if not self._waiting:
            self._opened = now
            self._budget_end = inf
            self._rate = 0.0
            self._first_wait_s = FIRST_WAIT_S
            if self._latest is None:
                self._first_wait_s = min(max(FIRST_WAIT_S, BUDGET * elapsed_s), LONGEST_FIRST_WAIT_S)
        worker.since = worker.asked_at = now
        worker.there = True
        worker.turn += 1
        self._waiting += 1
        self._worth_end = None
        if worker.typical_s:
            self._latest = worker
            self._rate += 1 / worker.typical_s
            budget_s = min(worker.credit_s / self._delay.part, BURST * worker.typical_s)
            self._budget_end = min(self._budget_end, now + budget_s)
            if self._must_guess:
                self._guess(now, worker)
        else:
            self._budget_end = min(self._budget_end, now + FIRST_WAIT_S)

    def _guess(self, now: float, known: _History) -> None:
        """After a start or restart, assume that the others began when `known` did, and by default at its speed."""
        self._must_guess = False
        for pipeline, worker in enumerate(self._workers):
            if worker.there and worker.since is None and (worker.typical_s or worker.began is not None):
                began = now - known.typical_s if worker.began is None else worker.began
                self._expect(pipeline, began, worker if worker.typical_s else known)

    def _expect(self, pipeline: int, began: float, like: _History) -> None:
        self._workers[pipeline].turn += 1
        turn = self._workers[pipeline].turn
        heappush(self._expected, (began + like.typical_s, began + like.late_s, pipeline, turn))
        if len(self._expected) > 4 * len(self._workers):  # `deadline` drops outdated entries, but may never be called
            self._expected = sorted(
                (typical, late, expected, its_turn)
                for typical, late, expected, its_turn in self._expected
                if self._workers[expected].turn == its_turn
            )

    def answered(self, pipeline: int, now: float, *, size: int, held: bool) -> None:
        worker = self._workers[pipeline]
        delay_s = self._delay.part * (now - worker.asked_at)
        if not held:
            worker.credit_s = max(0.0, worker.credit_s - delay_s)
        self._stop_waiting(worker)
        worker.wait_s = now - worker.asked_at
        worker.began = worker.asked_at + delay_s
        like = worker if worker.typical_s else self._latest
        if like is not None:
            self._expect(pipeline, worker.began, like)

    def _stop_waiting(self, worker: _History) -> None:
        if worker.since is not None:
            worker.since = None
            self._waiting -= 1
            self._worth_end = None
            if worker.typical_s:
                self._rate -= 1 / worker.typical_s

    def absent(self, pipeline: int) -> None:
        worker = self._workers[pipeline]
        self._stop_waiting(worker)
        worker.turn += 1
        worker.there = False
        worker.began = None
        self._worth_end = None

    def restarted(self, pipelines: Iterable[int]) -> None:
        for pipeline in pipelines:
            worker = self._workers[pipeline]
            worker.turn += 1
            worker.there = True
            worker.began = None
        self._must_guess = True

    def deadline(self, now: float, *, missing: int, full: bool) -> Deadline:
        if self._latest is None or self._rate <= 0:
            return Deadline(
                self._opened + self._first_wait_s, "the first one came, and nothing is known about the others"
            )
        expected = self._expected
        workers = self._workers
        while expected and (workers[expected[0][2]].turn != expected[0][3] or expected[0][1] <= now):
            heappop(expected)
        if not expected:
            return Deadline(now, "nobody else is expected soon")
        if self._worth_end is None:
            if self._waiting == 1 or missing == 1:
                gain_factor = 2.0
            elif full:
                gain_factor = 0.25
            else:
                gain_factor = 1.0
            self._worth_end = now + GAIN * gain_factor / (self._rate * self._delay.part)
        end = min(self._worth_end, self._budget_end)
        comes, late, pipeline, _ = expected[0]
        if comes > end:
            return Deadline(min(end, now), f"pipeline {pipeline} is expected in {1e3 * (comes - now):.1f} ms only")
        end = min(end, late)
        return Deadline(end, f"pipeline {pipeline} did not come in time" if end <= now else "")


class HiddenWait(AdaptiveWait):
    """The rule for overlapped rounds, where waiting blocks nobody: waits up to BURST for every expected replica.

    A replica that would be alone waits for ALONE compute times, since averaging a step later beats not averaging.
    """

    ALONE = 3.0
    FIRST_ALONE_S = 1.0  # wait of a lone replica while its compute time is unknown

    def __init__(self, pipelines: int) -> None:
        super().__init__(pipelines)
        self._delay = _NoDelay()

    @override
    def deadline(self, now: float, *, missing: int, full: bool) -> Deadline:
        deadline = super().deadline(now, missing=missing, full=full)
        if self._waiting > 1:
            return deadline
        end = self._opened + (self.ALONE / self._rate if self._rate > 0 else self.FIRST_ALONE_S)
        return deadline if deadline.time >= end else Deadline(end, "nobody came for several steps")


class SdPipeWait:
    """SDPipe's rule: wait 1 ms; double it after a group of one (to 10 ms), else multiply it by 0.9 (to 0.01 ms).

    Each worker has its own wait; the wait of the first worker to arrive sets the round's deadline.
    """

    FIRST_S = 1e-3
    LONGEST_S = 10e-3
    SHORTEST_S = 1e-5

    def __init__(self, pipelines: int) -> None:
        self._waits_s = [self.FIRST_S] * pipelines
        self._waiting: set[int] = set()
        self._deadline = inf

    def arrived(self, pipeline: int, now: float, elapsed_s: float = 0.0) -> None:
        if not self._waiting:
            self._deadline = now + self._waits_s[pipeline]
        self._waiting.add(pipeline)

    def answered(self, pipeline: int, now: float, *, size: int, held: bool) -> None:
        wait_s = self._waits_s[pipeline]
        self._waits_s[pipeline] = min(2 * wait_s, self.LONGEST_S) if size < 2 else max(0.9 * wait_s, self.SHORTEST_S)
        self._waiting.discard(pipeline)

    def absent(self, pipeline: int) -> None:
        self._waiting.discard(pipeline)

    def restarted(self, pipelines: Iterable[int]) -> None:
        """Keep the waits."""

    def deadline(self, now: float, *, missing: int, full: bool) -> Deadline:
        return Deadline(self._deadline, "the wait of the first one is over")


WAITS: dict[str, Callable[[int], Wait]] = {"adaptive": AdaptiveWait, "hidden": HiddenWait, "reference": SdPipeWait}
