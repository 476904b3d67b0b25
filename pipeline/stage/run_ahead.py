"""Limit how far the host runs ahead of its GPU.

Kernel launches return at once. A host that never waits keeps queueing micro-batches, whose pinned inputs and whose
activations in transit cannot be freed until the GPU reaches them, so memory grows beyond the estimate.
"""

from collections import deque
from collections.abc import Callable
from typing import Any, override

from pipeline.core.actions import Action, Op
from pipeline.core.launch_costs import MIN_QUEUED_FORWARDS, queued_forwards
from pipeline.core.observers import Observer
from pipeline.transport.device_wait import DeviceWaiter


class RunAheadLimit(Observer):
    """Makes a forward wait until the device has few enough unfinished forwards; see `queued_forwards`.

    The host waits only just before a computation, where the schedule validator allows for a wait.

    Args:
        record_event: records an event on the compute stream and returns it.
        microbatch_s: returns the device's recent time per micro-batch.
        graphs: whether the passes are replays of CUDA graphs.
        averages_in_background: whether a longer queue at an update would make the replicas' averages older.
    """

    ops = (Op.FORWARD, Op.UPDATE)
    observes_validation = True

    def __init__(
        self,
        record_event: Callable[[], Any],
        waiter: DeviceWaiter,
        *,
        microbatch_s: Callable[[], float],
        graphs: bool,
        averages_in_background: bool,
    ) -> None:
        self._record_event = record_event
        self._waiter = waiter
        self._microbatch_s = microbatch_s
        self._graphs = graphs
        self._averages_in_background = averages_in_background
        self._limit = MIN_QUEUED_FORWARDS
        self._unfinished: deque[Any] = deque()

    @override
    def before(self, action: Action) -> None:
        if action.op is Op.FORWARD:
            self._wait_until_at_most(self._limit - 1)
        elif self._graphs:
            self._limit = queued_forwards(self._microbatch_s(), graphs=True)
            if self._averages_in_background:
                self._wait_until_at_most(MIN_QUEUED_FORWARDS)

    @override
    def after(self, action: Action) -> None:
        if action.op is Op.FORWARD:
            self._unfinished.append(self._record_event())

    def _wait_until_at_most(self, count: int) -> None:
        while self._unfinished and self._unfinished[0].query():
            self._unfinished.popleft()
        while len(self._unfinished) > count:
            self._waiter.wait_event(self._unfinished.popleft(), "an earlier forward")
