"""The coordinator of a timed job, whose lines are never cut and all as long: what leaves together is one event.

questions of one moment ── delay ──► the Director, one after another ── delay ──► all answers to them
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
    """A worker's way to it."""

    _coordinator: TimedCoordinator

    def send(self, payload: Payload) -> None:
        self._coordinator.post(self.name, payload)


class TimedClient(VirtualClient):
    """Of a job in which nobody is lost. The question of every update, for a group, goes past the session's books."""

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
    """The same director and the same timer; `delay_s` is always the same."""

    def __init__(self, *given: Any) -> None:
        super().__init__(*given)
        self._under_way: dict[float, Outgoing] = {}  # to the director, by their arrival

    def _make_line(self, client: VirtualClient) -> VirtualConnection:
        return TimedConnection(self, client)

    def post(self, name: bytes, payload: Payload) -> None:
        """What a worker says now."""
        due = self.engine.now + self.delay_s()
        if due not in self._under_way:
            self._under_way[due] = []
            self.engine.at(due, self._hear_all)
        self._under_way[due].append((name, payload))

    def _hear_all(self) -> None:
        handle, now, outgoing = self.state_machine.handle, self.engine.now, Outgoing()
        for name, payload in self._under_way.pop(now):
            outgoing += handle(name, payload, now)
        self._send(outgoing)

    def _bring(self, outgoing: Outgoing) -> None:
        if outgoing:
            self.engine.at(self.engine.now + self.delay_s(), partial(self._tell_all, outgoing))

    def _tell_all(self, told: Outgoing) -> None:
        for name, payload in told:
            client = self._lines[name].client
            if client.machine.alive:
                client.take(payload)
