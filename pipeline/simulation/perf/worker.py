"""A worker of a timed job: operations take the time of their profile, and the worker records when it was busy.

A shared core has a jittering speed with the measured mean, so workers that wait for each other slow down:

core 0   1.1  0.9  1.0  1.2  0.8        together:
core 1   0.9  1.0  1.2  0.9  1.0        1.1  1.0  1.2  1.2  1.0
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import cache, partial
from itertools import count, cycle, islice, pairwise, repeat
from math import exp
from operator import add
from statistics import NormalDist, fmean
from types import SimpleNamespace
from typing import Protocol, cast, override

import torch
from torch import Tensor

from pipeline.core.actions import BACKWARD_SHARES, Action, Handlers, Op
from pipeline.core.memory_footprint import STAGED_SHARE
from pipeline.core.observers import Observer, by_op
from pipeline.core.stateless_rng import shuffled
from pipeline.hetero.slowdowns import SLOWED
from pipeline.hetero.straggler import Straggler
from pipeline.loading.batch_assignment import BatchAssignment
from pipeline.placement import Place
from pipeline.schedules.orders import Program, schedule_of
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.prediction import prediction_cost
from pipeline.schedules.program import recomputed_stages
from pipeline.simulation.events.fake_weights import FakeWeights
from pipeline.simulation.events.transport import Pipe
from pipeline.simulation.events.worker import Simulation, VirtualWorker
from pipeline.simulation.perf.gpu_host import GpuHost
from pipeline.simulation.perf.job import TimedJob
from pipeline.simulation.perf.memoized_sync import CollectiveKey, MemoizedSynchroniser
from pipeline.simulation.perf.program_cache import CachedProgram
from pipeline.simulation.perf.transport import TimedPipe
from pipeline.stage.buffers import make_buffers
from pipeline.stage.executor import Executor, look_ahead_for
from pipeline.stage.protocols import HandBack
from pipeline.sync.protocol import BaseSynchroniser, Part

UPLOAD_BYTES_PER_S = 12e9  # upload bandwidth from pinned memory, over PCIe 3 with 16 lanes
JITTER_PERIOD = 20  # the jitter averages to 1 over this many batches, so short runs are unbiased


def jitter_factors(spread: float, *seed: int) -> Iterator[float]:
    """Yield a log-normal time factor for each batch, with the standard deviation `spread`.

    >>> from itertools import islice
    >>> round(fmean(islice(jitter_factors(0.1, 7), JITTER_PERIOD)), 9)
    1.0
    """
    for turn in count():
        yield from shuffled(_quantiles(spread), *seed, turn)


@cache
def _quantiles(spread: float) -> tuple[float, ...]:
    factors = [exp(spread * NormalDist().inv_cdf((number + 0.5) / JITTER_PERIOD)) for number in range(JITTER_PERIOD)]
    return tuple(factor / fmean(factors) for factor in factors)


Act = Callable[[Action], object]
LOCAL_OPS = frozenset(  # operations that may run ahead: they depend on others only through timed messages
    {
        Op.LOAD,
        Op.NORM,
        Op.SEND_NORM,
        Op.RECV_NORM,
        Op.KEEP_WEIGHTS,
        Op.DROP_WEIGHTS,
        Op.JOIN,
        Op.WAIT,
        *(op for op in Op if op.traits.computes or op.traits.sends or op.traits.receives),
    }
)


class ConstantWeights(FakeWeights):
    """Weights that never change; only the time to send them matters.

    Args:
        weight_bytes: size of the real weights that this object stands for.

    Attributes:
        corrected_bytes: size of the corrections that were added since this counter was reset.
    """

    COUNT = 1024
    parts = (Part("weight", torch.Size([COUNT]), 0),)
    updates = 0

    def __init__(self, vectors: int, weight_bytes: int = 0) -> None:
        self._nbytes = vectors * weight_bytes
        self.corrected_bytes = 0.0
        self.size = self.COUNT * vectors
        self.vectors = vectors
        self.x = torch.linspace(-1.0, 1.0, self.size)
        self.trained = SimpleNamespace(slots=(), gradients=[], device=self.x.device)
        self.in_flight = []

    @property
    @override
    def nbytes(self) -> int:
        return self._nbytes

    @override
    def add_span(self, span: slice, delta: Tensor, group_size: int | None = None) -> None:
        self.corrected_bytes += self._nbytes * (span.stop - span.start) / self.size

    @override
    def read_into(self, x: Tensor) -> None:
        """Do nothing: the earlier copy is still valid."""

    @override
    def write(self, x: Tensor) -> None:
        return None

    @override
    def add(self, delta: Tensor, group_size: int | None = None) -> None:
        return None

    @override
    def update(self, rate: float) -> None:
        return None

    @override
    def joined(self, parts: Mapping[str, Tensor]) -> Tensor:
        """Return arbitrary gradients."""
        return self.read()[: self.weights]

    @override
    def parameters(self, flat: Tensor) -> dict[str, Tensor]:
        return {}


def _in_turn(seconds: float | Sequence[float]) -> Iterator[float]:
    return cycle(seconds) if isinstance(seconds, Sequence) else repeat(seconds)


def _durations(stage: Mapping[Op, float | Sequence[float]], op: Op) -> Iterator[float]:
    """Return an operation's successive times on a stage; an unmeasured half of a backward takes a fixed share."""
    if op in stage:
        return _in_turn(stage[op])
    return (BACKWARD_SHARES[op] * backward_s for backward_s in _in_turn(stage[Op.BACKWARD]))


def _together(seconds: Iterable[float | Sequence[float]]) -> Iterator[float]:
    return (sum(parts) for parts in zip(*map(_in_turn, seconds), strict=True))


def _by_stage(handlers: Mapping[int | None, Act]) -> Act:
    """Combine per-stage handlers into one that dispatches on the action's stage."""
    return handlers.get(None) or (lambda action: handlers[action.stage](action))


class TimedExecutor(Executor):
    """An executor without wall-clock timing, flight recorder or posted receives."""

    host: GpuHost | None = None

    @override
    def _run(
        self, program: Program, handlers: Handlers, observers: Sequence[Observer], hand_back: HandBack | None
    ) -> None:
        update = Op.UPDATE
        observers_of = by_op(observers)
        if self.host is not None:
            program = self.host.on_device(program)
        for action in program:
            op = action.op
            if observers and observers_of[op]:
                for observer in observers_of[op]:
                    observer.before(action)
                handlers[op](action)
                for observer in reversed(observers_of[op]):
                    observer.after(action)
            else:
                handlers[op](action)
            if op is update:
                self._after_update(action.microbatch)


class TimedSimulation(Simulation, Protocol):
    """The further parts of a timed simulation (`run.TimedRun`) that its workers use."""

    programs: dict[tuple[int, int, PipelineSpec], CachedProgram]
    memo: dict[CollectiveKey, int]

    def begin(self) -> None: ...


class TimedWorker(VirtualWorker):
    """A worker that is also the clock of its device. No tensors pass between its stages.

    Attributes:
        began, stopped: when its training began and ended.
        first, last: when it first and last computed.
        busy_s: the time of forwards, backwards and updates, including slowdowns.
        batches: the batches that it has trained.
        host: the host thread that launches the worker's actions, if the device is a GPU.
    """

    executor_class = TimedExecutor
    run: TimedSimulation
    job: TimedJob
    pipe: TimedPipe

    def __init__(self, run: TimedSimulation, place: Place, pipe: Pipe, incarnation: int) -> None:
        self.began = 0.0
        self.stopped = 0.0
        self.first = 0.0
        self.last = 0.0
        self.busy_s = 0.0
        self.waited_before_s = 0.0
        self.launching_before_s = 0.0
        self.rounds_before = 0.0
        self.ages_before = Counter[int]()
        self.batches = 0
        self.host: GpuHost | None = None
        self._straggler: Straggler | None = None
        self._engine = run.engine
        super().__init__(run, place, pipe, incarnation)
        self.job = self.job.of(place.pipeline)

    def inherit_timings(self, earlier: TimedWorker) -> None:
        """Continue the statistics of the previous incarnation."""
        self.began = earlier.began
        self.stopped = earlier.stopped
        self.first = earlier.first
        self.last = earlier.last
        self.busy_s = earlier.busy_s
        self.batches = earlier.batches
        self.waited_before_s = earlier.waited_s
        self.launching_before_s = earlier.launching_s
        self.rounds_before = earlier.rounds
        self.ages_before = earlier.ages

    @override
    def _make_numbers(self, section: int) -> FakeWeights:
        return ConstantWeights(self.job.vectors, self.job.vector_bytes(section))

    @override
    def _make_sync(self, section: int) -> BaseSynchroniser:
        sync = super()._make_sync(section)
        if not self.job.alike:
            return sync
        return cast(BaseSynchroniser, MemoizedSynchroniser(sync, section, self.run.memo))

    @override
    def _make_executor(self, spec: PipelineSpec) -> None:
        super()._make_executor(spec)
        self.executor.handlers = self._timed(self.executor.handlers)
        if self.job.launch_costs is not None:
            seconds = self._seconds()
            own_stages = spec.stages_of(self.place.stage).values()
            self.host = GpuHost(
                self.job,
                self.place,
                self.pipe,
                self.machine,
                blocking=self._blocking_ops(),
                codec_s=self._codec_launch_s(),
                microbatch_s=sum(next(seconds[op][stage]) for op in (Op.FORWARD, Op.BACKWARD) for stage in own_stages),
                averages_in_background=not self.job.fixed and self.sync.timing == "background",
            )
            cast(TimedExecutor, self.executor).host = self.host

    def _codec_launch_s(self) -> float:
        """Return the time in which a GPU's host launches the kernels of all-reduce's codec for one update."""
        return 0.0

    def _blocking_ops(self) -> set[Op]:
        """Return the operations in which a GPU's host reads a result of its device."""
        spec = self.job.shape(self.place.pipeline)
        blocking = set()
        if spec.scales_loss or (spec.workers > 1 and not spec.defers_norm):
            blocking |= {Op.NORM, Op.SEND_NORM}
        if self.job.fixed:  # only the device waits for NCCL's all-reduce
            return blocking
        blocking.add(Op.REDUCE)
        if self.mixer.overlaps:
            blocking.add(Op.PACE)
        elif self.sync.timing == "blocking":
            blocking.add(Op.MIX)
        return blocking

    def now(self) -> float:
        return self._engine.now

    def wait(self, seconds: float) -> None:
        """Keep the device busy for `seconds`."""
        engine = self._engine
        began = engine.now
        if not self.busy_s:
            self.first = began
        engine.busy_until(began + seconds)
        self.last = engine.now
        self.busy_s += self.last - began

    @override
    def _observers(self) -> list[Observer]:
        if not self.job.hetero.slows(self.place):
            return []
        self._straggler = Straggler(self.job.hetero, self.place, seed=self.job.seed, clock=self)
        return [self._straggler]

    @property
    @override
    def stalls(self) -> Sequence[tuple[float, float]]:
        return () if self._straggler is None else self._straggler.stalls

    def _timed(self, handlers: Handlers) -> Handlers:
        """Return handlers that take virtual time, and move no tensors."""
        timed = handlers | {op: self._in_time(handlers[op]) for op in handlers if op not in LOCAL_OPS}
        timed |= {Op.LOAD: self._load} | self._computing(handlers) | self._messages()
        timed |= {op: lambda action: None for op in Op if op.traits.is_exchange}  # the host has made them
        if self.job.gpu_peak_bytes:
            timed[Op.MIX] = partial(self._mix_and_upload, timed[Op.MIX])
        return timed

    def _mix_and_upload(self, mix: Act, action: Action) -> None:
        """Mix, and wait for the corrections that had no room on the GPU before (`replicas/live_weights.py`)."""
        sections = cast(Collection[ConstantWeights], self.sections.values())
        for weights in sections:
            weights.corrected_bytes = 0.0
        mix(action)
        corrected_bytes = sum(weights.corrected_bytes for weights in sections)
        if not corrected_bytes:
            return
        rank = sum(map(self.job.depth, range(self.place.pipeline))) + self.place.stage
        late_bytes = corrected_bytes - STAGED_SHARE * self.job.gpu_peak_bytes[rank]
        if late_bytes > 0:
            self._engine.busy_until(self._engine.now + late_bytes / UPLOAD_BYTES_PER_S)

    def _load(self, action: Action) -> None:
        """Take no time: the loaders are assumed to keep up."""

    def _in_time(self, handler: Act) -> Act:
        """Wrap a handler that touches other pipelines, so that it first catches up with the global clock."""

        def act(action: Action) -> None:
            self._engine.catch_up()
            handler(action)

        return act

    def _computing(self, handlers: Handlers) -> Handlers:
        """Return the handlers of the operations that take time."""
        seconds = self._seconds()
        stages = self.spec.stages_of(self.place.stage)
        timed = {
            op: _by_stage({name: self._lasting(seconds[op][stage]) for name, stage in stages.items()}) for op in SLOWED
        }
        if Op.UPDATE in seconds:
            update = handlers[Op.UPDATE]
            lasting = self._lasting(seconds[Op.UPDATE][0])
            timed[Op.UPDATE] = lambda action: (update(action), lasting(action))
        if Op.PREDICT_WEIGHTS in seconds:
            timed[Op.PREDICT_WEIGHTS] = self._lasting(seconds[Op.PREDICT_WEIGHTS][0])
        return timed

    def _lasting(self, seconds: Iterator[float]) -> Act:
        return lambda action: self.wait(next(seconds))

    def _messages(self) -> Handlers:
        """Return the handlers that send and receive activations and their gradients."""
        me = self.place.stage
        of_op = defaultdict[Op, dict[int | None, Act]](dict)
        for name, buffers in make_buffers(me, self.spec).items():
            for op, (other, channel, _) in buffers.routes.items():
                edge = self.pipe.edge((me, other, channel) if op.traits.sends else (other, me, channel))
                of_op[op][name] = edge.put if op.traits.sends else edge.take
        return {op: _by_stage(handlers) for op, handlers in of_op.items()}

    def _seconds(self) -> dict[Op, list[Iterator[float]]]:
        """Return the successive durations of each timed operation, by stage of the model."""
        job = self.job
        worker = self.place.stage
        stages = job.seconds_by_worker.get((self.place.pipeline, worker), job.seconds.get(self.place.host, ()))
        of_op = {op: [_durations(stage, op) for stage in stages] for op in SLOWED}
        if job.recompute:
            twice = recomputed_stages(schedule_of(job.schedule), self.spec, worker)
            for again in (*self.spec.stages_of(worker).values(), *twice):
                for op in (Op.BACKWARD, Op.BACKWARD_INPUTS):
                    of_op[op][again] = map(add, _durations(stages[again], Op.FORWARD), of_op[op][again])
        if job.graphs:  # a forward copies its input, and a backward the gradients that it takes and gives
            boundaries = [0, *job.activation_bytes[: len(stages) - 1], 0]
            for stage, (entering, leaving) in enumerate(pairwise(boundaries)):
                for op, nbytes in ((Op.FORWARD, entering), (Op.BACKWARD, entering + leaving)):
                    of_op[op][stage] = map(add, of_op[op][stage], repeat(nbytes * job.copy_byte_s))
        if job.batch_shares:
            share = job.batch_shares[self.place.pipeline] * self.run.job.microbatches / job.microbatches
            of_op = {
                op: [(share * duration for duration in stage) for stage in seconds] for op, seconds in of_op.items()
            }
        updates = [stages[index].get(Op.UPDATE, 0.0) for index in self.spec.stages_of(worker).values()]
        if any(updates) and (cost := prediction_cost(worker, self.spec)):
            predictions = (cost * update_s for update_s in _together(tuple(updates)))
            of_op[Op.PREDICT_WEIGHTS] = [predictions]
        if job.compression_s:
            updates += [job.compression_s[section] for section in self.sections]
        cores = job.cores.get(self.place.host)
        if cores is not None:
            of_op = {
                op: [self._jittered(durations, cores.spread) for durations in seconds] for op, seconds in of_op.items()
            }
            updates.append(self._reduced_bytes() / cores.reduce_bytes_per_s)
        return of_op | ({Op.UPDATE: [_together(updates)] * len(stages)} if any(updates) else {})

    def _jittered(self, seconds: Iterator[float], spread: float) -> Iterator[float]:
        """Add jitter to durations; the forwards and backwards of one batch get the same factor."""
        for factor in jitter_factors(spread, self.job.seed, self.place.pipeline, self.place.stage):
            for duration in islice(seconds, self.job.microbatches):
                yield duration * factor

    def _reduced_bytes(self) -> float:
        """Return the bytes that this worker sends in the all-reduce of one update."""
        return 0.0

    @override
    def _program(self, spec: PipelineSpec, feed: Iterable[int]) -> Program:
        programs = self.run.programs
        first = self.work.first * self.job.microbatches
        key = (self.place.stage, first, spec)
        if key not in programs:
            programs[key] = CachedProgram(partial(super()._program, spec), first)
        return programs[key].play(feed, ahead=0 if spec.ordered else look_ahead_for(spec.workers))

    @override
    def train_segment(self, work: BatchAssignment) -> None:
        self.began = self.began or self._engine.now
        self.run.begin()
        super().train_segment(work)
        self._engine.catch_up()

    @override
    def _updated(self, microbatch: int) -> None:
        self.replicas.after_update(self.work, microbatch)
        made = microbatch // self.job.microbatches + 1
        if self.job.hetero.leaving:  # otherwise every batch is trained once
            self._record_batches(made)
        self.batches = self.batches + made - self.counted
        self.counted = made

    @override
    def on_sync_point(self, segment: int) -> None:
        self.stopped = self._engine.now
        self.replicas.size_and_index()

    @property
    def rounds(self) -> float:
        """The mean number of averaging rounds with other replicas, per section of this worker."""
        return self.rounds_before + self.elastic_group.stats.now().mixed / len(self.sections)

    @property
    def ages(self) -> Counter[int]:
        """Histogram of the corrections' staleness: updates between reading the weights and adding the correction."""
        return self.ages_before + self.elastic_group.stats.now().staleness

    @property
    def launching_s(self) -> float:
        """The time that a GPU's host has spent on launching."""
        return self.launching_before_s + (0.0 if self.host is None else self.host.busy_s)

    @property
    def waited_s(self) -> float:
        """The time spent waiting for other replicas, including the averaging."""
        return self.waited_before_s + self.elastic_group.stats.now().blocked_s
