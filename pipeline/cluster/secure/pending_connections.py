"""A limit on connections that have been accepted but not yet authenticated.

    accept ──► pending ── handshake within HANDSHAKE_S ──► authenticated, no limit
                  └── limit reached, or out of file descriptors: the oldest is dropped

Clients without the job's key therefore cannot exhaust threads or file descriptors. The limit is global rather than per
address, because all clients on one host or behind one NAT share an address.
"""

import contextlib
import errno
import resource
import socket
import threading
import time
from collections.abc import Callable, Iterator

from pipeline.cluster.secure import channel
from pipeline.cluster.secure.noise import SessionKeys

MAX_PENDING = 256
RETRY_S = 0.05  # pause after a failed accept
NO_MORE_FILES = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)


class PendingConnections:
    """Accepts connections on `listener` and keeps at most `limit` of them unauthenticated.

    Only one thread may iterate `arrivals`; the other methods are thread-safe.
    """

    def __init__(self, listener: socket.socket, *, limit: int = MAX_PENDING) -> None:
        self._listener = listener
        self._limit = limit
        self._waiting: dict[socket.socket, None] = {}  # oldest first
        self._lock = threading.Lock()
        self._closed = False

    def arrivals(self) -> Iterator[socket.socket]:
        """Yield new connections until `close`; pass each one to `admit` or `reject`."""
        while not self._closed:
            try:
                sock, _ = self._listener.accept()
            except OSError as error:
                if error.errno in NO_MORE_FILES:
                    self._drop_oldest(1)
                if not self._closed:
                    time.sleep(RETRY_S)  # the client has disconnected, or descriptors ran out
                continue
            with self._lock:
                self._waiting[sock] = None
                too_many = len(self._waiting) - self._limit
            self._drop_oldest(too_many)
            yield sock

    def serve(self, key: bytes, handle: Callable[[channel.Channel], None], *, lost_s: int) -> None:
        """Until `close`, pass each connection that proves `key` to `handle`, on a thread of its own."""

        def authenticate(sock: socket.socket) -> None:
            if (keys := self.admit(sock, key)) is not None:
                handle(channel.accepted(sock, keys, lost_s=lost_s))

        for sock in self.arrivals():
            try:
                threading.Thread(target=authenticate, args=(sock,), daemon=True).start()
            except RuntimeError:  # out of threads
                self.reject(sock)

    def admit(self, sock: socket.socket, key: bytes) -> SessionKeys | None:
        """Authenticate a connection as `channel.admit` does; also return None if it was dropped meanwhile."""
        keys = channel.admit(sock, key)
        with self._lock:
            stayed = sock in self._waiting
            self._waiting.pop(sock, None)
        if keys is not None and not stayed:
            sock.close()
        return keys if stayed else None

    def reject(self, sock: socket.socket) -> None:
        """Close a connection without a handshake."""
        with self._lock:
            self._waiting.pop(sock, None)
        sock.close()

    def close(self) -> None:
        """Stop listening and drop the pending connections."""
        self._closed = True
        hang_up(self._listener)
        self._listener.close()
        with self._lock:
            waiting = list(self._waiting)
        for sock in waiting:
            hang_up(sock)

    def _drop_oldest(self, count: int) -> None:
        """Shut down the `count` oldest pending connections; their handler threads close them."""
        with self._lock:
            oldest = list(self._waiting)[: max(0, count)]
            for sock in oldest:
                del self._waiting[sock]
        for sock in oldest:
            hang_up(sock)


def raise_file_limit() -> None:
    """Raise the soft limit on open files to the hard limit: each connection takes one descriptor."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        with contextlib.suppress(ValueError, OSError):  # the hard limit may be above fs.nr_open
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def hang_up(sock: socket.socket) -> None:
    """Shut a socket down, waking any thread that is blocked on it."""
    with contextlib.suppress(OSError):  # already disconnected
        sock.shutdown(socket.SHUT_RDWR)
