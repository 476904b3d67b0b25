"""An emulated asynchronous device: operations take fixed times on it, while the host runs ahead.

    device  |---- F4 ----|------ B4 ------|-X-|---- F5 ----|
    host    | F4 zzzzzzzzz | B4 zzzzzzzzzz |U4|X4|L5| F5 zzz |      a sleep ends late, loading takes time

As on a GPU with queued work, host time between operations is hidden: updates without a time of their own,
loading, oversleeping. The device is delayed by waiting for messages and partners, by mixing, which uses its memory,
and by a host that falls more than `MAX_RUN_AHEAD_S` behind.

Under a zero-bubble schedule, each half of a backward takes half of the backward's time.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from math import inf
from typing import override

from pipeline.core.actions import BACKWARD_SHARES, Action, Op
from pipeline.core.log import get_logger
from pipeline.core.observers import Observer
from pipeline.hetero.emulator.precise_sleep import DeadlineClock

logger = get_logger(__name__, rank_zero_only=True)

JUDGED_S = 2.0  # lateness is judged over operations that last this long together
MAX_LATE_SHARE = 0.2
MAX_RUN_AHEAD_S = 0.01  # host time between two operations that the device's queue hides
NO_WAIT_S = 1e-4  # a shorter wait means that the message had already arrived
Durations = Mapping[Op, float]


def _with_halves(durations: Durations) -> Durations:
    """Add the durations of a split backward's halves, unless they are given."""
    if Op.BACKWARD not in durations:
        return durations
    halves = {op: share * durations[Op.BACKWARD] for op, share in BACKWARD_SHARES.items()}
    return {**halves, **durations}


@dataclass
class EmulatedHost:
    """The host's delays, shared by an emulated device and its emulated NCCL transport (`nccl.py`).

    Attributes:
        stalled_until: the end of the host's last pause or slowed pass; it launches no receive before then.
        blocked_until: the end of the host's last wait for a message header; it queues no work before then.
    """

    stalled_until: float = -inf
    blocked_until: float = -inf


class _Lateness:
    """Warns once if operations overrun their times in two successive periods; the first may include a warm-up."""

    def __init__(self) -> None:
        self._due_s = 0.0
        self._late_s = 0.0
        self._was_late = False
        self._has_warned = False

    def add(self, *, due_s: float, late_s: float) -> None:
        self._due_s += due_s
        self._late_s += late_s
        if self._has_warned or self._due_s + self._late_s < JUDGED_S:
            return
        is_late = self._late_s > MAX_LATE_SHARE * self._due_s
        if is_late and self._was_late:
            self._has_warned = True
            logger.warning(
                f"warning: the cores, and not the times of --emulate, set this job's pace: passes of {self._due_s:.1f} "
                f"s took {self._due_s + self._late_s:.1f} s; use longer times, fewer workers or an idle machine"
            )
        self._was_late = is_late
        self._due_s = self._late_s = 0.0


class EmulatedDevice(Observer):
    """Stretches operations to the durations in `durations`. It is also the `Clock` of a simulated straggler.

    Args:
        by_stage: `Action.stage` -> the durations on that stage, for a worker with several stages.
    """

    def __init__(
        self,
        durations: Durations,
        clock: DeadlineClock,
        *,
        by_stage: Mapping[int | None, Durations] | None = None,
        host: EmulatedHost | None = None,
    ) -> None:
        self._durations = _with_halves(durations)
        self._by_stage = {stage: _with_halves(seconds) for stage, seconds in (by_stage or {}).items()}
        self._clock = clock
        self._host = host or EmulatedHost()
        self._free_at = inf  # when the device finishes its queued work; unknown at first
        self._began = 0.0  # the start of the current operation
        self._lateness = _Lateness()
        self.ops = frozenset(op for op in Op if op in self._durations or op.traits.needs_others)

    @override
    def before(self, action: Action) -> None:
        self._began = self.now() if action.op in self._durations else self._clock.now()

    @override
    def after(self, action: Action) -> None:
        op = action.op
        if op in self._durations:
            due_s = self._by_stage.get(action.stage, self._durations)[op]
            self._free_at = self._began + due_s
            self._clock.wait_until(self._free_at)
            self._lateness.add(due_s=due_s, late_s=max(0.0, self._clock.now() - self._free_at - MAX_RUN_AHEAD_S))
        elif not op.traits.waits:  # the operation holds the device
            self._free_at += self._clock.now() - self._began
        elif self._clock.now() - self._began > NO_WAIT_S:
            self._free_at = self._clock.now()

    def now(self) -> float:
        """Return the device's own time: when it finishes, or finished, its work so far."""
        now = self._clock.now()
        self._free_at = max(min(self._free_at, now), now - MAX_RUN_AHEAD_S, self._host.blocked_until)
        return self._free_at

    def wait(self, seconds: float) -> None:
        """Stall the device and its host for `seconds`."""
        self._free_at = self.now() + seconds
        self._host.stalled_until = self._free_at
        self._clock.wait_until(self._free_at)
