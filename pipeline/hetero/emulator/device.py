"""A device that is not there, and a clock: ops last so long on it, while its host does other things.

    device  |---- F4 ----|------ B4 ------|-X-|---- F5 ----|
    host    | F4 zzzzzzzzz | B4 zzzzzzzzzz |U4|X4|L5| F5 zzz |      a sleep ends late, loading takes time

As with a real device, which has its next work before it is through, what the host does meanwhile costs nothing:
updates (they are part of the backward's time), loading, being late. What counts is what a device waits for, which
is messages and partners, and mixing, which works with its memory. A host that falls behind by more than a real one
runs ahead holds its device up.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from math import inf

from pipeline.core.actions import Action, Handlers, Op
from pipeline.hetero.emulator.precise_sleep import DeadlineClock

MAX_RUN_AHEAD_S = 0.01  # a host of its device, which hides what the host does between two ops
NO_WAIT_S = 1e-4  # what comes in less time had not to be waited for


class EmulatedDevice:
    """A device that is not there, and a clock: its ops last so long, while its host does other things."""

    def __init__(self, pace: Mapping[Op, float], clock: DeadlineClock) -> None:
        self._pace, self._clock = pace, clock
        self._free_at = inf  # when the device was, or will be, through with everything; at first, not yet known

    def wrap(self, handlers: Handlers) -> Handlers:
        """The same handlers, with ops that last as long as they should."""
        return {op: self._wrapped(op, handler) for op, handler in handlers.items()}

    def _wrapped(self, op: Op, handler: Callable[[Action], object]) -> Callable[[Action], object]:
        if op in self._pace:
            return self._lasting(handler, self._pace[op])
        if op.traits.waits:
            return self._waiting(handler)
        return self._holding(handler) if op.traits.holds_device else handler

    def now(self) -> float:
        """When the device was, or will be, through with everything so far: its own time, for a simulated straggler."""
        now = self._clock.now()
        self._free_at = max(min(self._free_at, now), now - MAX_RUN_AHEAD_S)
        return self._free_at

    def wait(self, seconds: float) -> None:
        """The device is busy for so long."""
        self._free_at = self.now() + seconds
        self._clock.wait_until(self._free_at)

    def _lasting(self, handler: Callable[[Action], object], seconds: float) -> Callable[[Action], object]:
        def act(action: Action) -> None:
            began = self.now()
            handler(action)
            self._free_at = began + seconds
            self._clock.wait_until(self._free_at)

        return act

    def _waiting(self, handler: Callable[[Action], object]) -> Callable[[Action], object]:
        def act(action: Action) -> None:
            began = self._clock.now()
            handler(action)
            if self._clock.now() - began > NO_WAIT_S:
                self._free_at = self._clock.now()

        return act

    def _holding(self, handler: Callable[[Action], object]) -> Callable[[Action], object]:
        def act(action: Action) -> None:
            began = self._clock.now()
            handler(action)
            self._free_at += self._clock.now() - began

        return act
