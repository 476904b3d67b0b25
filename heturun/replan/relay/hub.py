"""The launcher's part of the relay: it pairs a caller's connection with one that the called host opens in answer.

The hub dials nobody. Each connection has proved the job's key, and its first message has a member's token:

    ATTACH   the member's line: a lasting connection that carries calls to the member, and heartbeats from it
    OPEN     a stream to a member's service in an attempt, or to the attempt's control server
    ANSWER   the other half of a stream, with the ticket of its call

A connection to the control server is handed over whole. It has its own encryption, and its TCP acknowledgements then
come from the other host, as they do without the relay.
"""

import hmac
import secrets
import socket
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field

from heturun.replan.host.assignment import number
from heturun.replan.host.requests import SILENT_S
from heturun.replan.relay.streams import FRAME_BYTES, OpenStreams, last_attempt_of, splice
from pipeline.cluster.relay.protocol import (
    CONTROL_SERVER,
    HOST_SERVICE,
    OPEN_S,
    ServiceName,
    checked_reply,
    failure_reply,
)
from pipeline.cluster.secure.channel import Channel, ControlMessage

ATTACH = "relay attach"
OPEN = "relay open"
ANSWER = "relay answer"
REQUESTS = (ATTACH, OPEN, ANSWER)
MAX_PENDING_CALLS = 64  # most unanswered calls of one member


@dataclass(eq=False)
class _Member:
    token: str
    on_lost: Callable[[], object]
    streams: OpenStreams = field(default_factory=OpenStreams)
    line: Channel | None = None
    has_left: bool = False


@dataclass(eq=False)
class _Call:
    caller: _Member | None  # None: the launcher
    called: _Member
    answer: tuple[ControlMessage, Channel] | None = None


class Hub:
    """Forwards streams between the members that have been admitted. Thread-safe."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._members: dict[str, _Member] = {}  # keyed by member id
        self._calls: dict[str, _Call] = {}  # keyed by ticket, while the caller waits
        self._attempt = 0
        self._serve_control: Callable[[socket.socket], None] | None = None

    # --- for the launcher

    def admit(self, member_id: str, on_lost: Callable[[], object]) -> str:
        """Return a new member's token. `on_lost` is called if its line is never attached, falls silent or ends."""
        member = _Member(secrets.token_hex(32), on_lost)
        with self._changed:
            self.revoke(member_id)
            self._members[member_id] = member
        threading.Thread(target=self._watch, args=(member,), name="relay-line", daemon=True).start()
        return member.token

    def revoke(self, member_id: str) -> None:
        """Invalidate a member's token, and break its streams."""
        with self._changed:
            member = self._members.pop(member_id, None)
            if member is not None:
                member.has_left = True
                member.streams.close()
                self._changed.notify_all()

    def begin_attempt(self, attempt: int) -> None:
        """Break the streams of earlier attempts, and refuse new streams for those attempts."""
        with self._changed:
            self._attempt = attempt
            self._serve_control = None
            for member in self._members.values():
                member.streams.begin_attempt(attempt)

    def set_control_server(self, serve: Callable[[socket.socket], None]) -> None:
        """Pass this attempt's control connections to `serve`, which returns when its connection has ended."""
        self._serve_control = serve

    def connect(self, member_id: str, *, timeout_s: float) -> Channel:
        """Return a channel on which a member's service answers the launcher's requests; raises `OSError`."""
        called = self._member(member_id)
        channel = self._call(None, called, {"type": "requests"}, timeout_s)
        try:
            called.streams.add(channel.sock)
        except OSError:
            channel.close()
            raise
        return channel

    # --- for the members

    def serve(self, request: ControlMessage, channel: Channel) -> None:
        """Take over a connection whose first message is one of `REQUESTS`."""
        handlers = {ATTACH: self._attach, OPEN: self._open, ANSWER: self._answer}
        try:
            handlers[request["type"]](self._owner_of(str(request["token"])), request, channel)
        except (OSError, KeyError, ValueError) as error:
            with closing(channel), suppress(OSError):  # the caller has gone
                channel.send(failure_reply(error))

    def _owner_of(self, token: str) -> _Member:
        with self._changed:
            for member in self._members.values():
                if hmac.compare_digest(member.token.encode(), token.encode()):
                    return member
        raise ConnectionRefusedError("this host is not a member of the job")

    def _member(self, member_id: str) -> _Member:
        member = self._members.get(member_id)
        if member is None:
            raise ConnectionRefusedError("the destination host is not a member of the job")
        return member

    def _attach(self, member: _Member, _: ControlMessage, channel: Channel) -> None:
        with self._changed:
            if member.line is not None:
                raise ConnectionRefusedError("this host is already connected")
            member.streams.add(channel.sock)
            channel.set_timeout(SILENT_S)
            channel.send({})
            member.line = channel
            self._changed.notify_all()

    def _watch(self, member: _Member) -> None:
        """Follow a member's heartbeats. TCP cannot show that the member is alive, since a proxy may map the port."""
        with self._changed:
            self._changed.wait_for(lambda: member.line is not None or member.has_left, OPEN_S)
        if member.line is not None:
            with closing(member.line):
                while member.line.receive_bytes(FRAME_BYTES) is not None:
                    pass
        if not member.has_left:
            member.on_lost()

    def _open(self, caller: _Member, request: ControlMessage, channel: Channel) -> None:
        target = ServiceName(str(request["member"]), number(request["service"]))
        attempt = number(request["attempt"])
        if target.service != HOST_SERVICE and attempt != self._attempt:
            raise ConnectionRefusedError(f"launch {attempt} of the job is not running")
        if target == CONTROL_SERVER:
            self._hand_to_control_server(caller, attempt, channel)
            return
        called = self._member(target.member)
        call = {"type": "stream", "service": target.service, "attempt": attempt}
        with closing(self._call(caller, called, call, OPEN_S)) as answer:
            for member in (caller, called):
                member.streams.add(channel.sock, answer.sock, last_attempt=last_attempt_of(target.service, attempt))
            channel.allow_pauses()
            answer.allow_pauses()
            with closing(channel):
                channel.send({})
                splice(channel, answer)

    def _hand_to_control_server(self, caller: _Member, attempt: int, channel: Channel) -> None:
        serve = self._serve_control
        if serve is None:
            raise ConnectionRefusedError(f"launch {attempt} of the job has no control server")
        caller.streams.add(channel.sock, last_attempt=attempt)
        with closing(channel):
            channel.send({})
            serve(channel.sock)

    def _call(self, caller: _Member | None, called: _Member, message: ControlMessage, timeout_s: float) -> Channel:
        """Have a member dial back, and return that connection. The ticket is valid only during this call."""
        deadline = time.monotonic() + timeout_s
        ticket = secrets.token_hex(16)
        call = _Call(caller, called)
        with self._changed:
            pending = sum(other.caller is caller for other in self._calls.values())
            if caller is not None and pending >= MAX_PENDING_CALLS:
                raise ConnectionError(f"this host is already waiting for {MAX_PENDING_CALLS} answers")
            self._calls[ticket] = call
            self._changed.wait_for(lambda: called.line is not None or called.has_left, timeout_s)
        if called.line is not None:
            with suppress(OSError):  # `_watch` notices the broken line
                called.line.send({**message, "ticket": ticket})
        with self._changed:
            self._changed.wait_for(lambda: call.answer is not None or called.has_left, deadline - time.monotonic())
            del self._calls[ticket]
        if call.answer is None and called.has_left:
            raise ConnectionRefusedError("the destination host has left the job")
        if call.answer is None:
            raise ConnectionError(f"the destination host did not answer within {timeout_s:g} s")
        reply, channel = call.answer
        try:
            checked_reply(reply)
            channel.send({})
        except OSError:
            channel.close()
            raise
        return channel

    def _answer(self, member: _Member, request: ControlMessage, channel: Channel) -> None:
        with self._changed:
            call = self._calls.get(str(request["ticket"]))
            if call is None or call.called is not member or call.answer is not None:
                raise ConnectionRefusedError("no pending connection to this host matches that ticket")
            call.answer = (request, channel)
            self._changed.notify_all()
