"""The live workers of an elastic job, as one of them meets them: through the coordinator, and over the mesh.

    gather("sums", mine, scope="last", fold="sum")      one answer for all who are live when the first one asks
    agree("live", mine)                                 whoever came first is right

Keys are numbered within a segment, so that one who joins later counts alike.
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
from pipeline.replicas.sync_driver import CommContext, MixStats
from pipeline.report.event_log import EventLog
from pipeline.sync.protocol import Slice

T = TypeVar("T")


class ElasticGroup:
    """One worker's place among the others; `client` is to be set before anything is asked.

    Attributes:
        lost: pipelines, in the order of their losses.
        servers: the addresses of those that keep weights. shares: the part of this stage that each of them keeps.
        copies: of everything that they keep.
        sought: where lost ones may be again, by number.
        restore_servers: gives those that are there, at a stop, these slices as others keep them (`servers.returning_server`).
    """

    client: ClientApi

    def __init__(self, p2p: TcpCommunicator, *, stage: int, pipeline: int, stages: int, event_log: EventLog) -> None:
        self.p2p, self.stage, self.pipeline, self.event_log = p2p, stage, pipeline, event_log
        self.servers: Mapping[Peer, str] = {}
        self.shares: tuple[float, ...] = ()
        self.copies = 1
        self.sought: dict[int, str] = {}
        self.restore_servers: Callable[[Sequence[Slice]], object] = lambda slices: None
        self._telling = threading.RLock()  # so that the mesh hears the newest last
        self._stages = stages
        self.stats = MixStats()
        self.lost: list[int] = []
        self._segment = -1  # the start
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
        )

    # --- who is there

    def on_lost(self, pipeline: int, generation: int) -> None:
        """The coordinator's word."""
        self.lost.append(pipeline)
        self.update_peers()
        self.p2p.lost(pipeline, generation)

    def on_joined(self, pipeline: int, generation: int) -> None:
        self.update_peers()

    def on_server(self, number: int) -> None:
        """It was lost, or counts again."""
        lost = number in self.client.lost_servers
        self.event_log.note("server lost" if lost else "server returned", server=number)
        self.update_peers()
        if lost:
            self.p2p.lost(server(number))

    def set_server_candidate(self, number: int, address: str | None) -> None:
        """Makes known where one that was lost may be again; None: it is not there, and nobody waits for it."""
        with self._telling:
            if address is None:
                self.sought.pop(number, None)
                self.p2p.lost(returning_server(number))
            elif self.sought.get(number) != address:
                self.sought[number] = address
                self.update_peers()

    @property
    def live_servers(self) -> Mapping[Peer, str]:
        """Where those servers are that count."""
        returned = {server(number): address for number, address in self.client.returned_servers.items()}
        lost = {server(number) for number in self.client.lost_servers}
        return {peer: address for peer, address in {**self.servers, **returned}.items() if peer not in lost}

    def update_peers(self) -> None:
        with self._telling:
            client, servers = self.client, self.live_servers
            sought = {
                returning_server(number): there
                for number, there in self.sought.items()
                if number in client.lost_servers
            }
            peers = {**client.peers, **servers, **sought} if servers else client.peers
            self.p2p.set_peers(peers, client.generations, client.generation)

    # --- values from and to others

    @property
    def begun(self) -> bool:
        """Whether this worker has begun a segment."""
        return self._segment >= 0

    def begin_segment(self, segment: int) -> None:
        """Keys are counted anew: all replicas call alike from here on."""
        self._segment = segment
        self._calls.clear()

    def _key(self, what: str) -> str:
        self._calls[what] += 1
        return f"{what}/{'start' if self._segment < 0 else self._segment}/{self._calls[what]}"

    def gather(self, what: str, value: Any, *, scope: str, fold: str) -> Any:
        """What the values of all live members of the scope ("stage", "pipeline", "last", "all") come to.

        Args:
            fold: as in `ClientApi.gather`.
        """
        return self.client.gather(self._key(f"{what}/{scope}"), value, scope, fold).result()

    def agree(self, what: str, value: T) -> T:
        """Whichever live worker's value came first."""
        answer: Future[Any] = self.client.first(self._key(what), value, self._segment)
        agreed: T = answer.result()
        return agreed

    def live_pipelines(self) -> Sequence[int]:
        """Who is alive, as all agree."""
        agreed: list[int] = self.agree("live", list(self.client.live))
        return agreed
