"""What replicas say to each other, whatever carries it: averages, exchanges, and their state for those who join.

average, exchange  --- parts ---->  mailbox -> the same        `TcpCommunicator` carries it over TCP,
exchange, served   -- question -->  `_reply_to`                `simulation.p2p.VirtualCommunicator` on a virtual clock
                   <--- answer ---
"""

from __future__ import annotations

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from itertools import islice
from time import monotonic
from typing import Any, Protocol

from torch import Tensor

from pipeline.core.peers import Peer, named
from pipeline.errors import GroupBroken, PeerLost
from pipeline.replicas.p2p import frames
from pipeline.replicas.p2p.allreduce import Round
from pipeline.replicas.p2p.frames import FrameKind, Header, SentBytes, stream_id
from pipeline.replicas.p2p.host_copies import HostCopier
from pipeline.replicas.p2p.mailbox import Mailbox
from pipeline.replicas.p2p.packing import pack, unpack
from pipeline.sync.comm_ops import Payload
from pipeline.transport.buffer_pool import BufferPool
from pipeline.transport.device_wait import DEFAULT_WAITER, DeviceWaiter

Pieces = list[frames.View | bytes]
Server = Callable[[Peer, Payload], "Payload | None"]
StateProvider = Callable[[], tuple[dict[str, Tensor], dict[str, Any]]]


class RpcConnection(Protocol):
    """A way to a peer, for one who asks: answers come in the order of the questions."""

    def ask(self, header: Header, requests: Iterable[Pieces], *, in_background: bool) -> None:
        """Sends them; `in_background`: while the caller goes on, since answers may have to be read before all have left."""

    def read_ahead(self, answers: int, take: Callable[[int], Any]) -> None:
        """Lets so many come while the caller waits for those of others; `take` as for `answer`."""

    def answer(self, take: Callable[[int], Any]) -> tuple[int, Any]:
        """The next one's kind, and its bytes in what `take` gives for so many; raises as `Communicator.ask`."""


class Communicator(ABC):
    """One replica among the others of its stage; averages follow each other with ascending rounds.

    Args:
        pipeline: who this is. timeout_s: the deadline of everything, by `now`.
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
        self.pipeline, self.memory = pipeline, BufferPool()
        self._mailbox, self.timeout_s, self.now = mailbox, timeout_s, now
        self._servers: dict[int, Server] = {}  # by stream
        self._provide: StateProvider | None = None
        self.sent = SentBytes()
        self.waiter, self._copier = waiter, HostCopier(waiter)

    # what carries it

    @abstractmethod
    def send(self, peer: Peer, header: Header, *payload: frames.View | bytes) -> None:
        """Sends one frame of a round; a connection that is gone shows itself in the waiting for its owner.

        Raises:
            PeerLost: the peer took nothing before the deadline.
        """

    def send_all(self, header: Header, payloads: Mapping[Peer, Sequence[frames.View | bytes]]) -> None:
        """Send each peer one frame, and return when all have left; raises as `send`."""
        for peer, payload in payloads.items():
            self.send(peer, header, *payload)

    @abstractmethod
    def is_disconnected(self, peer: Peer) -> bool:
        """Whether the connection on which parts go to this peer is gone."""

    @abstractmethod
    def _rpc(self, peer: Peer, purpose: str, within_s: float | None = None) -> AbstractContextManager[RpcConnection]:
        """For this caller alone, who reads all answers to what it asks; raises as `ask`.

        within_s: the deadline on it, if it has to be made; else that of everything.
        """

    @abstractmethod
    def _rpc_at(self, peer: Peer, address: str) -> AbstractContextManager[RpcConnection]:
        """The same, to one who need not be known yet; the connection is of no use to anybody else."""

    def count_sent(self, nbytes: int) -> None:
        """Add bytes of tensors that another carrier has sent to this replica's traffic."""
        self._count(SentBytes(nbytes, nbytes))

    def _count(self, sent: SentBytes) -> None:
        self.sent = self.sent.plus(sent)

    def pause(self, seconds: float) -> None:
        """Waits a while before something is tried again."""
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
        """The mean of the members' x, in new memory, equal bit for bit on all of them.

        It is added up in the order of `members`, in float32 at least, divided, and rounded to x's dtype once.

        Args:
            x: (n,) of a floating dtype, on any device; not written.
            round: a number that no other group of the stage has.
            part: tells several tensors apart that are averaged in one round.
            generations: the members' when the group was formed; it is broken if one was lost since.

        Raises:
            GroupBroken: a member was lost.
            PeerLost: a member did not answer before the deadline.
        """
        if tuple(members) == (self.pipeline,):
            return x.clone()
        host = self._flat_on_host(x)
        with self.open_round(round, members, generations) as talk:
            mean = talk.mean(host, part)
        return self._copier.to_device(mean, x.device)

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
        """The root's x, in new memory. Arguments and errors as in `average`; the root outlives lost receivers."""
        if root == self.pipeline:
            host = self._flat_on_host(x)
            with self.open_round(round, members, None) as talk:
                talk.send_to_others(host, 2 * part)
            return x.clone()
        with self.open_round(round, members, generations) as talk:
            (theirs,) = talk.collect([root], 2 * part, x)
        return self._copier.to_device(theirs, x.device)

    def _flat_on_host(self, x: Tensor) -> Tensor:
        """Return x as a contiguous (n,) tensor in host memory; raises ValueError if it is not flat."""
        if x.dim() != 1:
            raise ValueError(f"a tensor of shape {tuple(x.shape)} cannot be averaged: flatten it to (n,)")
        (host,) = self._copier.to_host([x.detach() if x.requires_grad else x])
        return host.contiguous()

    @contextlib.contextmanager
    def open_round(
        self, number: int, members: Sequence[int], generations: Mapping[int, int] | None, stream: int = 0
    ) -> Iterator[Round]:
        """A round under way; the other members hear of it when it breaks here."""
        known = {member: self._mailbox.generation_of(member) for member in members}
        known[self.pipeline] = self._mailbox.generation
        expected = {member: (generations or known).get(member, known[member]) for member in members}
        talk = Round(self, self._mailbox, number, expected, self.now() + self.timeout_s, stream=stream)
        with self._mailbox.round(number, stream):
            try:
                yield talk
            except GroupBroken as broken:
                talk.abort_round(broken.pipeline)
                raise

    # payloads of any kind

    def exchange(
        self,
        payloads: Mapping[Peer, Payload],
        stream: str,
        number: int | None = None,
        *,
        generations: Mapping[int, int] | None = None,
    ) -> Mapping[Peer, Payload | None]:
        """Gives every peer its payload and returns theirs, in new host memory.

        Without a `number` they serve the stream, and answer at once or decline (None); with one they exchange too, with
        the same number; numbers of a stream ascend. `generations` as in `average`.

        Raises:
            GroupBroken: a peer was lost; it may have taken its payload.
            PeerLost: one did not answer before the deadline, or could not.
        """
        if number is None:
            return dict(zip(payloads, self.ask(list(payloads.items()), stream), strict=True))
        peers = list(payloads)
        with self.open_round(number, sorted((self.pipeline, *peers)), generations, stream_id(stream)) as talk:
            talk.send_pieces(self._pack_all(payloads), 0)
            return dict(zip(peers, map(unpack, talk.collect_bytes(peers, 0)), strict=True))

    def _pack(self, payload: Payload) -> Pieces:
        return pack(tuple(self._copier.to_host(payload)))

    def _pack_all(self, payloads: Mapping[Peer, Payload]) -> dict[Peer, Pieces]:
        """Serialise each peer's payload; what several peers get is copied from the GPU and packed only once."""
        distinct = {id(payload): payload for payload in payloads.values()}
        host = iter(self._copier.to_host([tensor for payload in distinct.values() for tensor in payload]))
        packed = {key: pack(tuple(islice(host, len(payload)))) for key, payload in distinct.items()}
        return {peer: packed[id(payload)] for peer, payload in payloads.items()}

    def ask(
        self,
        requests: Sequence[tuple[Peer, Payload]],
        stream: str,
        *,
        within_s: float | None = None,
        keep: Callable[[Payload], Payload] = lambda answer: answer,
    ) -> list[Payload | None]:
        """What each peer, who serves the stream, answers to its payload, in this order; None where one declines.

        All are sent before the first answer is waited for, those to one peer in their order.

        Args:
            within_s: the deadline of all questions of the stream, if it is not that of everything.
            keep: makes of every answer, as soon as those before it and it have come, what is returned of it.

        Raises:
            GroupBroken: a peer was lost; it may have taken what it was asked.
            PeerLost: one did not answer before the deadline, or could not.
        """
        several = len(requests) > 1
        own = self._mailbox.generation
        header = Header(FrameKind.REQUEST, self.pipeline, own, part=int(several), stream=stream_id(stream))
        of_peer: dict[Peer, list[Payload]] = {}
        for peer, payload in requests:
            of_peer.setdefault(peer, []).append(payload)
        with contextlib.ExitStack() as using:
            lines = {peer: using.enter_context(self._rpc(peer, stream, within_s)) for peer in of_peer}
            for peer, line in lines.items():
                line.ask(header, map(self._pack, of_peer[peer]), in_background=several)
                if len(lines) > 1:
                    line.read_ahead(len(of_peer[peer]), self.memory.take)
            answers = (self._read_payload(peer, lines[peer]) for peer, _ in requests)
            return [None if answer is None else keep(answer) for answer in answers]

    def _read_payload(self, peer: Peer, line: RpcConnection) -> Payload | None:
        kind, memory = line.answer(self.memory.take)
        if kind == FrameKind.REFUSED:
            _refused(peer, bytes(frames.view_of(memory)))
            return None
        return unpack(memory)

    def serve(self, stream: str, answer: Server) -> None:
        """Lets `answer` be called, on threads, with a peer and its payload; it returns what that gets, or declines."""
        self._servers[stream_id(stream)] = answer

    # state for those who join

    def serve_state(self, provide: StateProvider) -> None:
        """Lets `provide` be called, on a thread, when a replica joins: tensors that nobody writes, and JSON values."""
        self._provide = provide

    def pull_state(self, pipeline: int, address: str) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """What the replica of `pipeline` at `address` provides, bit for bit, on the CPU.

        Raises:
            GroupBroken: it was lost meanwhile.
            PeerLost: it did not answer before the deadline, or had nothing to give.
        """
        with self._rpc_at(pipeline, address) as line:
            line.ask(Header(FrameKind.STATE, self.pipeline, self._mailbox.generation), [[]], in_background=False)
            kind, data = line.answer(bytearray)
        if kind == FrameKind.REFUSED:
            _refused(pipeline, bytes(data) or b"it has nothing to give yet")
        return frames.unpack_state(data)

    # answers

    def _reply_to(self, header: Header, memory: Tensor | None) -> tuple[Header, Pieces]:
        """The answer to a question, with its bytes in `memory`; what goes wrong here is told to whoever asked."""
        try:
            payload = self._provided() if memory is None else self._served(header, memory)
            kind = FrameKind.REFUSED if payload is None else FrameKind.REPLY
        except Exception as error:
            payload, kind = [f"{type(error).__name__}: {error}".encode()], FrameKind.REFUSED
        return Header(kind, self.pipeline, self._mailbox.generation), payload or []

    def _served(self, header: Header, memory: Tensor) -> Pieces | None:
        server = self._servers.get(header.stream)
        if server is None or header.generation < self._mailbox.generation_of(header.sender):
            return None
        mine = server(header.sender, unpack(memory))
        return None if mine is None else self._pack(mine)

    def _provided(self) -> Pieces | None:
        return None if self._provide is None else frames.pack_state(*self._provide())


def _refused(peer: Peer, why: bytes) -> None:
    if why:
        raise PeerLost(f"{named(peer)} refused: {why.decode(errors='replace')}")
