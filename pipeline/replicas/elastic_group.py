"""One worker's view of the live workers of an elastic job: membership, peer addresses and small collectives.

    agree(record)                    one folded record for all workers that are live when the first of them calls
    first_proposal("live", value)    the value that reaches the coordinator first wins

Each section that the worker holds has its own peer-to-peer endpoint, whose peers hold that section in other pipelines.
Calls are numbered within a segment, so that a worker that joins later uses the same keys.
"""

import threading
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import reduce
from typing import Any, TypeVar

from pipeline.coordination.rpc.client_api import ClientApi
from pipeline.core.agreement import decode_record, encode_record
from pipeline.core.peers import Group, Peer, endpoint_in, returning_server, server
from pipeline.core.sections import Sections
from pipeline.replicas.p2p.frames import SentBytes
from pipeline.replicas.p2p.slices import MIN_SLICE_BYTES
from pipeline.replicas.p2p.tcp import TcpCommunicator
from pipeline.replicas.parameter_server.shared_slots import LocalServers
from pipeline.replicas.shm.carrier import SharedMemoryCarrier
from pipeline.replicas.sync_driver import CommContext, Groups, MixStats
from pipeline.report.event_log import EventLog
from pipeline.sync.protocol import Slice

T = TypeVar("T")


@dataclass
class Endpoint:
    """A worker's connections to the replicas of one of its sections.

    Attributes:
        section: the section's number; None if each stage of the job is one section.
        carriers: the section's shared-memory carriers.
        local_servers: reaches the parameter servers of this host through shared memory; None if it is not used.
        shares: the fraction of the section that each server holds.
    """

    p2p: TcpCommunicator
    section: int | None = None
    carriers: list[SharedMemoryCarrier] = field(default_factory=list)
    local_servers: LocalServers | None = None
    shares: tuple[float, ...] = ()


class SectionGroups:
    """The `Groups` of one section: the coordinator's client, with the section's number in the requests that need it."""

    def __init__(self, client: ClientApi, section: int) -> None:
        self._client = client
        self._section = section

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)

    def ready(self, step: int, scope: str = "", *, parts: int = 0) -> Future[Group]:
        return self._client.ready(step, scope, self._section, parts=parts)

    def pushed(self, wave: int) -> Future[int]:
        return self._client.pushed(wave, self._section)


class ElasticGroup:
    """Keeps the peer-to-peer transport in step with the coordinator's membership; set `client` before any call.

    Attributes:
        lost: the pipelines that were lost, in order.
        endpoints: one for each section of this worker, in order.
        sections: all sections of the job, if its pipelines are unequal (`hold`).
        servers: the addresses of the parameter servers.
        copies: the number of servers that hold each slice.
        sought: server number -> the address at which a lost server may have restarted.
        restore_servers: copies an endpoint's slices to restarted servers from their peers, at a sync point.
    """

    client: ClientApi
    min_slice_bytes = MIN_SLICE_BYTES  # `doctor --train` and the simulator lower it, to slice their tiny weights

    def __init__(self, p2p: TcpCommunicator, *, stage: int, pipeline: int, stages: int, event_log: EventLog) -> None:
        self.stage = stage
        self.pipeline = pipeline
        self.stages = stages
        self.event_log = event_log
        self.endpoints = [Endpoint(p2p)]
        self.sections = Sections()
        self.servers: Mapping[Peer, str] = {}
        self.copies = 1
        self.sought: dict[int, str] = {}
        self.restore_servers: Callable[[Endpoint, Sequence[Slice]], object] = lambda endpoint, slices: None
        self._peers_lock = threading.RLock()  # ensures that the transport gets the newest peers last
        self.stats = MixStats()
        self.lost: list[int] = []
        self._segment = -1  # current segment; -1 before the first
        self._calls: Counter[str] = Counter()

    # --- sections

    def hold(self, sections: Sections, make_p2p: Callable[[], TcpCommunicator]) -> None:
        """Give each of this worker's sections an endpoint; the last section keeps the worker's initial endpoint."""
        local_sections = sections.held_by(self.pipeline, self.stage)
        with self._peers_lock:
            p2ps = [*(make_p2p() for _ in local_sections[1:]), self.p2p]
            self.endpoints = [Endpoint(p2p, section.number) for p2p, section in zip(p2ps, local_sections, strict=True)]
            self.sections = sections
            for p2p in p2ps:
                p2p.on_broken = self.client.suspect

    def declare_sections(self) -> None:
        """Tell the coordinator this worker's endpoints, and learn the endpoints that others have declared so far."""
        if self.sections:
            workers = tuple(section.workers for section in self.sections)
            self.client.hold_sections(workers, tuple(endpoint.p2p.address for endpoint in self.endpoints)).result()
            self.update_peers()

    @property
    def p2p(self) -> TcpCommunicator:
        """The last section's communicator; it connects the last stages even where the pipelines are unequal."""
        return self.endpoints[-1].p2p

    @property
    def comm_context(self) -> CommContext:
        """The context of a worker that has one section."""
        return self.context_of(self.endpoints[-1])

    def context_of(self, endpoint: Endpoint) -> CommContext:
        section = endpoint.section
        groups: Groups = self.client if section is None else SectionGroups(self.client, section)
        return CommContext(
            groups,
            endpoint.p2p,
            self.stats,
            self.stage if section is None else section,
            self.pipeline,
            stages=len(self.sections) or self.stages,
            workers=tuple(section.workers for section in self.sections),
            shares=endpoint.shares,
            copies=self.copies,
            local_servers=endpoint.local_servers,
            min_slice_bytes=self.min_slice_bytes,
        )

    def current_round(self) -> tuple[tuple[int, ...], float, int | None]:
        """Return the members, the age and the section of this worker's oldest open round; safe from any thread."""
        rounds = ((*endpoint.p2p.current_round(), endpoint.section) for endpoint in self.endpoints)
        return max(rounds, key=lambda current: (bool(current[0]), current[1]))  # prefer an open round, then the oldest

    @property
    def sent(self) -> SentBytes:
        return reduce(SentBytes.plus, (endpoint.p2p.sent for endpoint in self.endpoints))

    def release_buffers(self) -> None:
        """Free the memory that rounds keep for reuse; no round may be running."""
        for endpoint in self.endpoints:
            endpoint.p2p.memory.clear()
            for carrier in endpoint.carriers:
                carrier.release()

    # --- membership

    def on_lost(self, pipeline: int, generation: int) -> None:
        """Handle the coordinator's notification that a pipeline is lost."""
        self.lost.append(pipeline)
        self.update_peers()
        for endpoint in self.endpoints:
            endpoint.p2p.lost(pipeline, generation)
            for carrier in endpoint.carriers:
                carrier.forget(pipeline)

    def break_rounds(self) -> None:
        """End all present and future waits for peers, since no coordinator will say which of them are lost."""
        for endpoint in self.endpoints:
            for peer in (self.pipeline, *self.client.peers, *self.servers):
                endpoint.p2p.lost(peer)

    def on_joined(self, pipeline: int, generation: int) -> None:
        self.update_peers()

    def on_server(self, number: int) -> None:
        """Handle the notification that a parameter server was lost or has returned."""
        lost = number in self.client.lost_servers
        self.event_log.note("server lost" if lost else "server returned", server=number)
        self.update_peers()
        if lost:
            self._lose_server(server(number))

    def _lose_server(self, peer: Peer) -> None:
        for endpoint in self.endpoints:
            endpoint.p2p.lost(peer)

    def set_server_candidate(self, number: int, address: str | None) -> None:
        """Record the address at which a lost server may have restarted; None withdraws it."""
        with self._peers_lock:
            if address is None:
                self.sought.pop(number, None)
                self._lose_server(returning_server(number))
            elif self.sought.get(number) != address:
                self.sought[number] = address
                self.update_peers()

    @property
    def live_servers(self) -> Mapping[Peer, str]:
        """The addresses of the parameter servers that are not lost."""
        returned = {server(number): address for number, address in self.client.returned_servers.items()}
        lost = {server(number) for number in self.client.lost_servers}
        return {peer: address for peer, address in {**self.servers, **returned}.items() if peer not in lost}

    def update_peers(self) -> None:
        with self._peers_lock:
            client = self.client
            servers = self.live_servers
            sought = {
                returning_server(number): address
                for number, address in self.sought.items()
                if number in client.lost_servers
            }
            for position, endpoint in enumerate(self.endpoints):
                peers = client.peers
                if self.sections:
                    peers = {pipeline: endpoint_in(address, position) for pipeline, address in peers.items()}
                peers = {**peers, **servers, **sought} if servers else peers
                endpoint.p2p.set_peers(peers, client.generations, client.generation)
                if endpoint.local_servers is not None:
                    endpoint.local_servers.set_addresses(servers)

    # --- collectives

    @property
    def has_begun(self) -> bool:
        """Whether this worker has begun a segment."""
        return self._segment >= 0

    def begin_segment(self, segment: int) -> None:
        """Restart the numbering of calls; all replicas make the same calls from here on."""
        self._segment = segment
        self._calls.clear()

    def _key(self, what: str) -> str:
        self._calls[what] += 1
        return f"{what}/{'start' if self._segment < 0 else self._segment}/{self._calls[what]}"

    def gather(self, what: str, value: Any, *, scope: str, fold: str) -> Any:
        """Combine the values of the live members of `scope` ("stage", "pipeline" or "all").

        Args:
            fold: how to combine them, as in `ClientApi.gather`.
        """
        return self.client.gather(self._key(f"{what}/{scope}"), value, scope, fold).result()

    def agree[Record: tuple[Any, ...]](self, record: Record, *, scope: str = "all", key: str | None = None) -> Record:
        """Return the fold of the records of the live members of `scope`, as `Collectives.agree` does.

        Args:
            key: identifies the agreement; by default, the record's class and the number of the call.
        """
        key = key or self._key(f"{type(record).__name__}/{scope}")
        values = self.client.gather(key, encode_record(record), scope, "record").result()
        return decode_record(type(record), values)

    def first_proposal(self, what: str, value: T) -> T:
        """Return the value that reached the coordinator first."""
        answer: Future[Any] = self.client.first(self._key(what), value, self._segment)
        agreed: T = answer.result()
        return agreed

    def live_pipelines(self) -> Sequence[int]:
        """Return the live pipelines, the same list on all workers."""
        agreed: list[int] = self.first_proposal("live", list(self.client.live))
        return agreed
