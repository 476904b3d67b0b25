"""Limit how far the host runs ahead of its GPU.

Kernel launches return at once. A host that never waits keeps queueing micro-batches, whose pinned inputs and whose
activations in transit cannot be freed until the GPU reaches them, so memory grows beyond the estimate.
"""

from collections import deque
from collections.abc import Callable
from typing import Any, override

from pipeline.core.actions import Action, Op
from pipeline.core.launch_costs import MAX_QUEUED_FORWARDS
from pipeline.core.observers import Observer
from pipeline.transport.device_wait import DeviceWaiter


class RunAheadLimit(Observer):
    """Makes a forward wait until fewer than `MAX_QUEUED_FORWARDS` earlier forwards are unfinished on the device.

    The host waits only just before a forward, where the schedule validator allows for a wait.

    Args:
        record_event: records an event on the compute stream and returns it.
    """

    ops = (Op.FORWARD,)
    observes_validation = True

    def __init__(self, record_event: Callable[[], Any], waiter: DeviceWaiter) -> None:
        self._record_event = record_event
        self._waiter = waiter
        self._unfinished: deque[Any] = deque()

    @override
    def before(self, action: Action) -> None:
        unfinished = self._unfinished
        while unfinished and unfinished[0].query():
            unfinished.popleft()
        if len(unfinished) >= MAX_QUEUED_FORWARDS:
            self._waiter.wait_event(unfinished.popleft(), "an earlier forward")

    @override
    def after(self, action: Action) -> None:
        self._unfinished.append(self._record_event())
