"""A worker process of an elastic job on the virtual clock."""

from abc import ABC, abstractmethod
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import Any, Protocol, cast

from torch import Tensor

from pipeline.coordination.rpc.errors import JobOver
from pipeline.coordination.rpc.messages import Hello, JobRules
from pipeline.core.observers import Observer
from pipeline.core.peers import server
from pipeline.errors import CoordinatorLost, TooFewReplicas
from pipeline.loading.batch_assignment import BatchAssignment
from pipeline.loading.epochs import Segments
from pipeline.loading.sampler import TrainSampler
from pipeline.placement import Place
from pipeline.replicas.background import BackgroundRunner
from pipeline.replicas.builder import ReplicaBuilder, ReplicaOptions, Runtime, SectionParts, StageParts
from pipeline.replicas.carrier import Carrier, mixes_on_device
from pipeline.replicas.elastic import ElasticReplicas, EmergencyOffer
from pipeline.replicas.elastic_group import ElasticGroup, Endpoint
from pipeline.replicas.mixers import Mixer, NullMixer
from pipeline.replicas.parameter_server.health_check import watch
from pipeline.replicas.parameter_server.recovery import ServerRecovery
from pipeline.replicas.protocol import Replicas
from pipeline.replicas.sections import SectionMixer
from pipeline.report.event_log import EventLog
from pipeline.schedules.orders import Program, schedule_of
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import program
from pipeline.simulation.events.coordinator import VirtualClient, VirtualCoordinator
from pipeline.simulation.events.engine import Engine, Machine
from pipeline.simulation.events.fake_weights import FakeWeights
from pipeline.simulation.events.p2p import VirtualCommunicator
from pipeline.simulation.events.parameter_server import VirtualServers
from pipeline.simulation.events.spec import VirtualJob
from pipeline.simulation.events.transport import Pipe, PipeEnd
from pipeline.stage.executor import Executor, look_ahead_for
from pipeline.stage.protocols import StageFeed
from pipeline.sync.protocol import BaseSynchroniser

Watched = Callable[[Place], Sequence[Observer]]  # returns further observers of a worker, for tracing


class Simulation(Protocol):
    """The parts of a running simulation (`job.JobRun`) that its workers use."""

    engine: Engine
    rules: JobRules
    plan: TrainSampler
    segments: Segments
    coordinator: VirtualCoordinator
    client_class: type[VirtualClient]
    servers: VirtualServers
    done: Counter[int]
    discarded: Counter[int]
    watched: Watched

    @property
    def job(self) -> VirtualJob: ...
    def make_communicator(self, machine: Machine, place: Place, address: str) -> VirtualCommunicator: ...
    def ended(self) -> None: ...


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


class VirtualWorker(ABC):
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
        self.numbers = next(iter(self.sections.values()))
        self.syncs: dict[int, BaseSynchroniser] = {}
        self.replica_state = VirtualState(self.sections, self.syncs)
        self.pipe = pipe
        self.transport = PipeEnd(pipe, place.stage)
        self.ended = ""  # how the worker ended; empty while it runs
        self.position = "saying hello"
        self._elastic: ElasticReplicas | None = None
        self.counted = 0  # the batches that its updates have covered
        self.emergency_offer: EmergencyOffer | None = None
        self._connect()
        run.engine.spawn(self.machine, self.live)

    @abstractmethod
    def _make_numbers(self, section: int) -> FakeWeights:
        """Create a section's weights."""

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
                interruptible=False,
                checks_finite=False,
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

    def _make_nccl_carrier(self, endpoint: Endpoint) -> Carrier:
        raise NotImplementedError("this simulation has no model of NCCL between replicas")

    def _make_executor(self, spec: PipelineSpec) -> None:
        self.spec = spec
        self.executor = self.executor_class(
            self.numbers,  # type: ignore[arg-type]
            self.transport,
            position=self.place.stage,
            spec=spec,
            reducer=self.replicas.reducer,
            mixer=self.mixer,
            observers=[*self.run.watched(self.place), *self._observers()],
            after_update=self._updated,
            look_ahead=look_ahead_for(spec.workers),
        )

    @property
    def stalls(self) -> Sequence[tuple[float, float]]:
        """The start and end of the last delays that --hetero has injected."""
        return ()

    @abstractmethod
    def _observers(self) -> list[Observer]:
        """Return the observers that delay this worker's actions."""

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
        self.executor.run(self._program(self.spec.for_segment(work.first, mixed=self.mixer.step), work), self._feed())
        self.position = f"at the end of segment {self.replicas.segment}"

    def _program(self, spec: PipelineSpec, feed: Iterable[int]) -> Program:
        return program(schedule_of(self.job.schedule), spec, self.place.stage, feed)

    def _feed(self) -> StageFeed:
        return StageFeed()

    @abstractmethod
    def _updated(self, microbatch: int) -> None:
        """Count the update that ended with this micro-batch."""

    def _record_batches(self, made: int) -> None:
        """Tell the run which batches the last update contained; `made` is the first batch after them."""
        if self.place.stage != 0:
            return
        batch_indices = [self.work.batch_index(batch) for batch in range(self.counted, made)]
        self.run.done.update(batch_indices)
        if self._elastic is not None and self.client.fenced:
            self.run.discarded.update(batch_indices)

    @abstractmethod
    def on_sync_point(self, segment: int) -> None:
        """Act at the end of a segment, after the final average."""
