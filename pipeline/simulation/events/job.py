"""Run a whole elastic job on a virtual clock, with the objects that real jobs use.

    coordinator, group scheduler, work queue   real, behind connections that delay, break and recover
    replicas, mixers, synchronisers            real, in tasks instead of threads
    programs, executor, stragglers             real; forwards and backwards take virtual time
    weights                                    stand-ins of a few elements

A run is deterministic. `perf/` gives it measured costs, and `tests/fuzz/` faults and checks.
"""

from abc import ABC, abstractmethod
from collections import Counter
from functools import partial

from pipeline.coordination.groups.scheduler import GroupScheduler
from pipeline.coordination.rpc.messages import JobRules
from pipeline.coordination.rpc.serializer import JSON_SERIALIZER, Serializer
from pipeline.loading.epochs import Segments, StepSchedule
from pipeline.loading.sampler import TrainSampler
from pipeline.placement import Place
from pipeline.simulation.events.coordinator import VirtualClient, VirtualCoordinator
from pipeline.simulation.events.engine import Engine, Machine
from pipeline.simulation.events.p2p import VirtualCommunicator, VirtualNetwork
from pipeline.simulation.events.parameter_server import VirtualServers
from pipeline.simulation.events.spec import VirtualJob
from pipeline.simulation.events.transport import Pipe
from pipeline.simulation.events.worker import VirtualWorker, Watched
from pipeline.sync.protocol import is_in_lockstep


class JobRun(ABC):
    """One run of a `VirtualJob`.

    Attributes:
        done: how often each global batch was trained; a timed run counts that only if pipelines leave.
        discarded: how often each was trained by a pipeline that had been declared lost, and was only draining.
        watched: returns further observers of a worker, for tracing.
    """

    serializer: Serializer = JSON_SERIALIZER
    coordinator_class: type[VirtualCoordinator] = VirtualCoordinator
    client_class: type[VirtualClient] = VirtualClient
    servers_class: type[VirtualServers] = VirtualServers

    def __init__(self, job: VirtualJob, watched: Watched) -> None:
        self.job = job
        self.engine = Engine()
        self.watched = watched
        sync = job.sync()
        servers = job.servers if sync.uses_servers else 0
        depths = tuple(map(len, job.partitions))
        self.rules = JobRules(
            **{
                "stages": job.stages,
                "pipelines": job.pipelines,
                "policy": "partial" if sync.partners == "none" else sync.partners,
                "even": sync.equal_batches,
                "team": job.team,
                "lockstep": job.accumulate if is_in_lockstep(sync) else 0,
                "seed": job.seed,
                "heartbeat_timeout_s": 0.5,
                "hosts": (job.pipeline_hosts,) * job.stages,
                "servers": servers,
                "server_replicas": job.server_replicas,
                "depths": depths if len(set(depths)) > 1 else (),
                **job.rules,
            }
        )
        self.plan = TrainSampler(
            size=job.samples, batch_size=job.batch_size, microbatches=job.microbatches, seed=job.seed
        )
        apart = job.pipelines // job.team
        whole = TrainSampler(
            size=job.samples, batch_size=job.batch_size, microbatches=job.microbatches, pipelines=apart
        )
        step_schedule = StepSchedule(
            batches_per_epoch=whole.batches_per_epoch,
            epochs=job.epochs,
            accumulate=job.accumulate,
            checkpoint_every=job.checkpoint_every,
        )
        self.segments = Segments(
            step_schedule=step_schedule, pipelines=apart, global_batches_per_epoch=self.plan.batches_per_epoch
        )
        self.links = self._make_links()
        self.coordinator = self._make_coordinator()
        self.servers = self.servers_class(self.links, servers, timeout_s=job.timeout_s)
        self.workers: dict[tuple[int, int], VirtualWorker] = {}
        self._restarting = 0  # pipelines that will restart
        self.done: Counter[int] = Counter()
        self.discarded: Counter[int] = Counter()
        for pipeline in range(job.pipelines):
            self._start(pipeline, 0)

    def _make_coordinator(self) -> VirtualCoordinator:
        return self.coordinator_class(self.engine, self._delay_s, GroupScheduler, self.serializer)

    @abstractmethod
    def _make_links(self) -> VirtualNetwork:
        """Create the network between replicas."""

    @abstractmethod
    def _make_pipe(self, pipeline: int) -> Pipe:
        """Create the queues between a new pipeline's stages."""

    @abstractmethod
    def _make_worker(self, pipeline: int, stage: int, pipe: Pipe, incarnation: int) -> VirtualWorker:
        """Create and start a worker."""

    @abstractmethod
    def make_communicator(self, machine: Machine, place: Place, address: str) -> VirtualCommunicator:
        """Create a peer-to-peer communicator of a new worker; `place.stage` is the number of its section."""

    @abstractmethod
    def _delay_s(self) -> float:
        """Return the latency of the next message to or from the coordinator."""

    def run(self, until: float = 1000.0) -> JobRun:
        """Run to the end, or until the virtual time `until`."""
        self.engine.run(until)
        return self

    def ended(self) -> None:
        """Handle a worker's end: stop the engine if none is left and no restart is due."""
        if not self.unfinished() and not self._restarting:
            self.engine.stop()

    def _start(self, pipeline: int, incarnation: int) -> None:
        pipe = self._make_pipe(pipeline)
        for stage in range(self.job.depth(pipeline)):
            self.workers[pipeline, stage] = self._make_worker(pipeline, stage, pipe, incarnation)

    def _of(self, pipeline: int) -> list[VirtualWorker]:
        return [self.workers[pipeline, stage] for stage in range(self.job.depth(pipeline))]

    def _is_running(self, pipeline: int) -> bool:
        workers = self._of(pipeline)
        return workers[0].machine.alive and not any(worker.ended for worker in workers)

    def _kill(self, pipeline: int, seconds: float) -> None:
        """Kill a whole pipeline and notify the coordinator, as the launcher does."""
        workers = self._of(pipeline)
        now = self.engine.now
        incarnation = workers[0].incarnation
        for worker in workers:
            self.engine.kill(worker.machine)
            for endpoint in worker.elastic_group.endpoints:
                self.links.broke(endpoint.p2p.address)
        self.engine.at(now + self._delay_s(), lambda: self.coordinator.lost(pipeline, "it was killed", incarnation))
        if seconds < float("inf"):
            self._restarting += 1
            self.engine.at(now + seconds, partial(self._restart, pipeline, incarnation + 1))
        self.ended()

    def _restart(self, pipeline: int, incarnation: int) -> None:
        self._restarting -= 1
        self._start(pipeline, incarnation)

    def unfinished(self) -> list[str]:
        """Describe each live worker that has not ended."""
        return [
            f"{worker.machine.name} is {worker.position}"
            for worker in self.workers.values()
            if worker.machine.alive and not worker.ended
        ]
