"""Limit how far the host runs ahead of its GPU.

Kernel launches return at once. A host that never waits keeps queueing micro-batches, whose pinned inputs and whose
activations in transit cannot be freed until the GPU reaches them, so memory grows beyond the estimate.
"""

from collections import deque
from collections.abc import Callable
from typing import Any

import torch

from pipeline.core.actions import Action, Handlers, Op
from pipeline.core.launch_costs import MAX_QUEUED_FORWARDS
from pipeline.transport.device_wait import DeviceWaiter


class RunAheadLimit:
    """Makes a forward wait until fewer than `MAX_QUEUED_FORWARDS` earlier forwards are unfinished on the device.

    The host waits only just before a forward, where the schedule validator allows for a wait.

    Args:
        record_event: records an event on the compute stream and returns it.
    """

    def __init__(self, record_event: Callable[[], Any], waiter: DeviceWaiter) -> None:
        self._record_event = record_event
        self._waiter = waiter
        self._unfinished: deque[Any] = deque()

    def wrap(self, handlers: Handlers) -> Handlers:
        """Return `handlers` with a forward that observes the limit."""
        forward = handlers[Op.FORWARD]
        unfinished = self._unfinished

        def limited_forward(action: Action) -> None:
            while unfinished and unfinished[0].query():
                unfinished.popleft()
            if len(unfinished) >= MAX_QUEUED_FORWARDS:
                self._waiter.wait_event(unfinished.popleft(), "an earlier forward")
            forward(action)
            unfinished.append(self._record_event())

        return {**handlers, Op.FORWARD: limited_forward}


def run_ahead_limit(device: torch.device, waiter: DeviceWaiter) -> RunAheadLimit | None:
    """Return the limit for the current stream of a GPU; None for a CPU, which computes synchronously."""
    return RunAheadLimit(torch.cuda.current_stream(device).record_event, waiter) if device.type == "cuda" else None
