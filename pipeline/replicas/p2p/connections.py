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

from pipeline.core.device_thread import DeviceThread
from pipeline.replicas.p2p import frames
from pipeline.replicas.p2p.frames import Header, SentBytes

if TYPE_CHECKING:
    from pipeline.replicas.p2p.communicator import Pieces

MAX_QUEUED_REPLIES = 4


class ReplySender:
    """Sends the replies of one connection in order. A context manager, used by the connection's reader thread.

    Args:
        count: called with the bytes sent.
    """

    def __init__(self, sock: socket.socket, count: Callable[[SentBytes], None]) -> None:
        self._sock, self._count = sock, count
        self._waiting: Queue[tuple[Header, Pieces] | None] = Queue(MAX_QUEUED_REPLIES)
        self._sender: threading.Thread | None = None
        self._failure: Exception | None = None

    def send(self, header: Header, payload: Pieces) -> None:
        """Send a reply from this thread; raises `OSError` if the connection is broken."""
        self._count(frames.send_frame(self._sock, header, *payload))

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
                    frames.shutdown(self._sock)

    def __enter__(self) -> ReplySender:
        return self

    def __exit__(self, error: object, *_: object) -> None:
        """Wait for the queued replies. After a failed send the rest are dropped, and its error is raised."""
        if error is not None:
            frames.shutdown(self._sock)
        if self._sender is not None:
            self._waiting.put(None)
            self._sender.join()
        if self._failure is not None:
            raise self._failure


class OutgoingConnection:
    """A connection that is opened on first use, and used by one thread at a time."""

    def __init__(self, address: str, key: bytes, timeout_s: float, generation: int, once: bool) -> None:
        self.address, self.generation, self.once = address, generation, once
        self._key, self.timeout_s = key, timeout_s
        self._using = threading.Lock()
        self._sock: socket.socket | None = None
        self._ready = self._ended = False

    @contextlib.contextmanager
    def use(self) -> Iterator[socket.socket]:
        """Hold the connected socket exclusively; raises `OSError` if it cannot connect."""
        try:
            with self._using:
                if not self._ready:
                    frames.connect_to(self.address, self._key, timeout_s=self.timeout_s, keep=self._keep)
                    self._ready = True
                if self._ended or self._sock is None:
                    raise ConnectionAbortedError("the connection was closed")
                yield self._sock
        finally:
            if self._ended:
                self.end()

    def _keep(self, sock: socket.socket) -> None:
        self._sock = sock
        if self._ended:
            raise ConnectionAbortedError("the connection was closed")

    @property
    def in_use(self) -> bool:
        return self._ready and self._using.locked()

    @property
    def is_disconnected(self) -> bool:
        """Whether the peer has closed the connection; valid only if the peer never sends on it."""
        return self._ready and self._sock is not None and frames.is_disconnected(self._sock)

    def end(self) -> None:
        """Close the connection: with a BYE frame if it is idle, and otherwise by waking the thread that uses it."""
        self._ended = True
        if self._sock is None:
            return
        if not self._using.acquire(blocking=False):
            frames.shutdown(self._sock)
            return
        try:
            if self._ready:
                frames.send_bye(self._sock)
            frames.shutdown(self._sock)
            self._sock.close()
        finally:
            self._using.release()


class IncomingConnection:
    """An accepted connection: its sender, the generations of both ends, and whether it closed cleanly."""

    def __init__(self, sock: socket.socket, own: int, count: Callable[[SentBytes], None]) -> None:
        self.sock, self.own = sock, own
        self.replies = ReplySender(sock, count)
        self.sender, self.generation, self.kind = -1, 0, -1
        self.closed_cleanly = False

    def record_header(self, header: Header) -> None:
        self.sender, self.generation, self.kind = header.sender, header.generation, header.kind


def end_all(links: Iterable[OutgoingConnection], callers: Iterable[IncomingConnection]) -> None:
    for link in links:
        link.end()
    for caller in callers:
        frames.shutdown(caller.sock)
