"""Connections between replicas: one that goes out, `OutgoingConnection`, and one that came in, `IncomingConnection`.

Answers to one who asks much at once: a thread sends them, so that questions go on coming in meanwhile.

reader thread    question 1, 2, 3, 4 ──► answers that wait, `AHEAD` at most ──► sender thread    answer 1, 2, 3
"""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable, Iterable, Iterator
from queue import Queue
from typing import TYPE_CHECKING

from pipeline.replicas.p2p import frames
from pipeline.replicas.p2p.frames import Header, SentBytes

if TYPE_CHECKING:
    from pipeline.replicas.p2p.communicator import Pieces

AHEAD = 4


class ReplySender:
    """Those that go out on one connection, in order, as a context; for the thread that reads it.

    Args:
        count: is told of bytes that were sent.
    """

    def __init__(self, sock: socket.socket, count: Callable[[SentBytes], None]) -> None:
        self._sock, self._count = sock, count
        self._waiting: Queue[tuple[Header, Pieces] | None] = Queue(AHEAD)
        self._sender: threading.Thread | None = None
        self._failure: Exception | None = None

    def send(self, header: Header, payload: Pieces) -> None:
        """Sends the answer to a question that came alone; raises `OSError` when it cannot."""
        self._count(frames.send_frame(self._sock, header, *payload))

    def send_beside(self, header: Header, payload: Pieces) -> None:
        """Lets the answer to one of several follow those before it; waits only where too many do."""
        if self._sender is None:
            self._sender = threading.Thread(target=self._send_all, name="mesh-answers", daemon=True)
            self._sender.start()
        self._waiting.put((header, payload))

    def _send_all(self) -> None:
        while (answer := self._waiting.get()) is not None:
            if self._failure is None:
                try:
                    self.send(*answer)
                except Exception as error:  # raised by the reader, whose connection ends now
                    self._failure = error
                    frames.shutdown(self._sock)

    def __enter__(self) -> ReplySender:
        return self

    def __exit__(self, error: object, *_: object) -> None:
        """When all have left; those that cannot any more are dropped, and why is the error."""
        if error is not None:
            frames.shutdown(self._sock)
        if self._sender is not None:
            self._waiting.put(None)
            self._sender.join()
        if self._failure is not None:
            raise self._failure


class OutgoingConnection:
    """An outgoing connection, made when it is first used, by one thread at a time."""

    def __init__(self, address: str, key: bytes, timeout_s: float, generation: int, once: bool) -> None:
        self.address, self.generation, self.once = address, generation, once
        self._key, self.timeout_s = key, timeout_s
        self._using = threading.Lock()
        self._sock: socket.socket | None = None
        self._ready = self._ended = False

    @contextlib.contextmanager
    def use(self) -> Iterator[socket.socket]:
        """The connected socket, for this thread alone; raises `OSError` when it cannot be had."""
        try:
            with self._using:
                if not self._ready:
                    frames.connect_to(self.address, self._key, timeout_s=self.timeout_s, keep=self._keep)
                    self._ready = True
                if self._ended or self._sock is None:
                    raise ConnectionAbortedError("the connection was given up")
                yield self._sock
        finally:
            if self._ended:
                self.end()

    def _keep(self, sock: socket.socket) -> None:
        self._sock = sock
        if self._ended:
            raise ConnectionAbortedError("the connection was given up")

    @property
    def in_use(self) -> bool:
        return self._ready and self._using.locked()

    @property
    def is_disconnected(self) -> bool:
        """Whether the other end has gone away, of a connection on which it never sends."""
        return self._ready and self._sock is not None and frames.is_disconnected(self._sock)

    def end(self) -> None:
        """Wakes whoever is using it, who then closes it; if nobody is, says goodbye and closes it."""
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
    """An incoming connection: whose it is, with which generations of both it was made, and how it ended."""

    def __init__(self, sock: socket.socket, own: int, count: Callable[[SentBytes], None]) -> None:
        self.sock, self.own = sock, own
        self.answers = ReplySender(sock, count)
        self.sender, self.generation, self.kind = -1, 0, -1
        self.in_order = False

    def heard(self, header: Header) -> None:
        self.sender, self.generation, self.kind = header.sender, header.generation, header.kind


def end_all(links: Iterable[OutgoingConnection], callers: Iterable[IncomingConnection]) -> None:
    for link in links:
        link.end()
    for caller in callers:
        frames.shutdown(caller.sock)
