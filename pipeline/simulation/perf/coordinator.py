"""The coordinator of a timed job. Connections have a constant latency, so simultaneous messages are one event.

requests of one instant ── delay ──► the state machine, one by one ── delay ──► all their replies
"""

from __future__ import annotations

from concurrent.futures import Future
from functools import partial
from typing import Any

from pipeline.coordination.rpc.errors import error_of
from pipeline.coordination.rpc.messages import GroupFormed, JoinGroup, name_of
from pipeline.coordination.rpc.serializer import Payload, Reply
from pipeline.coordination.state.reply_cache import Outgoing
from pipeline.core.peers import Group
from pipeline.simulation.events.coordinator import VirtualClient, VirtualConnection, VirtualCoordinator

READY = name_of(JoinGroup)


class TimedConnection(VirtualConnection):
    """A connection that posts to the coordinator's batch of the current instant."""

    _coordinator: TimedCoordinator

    def send(self, payload: Payload) -> None:
        self._coordinator.post(self.name, payload)


class TimedClient(VirtualClient):
    """The client of a job without losses. Group requests, made at every update, bypass the session for speed."""

    def __init__(self, *given: Any, **more: Any) -> None:
        super().__init__(*given, **more)
        self._groups: dict[int, Future[Group]] = {}

    def ready(self, step: int, scope: str = "") -> Future[Group]:
        header = self._session.once(READY)
        future = self._groups[header.number] = self._engine.future()
        self.line.send((header, JoinGroup(step, scope)))
        return future

    def take(self, payload: Payload) -> None:
        future = self._groups.pop(payload.number, None) if isinstance(payload, Reply) else None
        if future is None:
            super().take(payload)
        elif isinstance(payload.reply, GroupFormed):
            future.set_result(self._session.group_of(payload.reply))
        else:
            future.set_exception(error_of(JoinGroup(0, ""), payload.reply))


class TimedCoordinator(VirtualCoordinator):
    """The real state machine and timer, with batched delivery; `delay_s` must be constant."""

    def __init__(self, *given: Any) -> None:
        super().__init__(*given)
        self._in_flight: dict[float, Outgoing] = {}  # requests by arrival time

    def _make_line(self, client: VirtualClient) -> VirtualConnection:
        return TimedConnection(self, client)

    def post(self, name: bytes, payload: Payload) -> None:
        """Queue a message that a worker sends now."""
        due = self.engine.now + self.delay_s()
        if due not in self._in_flight:
            self._in_flight[due] = []
            self.engine.at(due, self._handle_batch)
        self._in_flight[due].append((name, payload))

    def _handle_batch(self) -> None:
        handle, now, outgoing = self.state_machine.handle, self.engine.now, Outgoing()
        for name, payload in self._in_flight.pop(now):
            outgoing += handle(name, payload, now)
        self._send(outgoing)

    def _bring(self, outgoing: Outgoing) -> None:
        if outgoing:
            self.engine.at(self.engine.now + self.delay_s(), partial(self._deliver_batch, outgoing))

    def _deliver_batch(self, outgoing: Outgoing) -> None:
        for name, payload in outgoing:
            client = self._lines[name].client
            if client.machine.alive:
                client.take(payload)
