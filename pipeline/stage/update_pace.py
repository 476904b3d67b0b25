"""Launch each update only shortly before the GPU needs it.

Under rounds in the background, the host's position decides which weights are averaged, when their correction is added,
and when a batch counts as done. A host that is three passes ahead would average weights that are four updates old.

    host      U4 X4 F5 B5 . . . . . . . . . . U5 X5 F6 B6 . . . . .      the dots are waits for the GPU
    GPU       B4 ------| U4 F5 ---- B5 ----------------| U5 F6 ----
                       mark                   '- lead -'

An event, the mark, is recorded before each update. The host predicts when the GPU will reach it from the intervals
between earlier marks, and resumes one lead before that. The lead covers the launch of the update and of the next pass,
so the GPU does not idle. If passes are shorter than the lead, several stay queued. The host never waits for a round.

A model, an optimiser or a callback that reads a value from the GPU blocks until the mark, however early it begins.
If that time counted as launching, every lead would lengthen the next. So the host asks after each action whether the
GPU has reached the mark meanwhile.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from statistics import median
from time import monotonic
from typing import Any, override

import torch

from pipeline.core.actions import Action, Op
from pipeline.core.observers import Observer
from pipeline.transport.device_wait import DeviceWaiter

SPARE_S = 0.01  # work that the GPU should have left once the host has launched the pass after an update
COVERED_S = 0.03  # the lead covers launches up to this time, even if updates are shorter
OBSERVE_EVERY_S = 2.0  # the clocks of a host and its GPU drift apart by far less than `SPARE_S` in this time
MAX_UNOBSERVED_S = 10.0  # if the GPU reaches all marks during launches for this long, one update waits for its mark
REMEMBERED_INTERVALS = 3
REMEMBERED_LAUNCHES = 8


class _Mark:
    """A timing event that the GPU reaches, on the host's clock, between `unfinished_at` and `finished_at`."""

    def __init__(self, event: Any, now: Callable[[], float]) -> None:
        self.event = event
        self.unfinished_at = now()
        self.finished_at = inf
        self._now = now

    def query(self) -> bool:
        asked_at = self._now()
        if self.event.query():
            self.finished_at = min(self.finished_at, self._now())
            return True
        self.unfinished_at = asked_at
        return False

    def synchronize(self) -> None:
        self.event.synchronize()


@dataclass
class _Launch:
    """The host's time from the start of an update until the next pass is queued.

    Attributes:
        actions_s: the part that it spent in actions, such as loading.
        gaps_s: the part between them, in callbacks and waits; None if that may include a wait for the GPU.
    """

    timed_until: float
    actions_s: float = 0.0
    gaps_s: float | None = 0.0


class UpdatePace(Observer):
    """Makes an update wait until the GPU has just enough work left to hide the launches that follow.

    Args:
        record_event: records a timing event on the compute stream and returns it.
    """

    ops = frozenset(op for op in Op if not op.traits.waits and not op.traits.is_exchange)  # those that launch work

    def __init__(
        self, record_event: Callable[[], Any], waiter: DeviceWaiter, *, now: Callable[[], float] = monotonic
    ) -> None:
        self._record_event = record_event
        self._waiter = waiter
        self._now = now
        self._queued: deque[_Mark] = deque()  # the marks that the GPU may not have reached
        self._reached: Any = None  # the event of the last mark that it has reached
        self._reached_at = 0.0  # when it did, on the host's clock
        self._observed_at = now()
        self._intervals_s: deque[float] = deque(maxlen=REMEMBERED_INTERVALS)
        self._launch: _Launch | None = None
        self._action_start = 0.0
        self._launches: deque[_Launch] = deque(maxlen=REMEMBERED_LAUNCHES)

    @override
    def begin(self) -> None:
        """Start a program while the GPU is idle, so that no measured time includes a validation or a checkpoint."""
        self._queued.clear()
        self._reached = self._record_event()
        self._reached_at = self._observed_at = self._now()
        if self._launch is not None:  # in a caller's loop, each program ends with its update
            self._launch.gaps_s = None
            self._launches.append(self._launch)
        self._launch = None

    @override
    def before(self, action: Action) -> None:
        if action.op is Op.UPDATE:
            self._wait_until_due()
            self._launch = _Launch(timed_until=self._now())
        launch = self._launch
        if launch is None:
            return
        self._action_start = self._now()
        if self._has_just_reached_mark():
            launch.gaps_s = None
        elif launch.gaps_s is not None:
            launch.gaps_s += self._action_start - launch.timed_until

    @override
    def after(self, action: Action) -> None:
        launch = self._launch
        if launch is None:
            return
        start = self._action_start
        end = launch.timed_until = self._now()
        if self._has_just_reached_mark():
            # Only the time after the mark is certainly no wait. Every lead has `SPARE_S`, so that cannot add up.
            start = max(start, self._reached_at - SPARE_S)
        is_pass = action.op.traits.slowed
        if self._queued or not is_pass:  # once the mark is reached, a pass may also wait for its own kernels
            launch.actions_s += end - start
        if is_pass:
            self._launches.append(launch)
            self._launch = None
            self._observe_mark(end)

    def _has_just_reached_mark(self) -> bool:
        """Return whether the GPU has reached the newest mark since the last call."""
        if not self._queued or not self._queued[-1].query():
            return False
        while self._queued:
            self._note_reached(self._queued.popleft())
        return True

    def _observe_mark(self, now: float) -> None:
        """Occasionally watch the GPU reach the newest mark, which it might otherwise always do during a launch."""
        if self._queued and now - self._observed_at > OBSERVE_EVERY_S:
            self._observed_at = now
            self._waiter.wait_event(self._queued[-1], "an earlier backward pass")

    def _lead_s(self) -> float:
        actions_s = max((launch.actions_s for launch in self._launches), default=0.0)
        # Only the shortest gap counts, since a gap may be a wait for another worker.
        gaps_s = min((launch.gaps_s for launch in self._launches if launch.gaps_s is not None), default=0.0)
        # A longer lead would only age the averages; but queued short passes also hide a thread's wait for a core.
        longest_s = max(median(self._intervals_s or [0.0]), COVERED_S)
        return SPARE_S + min(actions_s + gaps_s, longest_s)

    def _wait_until_due(self) -> None:
        queued = self._queued
        queued.append(_Mark(self._record_event(), self._now))
        lead_s = self._lead_s()
        if self._now() - self._observed_at > MAX_UNOBSERVED_S:
            self._observed_at = self._now()
            lead_s = -inf  # this corrects the clocks' drift, and times a launch that cannot wait for earlier work
        while queued:
            interval_s = min(self._intervals_s, default=inf)  # an early launch is better than an idle GPU
            later_marks = len(queued) - 1
            due_in_s = self._reached_at + len(queued) * interval_s - lead_s - self._now()
            if later_marks and later_marks * interval_s > lead_s:  # too much is queued, whatever the prediction says
                due_in_s = inf
            if not self._waiter.wait_event(queued[0], "an earlier backward pass", at_most_s=due_in_s):
                return
            self._note_reached(queued.popleft())

    def _note_reached(self, mark: _Mark) -> None:
        interval_s = self._reached.elapsed_time(mark.event) / 1e3
        self._intervals_s.append(interval_s)
        self._reached = mark.event
        # The GPU's clock drifts against the host's, so its sum is kept between the times that the host has observed.
        self._reached_at = min(max(self._reached_at + interval_s, mark.unfinished_at), mark.finished_at)


def update_pace(device: torch.device, waiter: DeviceWaiter) -> UpdatePace:
    """Return the pace for the current stream of a GPU."""
    make_event: Any = torch.cuda.Event  # typed in some versions of torch only
    stream = torch.cuda.current_stream(device)
    return UpdatePace(lambda: stream.record_event(make_event(enable_timing=True)), waiter)
