"""Inject the pauses and slowdowns of a profile (`slowdowns.py`) around one worker's operations.

    SA3 |  zzz  | F4 | ..... | SA4         earlier results have already been sent: sends do not block
         pause         slowdown

Only training is slowed; validation runs at full speed. On a GPU the host synchronises before a pause and around each
slowed operation, or queued work would hide the delay. It queues all other operations as usual, so a slow period spares
those that were launched before it began. A factor multiplies an operation's measured time, including any time for which
the process was suspended.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import override

import torch

from pipeline.core.actions import Action
from pipeline.core.observers import Observer
from pipeline.hetero.emulator.precise_sleep import Clock, SpinClock
from pipeline.hetero.slowdowns import SLOWED, Slowdowns
from pipeline.placement import Place
from pipeline.transport.device_wait import DEFAULT_WAITER, DeviceWaiter

REMEMBERED_STALLS = 1000


class Straggler(Observer):
    """Slows one worker down.

    Args:
        seed: seeds the pauses.
        synchronize: waits for the compute stream, not for concurrent transfers; None on a CPU.
        began: when training began on `clock`; by default at the first operation.
        paused_s: returns the total time in which passes have not computed, which is not slowed.
        earlier_s: how long the job had trained before its processes were relaunched.
    """

    ops = SLOWED

    def __init__(
        self,
        profile: Slowdowns,
        place: Place,
        *,
        seed: int,
        clock: Clock | None = None,
        synchronize: Callable[[], object] | None = None,
        began: float | None = None,
        paused_s: Callable[[], float] = lambda: 0.0,
        earlier_s: float = 0.0,
    ) -> None:
        self._profile = profile
        self._place = place
        self._seed = seed
        self._clock: Clock = clock or SpinClock()
        self._began = began
        self._paused_s = paused_s
        self._start: float | None = None  # of the operation being slowed, on a clock that stops during such pauses
        self._earlier_s = earlier_s
        self._settle = synchronize or (lambda: None)
        self.stalls = deque[tuple[float, float]](maxlen=REMEMBERED_STALLS)  # start and end of the last delays

    @override
    def before(self, action: Action) -> None:
        """Pause, and start timing the operation if it is to be slowed."""
        if self._began is None:
            self._began = self._clock.now()
        pause_s = self._profile.pause_before(self._place, action, self._seed)
        if pause_s > 0:
            self._settle()
            self._stall(pause_s)
        self._start = None
        if self._profile.stretches_at(self._place, self._trained_s(), microbatch=action.microbatch):
            self._settle()
            self._start = self._clock.now() - self._paused_s()

    @override
    def after(self, action: Action) -> None:
        """Stall for the slowdown."""
        if self._start is None:
            return
        self._settle()
        took_s = self._clock.now() - self._paused_s() - self._start
        extra_s = self._profile.stretch(self._place, took_s, self._trained_s(), microbatch=action.microbatch)
        if extra_s > 0:
            self._stall(extra_s)

    def _stall(self, seconds: float) -> None:
        start = self._clock.now()
        self._clock.wait(seconds)
        self.stalls.append((start, start + seconds))

    def _trained_s(self) -> float:
        return self._earlier_s + self._clock.now() - (self._began or 0.0)


def make_straggler(
    profile: Slowdowns,
    place: Place,
    *,
    seed: int,
    device: torch.device,
    waiter: DeviceWaiter = DEFAULT_WAITER,
    clock: Clock | None = None,
    paused_s: Callable[[], float] = lambda: 0.0,
    earlier_s: float = 0.0,
) -> Straggler | None:
    """Return this worker's straggler, or None if the profile does not affect it."""
    if not profile.slows(place):
        return None
    synchronize = None
    if device.type == "cuda":
        synchronize = partial(waiter.wait_stream, torch.cuda.current_stream(device), "a pass that --hetero slows down")
    return Straggler(
        profile, place, seed=seed, clock=clock, synchronize=synchronize, paused_s=paused_s, earlier_s=earlier_s
    )
