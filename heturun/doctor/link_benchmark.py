"""Measure the latency and bandwidth between two hosts.

    client    token "e" x x x ...    ──►  responder echoes each byte            latency: half a round trip
    client    token "p"              ◄──  responder sends as fast as it can     bandwidth: until the client closes

A client without the token gets no data. The payload is meaningless, so it is not encrypted.
"""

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
# A connection takes a moment to get up to speed.
SETTLE_S = 0.05
COUNT_S = 0.2
CHUNK = 1 << 18
ONLY_SMALL_MESSAGES = "small messages pass, but large ones do not"


class LinkSpeed(NamedTuple):
    """The speed of a link in one direction."""

    latency_s: float
    bytes_per_s: float


def listen_on(address: str) -> socket.socket:
    """Return a socket that listens on a free port of this address alone."""
    return socket.create_server((address, 0), family=socket.AF_INET6 if ":" in address else socket.AF_INET)


class Responder:
    """Serves clients that present the token, on one address and in background threads, until this process exits."""

    def __init__(self, address: str, token: bytes) -> None:
        self._token = token
        self._listener = listen_on(address)
        self.port = int(self._listener.getsockname()[1])
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        while True:
            sock, _ = self._listener.accept()
            threading.Thread(target=self._serve, args=(sock,), daemon=True).start()

    def _serve(self, sock: socket.socket) -> None:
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
    """Measure the link from a responder to this host.

    Raises:
        OSError: the responder is unreachable or does not reply.
    """
    with _connected(address, port, token + b"e") as sock:
        latency_s = median(_echo(sock) for _ in range(ECHOES)) / 2
    with _connected(address, port, token + b"p") as sock:
        try:
            return LinkSpeed(latency_s, _speed(sock))
        except TimeoutError:
            raise TimeoutError(ONLY_SMALL_MESSAGES) from None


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
    """Return the received bytes per second, after a warm-up of SETTLE_S."""
    buffer = bytearray(CHUNK)
    began = counted_from = last = time.perf_counter()
    count = 0
    while last - began < SETTLE_S + COUNT_S:
        got = sock.recv_into(buffer)
        if not got:
            raise ConnectionError("connection closed by the peer")
        last = time.perf_counter()
        if last - began < SETTLE_S:
            counted_from = last
        else:
            count += got
    return count / (last - counted_from)


def _read(sock: socket.socket, count: int) -> bytes:
    received = b""
    while len(received) < count:
        more = sock.recv(count - len(received))
        if not more:
            raise ConnectionError("connection closed by the peer")
        received += more
    return received


def rounds(names: Sequence[str]) -> list[list[tuple[str, str]]]:
    """Schedule all pairs in the fewest rounds with no host twice in a round, so measurements do not interfere.

    >>> rounds(["a", "b", "c"])
    [[('b', 'c')], [('a', 'c')], [('a', 'b')]]
    """
    ring: list[str | None] = [*names, *([None] if len(names) % 2 else [])]
    all_rounds = []
    for _ in range(len(ring) - 1):
        pairs = [(ring[i], ring[-1 - i]) for i in range(len(ring) // 2)]
        all_rounds.append([(a, b) if names.index(a) < names.index(b) else (b, a) for a, b in pairs if a and b])
        ring = [ring[0], ring[-1], *ring[1:-1]]
    return all_rounds
