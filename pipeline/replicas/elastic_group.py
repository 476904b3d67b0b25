"""One worker's view of the live workers of an elastic job: membership, peer addresses and small collectives.

    gather("sums", value, scope="stage", fold="sum")    one result for all that are live when the first one calls
    agree("live", value)                                the value that reaches the coordinator first wins

Calls are numbered within a segment, so that a worker that joins later uses the same keys.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from typing import Any, TypeVar

from pipeline.coordination.rpc.client_api import ClientApi
from pipeline.core.peers import Peer, returning_server, server
from pipeline.replicas.p2p.tcp import TcpCommunicator
from pipeline.replicas.parameter_server.shared_slots import LocalServers
from pipeline.replicas.shm.carrier import SharedMemoryCarrier
from pipeline.replicas.sync_driver import MIN_SLICE_BYTES, CommContext, MixStats
from pipeline.report.event_log import EventLog
from pipeline.sync.protocol import Slice

T = TypeVar("T")


class ElasticGroup:
    """Keeps the peer-to-peer transport in step with the coordinator's membership; set `client` before any call.

    Attributes:
        lost: the pipelines that were lost, in order.
        carriers: this worker's carriers through shared memory.
        servers: the addresses of the parameter servers.
        local_servers: reaches those of this host through shared memory; None if it is not used.
        shares: the fraction of this stage that each server holds.
        copies: the number of servers that hold each slice.
        sought: server number -> the address at which a lost server may have restarted.
        restore_servers: copies the given slices to restarted servers from their peers, at a sync point.
    """

    client: ClientApi

    def __init__(self, p2p: TcpCommunicator, *, stage: int, pipeline: int, stages: int, event_log: EventLog) -> None:
        self.p2p, self.stage, self.pipeline, self.event_log = p2p, stage, pipeline, event_log
        self.servers: Mapping[Peer, str] = {}
        self.local_servers: LocalServers | None = None
        self.shares: tuple[float, ...] = ()
        self.copies = 1
        self.min_slice_bytes = MIN_SLICE_BYTES
        self.sought: dict[int, str] = {}
        self.restore_servers: Callable[[Sequence[Slice]], object] = lambda slices: None
        self._peers_lock = threading.RLock()  # so that the transport gets the newest peers last
        self._stages = stages
        self.stats = MixStats()
        self.lost: list[int] = []
        self.carriers: list[SharedMemoryCarrier] = []
        self._segment = -1  # before the first segment
        self._calls: Counter[str] = Counter()

    @property
    def comm_context(self) -> CommContext:
        return CommContext(
            self.client,
            self.p2p,
            self.stats,
            self.stage,
            self.pipeline,
            stages=self._stages,
            shares=self.shares,
            copies=self.copies,
            local_servers=self.local_servers,
            min_slice_bytes=self.min_slice_bytes,
        )

    def release_buffers(self) -> None:
        """Free the memory that rounds keep for reuse; no round may be running."""
        self.p2p.memory.clear()
        for carrier in self.carriers:
            carrier.release()

    # --- membership

    def on_lost(self, pipeline: int, generation: int) -> None:
        """Handle the coordinator's notification that a pipeline is lost."""
        self.lost.append(pipeline)
        self.update_peers()
        self.p2p.lost(pipeline, generation)
        for carrier in self.carriers:
            carrier.forget(pipeline)

    def on_joined(self, pipeline: int, generation: int) -> None:
        self.update_peers()

    def on_server(self, number: int) -> None:
        """Handle the notification that a parameter server was lost or has returned."""
        lost = number in self.client.lost_servers
        self.event_log.note("server lost" if lost else "server returned", server=number)
        self.update_peers()
        if lost:
            self.p2p.lost(server(number))

    def set_server_candidate(self, number: int, address: str | None) -> None:
        """Record the address at which a lost server may have restarted; None withdraws it."""
        with self._peers_lock:
            if address is None:
                self.sought.pop(number, None)
                self.p2p.lost(returning_server(number))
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
            client, servers = self.client, self.live_servers
            sought = {
                returning_server(number): address
                for number, address in self.sought.items()
                if number in client.lost_servers
            }
            peers = {**client.peers, **servers, **sought} if servers else client.peers
            self.p2p.set_peers(peers, client.generations, client.generation)
            if self.local_servers is not None:
                self.local_servers.set_addresses(servers)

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

    def agree(self, what: str, value: T) -> T:
        """Return the value that reached the coordinator first."""
        answer: Future[Any] = self.client.first(self._key(what), value, self._segment)
        agreed: T = answer.result()
        return agreed

    def live_pipelines(self) -> Sequence[int]:
        """Return the live pipelines, the same list on all workers."""
        agreed: list[int] = self.agree("live", list(self.client.live))
        return agreed
