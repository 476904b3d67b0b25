"""A worker process of an elastic job on the virtual clock."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from math import nan
from typing import Any, Protocol

from torch import Tensor

from pipeline.coordination.rpc.errors import JobOver
from pipeline.coordination.rpc.messages import Hello, JobRules
from pipeline.core.actions import Action, Handlers, Op
from pipeline.core.peers import server
from pipeline.data.batch_assignment import BatchAssignment
from pipeline.data.batch_dispatch import BatchDispatcher
from pipeline.data.epochs import Segments
from pipeline.data.sampler import TrainSampler
from pipeline.errors import CoordinatorLost, Fenced, PeerOverdue, TooFewReplicas
from pipeline.hetero.emulator.device import EmulatedDevice
from pipeline.hetero.straggler import Straggler, slowed
from pipeline.placement import Place
from pipeline.replicas.background import BackgroundRunner, InlineRunner
from pipeline.replicas.carrier import mixes_on_device
from pipeline.replicas.consensus_distance import ConsensusProbe
from pipeline.replicas.elastic import ElasticReplicas
from pipeline.replicas.elastic_group import ElasticGroup
from pipeline.replicas.health import NO_CHECKS, ReplicaHealth
from pipeline.replicas.mixers import Mixer, NullMixer
from pipeline.replicas.nccl.carrier import NcclCarrier
from pipeline.replicas.parameter_server import sharding
from pipeline.replicas.parameter_server.health_check import watch
from pipeline.replicas.parameter_server.recovery import ServerRecovery
from pipeline.replicas.protocol import Replicas
from pipeline.replicas.reducer import SynchroniserReducer
from pipeline.report.event_log import EventLog
from pipeline.schedules.orders import Program, schedule_of
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import program
from pipeline.simulation.events.coordinator import VirtualClient, VirtualCoordinator
from pipeline.simulation.events.engine import Engine, Machine
from pipeline.simulation.events.fake_weights import FakeWeights
from pipeline.simulation.events.nccl import VirtualNccl, VirtualPair
from pipeline.simulation.events.ordered_transport import CheckedMixer, OrderedPipeEnd
from pipeline.simulation.events.p2p import VirtualCommunicator
from pipeline.simulation.events.parameter_server import VirtualServers
from pipeline.simulation.events.spec import Fault, VirtualJob
from pipeline.simulation.events.transport import Pipe, PipeEnd
from pipeline.stage.executor import Executor, Hooks, NoReducer, look_ahead_for
from pipeline.sync.protocol import BaseSynchroniser, begin_anew, pushes_early

WATCHDOG_TIMEOUTS = 2  # as in `pipeline.train.watchdog`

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
    watched: Watched

    @property
    def job(self) -> VirtualJob: ...
    def make_communicator(self, machine: Machine, place: Place) -> VirtualCommunicator: ...
    def stopped(self, worker: VirtualWorker, segment: int) -> None: ...
    def ended(self) -> None: ...
    def timed_out(self, worker: VirtualWorker, error: PeerOverdue) -> None: ...


class VirtualClock:
    """The engine's clock, for emulated devices and stragglers."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def now(self) -> float:
        return self._engine.now

    def wait(self, seconds: float) -> None:
        if seconds > 0:
            self._engine.sleep(seconds)

    def wait_until(self, moment: float) -> None:
        self.wait(moment - self._engine.now)


class VirtualBackgroundRunner:
    """A `BackgroundRunner` that starts tasks on the worker's machine."""

    def __init__(self, engine: Engine, machine: Machine) -> None:
        self._engine, self._machine = engine, machine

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
        self._numbers, self._background, self._send = numbers, background, send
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


class VirtualWorker:
    """One simulated worker, with the real client session, replicas, mixer and executor."""

    executor_class = Executor
    replicas: Replicas
    mixer: Mixer | NullMixer

    def __init__(self, run: Simulation, place: Place, pipe: Pipe, incarnation: int) -> None:
        self.run, self.job, self.place, self.incarnation = run, run.job, place, incarnation
        self.machine = Machine(f"p{place.pipeline}.s{place.stage}.i{incarnation}")
        self.numbers = self._make_numbers()
        self.pipe, self.transport = pipe, (OrderedPipeEnd if run.job.ordered else PipeEnd)(pipe, place.stage)
        self.ended = ""  # how it ended; empty while it runs
        self.position = "saying hello"
        self.faults: list[Fault] = []  # that strike at its next update
        self.health = NO_CHECKS
        self.ends: dict[int, int | None] = {}  # segment -> the first batch after it
        self._connect()
        run.engine.spawn(self.machine, self.live)

    def _make_numbers(self) -> FakeWeights:
        return self.job.numbers(self.job.seed, self.place.stage, self.place.pipeline)

    def _connect(self) -> None:
        """Create the coordinator client and the peer-to-peer communicator."""
        run, job, place = self.run, self.job, self.place
        p2p = run.make_communicator(self.machine, place)
        self.elastic_group = ElasticGroup(
            p2p,  # type: ignore[arg-type]
            stage=place.stage,
            pipeline=place.pipeline,
            stages=job.stages,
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
        self.elastic_group.servers, self.elastic_group.copies = dict(run.servers.addresses), job.server_replicas
        self.elastic_group.shares = sharding.even(len(run.servers.stores) or 1)
        p2p.on_broken = self.client.suspect
        if job.has_fault("stuck"):
            self.client.report_rounds(p2p.current_round)

    # --- set-up and main task

    def live(self) -> None:
        try:
            welcome = self.client.hello()
            self.elastic_group.update_peers()
            if self.job.server_replicas > 1:
                self._watch_servers()
            self._build(late=welcome.late)
            self.train(segments=len(self.run.segments.sync_points))
            self.ended = "finished"
        except JobOver:
            self.ended = "the job was over"
        except (CoordinatorLost, TooFewReplicas) as error:
            self.ended = f"{type(error).__name__}: {error}"
        except PeerOverdue as error:
            self.run.timed_out(self, error)
            return
        self.position = self.ended
        self.client.bye()
        self.run.ended()

    def _watch_servers(self) -> None:
        engine, limit_s = self.run.engine, self.run.rules.heartbeat_timeout_s
        returns = ServerRecovery(self.elastic_group, lambda number: self.run.servers.addresses[server(number)])
        self.elastic_group.restore_servers = returns.fill

        def pause(seconds: float) -> bool:
            engine.sleep(seconds)
            return bool(self.ended)

        for number in range(len(self.run.servers.stores)):
            watching = partial(watch, self.elastic_group.p2p, returns, number, limit_s=limit_s, pause=pause)
            engine.spawn(self.machine, watching)

    def _build(self, *, late: bool) -> None:
        job, run, engine = self.job, self.run, self.run.engine
        self.sync = sync = self._make_sync()
        comm_context = self.elastic_group.comm_context
        if job.has_fault("diverged"):
            self.health = ReplicaHealth(self.client, weights=self.numbers.count, name=self.machine.name)
        self.mixer = self._make_mixer() if "parameters" in sync.acts_on else NullMixer()
        self.dispatcher = BatchDispatcher(
            self.client,
            self.transport,
            stage=self.place.stage,
            stages=job.stages,
            accumulate=job.accumulate,
        )
        self.replicas = ElasticReplicas(
            self.elastic_group,
            late=late,
            segments=run.segments,
            plan=run.plan,
            dispatcher=self.dispatcher,
            sync=sync,
            reducer=self._make_reducer() if "gradients" in sync.acts_on else NoReducer(),
            mixer=self.mixer,
            probe=ConsensusProbe(
                self.client.gather, self.numbers.read, every=0, stages=job.stages, report=lambda *_: None
            ),
            begin=lambda: begin_anew(
                sync, self.numbers.read()[: self.numbers.count], self.numbers.parts, comm_context.replica_context
            ),
            on_rejoin=lambda: None,
            timeout_s=job.timeout_s,
            follows_team_leader=self.place.pipeline % job.team > 0,
            health=self.health,
            now=engine.time,
            pause=engine.sleep,
        )
        spec = job.shape(
            replicas=job.pipelines if "gradients" in sync.acts_on else 1,
            mixing=sync.every if "parameters" in sync.acts_on else 0,
            first_come=sync.partners == "partial" or mixes_on_device(job.replica_transport, sync),
            paced=sync.bounds_staleness,
        )
        self._make_executor(spec)

    def _make_sync(self) -> BaseSynchroniser:
        return self.job.sync()

    def _make_mixer(self) -> Mixer:
        if mixes_on_device(self.job.replica_transport, self.sync):
            return self._make_nccl_mixer()
        blocking, engine = self.sync.timing == "blocking", self.run.engine
        return Mixer(
            self.numbers,
            self.sync,
            self.elastic_group.comm_context,
            guard=nullcontext(),
            background=InlineRunner() if blocking else VirtualBackgroundRunner(engine, self.machine),
            early=self._make_early() if pushes_early(self.sync, norm=self.job.norm) else None,
            now=engine.time,
            health=self.health,
        )

    def _make_nccl_mixer(self) -> Mixer:
        """Return a mixer with the real carrier over virtual communicators, which fail only when a peer is lost."""

        def report(reason: str) -> None:
            raise RuntimeError(f"{self.machine.name} fell back to TCP: {reason}")

        make_pair = partial(VirtualPair, self.run.nccl, self.machine)
        carrier = NcclCarrier(self.elastic_group.p2p, self.numbers.x.device, make_pair, report=report)
        make: Callable[..., Mixer] = Mixer
        if isinstance(self.transport, OrderedPipeEnd):
            make = partial(CheckedMixer, transport=self.transport)
        return make(
            self.numbers,
            self.sync,
            replace(self.elastic_group.comm_context, carrier=carrier),
            guard=nullcontext(),
            background=InlineRunner(),
            now=self.run.engine.time,
            settle=self.transport.settle,
            health=self.health,
        )

    def _make_early(self) -> Any:
        if not self.sync.overlaps_push:
            return None
        return partial(VirtualEarlyGradients, self.numbers, VirtualBackgroundRunner(self.run.engine, self.machine))

    def _make_reducer(self) -> SynchroniserReducer:
        numbers: Any = self.numbers
        return SynchroniserReducer(
            numbers.weights,
            numbers,
            self.sync,
            self.elastic_group.comm_context,
            self.mixer,
            self._make_early(),
            now=self.run.engine.time,
        )

    def _make_executor(self, spec: PipelineSpec) -> None:
        self.spec = spec
        self.executor = self.executor_class(
            self.numbers,  # type: ignore[arg-type]
            self.transport,
            position=self.place.stage,
            spec=spec,
            hooks=Hooks(inputs=lambda microbatch: (), targets=lambda microbatch: ((), None), updated=self._updated),
            reducer=self.replicas.reducer,
            mixer=self.mixer,
            wrap=self._timed,
            look_ahead=look_ahead_for(self.job.stages),
        )

    def _timed(self, handlers: Handlers) -> Handlers:
        clock = VirtualClock(self.run.engine)
        durations = {Op.FORWARD: self.job.forward_s, Op.BACKWARD: self.job.backward_s}
        device = EmulatedDevice(durations, clock)
        straggler = Straggler(self.job.hetero, self.place, seed=self.job.seed, clock=device)
        handlers = {**handlers, Op.UPDATE: partial(self._update_with_faults, handlers[Op.UPDATE])}
        return self.run.watched(self.place, slowed(device.wrap(handlers), straggler))

    def _update_with_faults(self, update: Callable[[Action], object], action: Action) -> None:
        update(action)
        while self.faults:
            fault = self.faults.pop()
            if fault.kind == "diverged":
                self.numbers.x = self.numbers.x * nan
                continue
            limit_s = WATCHDOG_TIMEOUTS * self.job.timeout_s
            self.run.engine.sleep(min(fault.seconds, limit_s))
            if fault.seconds > limit_s:
                raise PeerOverdue("its watchdog has ended it")

    # --- training

    def train(self, *, segments: int) -> None:
        """Make the calls of `Trainer.run` on the real `Replicas`; a test keeps the two loops equal."""
        replicas = self.replicas
        with replicas.rejoin_if_fenced():
            replicas.initial_sync(self)
        while replicas.segment < segments:
            with replicas.rejoin_if_fenced():
                self.train_segment(replicas.begin_segment())
                replicas.final_sync()
                self.on_sync_point(replicas.segment)
                replicas.next_segment()

    def train_segment(self, work: BatchAssignment) -> None:
        self.position = f"in segment {self.replicas.segment}"
        self.work, self.counted = work, work.first
        self.executor.run(self._program(self.spec.for_segment(work.first, mixed=self.mixer.step), work))
        self.position = f"at the end of segment {self.replicas.segment}"

    def _program(self, spec: PipelineSpec, feed: Iterable[int]) -> Program:
        return program(schedule_of(self.job.schedule), spec, self.place.stage, feed)

    def _updated(self, microbatch: int) -> None:
        self.replicas.after_update(self.work, microbatch)
        k = microbatch // self.job.microbatches
        if self.place.stage == 0:
            self.run.done.update(self.work.batch_index(batch) for batch in range(self.counted, k + 1))
        self.counted = k + 1

    def on_sync_point(self, segment: int) -> None:
        self.ends[segment] = self.dispatcher.end
        self.run.stopped(self, segment)
        if self.place.stage == self.job.stages - 1:
            # the next batch request ends the work of all stages alike
            with suppress(Fenced, CoordinatorLost, TooFewReplicas):
                self.elastic_group.gather("sums", {"loss": 1.0}, scope="last", fold="sum")
        self.replicas.size_and_index()

    # --- state for rejoining replicas

    def read(self) -> Tensor:
        return self.numbers.read()

    def write(self, x: Tensor) -> None:
        self.numbers.write(x)

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        return {"x": self.numbers.read(), **self.sync.state()}, {}

    def load_state_dict(self, tensors: dict[str, Tensor], values: dict[str, Any]) -> dict[str, Tensor]:
        self.numbers.write(tensors["x"])
        self.sync.load_state({name: tensor for name, tensor in tensors.items() if name != "x"})
        return {"x": self.numbers.x}

    def load_replica_checkpoint(self) -> bool:
        return False

    def weights_replaced(self, microbatch: int) -> None:
        return None
