"""The bytes of a p2p connection: plain inside a host, and encrypted between hosts.

    handshake of `pipeline.cluster.secure.channel` ──► `Hello` and its acknowledgement, both encrypted ──► messages

A message is a frame's header or its payload. The receiver always knows its length, so lengths are not sent, and a
changed byte cannot make it wait for more. An encrypted message is a sequence of AES-GCM records. They are decrypted
straight into the receiver's buffer, which is handed on only once the tags of all of them are verified.
"""

import contextlib
import ipaddress
import socket
import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple, override

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from pipeline.cluster.secure.channel import plain_address
from pipeline.cluster.secure.cipher import TAG_BYTES, Cipher
from pipeline.cluster.secure.noise import SessionKeys
from pipeline.core.log import get_logger
from pipeline.core.replica_link import LinkQueue

MAX_PIECES = 512  # most buffers per sendmsg call; Linux allows 1024
RECORD_BYTES = 1 << 20  # smaller records cost more in system calls and thread switches than they gain in the cache

View = memoryview

_HELLO = struct.Struct("!II?")
_ACCEPTED = b"+"

logger = get_logger(__name__)


class Hello(NamedTuple):
    """Who opens a connection, and whether it wants encryption. No outsider can change it."""

    sender: int = 0
    generation: int = 0
    encrypt: bool = True


class RecordRejected(ConnectionError):
    """A record was changed in transit."""


class Wire:
    """An unencrypted connection. One thread may send while another receives.

    Sockets block with kernel timeouts, so that a frame costs one or two system calls, which release the GIL. A call
    raises `TimeoutError` if the peer makes no progress in that time, and `OSError` if the connection is broken.

    Attributes:
        slow_link: the emulated link that this connection's frames take, if any.
    """

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self.slow_link: LinkQueue | None = None

    def send(self, head: bytes, payload: Sequence[View | bytes]) -> int:
        """Send two messages, `head` and the concatenated pieces of `payload`; return the bytes on the wire."""
        pieces: Sequence[View | bytes] = [head, *payload]
        left = total = sum(map(len, pieces))
        with _deadlines_are_timeouts():
            while left:
                sent = self.sock.sendmsg(pieces[:MAX_PIECES])
                left -= sent
                if left:
                    pieces = _rest(pieces, sent)
        return total

    def send_without_waiting(self, head: bytes) -> None:
        """Send a last message, as far as that is possible without blocking."""
        with contextlib.suppress(OSError):
            self.sock.send(head, socket.MSG_DONTWAIT)

    def receive_into(self, view: View) -> None:
        """Receive the next message, which has the length of `view`; raise `EOFError` if the peer has closed."""
        with _deadlines_are_timeouts():
            while len(view):
                count = self.sock.recv_into(view, 0, socket.MSG_WAITALL)
                if not count:
                    raise EOFError
                view = view[count:]


class _RecordBuffer:
    """The memory of one record at a time; it grows to the size of the largest record so far."""

    def __init__(self) -> None:
        self._memory = View(bytearray())

    def for_plaintext(self, nbytes: int) -> View:
        if len(self._memory) < nbytes + TAG_BYTES:
            self._memory = View(bytearray(nbytes + TAG_BYTES))
        return self._memory[: nbytes + TAG_BYTES]


class EncryptedWire(Wire):
    """A connection with one key per direction; a record that fails authentication raises `RecordRejected`."""

    def __init__(self, sock: socket.socket, keys: SessionKeys, *, is_client: bool) -> None:
        super().__init__(sock)
        client = Cipher(keys.client, algorithm=AESGCM)
        server = Cipher(keys.server, algorithm=AESGCM)
        self._sends = client if is_client else server
        self._receives = server if is_client else client
        self._outgoing = _RecordBuffer()
        self._incoming = _RecordBuffer()

    @override
    def send(self, head: bytes, payload: Sequence[View | bytes]) -> int:
        unsent = self._sends.encrypt(head)  # the header is sent together with the first record
        total = 0
        for plaintext in _records(payload):
            record = self._outgoing.for_plaintext(len(plaintext))
            self._sends.encrypt_into(plaintext, record)
            total += super().send(unsent, [record])
            unsent = b""
        return total + super().send(unsent, ())

    @override
    def send_without_waiting(self, head: bytes) -> None:
        super().send_without_waiting(self._sends.encrypt(head))

    @override
    def receive_into(self, view: View) -> None:
        for start in range(0, len(view), RECORD_BYTES):
            target = view[start : start + RECORD_BYTES]
            record = self._incoming.for_plaintext(len(target))
            super().receive_into(record)
            try:
                self._receives.decrypt_into(record, target)
            except ValueError as error:
                logger.warning(f"warning: closing the connection to a replica or server: {error}")
                raise RecordRejected(str(error)) from None


def client_wire(sock: socket.socket, keys: SessionKeys, hello: Hello) -> Wire:
    """Return the wire of an authenticated connection, which is encrypted if `hello` asks and it leaves this host."""
    wire = EncryptedWire(sock, keys, is_client=True)
    encrypt = hello.encrypt and leaves_host(sock)
    wire.send(_HELLO.pack(hello.sender, hello.generation, encrypt), ())
    try:
        wire.receive_into(View(bytearray(len(_ACCEPTED))))
    except EOFError:
        raise ConnectionResetError("the peer closed the connection") from None
    return wire if encrypt else Wire(sock)


def server_wire(sock: socket.socket, keys: SessionKeys) -> tuple[Wire, Hello]:
    """Return the wire that the client has chosen, and its hello."""
    wire = EncryptedWire(sock, keys, is_client=False)
    data = bytearray(_HELLO.size)
    wire.receive_into(View(data))
    wire.send(_ACCEPTED, ())
    hello = Hello(*_HELLO.unpack(data))
    return wire if hello.encrypt else Wire(sock), hello


def leaves_host(sock: socket.socket) -> bool:
    """Whether the other end of a connection is on another host."""
    if sock.family == socket.AF_UNIX:  # the relay's gateway, which encrypts whatever it forwards
        return False
    local = plain_address(sock.getsockname()[0])
    peer = plain_address(sock.getpeername()[0])
    return peer != local and not ipaddress.ip_address(peer).is_loopback


def _records(pieces: Iterable[View | bytes]) -> Iterator[View | bytes]:
    """Cut the concatenation of the pieces into records; only a record that spans pieces is copied."""
    parts: list[View] = []
    room = RECORD_BYTES
    for data in pieces:
        piece = View(data)
        while len(piece) >= room:
            yield b"".join([*parts, piece[:room]]) if parts else piece[:room]
            parts = []
            piece = piece[room:]
            room = RECORD_BYTES
        if len(piece):
            parts.append(piece)
            room -= len(piece)
    if parts:
        yield b"".join(parts)


def _rest(pieces: Sequence[View | bytes], sent: int) -> Sequence[View | bytes]:
    """Return what remains of the pieces after `sent` bytes."""
    for first, piece in enumerate(pieces):
        if sent < len(piece):
            return [View(piece)[sent:], *pieces[first + 1 :]]
        sent -= len(piece)
    return ()


@contextlib.contextmanager
def _deadlines_are_timeouts() -> Iterator[None]:
    """Turn EAGAIN, by which the kernel reports a socket timeout, into TimeoutError."""
    try:
        yield
    except BlockingIOError as error:
        raise TimeoutError("no progress before the deadline") from error
