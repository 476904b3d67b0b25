"""Requests to a host's service, from the launcher or from another host: one JSON message, one reply."""

from collections.abc import Callable, Mapping
from contextlib import closing, suppress

from pipeline.cluster.secure import channel as wire
from pipeline.core.deadlines import DEADLINES
from pipeline.errors import UserError

Handler = Callable[[wire.ControlMessage, wire.Channel], wire.ControlMessage]
CONNECT_S = 5.0
SILENT_S = DEADLINES.member_silent_s


class Superseded(OSError):
    """The host has seen a higher attempt number than the request's."""


def request(channel: wire.Channel, message: wire.ControlMessage) -> wire.ControlMessage:
    """Send a request and return its reply; raises as `reply_from`."""
    channel.send(message)
    return reply_from(channel)


def reply_from(channel: wire.Channel) -> wire.ControlMessage:
    """Return the next reply.

    Raises:
        OSError: the connection has ended, or the handler has failed.
    """
    reply = channel.receive()
    if reply is None:
        raise ConnectionError("the host did not answer")
    if reply.get("type") == "failed":
        raise (Superseded if reply.get("superseded") else OSError)(str(reply.get("error")))
    return reply


def call(address: str, key: bytes, message: wire.ControlMessage, *, timeout_s: float) -> wire.ControlMessage:
    """Make one request on a connection of its own; raises `OSError`, also after `timeout_s` without a reply."""
    with closing(wire.connect(address, key, timeout_s=min(timeout_s, CONNECT_S), lost_s=SILENT_S)) as channel:
        channel.set_timeout(timeout_s)
        return request(channel, message)


def serve(channel: wire.Channel, handlers: Mapping[str, Handler], check: Callable[[wire.ControlMessage], None]) -> None:
    """Answer the requests of a connection until it ends; `check` may refuse a request by raising."""
    with closing(channel), suppress(OSError):  # the caller has gone
        while (message := channel.receive()) is not None:
            try:
                check(message)
                reply = handlers[message["type"]](message, channel)
            except (OSError, KeyError, TypeError, ValueError, UserError) as error:
                text = f"missing or unknown {error}" if isinstance(error, KeyError) else str(error)
                reply = {"type": "failed", "error": text, "superseded": isinstance(error, Superseded)}
            channel.send(reply)
