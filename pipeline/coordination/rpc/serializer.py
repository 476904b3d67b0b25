"""Serialisation of the coordinator's messages: JSON between processes; simulations may pass the objects through."""

from collections.abc import Callable
from reprlib import repr as shortened
from typing import Any, NamedTuple, Protocol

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

HEADER_BYTES = 4096  # reserved for a request's header

type Payload = Any  # bytes, or the message itself in a simulation


class Reply(NamedTuple):
    """The reply to the request with this number."""

    number: int
    reply: Message


class MalformedReply(NamedTuple):
    """Stands for a reply that could not be decoded."""

    text: str


class Serializer(Protocol):
    """Encoding and decoding for both ends of the connection."""

    def encode_request(self, request: Message) -> Payload:
        """Encode a request without its header, once for all retransmissions. Raises `ValueError` if it is too long."""

    def add_header(self, header: RequestHeader, request: Payload) -> Payload:
        """Combine a header with an encoded request."""

    def encode_ping(self, ping: Ping) -> Payload: ...

    def decode_from_coordinator(
        self, payload: Payload, pending_kind: Callable[[int], RequestKind | None]
    ) -> Message | None:
        """Decode a `Reply` or a notification; None for a reply that nobody waits for. Raises `Malformed`."""

    def decode_from_worker(self, payload: Payload) -> Ping | tuple[RequestHeader, Message]:
        """Decode a heartbeat or a request. Raises `Malformed`."""

    def encode_replies(self, reply: Message, *numbers: int) -> list[Payload]:
        """Encode the same reply for each of these request numbers."""

    def encode_notification(self, notification: Message) -> Payload: ...


class JsonSerializer:
    """Compact JSON; the receiver validates every field."""

    def encode_request(self, request: Message) -> bytes:
        text = write(request)
        if len(text) > FRAME_BYTES - HEADER_BYTES:
            name = name_of(type(request))
            most = FRAME_BYTES - HEADER_BYTES
            raise ValueError(f"{name} has {len(text)} bytes; the coordinator accepts at most {most}")
        return text

    def add_header(self, header: RequestHeader, request: bytes) -> bytes:
        fields = {name: value for name, value in fields_of(header).items() if value is not None}
        return joined(encode(fields), request)

    def encode_ping(self, ping: Ping) -> bytes:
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
        name = name_of(kind.request)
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
        return read(RequestHeader, raw, name), read(REQUESTS[name].request, raw, name)

    def encode_replies(self, reply: Message, *numbers: int) -> list[bytes]:
        text = write(reply)
        return [joined(b'{"n":%d}' % number, text) for number in numbers]

    def encode_notification(self, notification: Message) -> bytes:
        return write(notification, type=next(name for name, cls in NOTIFICATIONS.items() if cls is type(notification)))


JSON_SERIALIZER = JsonSerializer()
