"""A worker process of an elastic job on the virtual clock."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from math import nan
from typing import Annotated, Any, NamedTuple, Protocol, cast

from torch import Tensor

from pipeline.coordination.rpc.client_api import ClientApi
from pipeline.coordination.rpc.errors import JobOver
from pipeline.coordination.rpc.messages import Hello, JobRules
from pipeline.core.actions import Action, Handlers, Op
from pipeline.core.agreement import Fold
from pipeline.core.deadlines import time_to_average_s
from pipeline.core.peers import server
from pipeline.errors import CoordinatorLost, Fenced, PeerOverdue, TooFewReplicas
from pipeline.hetero.emulator.device import EmulatedDevice
from pipeline.hetero.straggler import Straggler, slowed
from pipeline.loading.batch_assignment import BatchAssignment
from pipeline.loading.batch_dispatch import DispatchedSampler
from pipeline.loading.epochs import Segments
from pipeline.loading.sampler import TrainSampler
from pipeline.placement import Place
from pipeline.replicas.background import BackgroundRunner
from pipeline.replicas.builder import ReplicaBuilder, ReplicaOptions, Runtime, SectionParts, StageParts
from pipeline.replicas.carrier import mixes_on_device
from pipeline.replicas.collectives import Sums
from pipeline.replicas.elastic import ElasticReplicas, EmergencyOffer
from pipeline.replicas.elastic_group import ElasticGroup, Endpoint
from pipeline.replicas.mixers import Mixer, NullMixer
from pipeline.replicas.nccl.carrier import NcclCarrier
from pipeline.replicas.parameter_server.health_check import watch
from pipeline.replicas.parameter_server.recovery import ServerRecovery
from pipeline.replicas.protocol import Replicas
from pipeline.replicas.sections import SectionMixer
from pipeline.replicas.sync_driver import DEFERRED_ERRORS
from pipeline.report.event_log import EventLog
from pipeline.schedules.orders import Program, schedule_of
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import program
from pipeline.simulation.events.checked_averages import CheckedCommunicator
from pipeline.simulation.events.coordinator import VirtualClient, VirtualCoordinator
from pipeline.simulation.events.engine import Engine, Machine
from pipeline.simulation.events.fake_weights import FakeWeights
from pipeline.simulation.events.nccl import VirtualNccl, VirtualPair
from pipeline.simulation.events.ordered_transport import ObservedGroups, OrderedPipeEnd
from pipeline.simulation.events.p2p import VirtualCommunicator
from pipeline.simulation.events.parameter_server import VirtualServers
from pipeline.simulation.events.spec import Fault, VirtualJob
from pipeline.simulation.events.transport import Pipe, PipeEnd
from pipeline.stage.executor import Executor, look_ahead_for
from pipeline.stage.protocols import Hooks
from pipeline.sync.protocol import BaseSynchroniser, is_in_lockstep

WATCHDOG_TIMEOUTS = 2  # as in `pipeline.train.loop.watchdog`
ASK_EVERY_S = 0.02  # interval between the requests to end a segment early

Watched = Callable[[Place, Handlers], Handlers]


class Simulation(Protocol):
    """The parts of a running simulation (`job.JobRun`) that its workers use."""

    engine: Engine
    rules: JobRules
    plan: TrainSampler
    segments: Segments
    coordinator: VirtualCoordinator
    client_class: type[VirtualClient]
    servers: VirtualServers
    nccl: VirtualNccl
    done: Counter[int]
    discarded: Counter[int]
    written: set[int]
    after_rounds: defaultdict[tuple[int, int], set[str]]
    watched: Watched

    @property
    def job(self) -> VirtualJob: ...
    def make_communicator(self, machine: Machine, place: Place, address: str) -> VirtualCommunicator: ...
    def stopped(self, worker: VirtualWorker, segment: int) -> None: ...
    def ended(self) -> None: ...
    def left(self, worker: VirtualWorker, seconds: float) -> None: ...
    def timed_out(self, worker: VirtualWorker, error: PeerOverdue) -> None: ...


class _Leaving(NamedTuple):
    seconds_by_team: Annotated[dict[int, float], Fold.SUM]


class _Left(Exception):
    """Ends a worker whose pipeline has left the job; the pipeline restarts after `args[0]` seconds."""


class VirtualClock:
    """The clock of a machine's emulated device. It stops during a freeze, which a slow device does not prolong."""

    def __init__(self, engine: Engine, machine: Machine) -> None:
        self._engine = engine
        self._machine = machine

    def now(self) -> float:
        return self._engine.now - self._machine.frozen_s

    def wait(self, seconds: float) -> None:
        if seconds > 0:
            self._engine.sleep(seconds)

    def wait_until(self, moment: float) -> None:
        self.wait(moment - self.now())


class VirtualBackgroundRunner:
    """A `BackgroundRunner` that starts tasks on the worker's machine."""

    def __init__(self, engine: Engine, machine: Machine) -> None:
        self._engine = engine
        self._machine = machine

    def start(self, work: Callable[[], None]) -> Any:
        done = self._engine.future()

        def carry_out() -> None:
            try:
                work()
            except Exception as error:
                done.set_exception(error)
            else:
                done.set_result(None)

        self._engine.spawn(self._machine, carry_out)
        return done

    def close(self) -> None:
        return None


class VirtualEarlyGradients:
    """`EarlyGradients` whose gradients are all ready when the last backward begins."""

    def __init__(self, numbers: FakeWeights, background: BackgroundRunner, send: Callable[[Tensor, int], None]) -> None:
        self._numbers = numbers
        self._background = background
        self._send = send
        self._flat = numbers.joined({})
        self._under_way: Any = None

    def open(self) -> None:
        self._flat = self._numbers.joined({})
        self._under_way = self._background.start(lambda: self._send(self._flat, 0))

    def finish(self) -> Tensor:
        self.wait()
        return self._flat

    def wait(self) -> None:
        self._under_way.result()


class VirtualState:
    """The `ReplicaState` of a worker's sections, which are keyed by section number.

    Attributes:
        earlier_changes: by section, the changes on the servers that the synchroniser had counted when it was loaded.
    """

    def __init__(self, sections: Mapping[int, FakeWeights], syncs: Mapping[int, BaseSynchroniser]) -> None:
        self._sections = sections
        self._syncs = syncs
        self.earlier_changes: defaultdict[int, float] = defaultdict(float)
        self._numbers = next(iter(sections.values()))  # vectors are only read and written one section at a time

    def frozen(self) -> dict[str, Tensor]:
        return {}

    def statistics(self) -> frozenset[str]:
        return frozenset()

    def of_section(self, number: int) -> VirtualState:
        return VirtualState({number: self._sections[number]}, self._syncs)

    def read(self) -> Tensor:
        return self._numbers.read()

    def read_into(self, x: Tensor) -> None:
        self._numbers.read_into(x)

    def distance(self, x: Tensor) -> float:
        return float(self._numbers.x.dist(x))

    def write(self, x: Tensor) -> None:
        self._numbers.write(x)

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        tensors = {}
        values = {}
        for number, weights in self._sections.items():
            tensors[f"{number}.x"] = weights.read()
            tensors |= {f"sync.{number}.{key}": tensor.clone() for key, tensor in self._syncs[number].state().items()}
            if weights.squares:
                values[f"{number}.squares"] = weights.squares
        return tensors, values

    def load_state_dict(self, tensors: dict[str, Tensor], values: dict[str, Any]) -> dict[str, Tensor]:
        for number, numbers in self._sections.items():
            numbers.write(tensors[f"{number}.x"])
            numbers.squares = values.get(f"{number}.squares", 0.0)
            prefix = f"sync.{number}."
            state = {name.removeprefix(prefix): tensor for name, tensor in tensors.items() if name.startswith(prefix)}
            self.earlier_changes[number] += self._syncs[number].notes().get("changes", 0)
            self._syncs[number].load_state(state)
        return {f"{number}.x": numbers.x for number, numbers in self._sections.items()}

    def load_replica_checkpoint(self) -> bool:
        return False

    def weights_replaced(self, microbatch: int) -> None:
        return None


class VirtualWorker:
    """One simulated worker, with the real client session, replicas, mixer and executor.

    Attributes:
        sections, syncs: the weights and the synchroniser of each of its sections, by number.
        numbers: the weights of the first section, which also stand in for the stage.
    """

    executor_class = Executor
    replicas: Replicas
    segments: Segments  # this worker's own copy, since each worker learns of early ends for itself
    mixer: Mixer | SectionMixer | NullMixer

    def __init__(self, run: Simulation, place: Place, pipe: Pipe, incarnation: int) -> None:
        self.run = run
        self.job = run.job
        self.place = place
        self.incarnation = incarnation
        self.machine = Machine(f"p{place.pipeline}.s{place.stage}.i{incarnation}")
        local_sections = [section.number for section in run.job.sections.held_by(place.pipeline, place.stage)]
        self.sections = {section: self._make_numbers(section) for section in local_sections or [place.stage]}
        self.numbers, *self._others = self.sections.values()
        self.syncs: dict[int, BaseSynchroniser] = {}
        self.replica_state = VirtualState(self.sections, self.syncs)
        self.pipe = pipe
        self.transport = (OrderedPipeEnd if run.job.ordered else PipeEnd)(pipe, place.stage)
        self.ended = ""  # how the worker ended; empty while it runs
        self.position = "saying hello"
        self.faults: list[Fault] = []  # faults that strike at the worker's next update
        self._interrupt: Fault | None = None  # pending request to end the segment early, until the next vote
        self._elastic: ElasticReplicas | None = None
        self.ends: dict[int, int | None] = {}  # segment -> the first batch after it
        self.counted = 0  # the batches that its updates have covered
        self.has_trained = False  # whether it has updated as a live member since it last joined
        self.has_seen_loss = False  # whether a pipeline had been lost when this worker last drained
        self.emergency_offer: EmergencyOffer | None = None
        self._connect()
        run.engine.spawn(self.machine, self.live)

    def _make_numbers(self, section: int) -> FakeWeights:
        return self.job.numbers(self.job.seed, section, self.place.pipeline)

    def _connect(self) -> None:
        """Create the coordinator client and the peer-to-peer communicator."""
        run = self.run
        job = self.job
        place = self.place
        *others, p2p = (
            run.make_communicator(self.machine, place._replace(stage=section), name)
            for section in self.sections
            for name in [f"{self.machine.name}.{section}" if job.sections else self.machine.name]
        )
        for communicator, weights in zip((*others, p2p), self.sections.values(), strict=True):
            if isinstance(communicator, CheckedCommunicator):
                communicator.watch(weights)
        self.elastic_group = ElasticGroup(
            p2p,  # type: ignore[arg-type]
            stage=place.stage,
            pipeline=place.pipeline,
            stages=job.depth(place.pipeline),
            event_log=EventLog(None),
        )
        hello = Hello(place.stage, place.pipeline, self.incarnation, p2p.address, job.timeout_s, run.rules)
        self.client = run.client_class(
            run.coordinator,
            self.machine,
            hello,
            on_lost=self.elastic_group.on_lost,
            on_joined=self.elastic_group.on_joined,
            on_server=self.elastic_group.on_server,
        )
        self.elastic_group.client = self.client
        self.elastic_group.servers = dict(run.servers.addresses)
        self.elastic_group.copies = job.server_replicas
        if job.sections:
            self.elastic_group.hold(job.sections, cast(Any, partial(others.pop, 0)))
        for section, endpoint in zip(self.sections, self.elastic_group.endpoints, strict=True):
            endpoint.shares = job.server_shares(section)
        self.elastic_group.min_slice_bytes = job.min_slice_bytes
        p2p.on_broken = self.client.suspect
        self.client.on_failure = self.elastic_group.break_rounds
        if job.has_fault("stuck"):
            self.client.report_rounds(self.elastic_group.current_round)

    # --- set-up and main task

    def live(self) -> None:
        try:
            welcome = self.client.hello()
            self.elastic_group.update_peers()
            if self.job.server_replicas > 1:
                self._watch_servers()
            self._build(late=welcome.late)
            self.train()
            self.ended = "finished"
        except JobOver:
            self.ended = "the job was over"
        except (CoordinatorLost, TooFewReplicas) as error:
            self.ended = f"{type(error).__name__}: {error}"
            if self._elastic is not None:
                self.emergency_offer = self._elastic.emergency_offer()
        except _Left as left:
            self.run.left(self, left.args[0])
            return
        except PeerOverdue as error:
            self.run.timed_out(self, error)
            return
        self.position = self.ended
        self.client.bye()
        self.run.ended()

    def _watch_servers(self) -> None:
        engine = self.run.engine
        limit_s = self.run.rules.heartbeat_timeout_s
        returns = ServerRecovery(self.elastic_group, lambda number: self.run.servers.addresses[server(number)])
        self.elastic_group.restore_servers = returns.fill

        def pause(seconds: float) -> bool:
            engine.sleep(seconds)
            return bool(self.ended)

        for number in range(len(self.run.servers.stores)):
            watching = partial(watch, self.elastic_group.p2p, returns, number, limit_s=limit_s, pause=pause)
            engine.spawn(self.machine, watching)

    def _build(self, *, late: bool) -> None:
        self.syncs |= {section: self._make_sync(section) for section in self.sections}
        job = self.job
        sync = next(iter(self.syncs.values()))
        self.sync = sync
        self.segments = replace(self.run.segments)
        on_device = "parameters" in sync.acts_on and mixes_on_device(job.replica_transport, sync)
        if on_device and isinstance(self.transport, OrderedPipeEnd):
            self.elastic_group.client = cast(ClientApi, ObservedGroups(self.client, self.transport))
        plan = replace(self.run.plan, microbatches=job.microbatches)  # a timed pipeline may have its own number
        replicas = self._make_builder().build(self.segments, plan, late=late, on_rejoin=self._rejoined)
        self.replicas = self._elastic = replicas
        self.mixer = replicas.mixer
        spec = job.shape(
            self.place.pipeline,
            replicas=job.pipelines if "gradients" in sync.acts_on else 1,
            mixing=sync.every if "parameters" in sync.acts_on else 0,
            first_come=sync.partners == "partial" or mixes_on_device(job.replica_transport, sync),
            paced=sync.bounds_staleness,
        )
        self._make_executor(spec)

    def _rejoined(self) -> None:
        self.has_trained = False
        self.replica_state.earlier_changes.clear()

    def _make_sync(self, section: int) -> BaseSynchroniser:
        return self.job.sync()

    def _make_builder(self) -> ReplicaBuilder:
        job = self.job
        engine = self.run.engine
        numbers = cast(Any, self.numbers)
        parts = zip(
            self.syncs.values(), cast(Iterable[Any], self.sections.values()), self.elastic_group.endpoints, strict=True
        )
        return ReplicaBuilder(
            sections=[
                SectionParts(
                    sync=sync,
                    weights=weights.trained,
                    vector=weights,
                    endpoint=end,
                    rounding=job.rounding(weights.weights),
                )
                for sync, weights, end in parts
            ],
            stage=StageParts(
                guard=nullcontext(),
                early_gradients=cast(Any, partial(VirtualEarlyGradients, numbers)),
            ),
            group=self.elastic_group,
            transport=self.transport,
            runtime=Runtime(
                now=engine.time,
                pause=engine.sleep,
                background=lambda what: VirtualBackgroundRunner(engine, self.machine),
                section_thread=lambda what: VirtualBackgroundRunner(engine, self.machine),
                nccl_carrier=self._make_nccl_carrier,
            ),
            options=ReplicaOptions(
                timeout_s=job.timeout_s,
                team=job.team,
                accumulate=job.accumulate,
                replica_transport=job.replica_transport,
                interruptible=job.interruptible,
                asks_early=self.run.rules.wait != "reference",
                checks_finite=job.has_fault("diverged"),
                norm=job.norm,
                stays_ahead=schedule_of(job.schedule).stays_ahead(job.shape(self.place.pipeline)),
                min_overlapped_bytes=self._min_overlapped_bytes(),
            ),
        )

    def _min_overlapped_bytes(self) -> float:
        """Return the least size for overlap: the size of a slice, or 0 if passes can run during a round."""
        job = self.job
        if schedule_of(job.schedule).delayed:
            return 0
        return job.min_slice_bytes

    def _make_nccl_carrier(self, endpoint: Endpoint) -> NcclCarrier:
        """Return the real carrier over virtual communicators, which fail only when a peer is lost."""

        def report(reason: str) -> None:
            raise RuntimeError(f"{self.machine.name} fell back to TCP: {reason}")

        make_pair = partial(VirtualPair, self.run.nccl, self.machine)
        return NcclCarrier(endpoint.p2p, self.numbers.x.device, make_pair, report=report)

    def _make_executor(self, spec: PipelineSpec) -> None:
        self.spec = spec
        self.executor = self.executor_class(
            self.numbers,  # type: ignore[arg-type]
            self.transport,
            position=self.place.stage,
            spec=spec,
            hooks=Hooks(inputs=self._inputs_of, targets=lambda microbatch: ((), None), updated=self._updated),
            reducer=self.replicas.reducer,
            mixer=self.mixer,
            wrap=self._timed,
            look_ahead=look_ahead_for(spec.workers),
        )

    def _timed(self, handlers: Handlers) -> Handlers:
        clock = VirtualClock(self.run.engine, self.machine)
        durations = {Op.FORWARD: self.job.forward_s, Op.BACKWARD: self.job.backward_s}
        device = EmulatedDevice(durations, clock)
        straggler = Straggler(self.job.hetero, self.place, seed=self.job.seed, clock=device)
        handlers = {**handlers, Op.UPDATE: partial(self._update_with_faults, handlers[Op.UPDATE])}
        if isinstance(self.transport, OrderedPipeEnd):
            handlers[Op.MIX] = partial(self.transport.end_round, handlers[Op.MIX])
        return self.run.watched(self.place, slowed(device.wrap(handlers), straggler))

    def _update_with_faults(self, update: Callable[[Action], object], action: Action) -> None:
        update(action)
        for numbers in self._others:
            numbers.update(0.0)
        while self.faults:
            fault = self.faults.pop()
            if fault.kind == "diverged":
                numbers = [*self.sections.values()][self.job.seed % len(self.sections)]
                numbers.x = numbers.x * nan
                continue
            limit_s = WATCHDOG_TIMEOUTS * self.job.timeout_s
            self.run.engine.sleep(min(fault.seconds, limit_s))
            if fault.seconds > limit_s:
                raise PeerOverdue("the watchdog killed the stalled worker")

    # --- training

    def train(self) -> None:
        """Make the calls of `FitLoop.run` on the real `Replicas`; a test keeps the two loops equal."""
        replicas = self.replicas
        with replicas.rejoin_if_fenced():
            replicas.initial_sync(self.replica_state)
        while self.segments.has(replicas.segment):
            with replicas.rejoin_if_fenced():
                self.train_segment(replicas.begin_segment())
                replicas.final_sync()
                if replicas.owes_batches:
                    continue
                self.on_sync_point(replicas.segment)
                replicas.next_segment()

    def train_segment(self, work: BatchAssignment) -> None:
        self.position = f"in segment {self.replicas.segment}"
        self.work = work
        self.counted = work.first
        self.executor.run(self._program(self.spec.for_segment(work.first, mixed=self.mixer.step), work))
        self.position = f"at the end of segment {self.replicas.segment}"
        self.has_seen_loss = self._elastic is not None and any(self.client.generations.values())

    def _program(self, spec: PipelineSpec, feed: Iterable[int]) -> Program:
        return program(schedule_of(self.job.schedule), spec, self.place.stage, feed)

    def _inputs_of(self, microbatch: int) -> tuple[()]:
        if self.job.prefetch:
            cast(DispatchedSampler, self.work.samples).upcoming(microbatch, self.job.prefetch)
        return ()

    def _updated(self, microbatch: int) -> None:
        self.replicas.after_update(self.work, microbatch)
        made = microbatch // self.job.microbatches + 1
        self._record_batches(made)
        self.counted = made
        if self._elastic is None or self.client.fenced or self.client.failure is not None:
            return
        self.has_trained = True
        is_after_loss = any(self.client.generations.values())
        if is_after_loss and not self.job.sections and is_in_lockstep(self.sync) and not self.has_diverged:
            outcome = f"{self.common_state(self.place.stage)} at the rate of update {self.work.update(microbatch)}"
            self.run.after_rounds[self.place.stage, self.client.last_round].add(outcome)

    def _record_batches(self, made: int) -> None:
        """Tell the run which batches the last update contained; `made` is the first batch after them."""
        if self.place.stage != 0:
            return
        batch_indices = [self.work.batch_index(batch) for batch in range(self.counted, made)]
        self.run.done.update(batch_indices)
        if self._elastic is not None and self.client.fenced:
            self.run.discarded.update(batch_indices)

    @property
    def has_diverged(self) -> bool:
        return any(numbers.x.isnan().any() for numbers in self.sections.values())

    def common_state(self, section: int) -> str:
        """Describe what replicas have in common if all apply the same update."""
        numbers = self.sections[section]
        sync = self.syncs[section]
        shared = {key: x.tolist() for key, x in sorted(sync.state().items()) if key not in sync.per_replica_keys}
        return f"{numbers.x.tolist()} {numbers.squares} {shared}"

    def on_sync_point(self, segment: int) -> None:
        assert self._elastic is not None
        self.ends[segment] = self._elastic.k
        self.run.stopped(self, segment)
        if self.place.stage == self.spec.last_worker:
            # These errors can wait: the next batch request ends the work of all stages alike.
            with suppress(Fenced, CoordinatorLost, TooFewReplicas):
                self.elastic_group.agree(Sums({"loss": 1.0}), scope="stage")
        live, _ = self.replicas.size_and_index()
        if self.job.interruptible:
            self._vote_and_checkpoint(self._elastic, live)

    # --- checkpoints, as in `pipeline.train.loop.interrupts`

    def interrupt(self, fault: Fault) -> None:
        """Keep asking for an early end of the segment, until the next vote."""

        def ask() -> None:
            while self._interrupt is not None and not self.ended:
                if self._elastic is not None:
                    self._elastic.request_sync_point()
                self.run.engine.sleep(ASK_EVERY_S)

        if self.job.interruptible and self._interrupt is None:
            self._interrupt = fault
            self.run.engine.spawn(self.machine, ask)

    def terminate(self, grace_s: float) -> None:
        """Act as on a signal to the whole job."""
        engine = self.run.engine
        deadline = engine.now + time_to_average_s(grace_s, save_s=0.0)

        def ask() -> None:
            while not self.ended:
                if self._elastic is not None:
                    self._elastic.reach_sync_point_within(deadline - engine.now, whole_job=True)
                engine.sleep(grace_s / 20)

        self.interrupt(Fault(engine.now, "checkpoint", self.place.pipeline, self.place.stage, 0.0))
        engine.spawn(self.machine, ask)

    def _vote_and_checkpoint(self, replicas: ElasticReplicas, live: int) -> None:
        """Vote and write the checkpoint. Signalled teams then leave, unless no other team would remain."""
        fault = self._interrupt
        self._interrupt = None
        team = self.place.pipeline // self.job.team
        vote = _Leaving({})
        if fault and fault.kind == "signalled":
            vote = _Leaving({team: fault.seconds})
        leaving = {}
        with suppress(*DEFERRED_ERRORS):  # all stages meet these errors again in the next segment
            leaving = self.elastic_group.agree(vote).seconds_by_team
        batches = self.segments.end(replicas.segment)

        def write() -> None:
            replicas.check_may_write()
            self.run.written.add(batches)

        if self.segments.checkpoints(replicas.segment):
            replicas.run_on_writer(write, last=bool(leaving) or batches == self.segments.step_schedule.total_batches)
        if team in leaving and len(leaving) * self.job.team < live:
            replicas.leave()
            raise _Left(leaving[team])
