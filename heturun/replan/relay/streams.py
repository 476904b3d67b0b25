"""Copy bytes between the two connections of a relayed stream, and keep count of a member's streams."""

import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Protocol

from pipeline.cluster.relay.protocol import HOST_SERVICE
from pipeline.cluster.secure.pending_connections import hang_up

FRAME_BYTES = 64 << 10  # the most that a process buffers for one direction of a stream
MAX_STREAMS = 2048  # limit per member; Gloo needs a stream for each pair of ranks in each group


class StreamEnd(Protocol):
    """A `Channel`, or a `LocalEnd`."""

    def receive_bytes(self, max_bytes: int) -> bytes | None: ...
    def send_bytes(self, data: bytes) -> None: ...
    def finish(self) -> None: ...


class LocalEnd:
    """The unencrypted connection between a gateway and a process of its host."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        sock.settimeout(None)
        if sock.family != socket.AF_UNIX:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def receive_bytes(self, max_bytes: int) -> bytes | None:
        try:
            return self._sock.recv(max_bytes)
        except OSError:
            return None

    def send_bytes(self, data: bytes) -> None:
        self._sock.sendall(data)

    def finish(self) -> None:
        with suppress(OSError):  # the process has closed first
            self._sock.shutdown(socket.SHUT_WR)


def start_thread(target: Callable[..., None], *arguments: object) -> threading.Thread:
    """Start a connection's thread; raises `OSError` at a container's limit, so that only this connection fails."""
    thread = threading.Thread(target=target, args=arguments, name="relay", daemon=True)
    try:
        thread.start()
    except RuntimeError as error:
        raise OSError(f"the relay has run out of threads: {error}") from error
    return thread


def splice(one: StreamEnd, other: StreamEnd) -> None:
    """Copy in both directions until both ends have closed.

    When one end closes, all that it has sent is still delivered, and it receives nothing more.
    """
    backwards = start_thread(_copy, other, one)
    _copy(one, other)
    backwards.join()


def _copy(source: StreamEnd, target: StreamEnd) -> None:
    while data := source.receive_bytes(FRAME_BYTES):
        # Keep reading if the target has gone: closing the source with unread data would discard the data that is in
        # flight to the source. The other direction tells the source to stop.
        with suppress(OSError):
            target.send_bytes(data)
    target.finish()
    source.finish()


def last_attempt_of(service: int, attempt: int) -> float:
    """Return the last attempt in which a stream may live. Hosts keep copying snapshots during a relaunch."""
    if service == HOST_SERVICE:
        return inf
    return attempt


class OpenStreams:
    """The streams of one member. The caller that adds a stream must still close its sockets. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._last_attempts: dict[tuple[socket.socket, ...], float] = {}
        self._attempt = 0
        self._closed = False

    def add(self, *sockets: socket.socket, last_attempt: float = inf) -> None:
        """Count a stream until its sockets are closed; raises `ConnectionError` if the stream is not allowed."""
        with self._lock:
            for stream in list(self._last_attempts):
                if all(sock.fileno() < 0 for sock in stream):
                    del self._last_attempts[stream]
            if self._closed:
                raise ConnectionRefusedError("the host has left the job")
            if last_attempt < self._attempt:
                raise ConnectionRefusedError(f"launch {last_attempt} of the job has ended")
            if len(self._last_attempts) >= MAX_STREAMS:
                raise ConnectionError(f"a host already has {MAX_STREAMS} relayed connections; run fewer workers on it")
            self._last_attempts[sockets] = last_attempt

    def begin_attempt(self, attempt: int) -> None:
        """Break the streams of earlier attempts."""
        with self._lock:
            self._attempt = attempt
            self._break_ended()

    def close(self) -> None:
        """Break all streams, and accept no more."""
        with self._lock:
            self._closed = True
            self._break_ended()

    def _break_ended(self) -> None:
        for stream, last_attempt in self._last_attempts.items():
            if self._closed or last_attempt < self._attempt:
                for sock in stream:
                    hang_up(sock)
