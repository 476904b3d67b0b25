"""Pushes and pulls through shared memory, between a worker and a parameter server of its host.

    the worker's segment    | request 3 | request 4 | request 2 |     only the worker writes here
    TCP                     "request 3 is in slot 0" ──►    ◄── "its reply is in slot 0"
    the server's segment    |  reply 0  |  reply 1  |  reply 2  |     only the server writes here

A slot holds the bytes that TCP would carry, and is announced only once it is complete. The worker refills a slot only
after it has consumed that slot's reply, and the server writes a reply only for an announced request. After any failure
the worker abandons both segments. So no slot changes while it is read, however long the reader is frozen, and a retry
is an ordinary request that the shard's ledger recognises. Nothing is locked between processes.
"""

import json
import threading
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import count, islice
from typing import Any, NamedTuple

import torch
from torch import Tensor

from pipeline.core.io.safe_parse import parse_json
from pipeline.core.peers import Peer, peer_name
from pipeline.errors import GroupBroken
from pipeline.replicas.p2p.communicator import Communicator, Pieces, RpcConnection
from pipeline.replicas.p2p.frames import ALIGNED, FrameKind, Header, stream_id, tensor_bytes, view_of
from pipeline.replicas.p2p.packing import pack, unpack
from pipeline.replicas.parameter_server.shard_store import ShardStore
from pipeline.replicas.shm.outbox import copy_pieces
from pipeline.sync.comm_ops import Payload
from pipeline.transport import shared_memory
from pipeline.transport.shared_memory import Handle, Segment, SharedMemoryUnavailable

STREAM = "shared slots"
SLOTS = 3  # one slot is being filled, one served, and one has its reply read
MAX_SLOT_BYTES = 9 << 20  # larger slices, which hold whole parameters, would cost more memory than over TCP
PAGE_BYTES = 4096


class Notice(NamedTuple):
    """The message that announces a slot.

    Attributes:
        handle: the sender's segment; None if the server cannot share memory.
        text: in a request, its stream, or "" for a probe; in a reply without a handle, why memory cannot be shared.
    """

    handle: Handle | None
    slot: int = 0
    nbytes: int = 0
    text: str = ""

    def to_payload(self) -> Payload:
        return (torch.frombuffer(bytearray(json.dumps(self).encode()), dtype=torch.uint8),)

    @staticmethod
    def of(payload: Payload) -> Notice:
        handle, slot, nbytes, text = parse_json(bytes(view_of(payload[0])))
        return Notice(None if handle is None else Handle.parse(handle), int(slot), int(nbytes), str(text))


class Slots:
    """A segment divided into `SLOTS` equal slots."""

    def __init__(self, segment: Segment) -> None:
        self._segment = segment
        self._bytes = segment.tensor(torch.uint8)
        self.handle = segment.handle
        self.slot_bytes = segment.nbytes // SLOTS

    def write(self, slot: int, pieces: Pieces, text: str = "") -> Notice:
        """Copy a packed payload into a slot of this process's own segment, and return its announcement."""
        nbytes = sum(map(len, pieces))
        copy_pieces(pieces, self._segment.view(self._start(slot, nbytes), nbytes))
        return Notice(self.handle, slot, nbytes, text)

    def read(self, slot: int, nbytes: int) -> Tensor:
        """Return a view of a slot's first bytes; raises `ValueError` if it has no such bytes."""
        start = self._start(slot, nbytes)
        return self._bytes[start : start + nbytes]

    def _start(self, slot: int, nbytes: int) -> int:
        if not (0 <= slot < SLOTS and 0 <= nbytes <= self.slot_bytes):
            raise ValueError(
                f"cannot access {nbytes} bytes in slot {slot}: there are {SLOTS} slots of {self.slot_bytes} bytes"
            )
        return slot * self.slot_bytes


# --- the server


class SlotServer(threading.local):
    """Answers the requests that are announced on `STREAM`.

    Every connection has its own reader thread, so these attributes are per connection, and both segments are released
    when it ends.
    """

    def __init__(self, store: ShardStore) -> None:
        self._store = store
        self._pair: tuple[Slots, Slots] | None = None  # the worker's requests, and the replies to them

    def answer(self, peer: Peer, payload: Payload) -> Payload | None:
        """Handle the announced request as `ShardStore.answer` does, and announce its reply."""
        notice = Notice.of(payload)
        try:
            requests, replies = self._slots_for(notice)
        except SharedMemoryUnavailable as error:
            return Notice(None, text=str(error)).to_payload()
        if not notice.text:
            return Notice(replies.handle).to_payload()
        return self._store.answer(
            notice.text,
            peer,
            unpack(requests.read(notice.slot, notice.nbytes)),
            in_place=lambda answer: replies.write(notice.slot, pack(answer)).to_payload(),
        )

    def _slots_for(self, notice: Notice) -> tuple[Slots, Slots]:
        if notice.handle is None:
            raise ValueError("the request specifies no shared-memory segment")
        if self._pair is None or self._pair[0].handle != notice.handle:
            self._pair = None
            requests = shared_memory.attach(notice.handle)
            self._pair = Slots(requests), Slots(shared_memory.create(requests.nbytes))
        return self._pair


def serve_slots(p2p: Communicator, store: ShardStore) -> None:
    """Let the workers of this host reach the store through shared memory."""
    p2p.serve(STREAM, SlotServer(store).answer)


# --- the worker


class _Tunnel:
    """A worker's segment for one server, with its mapping of that server's replies; a `communicator.Tunnel`."""

    stream = STREAM

    def __init__(self, peer: Peer, slot_bytes: int, p2p: Communicator) -> None:
        self.peer = peer
        self.p2p = p2p
        self.requests = Slots(shared_memory.create(SLOTS * slot_bytes))
        self._replies: Slots | None = None

    def probe(self) -> None:
        """Have both ends map each other's segment; raises `SharedMemoryUnavailable`, or as `Communicator.ask`."""
        (reply,) = self.p2p.ask([(self.peer, Notice(self.requests.handle).to_payload())], STREAM)
        if reply is None:
            raise SharedMemoryUnavailable("it does not offer shared memory")
        self.reply(Notice.of(reply))

    def reply(self, notice: Notice) -> Tensor:
        """Return a view of the announced reply. A new connection has a new segment of replies."""
        if notice.handle is None:
            raise SharedMemoryUnavailable(notice.text)
        if self._replies is None or self._replies.handle != notice.handle:
            self._replies = Slots(shared_memory.attach(notice.handle))
        return self._replies.read(notice.slot, notice.nbytes)

    def over(self, connection: RpcConnection, stream: str) -> RpcConnection:
        return _SlotConnection(self, connection, stream)


class _SlotConnection:
    """An `RpcConnection` whose payloads are stored in slots. A reply is valid until the next call of `answer`.

    It needs no threads, since announcements are too small to block.
    """

    def __init__(self, tunnel: _Tunnel, connection: RpcConnection, stream: str) -> None:
        self._tunnel = tunnel
        self._connection = connection
        self._stream = stream
        self._header: Header
        self._unsent: Iterator[tuple[int, Pieces]] = iter(())
        self._unanswered: deque[int] = deque()  # slots of the unanswered requests

    def ask(self, header: Header, requests: Iterable[Pieces], *, in_background: bool) -> None:
        self._header = header._replace(stream=stream_id(STREAM), part=0)
        self._unsent = zip((number % SLOTS for number in count()), requests, strict=False)
        self._fill_free_slots()

    def _fill_free_slots(self) -> None:
        for slot, pieces in islice(self._unsent, SLOTS - len(self._unanswered)):
            notice = self._tunnel.requests.write(slot, pieces, self._stream)
            self._connection.ask(self._header, [[b"".join(pack(notice.to_payload()))]], in_background=False)
            self._tunnel.p2p.count_sent(tensor_bytes(pieces))
            self._unanswered.append(slot)

    def read_ahead(self, num_replies: int, take: Callable[[int], Any]) -> None:
        """Do nothing: replies wait in their slots."""

    def answer(self, take: Callable[[int], Any]) -> tuple[int, Any]:
        self._fill_free_slots()
        kind, frame = self._connection.answer(bytearray)
        self._unanswered.popleft()
        if kind == FrameKind.REFUSED:
            return kind, torch.tensor(list(frame), dtype=torch.uint8)
        notice = Notice.of(unpack(torch.frombuffer(frame, dtype=torch.uint8)))
        try:
            return kind, self._tunnel.reply(notice)
        except SharedMemoryUnavailable as error:  # the retry probes again, and then finds a dead server or falls back
            raise GroupBroken(self._tunnel.peer) from error


class LocalServers:
    """Sends a worker's pushes and pulls through shared memory to the servers of its host, and by TCP to the others.

    Args:
        peers: the servers on this host.
        report: called with the reason if TCP must be used for one of them.
    """

    def __init__(self, p2p: Communicator, peers: Collection[Peer], *, report: Callable[[str], object]) -> None:
        self._p2p = p2p
        self._peers = frozenset(peers)
        self._report = report
        self._asking = threading.Lock()
        self._addresses: Mapping[Peer, str] = {}
        self._idle: dict[str, _Tunnel] = {}  # server address -> its tunnel, put back only after a success
        self._unavailable: set[str] = set()

    def set_addresses(self, addresses: Mapping[Peer, str]) -> None:
        """Set the live servers, and release the segments of all others. Any thread may call it."""
        self._addresses = dict(addresses)
        self._release_lost()

    def _release_lost(self) -> None:
        for address in set(self._idle).difference(self._addresses.values()):
            self._idle.pop(address, None)

    def ask(
        self,
        requests: Sequence[tuple[Peer, Payload]],
        stream: str,
        *,
        reply_bytes: int,
        keep: Callable[[Payload], Payload],
    ) -> list[Payload | None]:
        """As `Communicator.ask`, but `keep` must copy what it needs. A reply holds at most `reply_bytes`."""
        if not self._asking.acquire(blocking=False):  # another thread has the slots
            return self._p2p.ask(requests, stream, keep=keep)
        addresses = self._addresses
        tunnels = dict[Peer, _Tunnel]()
        try:
            for peer in self._peers.intersection(addresses, (peer for peer, _ in requests)):
                needed = _slot_bytes([payload for to, payload in requests if to == peer], reply_bytes)
                if needed <= MAX_SLOT_BYTES and (tunnel := self._take(peer, addresses[peer], needed)) is not None:
                    tunnels[peer] = tunnel
            answers = self._p2p.ask(requests, stream, keep=keep, tunnels=tunnels)
            self._idle.update({addresses[peer]: tunnel for peer, tunnel in tunnels.items()})
            self._release_lost()
            return answers
        finally:
            self._asking.release()

    def _take(self, peer: Peer, address: str, slot_bytes: int) -> _Tunnel | None:
        """Take a server's idle tunnel, or make a new tunnel; None if memory cannot be shared with the server."""
        tunnel = self._idle.pop(address, None)
        if tunnel is not None and tunnel.requests.slot_bytes >= slot_bytes:
            return tunnel
        if address in self._unavailable:
            return None
        try:
            tunnel = _Tunnel(peer, slot_bytes, self._p2p)
            tunnel.probe()
        except SharedMemoryUnavailable as error:
            self._unavailable.add(address)
            self._report(f"{peer_name(peer)}: {error}")
            return None
        return tunnel


def _slot_bytes(requests: Sequence[Payload], reply_bytes: int) -> int:
    """Return a size in whole pages that holds any of these requests, or a reply, with a page to spare."""
    packed = (sum(tensor.nbytes + 2 * ALIGNED + 16 * tensor.dim() for tensor in payload) for payload in requests)
    return (max(reply_bytes, *packed) // PAGE_BYTES + 2) * PAGE_BYTES
