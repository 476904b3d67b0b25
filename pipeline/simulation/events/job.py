"""Run a whole elastic job on a virtual clock, with the objects that real jobs use.

    coordinator, group scheduler, work queue   real, behind connections that delay, break and recover
    replicas, mixers, synchronisers            real, in tasks instead of threads
    programs, executor, stragglers             real; forwards and backwards take virtual time
    weights                                    a few elements, which each update moves differently on each replica

Faults are scheduled in advance, so a run is deterministic.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable
from functools import partial
from math import ceil, inf
from typing import Any

from torch import Tensor
from typing_extensions import override

from pipeline.coordination.groups.events import Command, Entered, Event, Final, Form, Left, Ready
from pipeline.coordination.groups.policy import Rules
from pipeline.coordination.groups.scheduler import GroupScheduler
from pipeline.coordination.rpc.messages import JobRules, SuspectServer
from pipeline.coordination.rpc.serializer import JSON_SERIALIZER, Serializer
from pipeline.core.peers import SERVERS, is_server
from pipeline.core.stateless_rng import draw
from pipeline.errors import PeerOverdue
from pipeline.loading.epochs import Segments, StepSchedule
from pipeline.loading.sampler import TrainSampler
from pipeline.placement import Place
from pipeline.simulation.events.checked_averages import Averages, CheckedCommunicator
from pipeline.simulation.events.coordinator import ReplaceableCoordinator, VirtualClient, VirtualCoordinator
from pipeline.simulation.events.engine import Engine, Machine
from pipeline.simulation.events.nccl import VirtualNccl
from pipeline.simulation.events.p2p import VirtualCommunicator, VirtualNetwork
from pipeline.simulation.events.parameter_server import VirtualServers
from pipeline.simulation.events.spec import COORDINATOR, Fault, VirtualJob
from pipeline.simulation.events.transport import Pipe
from pipeline.simulation.events.worker import VirtualWorker, Watched
from pipeline.sync.protocol import is_in_lockstep

OVERTAKEN = "the average of a stage before waits"  # such a group is exempt from the connectivity bound


class CheckedScheduler(GroupScheduler):
    """A `GroupScheduler` that tracks, independently, the open requests and which replicas are connected.

    Groups must be disjoint, consist of replicas that requested a group, and respect `max_group`; all replicas must
    become connected within the bound.

    Raises:
        AssertionError: from `handle`, when an invariant is violated.
    """

    def __init__(self, stages: int, pipelines: int, rules: Rules, **more: Any) -> None:
        super().__init__(stages, pipelines, rules, **more)
        self.rules = rules
        self.pipelines = pipelines
        self.limit = 10 * pipelines if rules.connect_within is None else rules.connect_within
        self.open: list[dict[int, str]] = [{} for _ in range(stages)]  # pipeline -> the type of its request
        self._drained: list[set[int]] = [set() for _ in range(stages)]
        self._parts = [[{pipeline} for pipeline in self.live] for _ in range(stages)]  # the connected components
        # Rounds since all replicas were connected, without the rounds in which another stage was holding.
        self._rounds = [0] * stages
        self._all_rounds = [0] * stages
        self._round = 0

    @override
    def handle(self, event: Event, now: float) -> list[Command]:
        holders = {self.holding}
        if isinstance(event, Ready | Final):
            self.open[event.stage][event.pipeline] = "final" if isinstance(event, Final) else "ready"
            if isinstance(event, Final):
                self._drained[event.stage].add(event.pipeline)
        if isinstance(event, Left):
            for stage, waiting in enumerate(self.open):
                for pipeline in event.pipelines:
                    waiting.pop(pipeline, None)
                self._drained[stage].difference_update(event.pipelines)
        commands = super().handle(event, now)
        holders |= {self.holding}
        if isinstance(event, Left | Final | Entered):
            for stage in range(len(self.open)):
                if not isinstance(event, Final) or stage == event.stage:
                    self._note_change(stage, event)
        for command in commands:
            if isinstance(command, Form):
                self._check_form(command, holders)
        changed_stages = [event.stage] if isinstance(event, Ready | Final) else range(len(self.open))
        for stage in changed_stages:
            assert self.waiting(stage) == tuple(sorted(self.open[stage])), f"who waits at stage {stage}"
        return commands

    def _note_change(self, stage: int, event: Left | Final | Entered) -> None:
        parts = self._parts[stage]
        if isinstance(event, Entered):
            parts.append({event.pipeline})
            self._rounds[stage] = self._all_rounds[stage] = 0
        else:
            gone = set(event.pipelines if isinstance(event, Left) else (event.pipeline,))
            self._parts[stage] = [rest for part in parts if (rest := part - gone)]
        self._restart_if_connected(stage)

    def _restart_if_connected(self, stage: int) -> None:
        if len(self._parts[stage]) <= 1:
            self._rounds[stage] = self._all_rounds[stage] = 0
            self._parts[stage] = [{pipeline} for pipeline in self.live - self._drained[stage]]

    def _check_form(self, form: Form, holders: set[int | None]) -> None:
        stage = form.stage
        members = set(form.members)
        assert form.round > self._round and form.members == tuple(sorted(members)) and form.reason, form
        self._round = form.round
        kinds = {self.open[stage].pop(member, "not asked, or answered before") for member in members}
        assert kinds == {"final" if form.final else "ready"}, (form, kinds)
        if form.final:
            self._drained[stage] -= members
            self._parts[stage] = []
            self._restart_if_connected(stage)
            return
        assert self.rules.policy != "partial" or len(members) <= self.rules.max_group, form
        parts = self._parts[stage]
        touched = [part for part in parts if part & members]
        self._parts[stage] = [part for part in parts if not part & members] + [set().union(*touched)]
        self._rounds[stage] += holders <= {None, stage} and form.reason != OVERTAKEN
        self._all_rounds[stage] += 1
        self._check_connected(stage)
        self._restart_if_connected(stage)

    def _check_connected(self, stage: int) -> None:
        if self.rules.policy == "partial" and len(self._parts[stage]) > 1:
            possible = ceil((self.pipelines - 1) / (self.rules.max_group - 1))
            assert self._rounds[stage] < max(self.limit, possible), f"replicas of stage {stage} do not meet"
            if self.rules.connect_within is None:  # the default bound also counts rounds in which another stage holds
                assert self._all_rounds[stage] < self.limit, f"replicas of stage {stage} do not meet"


class JobRun:
    """One run of a `VirtualJob`, and its observations.

    Attributes:
        done: how often each global batch was trained; a timed run counts that only if pipelines leave.
        discarded: how often each was trained by a pipeline that had been declared lost, and was only draining.
        means: (segment, section) -> each replica's weights after the final average.
        sync_points: segment -> the batches after which the workers have ended that segment.
        written: the batches after which a pipeline has written a checkpoint.
        after_rounds: (stage, round) -> the different states in which that exchange of gradients has left its members.
        after_segments: (section, segment) -> the different states at a sync point. Both start once a pipeline is lost.
        ending: the fault that has ended the job from outside, if any.
        timeouts: the workers that have failed after a timeout, with the pipelines that were live then.
        scheduler: the group scheduler, made by `schedulers` when the job starts.
        watched: wraps a worker's action handlers, for tracing.
    """

    serializer: Serializer = JSON_SERIALIZER
    coordinator_class: type[VirtualCoordinator] = VirtualCoordinator
    client_class: type[VirtualClient] = VirtualClient

    def __init__(
        self,
        job: VirtualJob,
        schedulers: Callable[..., GroupScheduler] = CheckedScheduler,
        watched: Watched = lambda place, handlers: handlers,
    ) -> None:
        self.job = job
        self.engine = Engine()
        self._schedulers = schedulers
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
        self._averages: defaultdict[int, Averages] = defaultdict(dict)  # section -> its averages
        self.links = self._make_links()
        self.nccl = VirtualNccl(self.engine, self._delay_s, [])
        self.coordinator = self._make_coordinator()
        self.servers = VirtualServers(self.links, servers, timeout_s=job.timeout_s)
        self.workers: dict[tuple[int, int], VirtualWorker] = {}
        self._restarting = 0  # pipelines that will restart
        self.timeouts: list[tuple[VirtualWorker, tuple[int, ...]]] = []
        self.done: Counter[int] = Counter()
        self.discarded: Counter[int] = Counter()
        self.sync_points: defaultdict[int, set[int]] = defaultdict(set)
        self.written: set[int] = set()
        self.after_rounds: defaultdict[tuple[int, int], set[str]] = defaultdict(set)
        self.after_segments: defaultdict[tuple[int, int], set[str]] = defaultdict(set)
        self.ending: Fault | None = None
        self._congestion_s = 0.0  # extra delay of every message between replicas
        self.means: defaultdict[tuple[int, int], list[Tensor]] = defaultdict(list)
        for pipeline in range(job.pipelines):
            self._start(pipeline, 0)
        for fault in job.faults:
            self.engine.at(fault.at, partial(self._inject, fault))

    def _make_coordinator(self) -> VirtualCoordinator:
        if any(fault.pipeline == COORDINATOR for fault in self.job.faults):
            return ReplaceableCoordinator(self.engine, self._delay_s, self._make_scheduler)
        return self.coordinator_class(self.engine, self._delay_s, self._make_scheduler, self.serializer)

    def _make_scheduler(self, *values: Any, **more: Any) -> GroupScheduler:
        self.scheduler = self._schedulers(*values, **more)
        return self.scheduler

    def _make_links(self) -> VirtualNetwork:
        return VirtualNetwork(self.engine, lambda source, to, nbytes: self._delay_s() + self._congestion_s)

    def _make_pipe(self, pipeline: int) -> Pipe:
        return Pipe(self.engine, self._delay_s)

    def _make_worker(self, pipeline: int, stage: int, pipe: Pipe, incarnation: int) -> VirtualWorker:
        return VirtualWorker(self, Place(pipeline, stage, self.job.pipeline_hosts[pipeline]), pipe, incarnation)

    def make_communicator(self, machine: Machine, place: Place, address: str) -> VirtualCommunicator:
        """Create a peer-to-peer communicator of a new worker; `place.stage` is the number of its section."""
        averages = self._averages[place.stage]
        p2p = CheckedCommunicator(self.links, machine, place.pipeline, address, averages, timeout_s=self.job.timeout_s)
        p2p.set_hosts(self.job.pipeline_hosts, team=self.job.team)
        return p2p

    def _delay_s(self) -> float:
        return self.job.delay_s * (draw(self.job.seed, self.engine.count) % 1000) / 1000

    def run(self, until: float = 1000.0) -> JobRun:
        """Run to the end, or until the virtual time `until`."""
        self.engine.run(until)
        return self

    def ended(self) -> None:
        """Handle a worker's end: stop the engine if none is left and no restart is due."""
        if not self.unfinished() and not self._restarting:
            self.engine.stop()

    def timed_out(self, worker: VirtualWorker, error: PeerOverdue) -> None:
        """End the pipeline of a worker that has waited or hung for too long; raise if no "stuck" fault explains it."""
        if not self.job.has_fault("stuck"):
            raise error
        self.timeouts.append((worker, self.coordinator.state_machine.live))
        self.engine.at(self.engine.now, partial(self._kill, worker.place.pipeline, inf), worker.machine)

    def left(self, worker: VirtualWorker, seconds: float) -> None:
        """End the pipeline of a worker that has left the job, and restart it after `seconds`."""
        self.engine.at(
            self.engine.now + self._delay_s(), partial(self._kill, worker.place.pipeline, seconds), worker.machine
        )

    # --- faults

    def _start(self, pipeline: int, incarnation: int) -> None:
        pipe = self._make_pipe(pipeline)
        for stage in range(self.job.depth(pipeline)):
            self.workers[pipeline, stage] = self._make_worker(pipeline, stage, pipe, incarnation)

    def _of(self, pipeline: int) -> list[VirtualWorker]:
        return [self.workers[pipeline, stage] for stage in range(self.job.depth(pipeline))]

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
        workers = self._of(fault.pipeline)
        if any(worker.ended for worker in workers) or not workers[0].machine.alive:
            return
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
        if self.ending is None:
            self._start(pipeline, incarnation)

    # --- observations

    def stopped(self, worker: VirtualWorker, segment: int) -> None:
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

    def unfinished(self) -> list[str]:
        """Describe each live worker that has not ended."""
        return [
            f"{worker.machine.name} is {worker.position}"
            for worker in self.workers.values()
            if worker.machine.alive and not worker.ended
        ]
