"""Run a timed job on the virtual clock.

    forward, backward       take the time of their stage's profile, stretched by --hetero
    a GPU's host            launches passes and NCCL transfers in order, which takes time too (`gpu_host.py`)
    message in a pipeline   takes the time of its bytes on the link between two hosts
    average of replicas     one event, after the last member has arrived and the bytes have been sent
    weights                 a thousand constant elements, each standing for many

Programs, synchronisers, the coordinator and the parameter servers are the real ones.
"""

from concurrent.futures import Future
from functools import partial
from typing import Any, override

from pipeline.coordination.rpc.errors import error_of
from pipeline.coordination.rpc.messages import GroupFormed, JoinGroup, name_of
from pipeline.coordination.rpc.serializer import Payload, Reply
from pipeline.coordination.state.reply_cache import Outgoing
from pipeline.core.peers import Group
from pipeline.placement import Place
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.simulation.events.coordinator import (
    PassThroughSerializer,
    VirtualClient,
    VirtualConnection,
    VirtualCoordinator,
)
from pipeline.simulation.events.engine import Machine
from pipeline.simulation.events.job import JobRun
from pipeline.simulation.events.p2p import VirtualCommunicator, VirtualNetwork
from pipeline.simulation.events.parameter_server import machine_of
from pipeline.simulation.events.transport import Pipe
from pipeline.simulation.events.worker import VirtualWorker, Watched
from pipeline.simulation.perf.allreduce import AllReduceWorker, TimedAllReduce
from pipeline.simulation.perf.job import TimedJob
from pipeline.simulation.perf.memoized_sync import CollectiveKey
from pipeline.simulation.perf.network import HostLinks
from pipeline.simulation.perf.p2p import Collectives, Exchanges, TimedAveragingCommunicator, TimedCommunicator
from pipeline.simulation.perf.program_cache import CachedProgram
from pipeline.simulation.perf.replica_links import ReplicaLinks
from pipeline.simulation.perf.transport import TimedPipe
from pipeline.simulation.perf.worker import ConstantWeights, TimedWorker

READY = name_of(JoinGroup)


# The coordinator of a timed job. Connections have a constant latency, so simultaneous messages are one event.
#
# requests of one instant ── delay ──► the state machine, one by one ── delay ──► all their replies


class TimedConnection(VirtualConnection):
    """A connection that posts to the coordinator's batch of the current instant."""

    _coordinator: TimedCoordinator

    @override
    def send(self, payload: Payload) -> None:
        self._coordinator.post(self.name, payload)


class TimedClient(VirtualClient):
    """The client of a job that loses no pipeline. For speed, each update's group request bypasses the session."""

    def __init__(self, *arguments: Any, **more: Any) -> None:
        super().__init__(*arguments, **more)
        self._groups: dict[int, Future[Group]] = {}

    @override
    def ready(self, step: int, scope: str = "", section: int | None = None, *, parts: int = 0) -> Future[Group]:
        header = self._session.once(READY)
        future: Future[Group] = self._engine.future()
        self._groups[header.number] = future
        self.line.send((header, JoinGroup(step, scope, section, parts)))
        return future

    @override
    def take(self, payload: Payload) -> None:
        future = self._groups.pop(payload.number, None) if isinstance(payload, Reply) else None
        if future is None:
            super().take(payload)
        elif isinstance(payload.reply, GroupFormed):
            future.set_result(self._session.group_of(payload.reply))
        else:
            future.set_exception(error_of(JoinGroup(0, ""), payload.reply))


class TimedCoordinator(VirtualCoordinator):
    """The real state machine and timer, with batched delivery; `delay_s` must be constant."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._in_flight: dict[float, Outgoing] = {}  # requests by arrival time

    @override
    def _make_line(self, client: VirtualClient) -> VirtualConnection:
        return TimedConnection(self, client)

    def post(self, name: bytes, payload: Payload) -> None:
        """Queue a message that a worker sends now."""
        due = self.engine.now + self.delay_s()
        if due not in self._in_flight:
            self._in_flight[due] = []
            self.engine.at(due, self._handle_batch)
        self._in_flight[due].append((name, payload))

    def _handle_batch(self) -> None:
        handle = self.state_machine.handle
        now = self.engine.now
        outgoing = Outgoing()
        for name, payload in self._in_flight.pop(now):
            outgoing += handle(name, payload, now)
        self._send(outgoing)

    @override
    def _bring(self, outgoing: Outgoing) -> None:
        if outgoing:
            self.engine.at(self.engine.now + self.delay_s(), partial(self._deliver_batch, outgoing))

    def _deliver_batch(self, outgoing: Outgoing) -> None:
        for name, payload in outgoing:
            client = self._lines[name].client
            if client.machine.alive:
                client.take(payload)


class TimedRun(JobRun):
    """One run of a `TimedJob`."""

    job: TimedJob
    network: HostLinks
    serializer = PassThroughSerializer()
    coordinator_class = TimedCoordinator
    client_class: type[VirtualClient] = TimedClient

    def __init__(self, job: TimedJob, watched: Watched = lambda place: ()) -> None:
        self._left = sum(map(job.depth, range(job.pipelines)))
        self._training = False
        sync = job.sync()
        self.gossips = sync.gossips  # if so, one replica may exchange with all others although the rest do not
        self.streams = sync.timing == "delayed"
        # The cached programs, shared by workers with the same program.
        self.programs: dict[tuple[int, int, PipelineSpec], CachedProgram] = {}
        self.memo: dict[CollectiveKey, int] = {}  # see `MemoizedSynchroniser`
        if job.hetero.leaving:
            self.client_class = VirtualClient
        super().__init__(job, watched)
        disturbed = job.hetero.leaving or sync.timing != "blocking" or sync.uses_servers or sync.serves
        # A worker may run ahead of the global clock only if nothing can affect it while it computes; a GPU's host can.
        self.engine.allows_run_ahead = not disturbed and job.launch_costs is None

    @override
    def _make_links(self) -> VirtualNetwork:
        job = self.job
        self.network = HostLinks(self.engine, job.speed_between)
        if job.hetero.replica_links:
            self.network = ReplicaLinks(self.engine, job)
        self.meetings = Collectives(self.engine, job.replica_hosts)
        self.exchanges = Exchanges(self.engine, job.replica_hosts, self.network.message_due)
        sections = range(len(job.hosts) if job.fixed else 0)
        self.sums = [TimedAllReduce(job, section, self.engine, self.network) for section in sections]
        self._at = {machine_of(number): (host, 0.0) for number, host in enumerate(job.server_hosts)}
        return VirtualNetwork(self.engine, self._transfer_s)

    @override
    def run(self, until: float = float("inf")) -> TimedRun:
        super().run(until)
        return self

    def begin(self) -> None:
        """Mark the start of training, and discard the traffic of the initial synchronisation."""
        if not self._training:
            self._training = True
            self.network.sent.clear()

    @property
    def timed_workers(self) -> list[TimedWorker]:
        """All workers, in the order of ranks."""
        return [worker for worker in self.workers.values() if isinstance(worker, TimedWorker)]

    def bytes_scale(self, section: int) -> float:
        """Return how many bytes of real weights one byte of the stand-in weights represents."""
        return self.job.vector_bytes(section) / (4 * ConstantWeights.COUNT)

    def _transfer_s(self, source: str, to: str, nbytes: int) -> float:
        (host, one) = self._at[source]
        (other, another) = self._at[to]
        return self.network.message_due(host, other, nbytes * max(one, another)) - self.engine.now

    @override
    def _delay_s(self) -> float:
        return self.job.delay_s

    @override
    def _make_pipe(self, pipeline: int) -> Pipe:
        return TimedPipe(self.job.of(pipeline), self.network, self.job.row(pipeline), self.engine)

    @override
    def _make_worker(self, pipeline: int, stage: int, pipe: Pipe, incarnation: int) -> VirtualWorker:
        kind = AllReduceWorker if self.job.fixed else TimedWorker
        made = kind(self, self.job.row(pipeline)[stage], pipe, incarnation)
        earlier = self.workers.get((pipeline, stage))
        if isinstance(earlier, TimedWorker):
            made.inherit_timings(earlier)
        return made

    @override
    def make_communicator(self, machine: Machine, place: Place, address: str) -> VirtualCommunicator:
        self._at[address] = (self.job.replica_hosts[place.stage][place.pipeline], self.bytes_scale(place.stage))
        return (TimedAveragingCommunicator if self.job.hetero.leaving else TimedCommunicator)(
            self, machine, place, address
        )

    @override
    def _start(self, pipeline: int, incarnation: int) -> None:
        super()._start(pipeline, incarnation)
        place = Place(pipeline, 0, self.job.hosts[0][pipeline])
        hetero = self.job.hetero
        lifetime = hetero.lifetime(place, incarnation)
        next_lifetime = hetero.lifetime(place, incarnation + 1)
        if lifetime is not None and next_lifetime is not None:
            self.engine.at(self.engine.now + lifetime.stays_s, partial(self._preempt, pipeline, next_lifetime.away_s))

    def _preempt(self, pipeline: int, away_s: float) -> None:
        if self._is_running(pipeline):
            self._kill(pipeline, away_s)

    @override
    def _kill(self, pipeline: int, seconds: float) -> None:
        super()._kill(pipeline, seconds)
        self.meetings.leave(pipeline)

    @override
    def ended(self) -> None:
        if self.job.hetero.leaving:
            super().ended()
            return
        self._left -= 1
        if not self._left:
            self.engine.stop()
