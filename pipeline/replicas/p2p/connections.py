"""The two ends of a connection between replicas, `OutgoingConnection` and `IncomingConnection`.

Replies to pipelined requests leave from their own thread, so that further requests can be read meanwhile:

    reader thread    request 1, 2, 3, 4 ──► queue of at most MAX_QUEUED_REPLIES ──► sender thread    reply 1, 2, 3
"""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable, Iterable, Iterator
from queue import Queue
from typing import TYPE_CHECKING

from pipeline.cluster.secure.pending_connections import hang_up
from pipeline.core.device_thread import DeviceThread
from pipeline.replicas.p2p import frames
from pipeline.replicas.p2p.frames import Header, SentBytes
from pipeline.replicas.p2p.wire import Hello, Wire

if TYPE_CHECKING:
    from pipeline.replicas.p2p.communicator import Pieces

MAX_QUEUED_REPLIES = 4


class ReplySender:
    """Sends the replies of one connection in order. A context manager, used by the connection's reader thread.

    Args:
        count: called with the bytes sent.
    """

    def __init__(self, wire: Wire, count: Callable[[SentBytes], None]) -> None:
        self._wire = wire
        self._count = count
        self._waiting: Queue[tuple[Header, Pieces] | None] = Queue(MAX_QUEUED_REPLIES)
        self._sender: threading.Thread | None = None
        self._failure: Exception | None = None

    def send(self, header: Header, payload: Pieces) -> None:
        """Send a reply from this thread; raises `OSError` if the connection is broken."""
        self._count(frames.send_frame(self._wire, header, *payload))

    def send_in_background(self, header: Header, payload: Pieces) -> None:
        """Queue a reply for the sender thread; blocks only while the queue is full."""
        if self._sender is None:
            self._sender = DeviceThread(target=self._send_all, name="p2p-replies")
            self._sender.start()
        self._waiting.put((header, payload))

    def _send_all(self) -> None:
        while (reply := self._waiting.get()) is not None:
            if self._failure is None:
                try:
                    self.send(*reply)
                except Exception as error:  # re-raised by the reader thread, which the shutdown wakes
                    self._failure = error
                    hang_up(self._wire.sock)

    def __enter__(self) -> ReplySender:
        return self

    def __exit__(self, error: object, *_: object) -> None:
        """Wait for the queued replies. After a failed send the rest are dropped, and its error is raised."""
        if error is not None:
            hang_up(self._wire.sock)
        if self._sender is not None:
            self._waiting.put(None)
            self._sender.join()
        if self._failure is not None:
            raise self._failure


class OutgoingConnection:
    """A connection that is opened on first use, and used by one thread at a time."""

    def __init__(
        self, address: str, key: bytes, timeout_s: float, generation: int, *, once: bool, hello: Hello
    ) -> None:
        self.address = address
        self.generation = generation
        self.once = once
        self._key = key
        self.timeout_s = timeout_s
        self._hello = hello
        self._using = threading.Lock()
        self._sock: socket.socket | None = None
        self._wire: Wire | None = None  # set once the handshake is over
        self._ended = False

    @contextlib.contextmanager
    def use(self) -> Iterator[Wire]:
        """Hold the connection exclusively; raises `OSError` if it cannot connect."""
        try:
            with self._using:
                if self._wire is None:
                    self._wire = frames.connect_to(
                        self.address, self._key, timeout_s=self.timeout_s, keep=self._keep, hello=self._hello
                    )
                if self._ended:
                    raise ConnectionAbortedError("the connection was closed")
                yield self._wire
        finally:
            if self._ended:
                self.end()

    def _keep(self, sock: socket.socket) -> None:
        self._sock = sock
        if self._ended:
            raise ConnectionAbortedError("the connection was closed")

    @property
    def is_disconnected(self) -> bool:
        """Whether the peer has closed the connection; valid only if the peer never sends on it."""
        return self._wire is not None and frames.is_disconnected(self._wire.sock)

    def end(self) -> None:
        """Close the connection: with a BYE frame if it is idle, and otherwise by waking the thread that uses it."""
        self._ended = True
        if self._sock is None:
            return
        if not self._using.acquire(blocking=False):
            hang_up(self._sock)
            return
        try:
            if self._wire is not None:
                frames.send_bye(self._wire)
            hang_up(self._sock)
            self._sock.close()
        finally:
            self._using.release()


class IncomingConnection:
    """An accepted connection: its sender, the generations of both ends, and whether it closed cleanly."""

    def __init__(self, sock: socket.socket, own_generation: int) -> None:
        self.sock = sock
        self.own_generation = own_generation
        self.sender = -1
        self.generation = 0
        self.kind = -1
        self.closed_cleanly = False

    def record_header(self, header: Header) -> None:
        self.sender = header.sender
        self.generation = header.generation
        self.kind = header.kind


def end_all(links: Iterable[OutgoingConnection], callers: Iterable[IncomingConnection]) -> None:
    for link in links:
        link.end()
    for caller in callers:
        hang_up(caller.sock)
