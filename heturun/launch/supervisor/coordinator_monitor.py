"""The launcher's part in replacing a coordinator: kill a silent coordinator, and name its successor to the workers.

    a worker reports silence ──► probe ──► no answer, although its host acknowledged ──► kill ─┐
    the process exits ─────────────────────────────────────────────────────────────────────────┤
    workers look up the successor ◄── it publishes its address ◄── `elastic_policy` restarts it ◄┘

A worker's report alone proves nothing, since its own link may have been down.
"""

from collections.abc import Callable
from math import inf

from heturun.launch.events import Failed, JobEvent, Published
from heturun.launch.supervisor.control_server import ControlServer
from heturun.launch.supervisor.elastic_policy import HelperState
from pipeline.cluster.launcher_client import (
    COORDINATOR,
    COORDINATOR_ALIVE,
    COORDINATOR_SILENT,
    NO_SUCCESSOR,
    successor_key,
)
from pipeline.cluster.secure.channel import ControlMessage
from pipeline.core.deadlines import DEADLINES

PROBE_S = DEADLINES.coordinator_probe_s
REPLACEMENT_START_S = DEADLINES.coordinator_start_s


class CoordinatorMonitor:
    """Watches the coordinator of one job. Coordinators are numbered from 0, in the order in which they become ready.

    Args:
        rank: the coordinator's rank.
        deliver: queues an event for the supervisor.

    Attributes:
        deadline: when `check` has to be called at the latest.
    """

    def __init__(self, control: ControlServer, rank: int, deliver: Callable[[JobEvent], None]) -> None:
        self._control = control
        self._rank = rank
        self._deliver = deliver
        self._number = -1  # number of the newest coordinator
        self._incarnation = 0
        self._notices: list[ControlMessage] = []
        self._given_up = False
        self.deadline = inf

    def remember(self, notice: ControlMessage) -> None:
        """Keep the notice of a lost pipeline for replacements, since this coordinator may die before it reads it."""
        self._notices.append(notice)

    def handle(self, event: JobEvent, state: HelperState, now: float) -> None:
        """React to an event; `state` is the coordinator's state before the event."""
        if not isinstance(event, Published):
            return
        if event.key == COORDINATOR:
            self._number = self._number + 1
            self.deadline = inf
            if self._number:
                for notice in self._notices:
                    self._control.push(self._rank, notice)
            for older in range(self._number):
                self._control.publish(successor_key(older), f"{self._number} {event.value}")
        elif event.key == COORDINATOR_ALIVE and state.ready:
            self.deadline = inf
        elif event.key == COORDINATOR_SILENT and event.value == str(self._number) and self.deadline == inf:
            self._control.push(self._rank, {"type": "probe"})
            self.deadline = now + PROBE_S

    def release_workers(self, reason: str = "") -> None:
        """Tell the workers that no coordinator serves them any more, so that one pipeline saves its own weights."""
        if not self._given_up:
            self._given_up = True
            self._control.publish(successor_key(self._number), f"{NO_SUCCESSOR}{reason}" if reason else "")

    def check(self, state: HelperState, now: float) -> None:
        """Kill a coordinator that has missed its deadline, and release the workers if none will follow it."""
        if state.incarnation > self._incarnation:
            self._incarnation = state.incarnation
            self.deadline = now + REPLACEMENT_START_S
        if state.failed_at < inf:
            self.release_workers()
        if now < self.deadline:
            return
        probed_at = self.deadline - PROBE_S
        waited_s = now - probed_at
        self.deadline = inf
        if state.outcome.failures or (state.ready and self._control.silent_s(self._rank) > waited_s):
            return  # the coordinator has ended already, or the probe has not reached its host
        why = f"it did not answer for {PROBE_S:g} s" if state.ready else f"not ready after {REPLACEMENT_START_S:g} s"
        self._deliver(Failed(self._rank, why, secondary=False, incarnation=state.incarnation))
        self._control.abandon([self._rank], state.incarnation, "kill")
