"""The wire format and socket calls of p2p connections: a fixed header, then raw bytes, over authenticated TCP.

| kind | sender | sender's generation | round | part | payload length | stream | payload ...
"""

import contextlib
import hmac
import ipaddress
import json
import socket
import struct
import time
from collections.abc import Callable, Iterable, Mapping
from enum import IntEnum
from math import ceil, inf, prod
from typing import Any, NamedTuple
from zlib import crc32

import numpy as np
import torch
from torch import Tensor

from pipeline.cluster.relay.client import local_gateway
from pipeline.cluster.secure.channel import client_handshake, split_address
from pipeline.core.io.safe_parse import parse_json
from pipeline.models.dtypes import dtype_name
from pipeline.replicas.p2p.wire import Hello, Wire, client_wire
from pipeline.transport.protocol import DTYPES

LOOPBACK_BUFFER_BYTES = 4 << 20  # holds a small model, so that the sender need not wait for the receiver
MAX_BYTES = 1 << 40  # largest payload
MAX_DELAY_S = 1e6  # longest emulated delay; it must fit into a header
ALIGNED = 64  # bytes; alignment of the tensors in a payload
DTYPES_BY_NAME = {dtype_name(dtype): dtype for dtype in DTYPES}
_NUMPY_DTYPES = frozenset({torch.uint8, torch.int32, torch.int64, torch.float32, torch.float64})

View = memoryview


class FrameKind(IntEnum):
    """Frame types. REQUEST and STATE each get one REPLY or REFUSED on the same connection."""

    PART = 0  # one member's part of a round
    ABORT = 1  # this member cannot finish the round, since pipeline `part` was lost
    BYE = 2  # a clean close
    # ----
    REQUEST = 3  # `part` is 1 if requests are pipelined
    STATE = 4
    REPLY = 5
    REFUSED = 6  # the payload is the reason
    # ----
    DELAY = 7  # an emulated link delivers the next frame at the wall-clock time `round` (ns), `part` ms from now


class Header(NamedTuple):
    """A frame's header. `stream` is a `stream_id`, and `round` is the round's number within that stream."""

    kind: int
    sender: int
    generation: int
    round: int = 0
    part: int = 0
    nbytes: int = 0
    stream: int = 0


def stream_id(name: str) -> int:
    """Hash a stream's name for the header; averages use the stream "".

    >>> stream_id(""), stream_id("swap")
    (0, 630424929)
    """
    return crc32(name.encode())


_HEADER = struct.Struct("!BIIqIQI")
_KINDS = frozenset(FrameKind)
_LENGTH = struct.Struct("!Q")
_MIN_RTT = struct.Struct("=148xI")  # tcpi_min_rtt of Linux' tcp_info, in microseconds


class SentBytes(NamedTuple):
    """Bytes sent: `frames` in total, of which `payload` is tensor data, and `between_hosts` for remote replicas."""

    frames: int = 0
    payload: int = 0
    between_hosts: int = 0

    def plus(self, other: SentBytes) -> SentBytes:
        return SentBytes(
            self.frames + other.frames, self.payload + other.payload, self.between_hosts + other.between_hosts
        )


def tensor_bytes(payload: Iterable[View | bytes]) -> int:
    """Count the bytes of tensor data, which are the memoryviews; metadata and padding are `bytes`."""
    return sum(len(piece) for piece in payload if isinstance(piece, View))


def send_frame(wire: Wire, header: Header, *payload: View | bytes) -> SentBytes:
    """Send one frame whose payload is the concatenation of the pieces.

    Raises:
        TimeoutError: the peer accepted no data before the socket's timeout.
        OSError: the connection is broken.
    """
    nbytes = sum(map(len, payload))
    if wire.slow_link is not None:
        _announce_delay(wire, wire.slow_link.enqueue(nbytes))
    head = _HEADER.pack(*header._replace(nbytes=nbytes))
    return SentBytes(wire.send(head, payload), tensor_bytes(payload))


def _announce_delay(wire: Wire, delay_s: float) -> None:
    """Make the receiver wait for the next frame. As on a real link, the sender waits only when the socket is full."""
    if delay_s > 0:
        delay_s = min(delay_s, MAX_DELAY_S)
        due_ns = time.time_ns() + round(delay_s * 1e9)
        wire.send(_HEADER.pack(*Header(FrameKind.DELAY, 0, 0, round=due_ns, part=ceil(delay_s * 1e3))), ())


def receive_header(wire: Wire) -> Header:
    """Read the next frame's header; `wire.receive_into` then reads its payload.

    Raises:
        EOFError: the peer closed the connection.
        OSError: the connection is broken, the timeout passed, or the bytes are not a header.
    """
    head = bytearray(_HEADER.size)
    wire.receive_into(View(head))
    header = Header(*_HEADER.unpack(head))
    if header.kind not in _KINDS or header.nbytes > MAX_BYTES:
        raise ConnectionError(
            f"invalid frame (kind {header.kind}, {header.nbytes} bytes): the peer uses a different protocol"
        )
    if header.kind == FrameKind.DELAY:
        left_s = (header.round - time.time_ns()) / 1e9
        time.sleep(max(0.0, min(left_s, header.part / 1e3)))  # clock skew cannot make the wait longer than the delay
        return receive_header(wire)
    return header


def p2p_key(key: bytes) -> bytes:
    """Derive the p2p key from the job's key, so that a proof for the launcher is not valid for replicas."""
    return hmac.digest(key, b"mesh", "sha256")


def connect_to(
    address: str, key: bytes, *, timeout_s: float, keep: Callable[[socket.socket], object], hello: Hello
) -> Wire:
    """Connect and authenticate. `keep` gets the socket before anything blocks, so that other threads can close it.

    Raises:
        OSError: the connection was refused, the peer lacks the key, or the timeout passed.
    """
    gateway = local_gateway()
    if gateway is None:
        sock = _dial(address, timeout_s, keep)
    else:
        sock = gateway.connect(address, keep=keep)
    try:
        keep(sock)
        sock.settimeout(timeout_s)
        keys = client_handshake(sock, key, address)
        set_deadline(sock, timeout_s)
        return client_wire(sock, keys, hello)
    except OSError:
        sock.close()
        raise


def _dial(address: str, timeout_s: float, keep: Callable[[socket.socket], object]) -> socket.socket:
    host, port = split_address(address)
    family, kind, protocol, _, where = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    sock = socket.socket(family, kind, protocol)
    try:
        keep(sock)
        tune(sock, str(where[0]))
        sock.settimeout(timeout_s)
        sock.connect(where)
        return sock
    except OSError:
        sock.close()
        raise


def listen(host: str) -> socket.socket:
    """Listen on a free port of the interface with address `host`, and on no other interface."""
    family, _, _, _, where = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        tune(sock, str(where[0]))  # accepted sockets inherit the options, early enough for window scaling
        sock.bind(where)
        sock.listen(1024)
    except OSError:
        sock.close()
        raise
    return sock


def tune(sock: socket.socket, ip: str) -> None:
    """Set the options of a socket that will connect to, or listen on, `ip`.

    Buffer sizes are fixed on loopback only. Setting them turns off the kernel's autotuning, and `net.core.wmem_max`
    (often 208 KB) then caps the throughput of links with a long round trip.
    """
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if ipaddress.ip_address(ip).is_loopback:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, LOOPBACK_BUFFER_BYTES)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, LOOPBACK_BUFFER_BYTES)


def set_deadline(sock: socket.socket, timeout_s: float, *, receiving: bool = True) -> None:
    """Make the socket blocking, with a kernel timeout on sends and, if `receiving`, on receives."""
    sock.settimeout(None)
    seconds = int(timeout_s)
    value = struct.pack("ll", seconds, max(1, int((timeout_s - seconds) * 1e6)))
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, value)
    if receiving:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, value)


def round_trip_s(sock: socket.socket) -> float:
    """Return the connection's minimum round-trip time as the kernel measured it, or inf if that is unavailable."""
    with contextlib.suppress(OSError, struct.error):
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _MIN_RTT.size)
        return float(_MIN_RTT.unpack(info)[0]) / 1e6 or inf
    return inf


def send_bye(wire: Wire) -> None:
    """Announce a clean close, if that is possible without blocking. No other thread may be sending."""
    wire.send_without_waiting(_HEADER.pack(*Header(FrameKind.BYE, 0, 0)))


def is_disconnected(sock: socket.socket) -> bool:
    """Whether the peer has closed the connection; valid only if the peer never sends on it."""
    try:
        sock.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        return True
    except BlockingIOError:
        return False
    except OSError:
        return True


def view_of(tensor: Tensor) -> View:
    """Return a memoryview of a contiguous (n,) host tensor's bytes."""
    if tensor.dtype in _NUMPY_DTYPES and not tensor.requires_grad:  # faster, since every torch call releases the GIL
        return tensor.numpy().view("B").data
    return tensor.detach().view(torch.uint8).numpy().data


def pack_state(tensors: Mapping[str, Tensor], values: Mapping[str, Any]) -> list[View | bytes]:
    """Serialise tensors and JSON values as the pieces of one payload, without copying the tensors.

    | length of the head | head: JSON, padded | tensor, padded | tensor, padded ...
    """
    flat = {name: tensor.detach().contiguous().view(-1) for name, tensor in tensors.items()}
    body: list[View | bytes] = []
    places = {}
    at = 0
    for name, tensor in flat.items():
        places[name] = [dtype_name(tensor.dtype), list(tensors[name].shape), at]
        padding = -tensor.nbytes % ALIGNED
        body += [view_of(tensor), bytes(padding)] if tensor.nbytes else []
        at += tensor.nbytes + padding
    head = json.dumps({"tensors": places, "values": values}).encode()
    head += b" " * (-(len(head) + _LENGTH.size) % ALIGNED)
    return [_LENGTH.pack(len(head)), head, *body]


def untouched_memory(nbytes: int) -> View:
    """Return memory to receive a state into.

    A `bytearray` would zero the memory while holding the GIL. That takes seconds per GB, with no heartbeat sent.
    """
    return np.empty(nbytes, dtype=np.uint8).data


def unpack_state(data: View | bytearray) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Invert `pack_state`; the tensors are views of `data`.

    Raises:
        ValueError: the bytes are malformed.
    """
    try:
        (length,) = _LENGTH.unpack_from(data)
        begin = _LENGTH.size + length
        head = parse_json(bytes(data[_LENGTH.size : begin]))
        places = head["tensors"].items()
        tensors = {name: _tensor_in(data, dtype, shape, begin + at) for name, (dtype, shape, at) in places}
        values: dict[str, Any] = head["values"]
    except (struct.error, KeyError, TypeError, ValueError, AttributeError, RuntimeError) as error:
        raise ValueError(f"cannot decode {len(data)} bytes as the state of a replica: {error}") from None
    return tensors, values


def _tensor_in(data: View | bytearray, dtype: str, shape: list[int], at: int) -> Tensor:
    count = prod(shape)
    if not count:
        return torch.empty(shape, dtype=DTYPES_BY_NAME[dtype])
    return torch.frombuffer(data, dtype=DTYPES_BY_NAME[dtype], count=count, offset=at).view(shape)
