"""How messages travel between workers and the coordinator: as text between processes, as they are within one.

Session ── JoinGroup(5, "") ──► worded, numbered ──► read ──► Director       JSON_SERIALIZER: b'{"type":"ready","n":7,...}'
        ◄─ GroupFormed(41, ...) ◄─ read ◄─ worded, numbered ◄─               a simulation: the values themselves
"""

from __future__ import annotations

from collections.abc import Callable
from reprlib import repr as shortened
from typing import Any, NamedTuple, Protocol, TypeAlias

from pipeline.coordination.rpc.codec import Malformed, Message, encode, fields_of, joined, parse, read, write
from pipeline.coordination.rpc.messages import (
    FRAME_BYTES,
    NOTIFICATIONS,
    REQUESTS,
    Ping,
    Refusal,
    RequestHeader,
    RequestKind,
    name_of,
)

HEADER_BYTES = 4096  # of a question, at most

Payload: TypeAlias = Any  # what travels: bytes, but within one process


class Reply(NamedTuple):
    """The answer to the question of this number."""

    number: int
    reply: Message


class MalformedReply(NamedTuple):
    """An answer that cannot be one, in words."""

    text: str


class Serializer(Protocol):
    """Both ends of the way."""

    def request(self, request: Message) -> Payload:
        """A question without its heading, worded once however often it is asked; raises `ValueError`: too long."""

    def asked(self, header: RequestHeader, request: Payload) -> Payload:
        """The whole of it."""

    def ping(self, ping: Ping) -> Payload: ...

    def decode_from_coordinator(
        self, payload: Payload, pending_kind: Callable[[int], RequestKind | None]
    ) -> Message | None:
        """An `Reply`, or a piece of news; None for an answer that nobody waits for; raises `Malformed`."""

    def decode_from_worker(self, payload: Payload) -> Ping | tuple[RequestHeader, Message]:
        """What a worker sent: a question, or that it is there; raises `Malformed`."""

    def answers(self, reply: Message, *numbers: int) -> list[Payload]:
        """The same answer to the questions of these numbers."""

    def notification(self, notification: Message) -> Payload: ...


class JsonSerializer:
    """Compact JSON, whose every field is looked at by whoever reads it."""

    def request(self, request: Message) -> bytes:
        text = write(request)
        if len(text) > FRAME_BYTES - HEADER_BYTES:
            name, most = name_of(type(request)), FRAME_BYTES - HEADER_BYTES
            raise ValueError(f"{name} of {len(text)} bytes; the coordinator takes {most}")
        return text

    def asked(self, header: RequestHeader, request: bytes) -> bytes:
        said = {name: value for name, value in fields_of(header).items() if value is not None}
        return joined(encode(said), request)

    def ping(self, ping: Ping) -> bytes:
        return write(ping, type="ping")

    def decode_from_coordinator(
        self, payload: bytes, pending_kind: Callable[[int], RequestKind | None]
    ) -> Message | None:
        raw = parse(payload)
        if "n" not in raw:
            name = raw.get("type")
            if not isinstance(name, str) or name not in NOTIFICATIONS:
                raise Malformed(f"unknown type {shortened(name)}")
            return read(NOTIFICATIONS[name], raw, name)
        number = raw["n"]
        kind = pending_kind(number) if isinstance(number, int) else None
        if kind is None:
            return None
        name = name_of(kind.asks)
        try:
            return Reply(number, read(Refusal if "error" in raw else kind.reply, raw, name))
        except Malformed:
            return Reply(number, MalformedReply(shortened(raw)))

    def decode_from_worker(self, payload: bytes) -> Ping | tuple[RequestHeader, Message]:
        raw = parse(payload)
        name = raw.get("type")
        if name == "ping":
            return read(Ping, raw, "ping")
        if not isinstance(name, str) or name not in REQUESTS:
            raise Malformed(f"unknown type {shortened(name)}")
        return read(RequestHeader, raw, name), read(REQUESTS[name].asks, raw, name)

    def answers(self, reply: Message, *numbers: int) -> list[bytes]:
        text = write(reply)
        return [joined(b'{"n":%d}' % number, text) for number in numbers]

    def notification(self, notification: Message) -> bytes:
        return write(notification, type=next(name for name, cls in NOTIFICATIONS.items() if cls is type(notification)))


JSON_SERIALIZER = JsonSerializer()
