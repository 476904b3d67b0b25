"""Time actions on a GPU with CUDA events, since the host only queues work and runs ahead of the device.

    host     F0 F1 B0 ...                        queued at once
    device   |   F0   |   F1   |    B0    |      an event in the compute stream after every action
             e0       e1       e2         e3     a span lasts from the previous event to its own

Device time is the host's time at e0 plus all spans since; `begin` aligns the two clocks while the device is idle. Only
`begin` and `settle` wait for the device.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from time import perf_counter
from typing import Any, Protocol

import torch

from pipeline.core.actions import Action, Handlers
from pipeline.transport.device_wait import DEFAULT_WAITER, DeviceWaiter


class StreamEvent(Protocol):
    """The part of `torch.cuda.Event` that the timer uses."""

    def query(self) -> bool:
        """Return whether the device has reached the event."""

    def elapsed_time(self, end_event: Any, /) -> float:
        """Return the milliseconds from this event to `end_event`; both must be complete."""


class CudaTimer:
    """Passes each action's device span to `record` once it is complete, and sums the compute time.

    Args:
        stamp: records an event in the compute stream.
        synchronize: waits until the device is idle.
        record: takes (action, start, end), in seconds on the clock of `now`.
        end_step: called for each `end_step()`, in order with the spans.
    """

    def __init__(
        self,
        *,
        stamp: Callable[[], StreamEvent],
        synchronize: Callable[[], object],
        record: Callable[[Action, float, float], object],
        end_step: Callable[[], object],
        now: Callable[[], float] = perf_counter,
    ) -> None:
        self._stamp = stamp
        self._synchronize = synchronize
        self._now = now
        self._record = record
        self._end_step = end_step
        self._waiting: deque[tuple[Action | None, StreamEvent | None]] = deque()
        self._last: StreamEvent | None = None
        self._time_s = 0.0  # of `_last`
        self._busy_s = 0.0

    def begin(self) -> None:
        """Realign the device's clock with the host's, so that idle time is not counted in the next span."""
        self.settle()
        self._last = self._stamp()
        self._time_s = self._now()

    def timed(self, handlers: Handlers) -> Handlers:
        """Return the handlers, wrapped to record an event after each action."""
        return {op: self._timed(handler) for op, handler in handlers.items()}

    def _timed(self, handler: Callable[[Action], object]) -> Callable[[Action], object]:
        def act(action: Action) -> None:
            handler(action)
            self._waiting.append((action, self._stamp()))

        return act

    def end_step(self) -> None:
        """Mark the end of a step after the work queued so far, and collect the completed spans."""
        self._waiting.append((None, None))
        self._collect()

    def busy_s(self) -> float:
        """Return the seconds of completed forwards, backwards and updates."""
        self._collect()
        return self._busy_s

    def settle(self) -> None:
        """Wait for the device, and collect all spans."""
        self._synchronize()
        self._collect()

    def _collect(self) -> None:
        waiting = self._waiting
        while waiting:
            action, event = waiting[0]
            if event is not None and not event.query():
                return
            waiting.popleft()
            if action is None or event is None:
                self._end_step()
            else:
                self._take(action, event)

    def _take(self, action: Action, event: StreamEvent) -> None:
        assert self._last is not None, "begin() comes before the first action"
        start = self._time_s
        self._time_s += self._last.elapsed_time(event) / 1e3
        self._last = event
        if action.op.traits.computes:
            self._busy_s += self._time_s - start
        self._record(action, start, self._time_s)


def make_cuda_timer(
    device: torch.device,
    *,
    record: Callable[[Action, float, float], object],
    end_step: Callable[[], object],
    waiter: DeviceWaiter = DEFAULT_WAITER,
) -> CudaTimer:
    """Return a timer for the current stream of `device`, on which the stages compute."""
    make_event: Any = torch.cuda.Event  # typed in some versions of torch only
    stream = torch.cuda.current_stream(device)

    def stamp() -> Any:
        event = make_event(enable_timing=True)
        event.record(stream)
        return event

    return CudaTimer(
        stamp=stamp,
        synchronize=lambda: waiter.wait_stream(stream, "its queued steps"),
        record=record,
        end_step=end_step,
    )
