"""Run a `CheckedJob`: inject its faults, which are scheduled in advance, and record what the checks need."""

from collections import defaultdict
from functools import partial
from math import inf
from pathlib import Path
from typing import Any, Literal

from torch import Tensor

from pipeline.coordination.groups.scheduler import GroupScheduler
from pipeline.coordination.rpc.messages import SuspectServer
from pipeline.core.peers import SERVERS, is_server
from pipeline.core.stateless_rng import draw
from pipeline.errors import PeerOverdue
from pipeline.placement import Place
from pipeline.simulation.events.coordinator import VirtualCoordinator
from pipeline.simulation.events.engine import Machine
from pipeline.simulation.events.job import JobRun
from pipeline.simulation.events.p2p import VirtualCommunicator, VirtualNetwork
from pipeline.simulation.events.parameter_server import VirtualServers
from pipeline.simulation.events.tracing import recording
from pipeline.simulation.events.transport import Pipe
from pipeline.simulation.events.worker import VirtualWorker, Watched
from pipeline.sync.protocol import is_in_lockstep
from tests.fuzz.checked_averages import Averages, CheckedCommunicator
from tests.fuzz.coordinator import CheckedScheduler, ObservedClient, ReplaceableCoordinator
from tests.fuzz.nccl import VirtualNccl
from tests.fuzz.spec import COORDINATOR, CheckedJob, Fault
from tests.fuzz.worker import CheckedWorker


class FailingServers(VirtualServers):
    """Parameter servers that can die or freeze."""

    @property
    def all_running(self) -> bool:
        """Whether no server is dead or frozen."""
        return all(machine.alive and not machine.frozen for machine in self._machines)

    def inject(self, number: int, kind: Literal["killed", "frozen", "cut"], seconds: float) -> None:
        """Kill a server and restart it after `seconds`, or freeze it for that long. "cut" does not apply."""
        machine = self._machines[number]
        engine = self._links.engine
        if not machine.alive:
            return
        if kind == "killed":
            engine.kill(machine)
            self._links.broke(machine.name)
            del self.alive[machine.name]
            if seconds < inf:
                incarnation = int(machine.name.rpartition("i")[2]) + 1
                engine.at(engine.now + seconds, partial(self._start, number, incarnation))
        elif kind == "frozen":
            engine.freeze(machine)
            engine.at(engine.now + seconds, partial(engine.thaw, machine))


class CheckedRun(JobRun):
    """One run of a `CheckedJob`, and its observations.

    Attributes:
        means: (segment, section) -> each replica's weights after the final average.
        sync_points: segment -> the batches after which the workers have ended that segment.
        written: the batches after which a pipeline has written a checkpoint.
        after_rounds: (stage, round) -> the different states in which that exchange of gradients has left its members.
        after_segments: (section, segment) -> the different states at a sync point. Both start once a pipeline is lost.
        ending: the fault that has ended the job from outside, if any.
        timeouts: the workers that have failed after a timeout, with the pipelines that were live then.
        scheduler: the group scheduler, made when the job starts.
    """

    job: CheckedJob
    client_class = ObservedClient
    servers_class = FailingServers

    def __init__(self, job: CheckedJob, watched: Watched = lambda place: ()) -> None:
        self._averages: defaultdict[int, Averages] = defaultdict(dict)  # section -> its averages
        self.timeouts: list[tuple[CheckedWorker, tuple[int, ...]]] = []
        self.sync_points: defaultdict[int, set[int]] = defaultdict(set)
        self.written: set[int] = set()
        self.after_rounds: defaultdict[tuple[int, int], set[str]] = defaultdict(set)
        self.after_segments: defaultdict[tuple[int, int], set[str]] = defaultdict(set)
        self.ending: Fault | None = None
        self._congestion_s = 0.0  # extra delay of every message between replicas
        self.means: defaultdict[tuple[int, int], list[Tensor]] = defaultdict(list)
        super().__init__(job, watched)
        self.nccl = VirtualNccl(self.engine, self._delay_s, [])
        for fault in job.faults:
            self.engine.at(fault.at, partial(self._inject, fault))

    def _make_coordinator(self) -> VirtualCoordinator:
        is_struck = any(fault.pipeline == COORDINATOR for fault in self.job.faults)
        kind = ReplaceableCoordinator if is_struck else VirtualCoordinator
        return kind(self.engine, self._delay_s, self._make_scheduler)

    def _make_scheduler(self, *values: Any, **more: Any) -> GroupScheduler:
        self.scheduler = CheckedScheduler(*values, **more)
        return self.scheduler

    def _start(self, pipeline: int, incarnation: int) -> None:
        if self.ending is None:
            super()._start(pipeline, incarnation)

    def _make_links(self) -> VirtualNetwork:
        return VirtualNetwork(self.engine, lambda source, to, nbytes: self._delay_s() + self._congestion_s)

    def _make_pipe(self, pipeline: int) -> Pipe:
        return Pipe(self.engine, self._delay_s)

    def _make_worker(self, pipeline: int, stage: int, pipe: Pipe, incarnation: int) -> VirtualWorker:
        return CheckedWorker(self, Place(pipeline, stage, self.job.pipeline_hosts[pipeline]), pipe, incarnation)

    def make_communicator(self, machine: Machine, place: Place, address: str) -> VirtualCommunicator:
        averages = self._averages[place.stage]
        p2p = CheckedCommunicator(self.links, machine, place.pipeline, address, averages, timeout_s=self.job.timeout_s)
        p2p.set_hosts(self.job.pipeline_hosts, team=self.job.team)
        return p2p

    def _delay_s(self) -> float:
        return self.job.delay_s * (draw(self.job.seed, self.engine.count) % 1000) / 1000

    def timed_out(self, worker: CheckedWorker, error: PeerOverdue) -> None:
        """End the pipeline of a worker that has waited or hung for too long; raise if no "stuck" fault explains it."""
        if not self.job.has_fault("stuck"):
            raise error
        self.timeouts.append((worker, self.coordinator.state_machine.live))
        self.engine.at(self.engine.now, partial(self._kill, worker.place.pipeline, inf), worker.machine)

    def left(self, worker: CheckedWorker, seconds: float) -> None:
        """End the pipeline of a worker that has left the job, and restart it after `seconds`."""
        self.engine.at(
            self.engine.now + self._delay_s(), partial(self._kill, worker.place.pipeline, seconds), worker.machine
        )

    def _inject(self, fault: Fault) -> None:
        if fault.kind in ("power cut", "terminated"):
            self._end(fault)
            return
        if fault.pipeline == COORDINATOR:
            assert isinstance(self.coordinator, ReplaceableCoordinator)
            self.coordinator.inject(fault.kind, fault.seconds)
            return
        if is_server(fault.pipeline):
            if (fault.kind == "killed" or fault.kind == "frozen" or fault.kind == "cut") and self._all_copies_count():
                self.servers.inject(fault.pipeline - SERVERS, fault.kind, fault.seconds)
            return
        if not self._is_running(fault.pipeline):
            return
        workers = self._of(fault.pipeline)
        struck = workers[fault.stage % len(workers)]
        if fault.kind == "cut":
            struck.client.line.cut(fault.seconds)
        elif fault.kind in ("stuck", "diverged"):
            struck.faults.append(fault)
        elif fault.kind in ("checkpoint", "signalled"):
            struck.interrupt(fault)
        elif fault.kind == "frozen":
            for worker in workers:
                self.engine.freeze(worker.machine)
                self.engine.at(self.engine.now + fault.seconds, partial(self.engine.thaw, worker.machine))
        else:
            self._kill(fault.pipeline, fault.seconds)

    def _end(self, fault: Fault) -> None:
        self.ending = fault
        self.engine.at(self.engine.now + fault.seconds, self.engine.stop)
        if fault.kind == "terminated":
            self._congestion_s = fault.seconds
            for worker in self.workers.values():
                worker.terminate(fault.seconds)
            return
        self.coordinator.has_power = False
        for worker in self._of(fault.pipeline):  # their connections fall silent, and do not break
            self.engine.kill(worker.machine)

    def _all_copies_count(self) -> bool:
        """Whether one server can fail without taking the last usable copy of any weights with it.

        A server that was restarted is empty until it has been filled, even if nobody has noticed its loss yet. A server
        that a worker has reported is about to be declared lost.
        """
        if not self.servers.all_running or self.coordinator.state_machine.lost_servers:
            return False
        running = [worker for worker in self.workers.values() if worker.machine.alive and not worker.ended]
        return all(
            worker.elastic_group.live_servers == self.servers.addresses and not worker.client.awaits(SuspectServer)
            for worker in running
        )

    def stopped(self, worker: CheckedWorker, segment: int) -> None:
        for section, numbers in worker.sections.items():
            self.means[segment, section].append(numbers.read())
            if worker.has_seen_loss and is_in_lockstep(worker.sync):
                self.after_segments[section, segment].add(worker.common_state(section))
        self.sync_points[segment].add(worker.segments.end(segment))

    def footprint(self) -> object:
        """Return a value that must be equal in every run of this job: event count, end time, weights and batches."""
        weights = [
            str(numbers.x.tolist())  # as text, since NaN != NaN
            for worker in self.workers.values()
            for numbers in worker.sections.values()
        ]
        return self.engine.count, self.engine.now, weights, sorted(self.done.items())


def record_job(job: CheckedJob, folder: str | Path, *, until: float = 1000.0) -> CheckedRun:
    """Run a job, at most until the time `until`, and write its trace."""
    return recording(folder, partial(CheckedRun, job), until=until)
