"""The straggler at work: waits where a profile (`profile.py` beside it) says so, around the ops of one worker.

    SA3 |  zzz  | F4 | ..... | SA4         what was finished before has left already: sends do not wait
         before        after

Only the handlers of training are wrapped, so a validation runs at full speed. A GPU runs behind its host: before a
pause, and around every op that is to be made longer, the host waits for it, or the pause would vanish in its queue.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch

from pipeline.core.actions import Action, Handlers
from pipeline.hetero.emulator.precise_sleep import Clock, SpinClock
from pipeline.hetero.slowdowns import SLOWED, Slowdowns
from pipeline.placement import Place
from pipeline.transport.device_wait import DEFAULT_WAITER, DeviceWaiter


class Straggler:
    """Slows one worker down.

    Args:
        seed: of the pauses.
        synchronize: waits for the compute stream, not for transfers beside it; None where the host computes.
        began: when training began, on `clock`; by default at the first op.
        waited: seconds that the op under way has waited for weights: a slow worker waits no longer.
    """

    def __init__(
        self,
        profile: Slowdowns,
        place: Place,
        *,
        seed: int,
        clock: Clock | None = None,
        synchronize: Callable[[], object] | None = None,
        began: float | None = None,
        waited: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self._profile, self._place, self._seed = profile, place, seed
        self._clock: Clock = clock or SpinClock()
        self._began, self._waited = began, waited
        self._settle = synchronize or (lambda: None)
        self._stretches = profile.stretches(place)

    def before(self, action: Action) -> None:
        """Waits before an op, if its turn has come to be paused."""
        if self._began is None:
            self._began = self._clock.now()
        pause_s = self._profile.pause_before(self._place, action, self._seed)
        if pause_s > 0 or self._stretches:
            self._settle()
        if pause_s > 0:
            self._clock.wait(pause_s)

    def after(self, action: Action, took_s: float) -> None:
        """Waits after an op, so that it lasts as long as a slow worker would have taken."""
        now_s = self._clock.now() - (self._began or 0.0)
        extra_s = self._profile.stretch(self._place, took_s, now_s, microbatch=action.microbatch)
        if extra_s > 0:
            self._clock.wait(extra_s)

    def carry_out(self, action: Action, handler: Callable[[Action], object]) -> None:
        """An op with what comes before and after it."""
        self.before(action)
        start = self._clock.now()
        handler(action)
        if self._stretches:
            self._settle()
            self.after(action, self._clock.now() - start - self._waited())


def slowed(handlers: Handlers, straggler: Straggler) -> Handlers:
    """The same handlers, with forwards and backwards slowed down."""
    return handlers | {op: _slowed(handlers[op], straggler) for op in SLOWED}


def _slowed(handler: Callable[[Action], object], straggler: Straggler) -> Callable[[Action], object]:
    return lambda action: straggler.carry_out(action, handler)


def make_straggler(
    profile: Slowdowns,
    place: Place,
    *,
    seed: int,
    device: torch.device,
    waiter: DeviceWaiter = DEFAULT_WAITER,
    clock: Clock | None = None,
    waited: Callable[[], float] = lambda: 0.0,
) -> Straggler | None:
    """The straggler of this worker; None if the profile leaves it alone."""
    if not profile.slows(place):
        return None
    synchronize = None
    if device.type == "cuda":
        synchronize = partial(waiter.wait_stream, torch.cuda.current_stream(device), "a pass that --hetero slows down")
    return Straggler(profile, place, seed=seed, clock=clock, synchronize=synchronize, waited=waited)
