"""How long a byte takes between two hosts, and how many come through in a second: a host that answers, one that asks.

asks      token "e" e e e ...             ──►  answers     e e e ...      half the way there and back
asks      token "p"  counts for a while   ◄──  answers     as fast as it can, until nobody reads

Who does not know the token gets no byte. What is sent means nothing, so it needs no secrecy.
"""

from __future__ import annotations

import contextlib
import hmac
import socket
import threading
import time
from collections.abc import Sequence
from statistics import median
from typing import NamedTuple

TOKEN_BYTES = 32
CONNECT_S = 2.0
ECHOES = 30
SETTLE_S, COUNT_S = 0.05, 0.2  # a connection takes a moment to get up to speed
CHUNK = 1 << 18


class LinkSpeed(NamedTuple):
    """A link in one direction."""

    latency_s: float
    bytes_per_s: float


class Responder:
    """Answers those who know the token, in threads, until this process ends."""

    def __init__(self, token: bytes) -> None:
        self._token = token
        self._listener = socket.create_server(("", 0))
        self.port = int(self._listener.getsockname()[1])
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        while True:
            sock, _ = self._listener.accept()
            threading.Thread(target=self._answer, args=(sock,), daemon=True).start()

    def _answer(self, sock: socket.socket) -> None:
        with sock, contextlib.suppress(OSError):
            sock.settimeout(CONNECT_S)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            token = _read(sock, TOKEN_BYTES)
            if not hmac.compare_digest(token, self._token):
                return
            if sock.recv(1) == b"e":
                while byte := sock.recv(1):
                    sock.sendall(byte)
            else:
                data = bytes(CHUNK)
                while True:  # until the other end closes
                    sock.sendall(data)


def measure(address: str, port: int, token: bytes) -> LinkSpeed:
    """The link from a responder to this host.

    Raises:
        OSError: it cannot be reached, or does not answer.
    """
    with _connected(address, port, token + b"e") as sock:
        latency_s = median(_echo(sock) for _ in range(ECHOES)) / 2
    with _connected(address, port, token + b"p") as sock:
        return LinkSpeed(latency_s, _speed(sock))


def _connected(address: str, port: int, first: bytes) -> socket.socket:
    sock = socket.create_connection((address, port), timeout=CONNECT_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.sendall(first)
    return sock


def _echo(sock: socket.socket) -> float:
    started = time.perf_counter()
    sock.sendall(b"x")
    _read(sock, 1)
    return time.perf_counter() - started


def _speed(sock: socket.socket) -> float:
    """Bytes per second, from the end of the first moment to the last byte that came in time."""
    room = bytearray(CHUNK)
    began = counted_from = last = time.perf_counter()
    count = 0
    while last - began < SETTLE_S + COUNT_S:
        got = sock.recv_into(room)
        if not got:
            raise ConnectionError("it hung up")
        last = time.perf_counter()
        if last - began < SETTLE_S:
            counted_from = last
        else:
            count += got
    return count / (last - counted_from)


def _read(sock: socket.socket, count: int) -> bytes:
    found = b""
    while len(found) < count:
        more = sock.recv(count - len(found))
        if not more:
            raise ConnectionError("it hung up")
        found += more
    return found


def rounds(names: Sequence[str]) -> list[list[tuple[str, str]]]:
    """All pairs, in as few rounds as can be if nobody is in two pairs of a round: links are then measured undisturbed.

    >>> rounds(["a", "b", "c"])
    [[('b', 'c')], [('a', 'c')], [('a', 'b')]]
    """
    ring: list[str | None] = [*names, *([None] if len(names) % 2 else [])]
    found = []
    for _ in range(len(ring) - 1):
        pairs = [(ring[i], ring[-1 - i]) for i in range(len(ring) // 2)]
        found.append([(a, b) if names.index(a) < names.index(b) else (b, a) for a, b in pairs if a and b])
        ring = [ring[0], ring[-1], *ring[1:-1]]
    return found
