"""Operations between replicas, independent of the network: averages, exchanges, requests and state transfer.

    average, numbered exchange    --- parts --->   the peer's mailbox
    request                       -- request -->   the peer's handler (`serve`)
                                  <--- reply ---

`tcp.TcpCommunicator` implements them over TCP, and `simulation/events/p2p.py` on a virtual clock.
"""

import contextlib
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager
from itertools import islice
from time import monotonic
from typing import Any, Protocol

from torch import Tensor

from pipeline.core.peers import Peer, is_server, peer_name
from pipeline.errors import GroupBroken, PeerLost
from pipeline.replicas.p2p import frames
from pipeline.replicas.p2p.allreduce import GroupAverage, HostRound
from pipeline.replicas.p2p.frames import FrameKind, Header, SentBytes, stream_id
from pipeline.replicas.p2p.host_copies import HostCopier
from pipeline.replicas.p2p.mailbox import Mailbox
from pipeline.replicas.p2p.packing import pack, unpack
from pipeline.replicas.p2p.round import Payloads, Round
from pipeline.replicas.p2p.rounded_average import RoundedAverage
from pipeline.replicas.p2p.routes import Hosts, by_host, may_combine
from pipeline.replicas.p2p.slices import SlicedVector
from pipeline.sync.comm_ops import Payload
from pipeline.transport.buffer_pool import BufferPool
from pipeline.transport.device_wait import DEFAULT_WAITER, DeviceWaiter

Pieces = list[frames.View | bytes]
Handler = Callable[[Peer, Payload], "Payload | None"]
StateProvider = Callable[[], tuple[dict[str, Tensor], dict[str, Any]]]

REMEMBERED_ROUNDS = 1000


class RpcConnection(Protocol):
    """The client's end of a connection to a peer; replies arrive in the order of the requests."""

    def ask(self, header: Header, requests: Iterable[Pieces], *, in_background: bool) -> None:
        """Send requests; `in_background` if replies may have to be read before all requests have left."""

    def read_ahead(self, num_replies: int, take: Callable[[int], Any]) -> None:
        """Read this many replies in the background while the caller waits for other peers; `take` as in `answer`."""

    def answer(self, take: Callable[[int], Any]) -> tuple[int, Any]:
        """Return the next reply's kind and its bytes, in a buffer from `take(nbytes)`; raises as `Communicator.ask`."""


class Tunnel(Protocol):
    """Carries the payloads of requests to one peer by other means, and announces them on a connection for `stream`."""

    @property
    def stream(self) -> str: ...

    def over(self, connection: RpcConnection, stream: str) -> RpcConnection:
        """Return the connection to use for requests of `stream`."""


class Communicator(ABC):
    """One replica's endpoint among the replicas of its stage. Round numbers must ascend.

    Args:
        pipeline: this replica's peer number.
        timeout_s: the deadline of every operation, measured by `now`.
        waiter: waits for copies from and to a GPU.

    Attributes:
        hosts: the host of each pipeline's replica, the same on all replicas; empty if each has its own host.
        combines: whether the members of an average sum within their hosts first.
    """

    def __init__(
        self,
        pipeline: int,
        mailbox: Mailbox,
        *,
        timeout_s: float,
        now: Callable[[], float] = monotonic,
        waiter: DeviceWaiter = DEFAULT_WAITER,
    ) -> None:
        self.pipeline = pipeline
        self.memory = BufferPool()
        self._mailbox = mailbox
        self.timeout_s = timeout_s
        self.now = now
        self._handlers: dict[int, Handler] = {}  # stream id -> handler
        self._provide: StateProvider | None = None
        self.sent = SentBytes()
        self.hosts: Sequence[str] = ()
        self.combines = True
        self._open_rounds: list[Round] = []  # oldest first
        self._opened_at: dict[Round, float] = {}
        self._last_round_s = 0.0
        self.past_rounds = deque[tuple[tuple[int, ...], float, float]](maxlen=REMEMBERED_ROUNDS)  # members, start, end
        self.waiter = waiter
        self.copier = HostCopier(waiter)

    # implemented by the network layer

    @abstractmethod
    def send(self, peer: Peer, header: Header, *payload: frames.View | bytes) -> None:
        """Send one frame of a round. A broken connection is reported later, by the wait for that peer.

        Raises:
            PeerLost: the peer accepted no data before the deadline.
        """

    def send_all(self, header: Header, payloads: Payloads) -> None:
        """Send each peer one frame, and return when all have left; raises as `send`."""
        for peer, payload in payloads.items():
            self.send(peer, header, *payload)

    def start_sending(self, header: Header, payloads: Payloads) -> list[Future[None]]:
        """Like `send_all`, but it may return earlier, with the futures of the frames that have yet to leave."""
        self.send_all(header, payloads)
        return []

    @abstractmethod
    def is_disconnected(self, peer: Peer) -> bool:
        """Whether the connection that carries parts to this peer is broken."""

    @abstractmethod
    def _rpc(self, peer: Peer, purpose: str, within_s: float | None = None) -> AbstractContextManager[RpcConnection]:
        """Hold a connection exclusively. The caller must read all its replies. Raises as `ask`.

        `within_s` is the timeout of a new connection; it defaults to `timeout_s`.
        """

    @abstractmethod
    def _rpc_at(self, peer: Peer, address: str) -> AbstractContextManager[RpcConnection]:
        """Like `_rpc`, but open a single-use connection to an address that need not be a known peer's."""

    def count_sent(self, nbytes: int, *, metadata: int = 0, to: Peer | None = None) -> None:
        """Count, as this replica's traffic, the bytes of tensors and of `metadata` that another carrier has sent.

        Args:
            to: their receiver, if that may be on another host.
        """
        self._count_to(self.pipeline if to is None else to, SentBytes(nbytes + metadata, nbytes))

    def generation_of(self, peer: Peer) -> int:
        """Return the newest known generation of a peer, or of this replica."""
        return self._mailbox.generation if peer == self.pipeline else self._mailbox.generation_of(peer)

    def is_gone(self, peer: Peer) -> bool:
        """Whether a peer, or this replica, was declared lost, has left, or has a broken connection."""
        return self._mailbox.is_gone(peer)

    def _count_to(self, peer: Peer, sent: SentBytes) -> None:
        leaves_host = not is_server(peer) and self.is_remote(peer)
        self._count(sent._replace(between_hosts=sent.frames) if leaves_host else sent)

    def _count(self, sent: SentBytes) -> None:
        self.sent = self.sent.plus(sent)

    def pause(self, seconds: float) -> None:
        """Sleep before a retry, or until the membership changes."""
        self._mailbox.pause(seconds)

    # averages

    def average(
        self,
        x: Tensor,
        members: Sequence[int],
        round: int,
        *,
        part: int = 0,
        generations: Mapping[int, int] | None = None,
    ) -> Tensor:
        """Return the mean of the members' x as a new tensor, bit-identical on all members.

        It is summed in at least float32, first within each host and then over the hosts, both in the order of
        `members`. Then it is divided by the number of members, and rounded to x's dtype once.

        Args:
            x: (n,) of a floating dtype, on any device; not modified.
            round: a number that no other group of the stage has.
            part: distinguishes several tensors that are averaged in one round.
            generations: the members' generations when the group was formed; any change breaks the group.

        Raises:
            GroupBroken: a member was lost.
            PeerLost: a member did not answer before the deadline.
        """
        if tuple(members) == (self.pipeline,):
            return x.clone()
        vector = SlicedVector(self._flat_on_host(x), self.memory)
        self.average_slices(vector, members, round, part=part, generations=generations)
        return self.copier.to_device(vector.result, x.device)

    def average_slices(
        self,
        vector: SlicedVector,
        members: Sequence[int],
        round: int,
        *,
        part: int = 0,
        generations: Mapping[int, int] | None = None,
    ) -> None:
        """Write what `average` returns to the vector, working on several slices at a time; for two or more members."""
        with self.open_round(round, members, generations) as active:
            self.run_average(vector, self.hosts_of(members), active, active, part)

    def run_average(self, vector: SlicedVector, hosts: Hosts, tcp: Round, on_host: HostRound, part: int) -> None:
        """Run a `GroupAverage` with these arguments. The vector's `rounding` applies unless all are on one host."""
        is_rounded = vector.rounding is not None and any(map(self.is_remote, tcp.generations))
        average = RoundedAverage if is_rounded else GroupAverage
        average(vector, hosts, tcp, on_host, part).run()

    def is_remote(self, pipeline: int) -> bool:
        """Return whether that pipeline's replica is on another host."""
        if not self.hosts:
            return pipeline != self.pipeline
        return self.hosts[pipeline] != self.hosts[self.pipeline]

    def set_hosts(self, hosts: Sequence[str], *, team: int) -> None:
        """Set `hosts`, and set `combines` if teams of this size allow summing within hosts."""
        self.hosts = hosts
        self.combines = team == 1 or may_combine(hosts, team)

    def hosts_of(self, members: Sequence[int]) -> Hosts:
        """Group the members that sum within a host before they send. On a single host that would save no traffic."""
        if self.combines and self.hosts and len(hosts := by_host(members, self.hosts)) > 1:
            return hosts
        return tuple((member,) for member in members)

    def broadcast_from(
        self,
        x: Tensor,
        members: Sequence[int],
        round: int,
        root: int,
        *,
        part: int = 0,
        generations: Mapping[int, int] | None = None,
    ) -> Tensor:
        """Return the root's x as a new tensor. As `average`, except that a lost receiver does not affect the root."""
        if root == self.pipeline:
            host = self._flat_on_host(x)
            with self.open_round(round, members, None) as active:
                active.send_to_others(host, 2 * part)
            return x.clone()
        with self.open_round(round, members, generations) as active:
            (memory,) = active.collect_bytes([root], 2 * part)
        return self.copier.to_device(active.as_values(memory, root, x), x.device)

    def _flat_on_host(self, x: Tensor) -> Tensor:
        """Return x as a contiguous (n,) tensor in host memory; raises ValueError if it is not flat."""
        if x.dim() != 1:
            raise ValueError(f"a tensor of shape {tuple(x.shape)} cannot be averaged: flatten it to (n,)")
        (host,) = self.copier.to_host([x.detach() if x.requires_grad else x])
        return host.contiguous()

    @contextlib.contextmanager
    def open_round(
        self, number: int, members: Sequence[int], generations: Mapping[int, int] | None, stream: int = 0
    ) -> Iterator[Round]:
        """Open a round. If it breaks here, the other members are notified."""
        known = {member: self._mailbox.generation_of(member) for member in members}
        known[self.pipeline] = self._mailbox.generation
        expected = {member: (generations or known).get(member, known[member]) for member in members}
        active = Round(self, self._mailbox, number, expected, stream=stream)
        with self._mailbox.round(number, stream):
            self._open_rounds.append(active)
            self._opened_at[active] = active.began
            try:
                yield active
                self._last_round_s = self.now() - self._opened_at[active]
                self.past_rounds.append((tuple(members), active.began, self.now()))
            except GroupBroken as broken:
                active.abort_round(broken.pipeline)
                raise
            finally:
                self._open_rounds.remove(active)
                del self._opened_at[active]

    def round_s(self) -> float:
        """Return the duration of the last complete round, or the age of an open one if that is more; thread-safe."""
        ages_s = [self.now() - opened_at for opened_at in self._opened_at.copy().values()]
        return max([self._last_round_s, *ages_s])

    def current_round(self) -> tuple[tuple[int, ...], float]:
        """Return the members of the oldest open round, if any, and the seconds since its last progress; thread-safe."""
        for active in self._open_rounds.copy():
            return tuple(active.generations), self.now() - active.began
        return (), 0.0

    # exchanges and requests

    def exchange(
        self,
        payloads: Mapping[Peer, Payload],
        stream: str,
        number: int | None = None,
        *,
        generations: Mapping[int, int] | None = None,
    ) -> Mapping[Peer, Payload | None]:
        """Send every peer its payload and return theirs, in new host memory.

        Without a `number` this is a request: peers that `serve` the stream reply at once or decline (None). Otherwise
        the peers call `exchange` with the same number; a stream's numbers ascend. `generations` as in `average`.

        Raises:
            GroupBroken: a peer was lost; it may have received its payload.
            PeerLost: a peer did not answer before the deadline, or its handler failed.
        """
        if number is None:
            began = self.now()
            replies = dict(zip(payloads, self.ask(list(payloads.items()), stream), strict=True))
            partners = [peer for peer, reply in replies.items() if reply is not None and not is_server(peer)]
            if partners:
                self.past_rounds.append((tuple(sorted((self.pipeline, *partners))), began, self.now()))
            return replies
        peers = list(payloads)
        with self.open_round(number, sorted((self.pipeline, *peers)), generations, stream_id(stream)) as active:
            received = active.swap(self.pack_all(payloads), 0)
        return {peer: unpack(memory) for peer, memory in received.items()}

    def _pack(self, payload: Payload) -> Pieces:
        return pack(tuple(self.copier.to_host(payload)))

    def pack_all(self, payloads: Mapping[Peer, Payload]) -> dict[Peer, Pieces]:
        """Serialise each peer's payload; what several peers get is copied from the GPU and packed only once."""
        distinct = {id(payload): payload for payload in payloads.values()}
        host = iter(self.copier.to_host([tensor for payload in distinct.values() for tensor in payload]))
        packed = {key: pack(tuple(islice(host, len(payload)))) for key, payload in distinct.items()}
        return {peer: packed[id(payload)] for peer, payload in payloads.items()}

    def ask(
        self,
        requests: Sequence[tuple[Peer, Payload]],
        stream: str,
        *,
        within_s: float | None = None,
        keep: Callable[[Payload], Payload] = lambda answer: answer,
        tunnels: Mapping[Peer, Tunnel] | None = None,
    ) -> list[Payload | None]:
        """Send requests to peers that `serve` the stream, and return the replies in order; None where a peer declines.

        All requests are sent before the first reply is awaited; requests to the same peer keep their order.

        Args:
            within_s: a timeout for this stream's connections in place of `timeout_s`.
            keep: applied to each reply, in order, as soon as it has arrived; its result is returned.
            tunnels: peer -> the tunnel that carries its payloads. Replies through one are valid only during `keep`.

        Raises:
            GroupBroken: a peer was lost; it may have received the request.
            PeerLost: a peer did not answer before the deadline, or its handler failed.
        """
        several = len(requests) > 1
        own_generation = self._mailbox.generation
        header = Header(FrameKind.REQUEST, self.pipeline, own_generation, part=int(several), stream=stream_id(stream))
        by_peer: dict[Peer, list[Payload]] = {}
        for peer, payload in requests:
            by_peer.setdefault(peer, []).append(payload)
        with contextlib.ExitStack() as using:
            connections: dict[Peer, RpcConnection] = {}
            for peer in by_peer:
                tunnel = tunnels.get(peer) if tunnels else None
                connection = using.enter_context(self._rpc(peer, stream if tunnel is None else tunnel.stream, within_s))
                connections[peer] = connection if tunnel is None else tunnel.over(connection, stream)
            for peer, connection in connections.items():
                connection.ask(header, map(self._pack, by_peer[peer]), in_background=several)
                if len(connections) > 1:
                    connection.read_ahead(len(by_peer[peer]), self.memory.take)
            replies = (self._read_payload(peer, connections[peer]) for peer, _ in requests)
            return [None if answer is None else keep(answer) for answer in replies]

    def _read_payload(self, peer: Peer, connection: RpcConnection) -> Payload | None:
        kind, memory = connection.answer(self.memory.take)
        if kind == FrameKind.REFUSED:
            _raise_if_refused(peer, bytes(frames.view_of(memory)))
            return None
        reply = unpack(memory)
        if is_server(peer):  # a server reports no traffic of its own
            self._count(SentBytes(memory.nbytes, sum(tensor.nbytes for tensor in reply)))
        return reply

    def serve(self, stream: str, answer: Handler) -> None:
        """Register a stream's handler. Reader threads call it with (peer, payload); it returns the reply or None."""
        self._handlers[stream_id(stream)] = answer

    # state transfer to joining replicas

    def serve_state(self, provide: StateProvider) -> None:
        """Register what a joining replica receives: tensors that are not modified afterwards, and JSON values."""
        self._provide = provide

    def pull_state(self, pipeline: int, address: str) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Fetch the state of `pipeline`'s replica at `address`, bit for bit, on the CPU.

        Raises:
            GroupBroken: the source was lost meanwhile.
            PeerLost: the source did not answer before the deadline, or had no state yet.
        """
        with self._rpc_at(pipeline, address) as connection:
            connection.ask(Header(FrameKind.STATE, self.pipeline, self._mailbox.generation), [[]], in_background=False)
            kind, data = connection.answer(frames.untouched_memory)
        if kind == FrameKind.REFUSED:
            _raise_if_refused(pipeline, bytes(data) or b"it has nothing to give yet")
        return frames.unpack_state(data)

    # replies

    def _reply_to(self, header: Header, memory: Tensor | None) -> tuple[Header, Pieces]:
        """Build the reply to a request (to a state request if `memory` is None); errors are sent to the requester."""
        try:
            payload = self._provided() if memory is None else self._served(header, memory)
            kind = FrameKind.REFUSED if payload is None else FrameKind.REPLY
        except Exception as error:
            payload = [f"{type(error).__name__}: {error}".encode()]
            kind = FrameKind.REFUSED
        return Header(kind, self.pipeline, self._mailbox.generation), payload or []

    def _served(self, header: Header, memory: Tensor) -> Pieces | None:
        server = self._handlers.get(header.stream)
        if server is None or header.generation < self._mailbox.generation_of(header.sender):
            return None
        mine = server(header.sender, unpack(memory))
        return None if mine is None else self._pack(mine)

    def _provided(self) -> Pieces | None:
        return None if self._provide is None else frames.pack_state(*self._provide())


def _raise_if_refused(peer: Peer, why: bytes) -> None:
    if why:
        raise PeerLost(f"{peer_name(peer)} refused: {why.decode(errors='replace')}")
