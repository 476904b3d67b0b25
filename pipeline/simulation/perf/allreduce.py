"""Static all-reduce on a virtual clock: the real `StaticReplicas`, with reductions that take time.

F B ─ R ── U       R: the slowest replica has begun its backward, and its last bucket has arrived
F ─── B ─ R U
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any, Protocol, override

from torch import Tensor

from pipeline.core.actions import Action, Handlers, Op
from pipeline.core.all_reduce_codecs import INT8
from pipeline.core.sections import Sections
from pipeline.loading.epochs import Segments
from pipeline.loading.sampler import TrainSampler
from pipeline.planning.all_reduce_time import BlockGradients, Bucket, buckets_of, ring_latency_s
from pipeline.replicas.mixers import NullMixer
from pipeline.replicas.static import StaticReplicas
from pipeline.simulation.events.engine import Engine
from pipeline.simulation.perf.job import TimedJob
from pipeline.simulation.perf.network import HostLinks, ring_bytes
from pipeline.simulation.perf.worker import TimedSimulation, TimedWorker
from pipeline.stage.protocols import NoReducer, Reducer


class TimedAllReduce:
    """A section's all-reduces. Each starts when all replicas have begun their last backward.

    A bucket leaves when it is full on all replicas, and the previous bucket has arrived. That time is known only at the
    backward's end, so all buckets but the last take their place on the shared links at the backward's start.

    Attributes:
        launch_s: the time in which a GPU's host launches the codec's kernels for one update.
    """

    def __init__(self, job: TimedJob, section: int, engine: Engine, network: HostLinks) -> None:
        self._engine = engine
        self._network = network
        self._hosts = job.replica_hosts[section]
        self._cost = job.all_reduce(section)
        self._byte_s = self._cost.byte_s(job.link_time)
        self._latency_s = ring_latency_s(self._hosts, lambda *link: job.peak_speed(*link).latency_s)
        nbytes = job.weight_bytes[section]
        blocks = job.gradients[section] if job.gradients else [BlockGradients(nbytes)]
        self._buckets = [Bucket(nbytes, 0.0)] if job.early else buckets_of(blocks, self._cost.bucket_bytes)
        self._last_bytes = 0 if job.early else self._buckets.pop().nbytes
        self._first_bytes = sum(bucket.nbytes for bucket in self._buckets)
        self.launch_s = nbytes * self._cost.launch_s
        self._backward_began = 0.0  # this time and the next are the slowest replica's
        self._backward_ended = 0.0
        self._come = defaultdict[tuple[str, int], int](int)
        self._due: dict[int, float] = {}
        self._over = defaultdict[int, "Future[None]"](engine.future)
        self._counts_shared = defaultdict[int, "Future[None]"](engine.future)

    def share_counts(self, update: int) -> None:
        """Wait for the all-reduce of this update's loss normalisers, which is all latency."""
        self._engine.catch_up()
        shared = self._counts_shared[update]
        if self._all("have counted", update):
            del self._counts_shared[update]
            self._engine.at(self._engine.now + self._latency_s, lambda: shared.set_result(None))
        shared.result()

    def begun(self, update: int) -> None:
        """Record that a replica has begun the last backward of this update."""
        if self._all("have begun", update):
            self._backward_began = self._engine.now
            self._due[update] = self._network.all_reduce_due(self._cost, self._first_bytes)
            if not self._last_bytes:
                self._end(update)

    def ended(self, update: int, backward_ended: float) -> None:
        """Record that a replica has all its gradients; a tied gradient may arrive after the backward has ended."""
        self._backward_ended = max(self._backward_ended, backward_ended)
        if self._last_bytes and self._all("have ended", update):
            others_due = max(self._due[update], self._earliest_end_of_buckets())
            last_due = self._network.all_reduce_due(self._cost, self._last_bytes)
            self._due[update] = max(last_due, others_due + self._last_bytes * self._byte_s)
            self._end(update)

    def _earliest_end_of_buckets(self) -> float:
        """Return when all buckets but the last would have arrived over free links."""
        backward_s = self._backward_ended - self._backward_began
        end = 0.0
        for bucket in self._buckets:
            start = max(end, self._backward_began + bucket.ready * backward_s)
            end = start + bucket.nbytes * self._byte_s
        return end

    def wait(self, update: int) -> None:
        """Wait for the reduced gradients of this update."""
        self._over[update].result()
        if self._all("have them", update):
            del self._over[update]

    def _all(self, what: str, update: int) -> bool:
        """Count one more replica; return whether it was the last."""
        self._come[what, update] += 1
        if self._come[what, update] < len(self._hosts):
            return False
        del self._come[what, update]
        return True

    def _end(self, update: int) -> None:
        self._engine.at(self._due.pop(update) + self._latency_s, lambda: self._over[update].set_result(None))


class AllReduceSimulation(TimedSimulation, Protocol):
    """A timed simulation with each section's all-reduces."""

    @property
    def sums(self) -> Sequence[TimedAllReduce]: ...


class TimedReducer:
    """One replica's `stage.protocols.Reducer`, for the sections that a worker holds.

    Args:
        computed: returns when the worker's last computation ended.
        overlaps: whether buckets leave during the backward, as they do unless it is a CUDA graph.
    """

    bytes_sent = 0

    def __init__(
        self,
        sums: Sequence[TimedAllReduce],
        now: Callable[[], float],
        computed: Callable[[], float],
        *,
        overlaps: bool = True,
    ) -> None:
        self._overlaps = overlaps
        self._computed = computed
        self._sums = sums
        self._now = now
        self._update = 0
        self._is_open = False
        self.waited_s = 0.0

    def share(self, counts: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
        self._sums[-1].share_counts(self._update)
        return counts

    def open(self) -> None:
        self._is_open = True
        if self._overlaps:
            self._begin()

    def _begin(self) -> None:
        for all_reduce in reversed(self._sums):
            all_reduce.begun(self._update)

    def finish(self) -> None:
        if not self._is_open:
            return
        self._is_open = False
        started = self._now()
        if not self._overlaps:
            self._begin()
        for all_reduce in reversed(self._sums):
            all_reduce.ended(self._update, self._computed())
        for all_reduce in self._sums:
            all_reduce.wait(self._update)
        self._update += 1
        self.waited_s += self._now() - started


class AllReduceReplicas(StaticReplicas):
    """`StaticReplicas` with another reducer, and without torch.distributed."""

    def __init__(self, reducer: Reducer, plan: TrainSampler, segments: Segments) -> None:
        self._given = reducer
        world = SimpleNamespace(num_pipelines=plan.pipelines, pipeline=plan.pipeline, stage=0)
        collectives: Any = SimpleNamespace(world=world)
        stage: Any = None  # the stage is not used without sections
        super().__init__(collectives, stage, plan, segments, sections=Sections(), late=frozenset())

    @override
    def _make_reducer(self, late: frozenset[str], codec: str | None) -> Reducer:
        return self._given

    @override
    def share_buffers(self, *, are_alike: bool = False) -> None:
        return None

    @override
    def final_sync(self) -> None:
        return None


class AllReduceWorker(TimedWorker):
    """A worker of a job with static membership."""

    run: AllReduceSimulation

    @override
    def _connect(self) -> None:
        return None

    @override
    def live(self) -> None:
        job = self.job
        run = self.run
        alone = self.job.pipelines == 1
        plan = TrainSampler(
            size=job.samples,
            batch_size=job.batch_size,
            pipelines=job.pipelines,
            pipeline=self.place.pipeline,
            microbatches=job.microbatches,
        )
        self.segments = Segments(
            step_schedule=run.segments.step_schedule, pipelines=1, global_batches_per_epoch=plan.batches_per_epoch
        )
        self.reducer = TimedReducer(
            [run.sums[section] for section in self.sections],
            run.engine.time,
            lambda: self.last,
            overlaps=not job.graphs,
        )
        self.mixer = NullMixer()
        self.replicas = AllReduceReplicas(NoReducer() if alone else self.reducer, plan, self.segments)
        spec = job.shape(self.place.pipeline, replicas=job.pipelines, batches_per_epoch=plan.batches_per_epoch)
        self._make_executor(spec)
        self.train()
        self.position = "finished"
        self.ended = "finished"
        run.ended()

    @override
    def _load(self, action: Action) -> None:
        if not self.job.shares_counts or action.stage_on(self.place.stage) < self.spec.stages - 1:
            return
        if action.microbatch == 0 or self.spec.ends_update(action.microbatch - 1):
            self.replicas.reducer.share(())

    @override
    def _messages(self) -> Handlers:
        """Under int8, NCCL starts kernels in launch order, so the last gradient leaves after the stage's exchange."""
        handlers = super()._messages()
        job = self.job
        crosses_hosts = any(len(set(job.replica_hosts[section])) > 1 for section in self.sections)
        is_in_launch_order = job.codec == INT8 and job.backend == "nccl" and crosses_hosts
        # In unequal pipelines, a worker's sections end at different times, which `TimedReducer` does not know.
        if not is_in_launch_order or job.partitions or Op.SEND_GRADIENT not in handlers:
            return handlers

        def send_gradient(action: Action) -> None:
            self.reducer.finish()
            handlers[Op.SEND_GRADIENT](action)

        return handlers | {Op.SEND_GRADIENT: send_gradient}

    @override
    def _codec_launch_s(self) -> float:
        return sum(self.run.sums[section].launch_s for section in self.sections)

    @override
    def _reduced_bytes(self) -> float:
        return ring_bytes(sum(self.job.weight_bytes[section] for section in self.sections), self.job.pipelines)

    @property
    @override
    def rounds(self) -> float:
        return 0.0  # all-reduce shares gradients, so it has no rounds of averaging

    @property
    @override
    def ages(self) -> Counter[int]:
        return Counter()

    @property
    @override
    def waited_s(self) -> float:
        return self.reducer.waited_s
