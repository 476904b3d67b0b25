"""The communicator of a timed job: an average or an exchange is one event per replica instead of many messages.

All replicas have the same weights, so their mean is any of them. If replicas may leave, exchanges use real messages.
"""

from collections import Counter, deque
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol, override

from torch import Tensor

from pipeline.core.peers import Peer
from pipeline.errors import GroupBroken
from pipeline.placement import Place
from pipeline.replicas.p2p.allreduce import spread_lag
from pipeline.replicas.p2p.slices import SlicedVector, part_of_slice
from pipeline.simulation.events.engine import Engine, Machine
from pipeline.simulation.events.p2p import VirtualCommunicator, VirtualNetwork
from pipeline.simulation.perf.job import NO_TIMEOUT_S, TimedJob
from pipeline.simulation.perf.network import HostLinks
from pipeline.sync.comm_ops import Payload

Hosts = Sequence[Sequence[str]]  # [section][pipeline]


class Collectives:
    """Rendezvous points at which the members of a group wait for each other and for their transfer time."""

    def __init__(self, engine: Engine, hosts: Hosts) -> None:
        self._engine = engine
        self._hosts = hosts
        self._open: dict[Hashable, tuple[Future[None], dict[Peer, Any], Collection[int]]] = {}
        self._broken: dict[Hashable, int] = {}  # failed collective -> the pipeline that left

    def meet(
        self,
        me: Place,
        name: Hashable,
        members: Collection[int],
        due: Callable[[Sequence[str]], float],
        memo: Any = None,
    ) -> Mapping[Peer, Any]:
        """Wait for all members of the collective `name`, and return each one's `memo`.

        `due` computes the completion time from the members' hosts.

        Raises:
            GroupBroken: a member has left.
        """
        key = (me.stage, name)
        meeting = self._open.get(key)
        if meeting is None:
            if key in self._broken:
                raise GroupBroken(self._broken[key])
            meeting = (self._engine.future(), {}, members)
            self._open[key] = meeting
        known, values, _ = meeting
        values[me.pipeline] = memo
        if len(values) == len(members):
            del self._open[key]
            hosts = self._hosts[me.stage]
            self._engine.at(due([hosts[member] for member in members]), lambda: known.set_result(None))
        known.result()
        return values

    def leave(self, pipeline: int) -> None:
        """Fail the open collectives of a pipeline that has left."""
        for key, (known, _, members) in list(self._open.items()):
            if pipeline in members:
                del self._open[key]
                self._broken[key] = pipeline
                known.set_exception(GroupBroken(pipeline))


@dataclass
class _Exchange:
    """One numbered exchange: the payloads sent, their arrival times by host, and who waits for how many."""

    memo: dict[Peer, Mapping[Peer, Payload]] = field(default_factory=dict)
    due: dict[Peer, Mapping[str, float]] = field(default_factory=dict)
    missing: dict[Peer, int] = field(default_factory=dict)
    waiting: dict[Peer, Future[None]] = field(default_factory=dict)
    over: int = 0  # number of replicas that have finished the exchange


class Exchanges:
    """Numbered exchanges between neighbours; `due(from, to, bytes)` gives the arrival time of a message sent now."""

    def __init__(self, engine: Engine, hosts: Hosts, due: Callable[[str, str, float], float]) -> None:
        self._engine = engine
        self._hosts = hosts
        self._due = due
        self._open: dict[tuple[int, str, int], _Exchange] = {}

    def meet(
        self, me: Place, stream: str, number: int, payloads: Mapping[Peer, Payload], nbytes: Mapping[Peer, float]
    ) -> dict[Peer, Payload]:
        """Send `payloads`, wait for the payloads of the same peers to arrive, and return them."""
        key = (me.stage, stream, number)
        if key not in self._open:
            self._open[key] = _Exchange()
        exchange = self._open[key]
        hosts = self._hosts[me.stage]
        mine = me.pipeline
        to = Counter[str]()
        for peer, size in nbytes.items():
            to[hosts[peer]] += size  # type: ignore[assignment]  # a share of some bytes
        exchange.memo[mine] = payloads
        exchange.due[mine] = {host: self._due(hosts[mine], host, size) for host, size in to.items()}
        exchange.missing[mine] = sum(peer not in exchange.memo for peer in payloads)
        self._notify(exchange, payloads)
        if exchange.missing[mine]:
            exchange.waiting[mine] = self._engine.future()
            exchange.waiting[mine].result()
        due = max(exchange.due[peer][hosts[mine]] for peer in payloads)
        if due > self._engine.now:
            self._engine.sleep(due - self._engine.now)
        exchange.over += 1
        if exchange.over == len(exchange.memo):  # later arrivals have other neighbours
            del self._open[key]
        return {peer: exchange.memo[peer][mine] for peer in payloads}

    def _notify(self, exchange: _Exchange, peers: Mapping[Peer, Payload]) -> None:
        """Count this replica's arrival for each waiting peer."""
        for peer in peers:
            if exchange.missing.get(peer):
                exchange.missing[peer] -= 1
                if not exchange.missing[peer]:
                    exchange.waiting.pop(peer).set_result(None)


class Others(Mapping[Peer, Payload]):
    """A view of all payloads but one, which saves a copy per replica."""

    def __init__(self, but: Peer, memo: Mapping[Peer, Payload]) -> None:
        self._but = but
        self._memo = memo

    @override
    def __getitem__(self, peer: Peer) -> Payload:
        return self._memo[peer]

    @override
    def __iter__(self) -> Iterator[Peer]:
        return (peer for peer in self._memo if peer != self._but)

    @override
    def __len__(self) -> int:
        return len(self._memo) - 1


class TimedNetwork(Protocol):
    """The parts of a timed simulation (`run.TimedRun`) that its communicators use."""

    job: TimedJob
    engine: Engine
    links: VirtualNetwork
    network: HostLinks
    meetings: Collectives
    exchanges: Exchanges
    gossips: bool
    streams: bool

    def bytes_scale(self, section: int) -> float: ...


class TimedAveragingCommunicator(VirtualCommunicator):
    """A communicator for jobs that replicas may leave. `HostLinks` counts its bytes."""

    def __init__(self, run: TimedNetwork, machine: Machine, place: Place, address: str) -> None:
        super().__init__(run.links, machine, place.pipeline, address, timeout_s=NO_TIMEOUT_S)
        self._run = run
        self._place = place
        self._bytes_scale = run.bytes_scale(place.stage)
        self.set_hosts(run.job.replica_hosts[place.stage], team=run.job.team)

    @override
    def lost(self, pipeline: int, generation: int | None = None) -> None:
        super().lost(pipeline, generation)
        self._run.meetings.leave(pipeline)  # the pipeline may be alive, and lost with its team

    @override
    def average(
        self,
        x: Tensor,
        members: Sequence[int],
        round: int,
        *,
        part: int = 0,
        generations: Mapping[int, int] | None = None,
    ) -> Tensor:
        if len(members) > 1:
            self._check_members(members, generations)
            self._wait_for_mean(x, members, round, part)
        return x  # all replicas have the same weights, so x is their mean

    @override
    def average_slices(
        self,
        vector: SlicedVector,
        members: Sequence[int],
        round: int,
        *,
        part: int = 0,
        generations: Mapping[int, int] | None = None,
    ) -> None:
        """Average a vector that is rounded, or in the background: an event per part, read ahead as over TCP."""
        hosts = {self.hosts[member] for member in members}
        rounded = 0 if vector.rounding is None else sum(span.stop - span.start for span in vector.rounding.spans)
        exact_share = 1 - rounded / len(vector.x)
        ahead = spread_lag(len(hosts))
        last = len(vector) - 1
        sent = deque(vector.read(number) for number in range(min(ahead, len(vector))))
        for number in range(len(vector)):
            if number + ahead <= last:
                sent.append(vector.read(number + ahead))
            x = sent.popleft()
            self._check_members(members, generations)
            slice_part = part_of_slice(part, number)
            self._wait_for_mean(x, members, round, slice_part, followed=number < last, exact_share=exact_share)
            vector.write(number, x)

    def _check_members(self, members: Sequence[int], generations: Mapping[int, int] | None) -> None:
        """Raise `GroupBroken` if a member was lost since the group formed, and so will never arrive."""
        if not self._run.job.hetero.leaving:
            return
        for member in members:
            generation = self.generation_of(member)
            has_rejoined = generation > (generations or {}).get(member, generation)
            if has_rejoined or self.is_gone(member):
                raise GroupBroken(member)

    def _wait_for_mean(
        self,
        x: Tensor,
        members: Sequence[int],
        round: int,
        part: int,
        *,
        followed: bool = False,
        exact_share: float = 1.0,
    ) -> None:
        name = (round, part, members[0])  # in one round, each position in the teams has its own average
        nbytes = x.nbytes * self._bytes_scale
        job = self._run.job
        if job.exchange_s:
            share = nbytes / max(1, job.vectors * job.vector_bytes(self._place.stage))
            seconds = share * job.exchange_s[self._place.stage]
            self._run.meetings.meet(self._place, name, members, lambda hosts: self._run.engine.now + seconds)
            return
        due = partial(
            self._run.network.mean_due,
            nbytes=nbytes,
            followed=followed,
            combines=self.combines,
            codec=job.codec,
            exact_share=exact_share,
        )
        self._run.meetings.meet(self._place, name, members, due)


class TimedCommunicator(TimedAveragingCommunicator):
    """A communicator for jobs without losses, where exchanges are single events too."""

    @override
    def set_peers(self, peers: Mapping[int, str], generations: Mapping[int, int], own_generation: int) -> None:
        """Set the live peers. Called once, since no replica is lost."""
        self._mailbox.update(peers.keys(), generations, own_generation)
        self._peers = peers

    @override
    def exchange(
        self,
        payloads: Mapping[Peer, Payload],
        stream: str,
        number: int | None = None,
        *,
        generations: Mapping[int, int] | None = None,
    ) -> Mapping[Peer, Payload | None]:
        if number is None or not payloads:
            return super().exchange(payloads, stream, number, generations=generations)
        has_one_payload = not self._run.gossips and self._run.job.team == 1
        if has_one_payload and len(payloads) == len(self.hosts) - 1:
            received = self._gather(payloads, stream, number)
        else:
            nbytes = {peer: self._nbytes(payload) for peer, payload in payloads.items()}
            received = self._run.exchanges.meet(self._place, stream, number, payloads, nbytes)
        if self._run.job.exchange_s:
            self._run.engine.sleep(self._run.job.exchange_s[self._place.stage])
        return received

    def _gather(self, payloads: Mapping[Peer, Payload], stream: str, number: int) -> Mapping[Peer, Payload | None]:
        """All-gather one payload among all replicas."""
        payload = next(iter(payloads.values()))
        everybody = range(len(payloads) + 1)
        nbytes = self._nbytes(payload)
        due = partial(self._run.network.gather_due, nbytes=nbytes)
        return Others(self.pipeline, self._run.meetings.meet(self._place, (stream, number), everybody, due, payload))

    def _nbytes(self, payload: Payload) -> float:
        if self._run.job.exchange_s:
            return 0
        tensors = payload[1:] if self._run.streams else payload  # a header does not grow with the weights
        return sum(tensor.nbytes for tensor in tensors) * self._bytes_scale
