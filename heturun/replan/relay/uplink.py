"""A member's connections to the hub: its control line, the streams that it opens, and the streams that answer calls."""

import socket
import threading
from collections.abc import Callable
from contextlib import closing, suppress

from heturun.replan.host.assignment import number
from heturun.replan.relay.hub import ANSWER, ATTACH, MAX_PENDING_CALLS, OPEN
from heturun.replan.relay.streams import MAX_STREAMS, LocalEnd, OpenStreams, last_attempt_of, splice, start_thread
from pipeline.cluster.relay.protocol import OPEN_S, ServiceName, checked_reply, failure_reply
from pipeline.cluster.secure import channel as wire

HEARTBEAT_S = 1.0


class Uplink:
    """A member's connections to the hub, from its admission until `close`. Thread-safe.

    Args:
        address: where this host has reached the launcher. The launcher may not know that address itself.
        connect_locally: returns a connection to a service of this host in an attempt, or raises `OSError`.
        serve_launcher: answers the launcher's requests on a channel, until the channel ends.
    """

    def __init__(
        self,
        address: str,
        key: bytes,
        token: str,
        *,
        connect_locally: Callable[[int, int], socket.socket],
        serve_launcher: Callable[[wire.Channel], None],
    ) -> None:
        self._address = address
        self._key = key
        self._token = token
        self._connect_locally = connect_locally
        self._serve_launcher = serve_launcher
        self._opening = threading.Semaphore(MAX_PENDING_CALLS // 2)  # queues bursts that the hub would refuse
        self._answering = threading.Semaphore(MAX_STREAMS)
        self._closed = threading.Event()
        self.streams = OpenStreams()
        threading.Thread(target=self._take_calls, name="relay-line", daemon=True).start()

    def close(self) -> None:
        """Break the line and all streams."""
        self._closed.set()
        self.streams.close()

    def open(self, target: ServiceName, attempt: int) -> wire.Channel:
        """Return a channel that the hub has joined to a service; raises as `checked_reply`, or another `OSError`."""
        with self._opening:
            channel = self._dial()
            try:
                self._request(channel, {"type": OPEN, **target._asdict(), "attempt": attempt})
            except OSError:
                channel.close()
                raise
        return channel

    def carry(self, local: socket.socket, channel: wire.Channel, service: int, attempt: int) -> None:
        """Copy between a local connection and its channel until the stream ends."""
        self.streams.add(local, channel.sock, last_attempt=last_attempt_of(service, attempt))
        channel.allow_pauses()
        splice(LocalEnd(local), channel)

    def _dial(self) -> wire.Channel:
        if self._closed.is_set():
            raise ConnectionError("this host has lost its connection to the launcher")
        return wire.connect(self._address, self._key, timeout_s=OPEN_S, lost_s=wire.OUTAGE_S)

    def _request(self, channel: wire.Channel, message: wire.ControlMessage) -> None:
        channel.set_timeout(2 * OPEN_S)  # the hub may itself wait for `OPEN_S`
        channel.send({**message, "token": self._token})
        checked_reply(channel.receive())
        channel.set_timeout(None)

    def _take_calls(self) -> None:
        # If the line fails, the hub misses its heartbeats and drops this host, which then joins again.
        with suppress(OSError), closing(self._dial()) as line:
            self.streams.add(line.sock)
            self._request(line, {"type": ATTACH})
            start_thread(self._send_heartbeats, line)
            while (call := line.receive()) is not None:
                if self._answering.acquire(blocking=False):
                    start_thread(self._answer, call)

    def _send_heartbeats(self, line: wire.Channel) -> None:
        with suppress(OSError):  # the line has ended
            while not self._closed.wait(HEARTBEAT_S):
                line.send({})

    def _answer(self, call: wire.ControlMessage) -> None:
        answer = {"type": ANSWER, "ticket": call.get("ticket")}
        try:
            with suppress(OSError), closing(self._dial()) as channel:  # the hub tells the caller
                if call.get("type") == "requests":
                    self.streams.add(channel.sock)
                    self._request(channel, answer)
                    self._serve_launcher(channel)
                else:
                    self._answer_with_stream(call, answer, channel)
        finally:
            self._answering.release()

    def _answer_with_stream(
        self, call: wire.ControlMessage, answer: wire.ControlMessage, channel: wire.Channel
    ) -> None:
        try:
            service = number(call["service"])
            attempt = number(call["attempt"])
            local = self._connect_locally(service, attempt)
        except (OSError, KeyError, ValueError) as error:
            self._request(channel, {**answer, **failure_reply(error)})
            return
        with local:
            self._request(channel, answer)
            self.carry(local, channel, service, attempt)
