"""Peer-to-peer communication on a virtual clock: the real averages, exchanges and mailboxes over simulated links.

replica 0 ── frame ──► .......... latency, bytes / bandwidth .......... ──► mailbox of replica 1
                                              the connections of a dead machine break
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from typing import Any, override

import torch
from torch import Tensor

from pipeline.core.peers import Peer, peer_name
from pipeline.errors import GroupBroken, PeerLost
from pipeline.replicas.p2p import frames
from pipeline.replicas.p2p.communicator import Communicator, Pieces, RpcConnection
from pipeline.replicas.p2p.frames import FrameKind, Header, SentBytes
from pipeline.replicas.p2p.mailbox import Mailbox, PartKey
from pipeline.simulation.events.engine import Engine, Machine, VirtualCondition

Frame = tuple[Header, bytes]


class VirtualNetwork:
    """The listeners by address, and the links between them.

    Args:
        delay_s: (from, to, bytes) -> seconds.
    """

    def __init__(
        self, engine: Engine, delay_s: Callable[[str, str, int], float] = lambda source, to, nbytes: 0.0
    ) -> None:
        self.engine = engine
        self._delay_s = delay_s
        self.listeners: dict[str, VirtualCommunicator] = {}
        self._free_at: dict[tuple[str, str], float] = {}

    def carry(self, source: str, to: str, nbytes: int, arrive: Callable[[], object]) -> None:
        """Call `arrive` when `nbytes` have been delivered. Messages between two addresses stay in order."""
        due = max(self.engine.now + self._delay_s(source, to, nbytes), self._free_at.get((source, to), 0.0))
        self._free_at[source, to] = due
        self.engine.at(due, arrive)

    def broke(self, address: str) -> None:
        """Remove a dead listener; its peers see their connections break after the link's delay."""
        gone = self.listeners.pop(address)
        for other in self.listeners.values():
            if other.knows(gone):
                self.carry(address, other.address, 0, lambda other=other: other.broken(gone))  # type: ignore[misc]


class VirtualCommunicator(Communicator):
    """One replica's communicator.

    Args:
        address: where the other replicas reach it; never reused.

    Attributes:
        on_broken: as for `replicas.p2p.tcp.TcpCommunicator`.
    """

    def __init__(
        self,
        links: VirtualNetwork,
        machine: Machine,
        pipeline: int,
        address: str,
        *,
        timeout_s: float,
    ) -> None:
        engine = links.engine
        mailbox = Mailbox(pipeline, changed=VirtualCondition(engine), now=engine.time)
        super().__init__(pipeline, mailbox, timeout_s=timeout_s, now=engine.time)
        self._links = links
        self._machine = machine
        self.address = address
        self.on_broken: Callable[[int], object] = lambda pipeline: None
        self._peers: Mapping[int, str] = {}
        self._first: dict[str, tuple[int, int]] = {}  # address -> (its generation, ours) when it was first announced
        self._met: dict[str, tuple[int, int]] = {}  # address -> the same two generations at its last frame
        self._pending: dict[Future[Frame], str] = {}  # pending requests -> their address
        links.listeners[address] = self

    def set_peers(self, peers: Mapping[int, str], generations: Mapping[int, int], own_generation: int) -> None:
        """Replace the live peers, their addresses, and the generations below which frames are dropped."""
        self._mailbox.update(peers.keys(), generations, own_generation)
        before = self._peers
        self._peers = peers
        for peer, address in before.items():
            if peers.get(peer) != address:
                self._fail([future for future, to in self._pending.items() if to == address], peer)
        for pipeline, address in peers.items():
            self._first.setdefault(address, (generations.get(pipeline, 0), own_generation))

    def lost(self, pipeline: int, generation: int | None = None) -> None:
        """Fail every wait for this pipeline, until `set_peers` names it again."""
        self._mailbox.lose(pipeline, before=generation)
        self._fail([future for future, to in self._pending.items() if to == self._peers.get(pipeline)], pipeline)

    def connect(self) -> None:
        """Do nothing: simulated links need no connection."""

    def _fail(self, asked: Sequence[Future[Frame]], pipeline: int, cause: OSError | None = None) -> None:
        for future in asked:
            if self._pending.pop(future, None) is not None:
                broken = GroupBroken(pipeline)
                broken.__cause__ = cause
                future.set_exception(broken)

    # --- sending

    @override
    def send(self, peer: Peer, header: Header, *payload: frames.View | bytes) -> None:
        address = self._peers.get(peer)
        if address is None or self._mailbox.is_gone(peer):
            return
        data = b"".join(payload)
        self.sent = self.sent.plus(SentBytes(len(data), frames.tensor_bytes(payload)))
        self._links.carry(self.address, address, len(data), lambda: self._arrive(address, header, data))

    def _arrive(self, address: str, header: Header, data: bytes) -> None:
        there = self._links.listeners.get(address)
        if there is not None:
            there.receive_frame(self.address, header, data)

    @override
    def is_disconnected(self, peer: Peer) -> bool:
        return self._peers.get(peer) not in (None, *self._links.listeners)

    @contextmanager
    @override
    def _rpc(self, peer: Peer, purpose: str, within_s: float | None = None) -> Iterator[RpcConnection]:
        if self._mailbox.is_gone(peer) or peer not in self._peers:
            raise GroupBroken(peer)
        yield VirtualRpcConnection(self, peer, self._peers[peer], within_s)

    @contextmanager
    @override
    def _rpc_at(self, peer: Peer, address: str) -> Iterator[RpcConnection]:
        yield VirtualRpcConnection(self, peer, address)

    def request(
        self, peer: Peer, address: str, header: Header, payload: Pieces, within_s: float | None = None
    ) -> Future[Frame]:
        """Send a request, and return the future of its reply, which fails after `within_s`."""
        future: Future[Frame] = self._links.engine.future()
        data = b"".join(payload)
        self.sent = self.sent.plus(SentBytes(len(data), frames.tensor_bytes(payload)))
        self._pending[future] = address

        def ask() -> None:
            there = self._links.listeners.get(address)
            if there is None:
                self._fail([future], peer, ConnectionRefusedError(address))
            else:
                there.serve_one(self, future, header, data)

        self._links.carry(self.address, address, len(data), ask)
        if within_s is not None:
            self._links.engine.at(self.now() + within_s, lambda: self._expire(future, peer), self._machine)
        return future

    def _expire(self, future: Future[Frame], peer: Peer) -> None:
        if self._pending.pop(future, None) is not None:
            future.set_exception(PeerLost(f"{peer_name(peer)} did not answer in time"))

    def _resolve(self, future: Future[Frame], frame: Frame) -> None:
        """Resolve a request with its reply, unless it has already failed."""
        if self._pending.pop(future, None) is not None:
            future.set_result(frame)

    # --- receiving, on this machine

    def receive_frame(self, source: str, header: Header, data: bytes) -> None:
        """Receive a frame of a round."""

        def take() -> None:
            self._met[source] = (header.generation, self._mailbox.generation)
            if header.kind == FrameKind.PART:
                key = PartKey(header.sender, header.round, header.part, header.stream)
                self._mailbox.put(key, _memory(data), header.generation)
            else:
                self._mailbox.put_abort(header.sender, header.round, header.part, header.stream)

        self._links.engine.at(self._links.engine.now, take, self._machine)

    def serve_one(self, requester: VirtualCommunicator, future: Future[Frame], header: Header, data: bytes) -> None:
        """Serve a request in a task of its own, as the real communicator does in a thread."""

        def reply() -> None:
            head, payload = self._reply_to(header, None if header.kind == FrameKind.STATE else _memory(data))
            came = b"".join(payload)
            self.sent = self.sent.plus(SentBytes(len(came), frames.tensor_bytes(payload)))
            self._links.carry(
                self.address, requester.address, len(came), lambda: requester._resolve(future, (head, came))
            )

        self._links.engine.spawn(self._machine, reply)

    def knows(self, other: VirtualCommunicator) -> bool:
        """Return whether there is a connection to `other`."""
        return (
            other.address in self._met
            or other.address in self._peers.values()
            or other.address in self._pending.values()
        )

    def broken(self, other: VirtualCommunicator) -> None:
        """Handle the abrupt end of the connections to `other`."""

        def notice() -> None:
            self._fail([future for future, to in self._pending.items() if to == other.address], other.pipeline)
            theirs, own_generation = self._met.get(other.address) or self._first.get(other.address, (0, 0))
            if self._mailbox.cut(other.pipeline, theirs, own_generation):
                self.on_broken(other.pipeline)

        self._links.engine.at(self._links.engine.now, notice, self._machine)


class VirtualRpcConnection:
    """An `RpcConnection` whose sends never block."""

    def __init__(self, p2p: VirtualCommunicator, peer: Peer, address: str, within_s: float | None = None) -> None:
        self._p2p = p2p
        self._peer = peer
        self._address = address
        self._within_s = within_s
        self._pending: deque[Future[Frame]] = deque()

    def ask(self, header: Header, requests: Iterable[Pieces], *, in_background: bool) -> None:
        for request in requests:
            self._pending.append(self._p2p.request(self._peer, self._address, header, request, self._within_s))

    def read_ahead(self, num_replies: int, take: Callable[[int], Any]) -> None:
        """Do nothing: replies arrive without being read."""

    def answer(self, take: Callable[[int], Any]) -> tuple[int, Any]:
        head, came = self._pending.popleft().result()
        memory = take(len(came))
        (frames.view_of(memory) if isinstance(memory, Tensor) else memoryview(memory))[:] = came
        return head.kind, memory


def _memory(data: bytes) -> Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8) if data else torch.empty(0, dtype=torch.uint8)
