"""The real coordinator state machine and client sessions on a virtual clock, over connections that can be cut.

Session ── payloads ──► .... delayed, in order .... ──► handle() ──► replies and notifications ──► back
                          └─ cut: everything in flight is lost; it reconnects later
"""

from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from math import inf
from typing import Any, override

from pipeline.coordination.groups.scheduler import GroupScheduler
from pipeline.coordination.rpc.client_api import ClientApi
from pipeline.coordination.rpc.codec import Message
from pipeline.coordination.rpc.errors import Welcome
from pipeline.coordination.rpc.messages import (
    Bye,
    Hello,
    Ping,
    PipelineLost,
    RequestHeader,
    RequestKind,
    ServerLost,
    ServerReturned,
)
from pipeline.coordination.rpc.serializer import JSON_SERIALIZER, Payload, Reply, Serializer
from pipeline.coordination.rpc.session import MalformedMessage, Resolved, Session
from pipeline.coordination.state.machine import CoordinatorStateMachine
from pipeline.coordination.state.reply_cache import Outgoing
from pipeline.simulation.events.engine import Engine, Machine


class PassThroughSerializer:
    """A `Serializer` that passes the message objects through without encoding them."""

    def encode_request(self, request: Message) -> Message:
        return request

    def add_header(self, header: RequestHeader, request: Message) -> tuple[RequestHeader, Message]:
        return header, request

    def encode_ping(self, ping: Ping) -> Ping:
        return ping

    def decode_from_coordinator(self, payload: Message, pending_kind: Callable[[int], RequestKind | None]) -> Message:
        return payload

    def decode_from_worker(self, payload: Any) -> Ping | tuple[RequestHeader, Message]:
        return payload  # type: ignore[no-any-return]

    def encode_replies(self, reply: Message, *numbers: int) -> list[Reply]:
        return [Reply(number, reply) for number in numbers]

    def encode_notification(self, notification: Message) -> Message:
        return notification


class VirtualCoordinator:
    """The coordinator's state machine and its timer. `delay_s` returns the latency of the next message."""

    def __init__(
        self,
        engine: Engine,
        delay_s: Callable[[], float],
        make_scheduler: Callable[..., GroupScheduler],
        serializer: Serializer = JSON_SERIALIZER,
    ) -> None:
        self.engine = engine
        self.delay_s = delay_s
        self.serializer = serializer
        self.state_machine = CoordinatorStateMachine(engine.now, make_scheduler, serializer)
        self._lines: dict[bytes, VirtualConnection] = {}
        self._wake_at: float | None = None
        self.has_power = True

    def join(self, client: VirtualClient) -> VirtualConnection:
        line = self._make_line(client)
        self._lines[line.name] = line
        return line

    def _make_line(self, client: VirtualClient) -> VirtualConnection:
        return VirtualConnection(self, client)

    def hear(self, name: bytes, payload: Payload) -> None:
        self._send(self.state_machine.handle(name, payload, self.engine.now))

    def lost(self, pipeline: int, reason: str, incarnation: int) -> None:
        """Deliver the launcher's notice that a pipeline has exited."""
        self._send(self.state_machine.lost(pipeline, reason, self.engine.now, incarnation=incarnation))

    def _send(self, outgoing: Outgoing) -> None:
        if not self.has_power:
            return
        self._bring(outgoing)
        wake = self.state_machine.next_wake
        if wake is not None and (self._wake_at is None or wake < self._wake_at):
            self._wake_at = wake
            self.engine.at(wake, partial(self._tick, wake))

    def _bring(self, outgoing: Outgoing) -> None:
        for name, payload in outgoing:
            self._lines[name].bring(payload)

    def _tick(self, due: float) -> None:
        if self._wake_at == due:
            self._wake_at = None
            self._send(self.state_machine.tick(self.engine.now))


class VirtualConnection:
    """One worker's connection: messages arrive in order, or never if it is cut.

    Messages sent during an outage are queued on the worker's host and go first over the next connection.
    """

    def __init__(self, coordinator: VirtualCoordinator, client: VirtualClient) -> None:
        self._coordinator = coordinator
        self.client = client
        self.name = client.identity
        self._connection = 0
        self._free_at = {True: 0.0, False: 0.0}  # True: towards the coordinator; False: back to the worker
        self._queued: list[Payload] = []  # messages sent during an outage
        self.up = True

    def send(self, payload: Payload) -> None:
        if not self.up:
            self._queued.append(payload)
            return
        self._transmit(True, payload)

    def bring(self, payload: Payload) -> None:
        if self.up:
            self._transmit(False, payload)

    def _transmit(self, out: bool, payload: Payload) -> None:
        engine = self._coordinator.engine
        due = self._free_at[out] = max(engine.now + self._coordinator.delay_s(), self._free_at[out])
        machine = None if out else self.client.machine
        engine.at(due, partial(self._arrive, out, payload, self._connection), machine)

    def _arrive(self, out: bool, payload: Payload, connection: int) -> None:
        if connection != self._connection:
            return
        if out:
            self._coordinator.hear(self.name, payload)
        else:
            self.client.take(payload)

    def cut(self, seconds: float) -> None:
        """Drop everything in flight, and reconnect after `seconds`."""
        if self.up:
            self._connection = self._connection + 1
            self.up = False
            self._coordinator.engine.at(self._coordinator.engine.now + seconds, self._reconnect)

    def _reconnect(self) -> None:
        self.up = True
        queued = self._queued
        self._queued = []
        for payload in queued:
            self.send(payload)
        self._coordinator.engine.at(self._coordinator.engine.now, self.client.connected, self.client.machine)


class VirtualClient(ClientApi):
    """The coordinator's `Client` on a virtual clock."""

    def __init__(
        self,
        coordinator: VirtualCoordinator,
        machine: Machine,
        hello: Hello,
        *,
        on_lost: Callable[[int, int], None],
        on_joined: Callable[[int, int], None],
        on_server: Callable[[int], None],
    ) -> None:
        self.machine = machine
        self._engine = coordinator.engine
        self._session = Session(hello, serializer=coordinator.serializer)
        self._on_lost = on_lost
        self._on_joined = on_joined
        self._on_server = on_server
        self._futures: dict[int, Future[Any]] = {}  # by request number
        self.line = coordinator.join(self)
        self._wake_at = -1.0

    def hello(self) -> Welcome:
        future = self.ask(self._session.hello)
        self.connected()
        welcome: Welcome = future.result()
        return welcome

    @override
    def ask(self, request: Message) -> Future[Any]:
        future = self._engine.future()
        self._futures[self._session.ask(request)] = future
        self._pump()
        return future

    @override
    def done(self, k: int) -> None:
        self._session.done(k)

    @override
    def received_values(self) -> list[Any]:
        return self._session.received_values()

    def bye(self) -> None:
        self.ask(Bye()).exception()

    @property
    def identity(self) -> bytes:
        return self._session.identity

    def connected(self) -> None:
        self._session.connected(self._engine.now)
        self._pump()

    def take(self, payload: Payload) -> None:
        """Handle a received message."""
        self._session.take(payload, self._engine.now)
        self._pump()

    def _tick(self, due: float) -> None:
        if self._wake_at == due and not self._session.ended:
            now = self._engine.now
            if self._session.tick(now, late_s=now - due) and self.line.up:
                self.line.cut(0.0)
            self._pump()

    def _pump(self) -> None:
        """Send the session's messages, dispatch its events, and schedule its next timer."""
        for payload in self._session.payloads():
            self.line.send(payload)
        for event in self._session.events():
            self._dispatch(event)
        self._announce_failure()
        wake = self._session.next_wake
        if wake < inf and wake != self._wake_at:
            self._wake_at = wake
            self._engine.at(max(wake, self._engine.now), partial(self._tick, wake), self.machine)

    def _dispatch(self, event: Any) -> None:
        if isinstance(event, Resolved):
            future = self._futures.pop(event.number)
            if event.error is None:
                future.set_result(event.value)
            else:
                future.set_exception(event.error)
        elif isinstance(event, MalformedMessage):
            raise AssertionError(event.text)
        elif isinstance(event, PipelineLost):
            self._on_lost(event.pipeline, event.generation)
        elif isinstance(event, ServerLost | ServerReturned):
            self._on_server(event.server)
        else:
            self._on_joined(event.pipeline, event.generation)
