"""One rank's stage, replicas, executor, log and checkpoints: their construction, validation and status.

Two loops drive a `Worker`: ours (`fit_loop.py`) and the user's (`stepped.py`).
"""

import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property, partial
from math import ceil
from statistics import fmean
from threading import RLock, get_ident
from time import perf_counter, time
from typing import Any

import torch

from pipeline.checkpointing.divergence import DivergenceCheck
from pipeline.cluster.hardware.cpu_limits import threads_per_worker
from pipeline.cluster.world import World
from pipeline.core.attempt import current_attempt
from pipeline.core.log import get_logger
from pipeline.core.observers import Observer
from pipeline.core.trace import ROUND, STALL, Recorder, Span, shift
from pipeline.datasets.base import BatchSamples
from pipeline.errors import UserError
from pipeline.hetero.slowdowns import Slowdowns
from pipeline.hetero.straggler import Straggler, make_straggler
from pipeline.loading.batch_feed import BatchFeed
from pipeline.loading.damaged import DamageReports, WithStandIns
from pipeline.loading.epochs import DataPosition, OpenSegments, Segments
from pipeline.loading.loader import (
    KeptFeeds,
    MicrobatchFeed,
    MicrobatchSampler,
    is_read_with_inputs,
)
from pipeline.loading.loader_options import loader_options_of
from pipeline.loading.loader_tuning import LoadingMonitor, default_loader_workers, seconds_per_sample
from pipeline.loading.sampler import TrainSampler, ValidationSampler
from pipeline.loading.sent_targets import SentTargets, StageFeeds, Updates
from pipeline.loading.stream_processes import feed_options
from pipeline.loading.user_sampler import SamplerOrder
from pipeline.models.min_batch_size import has_batch_norm
from pipeline.models.replay.cut import CutModel
from pipeline.replicas.collectives import Collectives
from pipeline.replicas.elastic import ElasticReplicas
from pipeline.replicas.elastic_collectives import ElasticCollectives
from pipeline.replicas.reducer import GradientReducer
from pipeline.report.live_stats import LiveStats
from pipeline.report.long_rounds import RoundCount, long_rounds_warning
from pipeline.report.peak_memory import peak_memory_bytes
from pipeline.report.progress import LiveProgress
from pipeline.report.summary import RankReport
from pipeline.report.training_log import NullTrainingLog, TrainingLog
from pipeline.schedules import program as schedules
from pipeline.schedules.prediction import has_gradients_to_predict
from pipeline.settings import Settings
from pipeline.stage.blocks import GraphOptions
from pipeline.stage.build import make_stage
from pipeline.stage.cuda_timer import REFERENCE_BACKWARDS, CudaTimer, make_cuda_timer
from pipeline.stage.executor import Executor, look_ahead_for
from pipeline.stage.gpu_progress import GpuProgress
from pipeline.stage.host_timer import HostTimer
from pipeline.stage.run_ahead import RunAheadLimit
from pipeline.stage.sections import split_stage
from pipeline.stage.stage import Stage, StageOptions
from pipeline.stage.update_pace import update_pace
from pipeline.sync.model_averaging.adpsgd import AdPsgd
from pipeline.sync.model_averaging.partial_reduce import PartialReduce
from pipeline.sync.registry import ALLREDUCE, SERVED
from pipeline.train.checks.compiled import check_compiled
from pipeline.train.checks.precision import check_16_bit_updates
from pipeline.train.checks.sections import check_sections
from pipeline.train.choices.compile import is_meant_for
from pipeline.train.choices.graphs import why_unknown
from pipeline.train.choices.layout_costs import uses_graphs
from pipeline.train.emulated import emulated_device
from pipeline.train.evaluation.evaluator import Evaluator
from pipeline.train.evaluation.validation import (
    UndamagedFeed,
    ValidationFeed,
    run_interruptible_validation,
    run_validation,
)
from pipeline.train.loop.activity import with_activity
from pipeline.train.loop.build_replicas import make_sync_components
from pipeline.train.plan import (
    AMP,
    NO_SLOWDOWNS,
    RunPlan,
    Split,
    Task,
    is_stream,
    sampler_order,
    wanted_microbatch_size,
)
from pipeline.train.prediction_rules import changes_gradients
from pipeline.train.saving.checkpoint_manager import CheckpointManager
from pipeline.train.saving.loss_state import loss_states
from pipeline.train.saving.stateful import (
    LaggedNormState,
    LossScaleState,
    OptimizerState,
    StageReplicaState,
    Stateful,
    States,
    UpdatesState,
    WeightsState,
)
from pipeline.train.saving.user_optimizer import UserOptimizerState, check_splittable, choose_optimizer, move_state
from pipeline.transport import device_waiter
from pipeline.transport.protocol import Tensors, Transport

logger = get_logger(__name__, rank_zero_only=True)

TRACED_ACTIONS = 100_000  # kept per rank by --trace, about 20 MB


class Worker(ABC):
    """One rank of a training run. `slowdowns` are the slowdowns that --hetero simulates."""

    def __init__(
        self,
        plan: RunPlan,
        task: Task,
        collectives: Collectives,
        transport: Transport,
        slowdowns: Slowdowns = NO_SLOWDOWNS,
    ) -> None:
        self.plan = plan
        self.task = task
        self.collectives = collectives
        self.transport = transport
        self.world = collectives.world
        self.world.last_worker = plan.spec.last_worker
        self.samples = 0  # samples trained by this pipeline
        self.seconds = 0.0  # time spent on training
        self.guard = RLock()  # held while the weights change, and while they are copied
        self._has_warned_of_rounds = False
        self._counted = 0  # batches that `samples` includes
        self._intervals: list[tuple[float, float]] = []  # start and end of each segment
        actions = TRACED_ACTIONS if self.settings.trace else 0
        spec = plan.spec
        # The timeline leaves out the steps in which a pipeline without flushes drains.
        self._drain_steps = (
            0 if plan.schedule.flushes else ceil((spec.depth - 1) / (spec.microbatches * spec.accumulate))
        )
        steps = self.settings.trace_steps + self._drain_steps
        self.recorder = Recorder(pipeline=self.world.pipeline, stage=self.world.stage, steps=steps, actions=actions)
        self._straggler: Straggler | None = None
        self.slowdowns = slowdowns
        self.batches_left: int | None = None  # batches left in the run; set on a last stage whose loop knows its end
        self._feeds = KeptFeeds(())
        self.damage: DamageReports | None = None
        if self.settings.skip_damaged:
            self.damage = DamageReports(self.settings.skip_damaged, transport, last_worker=plan.spec.last_worker)
        self.evaluator = Evaluator(lambda: self.task, collectives, self._validate)
        self._training_thread = get_ident()
        self._gpu_progress: GpuProgress | None = None
        if self.world.device.type == "cuda":
            self._gpu_progress = GpuProgress(
                torch.cuda.current_stream(self.world.device), worker=self.world.stage, pipeline=self.world.pipeline
            )
        self.build()
        if self.world.control is not None:
            self.world.control.add_status_provider(self.status)

    @property
    def settings(self) -> Settings:
        """The options in effect, which are the plan's."""
        return self.plan.settings

    # --- what a loop supplies

    @abstractmethod
    def after_update(self, microbatch: int) -> None:
        """Account for the optimiser step that ended with `microbatch`; the executor calls this on every rank."""

    @abstractmethod
    def data_position(self, batches: int) -> DataPosition:
        """Return where in the data a checkpoint after `batches` continues."""

    @abstractmethod
    def plan_segments(self) -> tuple[Segments, TrainSampler] | tuple[OpenSegments, None]:
        """Make and return the segments of the run, with the sampler if the data are known in advance."""

    @abstractmethod
    def make_log(self) -> TrainingLog | NullTrainingLog:
        """Return the log of the rank that computes the loss."""

    def gives_up_validation(self) -> bool:
        """Return whether an interruptible validation ends now; called by all stages of a pipeline."""
        return False

    def own_states(self) -> list[Stateful]:
        """Return what the loop adds to the state of checkpoints and replicas."""
        return []

    def build_lr_schedule(self) -> list[Stateful]:
        """Build the learning rate's schedule for the new stage, if the loop has one, and return its state."""
        return []

    def sample_order(self) -> SamplerOrder | None:
        """Return the order that a user's sampler draws, for checkpoints."""
        return sampler_order(self.task.train)

    # --- what both loops do

    def _check_may_train(self) -> None:
        """Raise the optimiser's refusal, if it has one.

        Call this before a step's first message. A rank that exits with a message under way makes its peer report a
        lost connection instead of the refusal.
        """
        optimizer = self.stage.updater.user_optimizer
        if optimizer is not None and optimizer.refusal is not None:
            raise UserError(optimizer.refusal)

    @contextmanager
    def training_time(self) -> Iterator[None]:
        """Count the body's time as training, in the metrics, the summary and the live status alike."""
        self.log.resume()
        self.live_stats.begin(self.samples)
        started = perf_counter()
        try:
            yield
        finally:
            self.seconds += perf_counter() - started
            self.live_stats.stop()
        self.log.pause()  # not after an error: the job trains on while a fenced pipeline rejoins

    def _finish_queued_work(self) -> None:
        """Wait until all that was sent has left, and the device is idle."""
        self.transport.flush()
        self.timer.settle()

    def _validate(
        self, *, data: Split, pipelines: int, pipeline: int, interruptible: bool = False
    ) -> dict[str, float] | None:
        """Validate on shard `pipeline` of `pipelines`; return the criterion's sums on the last stage, else {}.

        If it is `interruptible`, a signal ends it early, and the result is None.
        """
        world = self.world
        has_norm = has_batch_norm(self.task.model, without_statistics=True)
        sampler = ValidationSampler(
            size=data.size,
            batch_size=self.plan.batch.sizes[world.pipeline],
            pipelines=pipelines,
            pipeline=pipeline,
            microbatches=1 if self.task.checks_batches else self.plan.batch.microbatches[world.pipeline],
            min_samples=2 if has_norm else wanted_microbatch_size(self.settings, self.task),
        )
        bucket_size = getattr(data, "bucket_size", None)
        if bucket_size is not None:
            sampler = sampler.in_batches_of(bucket_size)
        feeds = self._stage_feeds(data, sampler, 0, None, Updates(), parts=sampler.parts_per_batch)
        if self.damage is None:
            feed = ValidationFeed(feeds, world.device)
        else:
            feed = UndamagedFeed(feeds, world.device, self.damage, data, sampler)
        spec = self.plan.spec
        if interruptible:
            give_up = self.gives_up_validation
            return run_interruptible_validation(self.executor, spec, feed, batches=sampler.count, give_up=give_up)
        return run_validation(self.executor, [schedules.forward_only(spec, world.stage, range(sampler.count))], feed)

    @cached_property
    def _workers(self) -> int:
        """The number of processes that read inputs."""
        return loader_workers(self.settings.workers, self.plan, self.task, self.world)

    def _stage_feeds(
        self, data: Split, sampler: MicrobatchSampler, start: int, stop: int | None, updates: Updates, *, parts: int
    ) -> StageFeeds:
        """Return this worker's feeds of the micro-batches [start, stop). Only the first stage has loader processes.

        Args:
            parts: the micro-batches per batch.
        """
        world = self.world
        is_on_gpu = world.device.type == "cuda"
        inputs = data.inputs
        targets = data.targets
        if self.damage is not None:
            inputs = WithStandIns(inputs, self.damage.limit)
            targets = WithStandIns(targets, self.damage.limit)
        arguments: dict[str, Any] = {
            "plan": sampler,
            "start_microbatch": start,
            "stop_microbatch": stop,
            "pin_memory": is_on_gpu,
            "device": world.device,
            "timeout_s": world.timeout_s,
            **feed_options(getattr(data, "reader", None)),
        }
        sent = None
        if is_read_with_inputs(data.targets):
            sent = SentTargets(self.transport, updates, last_worker=self.plan.spec.last_worker)

        feeds = StageFeeds()
        if world.stage == 0:
            is_held = sent is not None and updates.length > 1
            # Every pipeline reads the whole of a stream. A smaller share shortens only its processes' `collate`.
            shrinks_with_share = not is_stream(data) or self._workers > 0
            on_read = self.live_stats.read if data is self.task.train and shrinks_with_share else None
            options = loader_options_of(data)
            workers = self._workers if options is None else options.workers
            make_feed: Callable[..., MicrobatchFeed] = MicrobatchFeed
            by_batch = getattr(data, "by_batch", False) and not self.checkpoints.collates_parts
            if parts > 1 and (by_batch or self.task.checks_batches):
                make_feed = partial(BatchFeed, parts=parts, is_checked=self.task.checks_batches)
            feed = make_feed(
                inputs,
                workers=workers,
                options=options and replace(options, pipeline=world.pipeline),  # threads share the options
                targets=targets if sent else None,
                is_held=is_held,
                on_read=on_read,
                **arguments,
            )
            if workers:
                kept_feeds: KeptFeeds = getattr(data, "kept_feeds", None) or self._feeds
                feed = kept_feeds.first_of(data.inputs, data.targets, feed, is_held=is_held)
                feed.follow(sampler, start, stop)
            feeds.inputs = sent.inputs(feed) if sent else iter(feed)
            feeds.sent = sent
        if world.is_last_stage:
            feeds.targets = (
                sent.targets(start, pin_memory=is_on_gpu) if sent else iter(MicrobatchFeed(targets, **arguments))
            )
        return feeds

    # --- status and report

    @property
    def was_already_complete(self) -> bool:
        """Whether the resumed run had no step left."""
        return False

    def status(self) -> dict[str, Any]:
        """Return this rank's live status, for `heturun top` and hang reports; safe to call from any thread."""
        throughput = self.live_stats.throughput()
        participants = self.replicas.participants()
        standing = self.executor.flight_recorder.status(perf_counter())._replace(timeout_s=self.world.timeout_s)
        return {
            "rank": self.world.rank,
            "standing": with_activity(standing, self._training_thread, self._gpu_progress),
            "pipeline": self.world.pipeline,
            "stage": self.world.stage,
            "device": str(self.world.device),
            "trains": self.live_stats.trains,
            "updates": self.live_stats.updates,
            "step": self.stage.updater.updates + self.stage.updater.skipped_updates,
            "computed": self.live_stats.computed(),
            "loading": self.live_stats.loading(),
            "trained": self.live_stats.trained(),
            "reduce_waits": self.live_stats.reduce_waits_s,
            "batches_left": self.batches_left,
            "pace": None if throughput is None else throughput._asdict(),
            "together": participants.last_group,
            "live": participants.live,
            "lost": list(self.replicas.lost),
            "loss": self.log.own_loss,
            "memory_bytes": peak_memory_bytes(str(self.world.device)),
        }

    def report(self, *, steps: int | None = None) -> RankReport:
        """Return this rank's report, with the spans of its last `steps` (None: all that were kept), in Unix time."""
        unix_offset = time() - perf_counter()
        stats = self.replicas.sync_stats()
        count = self._round_count()
        if count is not None:
            stats = {**stats, "updates_per_round": count.updates_per_round}
        reducer = self.replicas.reducer
        reduced_between_hosts = reducer.bytes_between_hosts if isinstance(reducer, GradientReducer) else 0
        spans = self.recorder.spans(steps=None if steps is None else steps + self._drain_steps)
        marks = [mark for mark in self._marks() if spans and mark.end > spans[0].start]
        return RankReport(
            rank=self.world.rank,
            host=self.world.host,
            device=str(self.world.device),
            pipeline=self.world.pipeline,
            stage=self.world.stage,
            samples=self.samples,
            seconds=self.seconds,
            busy_s=self.timer.busy_s(),
            reduce_s=self._reduce_s(),
            versions=self.stage.weights.versions,
            peak_bytes=peak_memory_bytes(str(self.world.device)),
            bytes_sent=self.transport.bytes_sent + reducer.bytes_sent + int(stats.get("mixed_bytes", 0)),
            bytes_between_hosts=int(stats.get("bytes_between_hosts", reduced_between_hosts)),
            mixing={**stats, "lost": list(self.replicas.lost)} if stats else None,
            stretches=tuple((begin + unix_offset, end + unix_offset) for begin, end in self._intervals),
            spans=tuple(shift(spans, unix_offset)),
            marks=tuple(shift(marks, unix_offset)),
        )

    def _marks(self) -> Iterator[Span]:
        """Yield the last injected stalls and the last rounds, on the clock of the spans."""
        place = self.world.pipeline, self.world.stage
        if self._straggler is not None:
            yield from (Span(*place, STALL, start, end) for start, end in self._straggler.stalls)
        if isinstance(self.collectives, ElasticCollectives):
            for endpoint in self.collectives.elastic_group.endpoints:
                offset_s = perf_counter() - endpoint.p2p.now()
                for members, start, end in endpoint.p2p.past_rounds.copy():
                    yield Span(*place, ROUND + ",".join(map(str, members)), start + offset_s, end + offset_s)

    def _round_count(self) -> RoundCount | None:
        """Return the count of overlapped partial reduce or asynchronous AD-PSGD; None in any other job."""
        if self.world.num_pipelines == 1 or not isinstance(self.replicas, ElasticReplicas):
            return None
        sync = self.replicas.sync
        if sync.timing != "background" or not isinstance(sync, PartialReduce | AdPsgd):
            return None
        return self.replicas.mixer.round_count

    def _updated(self, microbatch: int) -> None:
        self.after_update(microbatch)
        self.warn_of_long_rounds()

    def warn_of_long_rounds(self, *, has_ended: bool = False) -> None:
        count = None if self._has_warned_of_rounds else self._round_count()
        if count is not None and (count.is_too_long or (has_ended and count.final_span)):
            self._has_warned_of_rounds = True
            collectives = self.collectives
            assert isinstance(collectives, ElasticCollectives)
            who = f"stage {self.world.stage} of pipeline {self.world.pipeline}"
            spans_hosts = any(len(set(endpoint.p2p.hosts)) > 1 for endpoint in collectives.elastic_group.endpoints)
            is_own_loop = self.task.train is None
            line = long_rounds_warning(count, who, self.settings, spans_hosts=spans_hosts, is_own_loop=is_own_loop)
            collectives.warn_once("long rounds", line)

    def _reduce_s(self) -> float | None:
        """Return the time spent waiting for all-reduce, if the replicas use it; device time on a GPU."""
        if self.collectives.is_elastic or self.world.num_pipelines == 1:
            return None
        return self.timer.reduce_s()

    def _share_counts(self, counts: Tensors) -> Tensors:
        """Average a loss's counts over the replicas. A replica that loads slowly makes the others wait here."""
        return self.timer.waiting_for_replicas(partial(self.replicas.reducer.share, counts))

    def _busy_and_blocked_s(self) -> tuple[float, float]:
        return self.timer.busy_s(), self._reduce_s() or self.replicas.sync_stats().get("replicas_s", 0.0)

    # --- construction

    def build(self) -> None:
        plan = self.plan
        task = self.task
        collectives = self.collectives
        world = self.world
        self.stage = self._make_stage()
        check_compiled(self.stage, plan, task, world)
        world.barrier("building the stages")
        if world.num_pipelines > 1 and (plan.unequal or not collectives.is_elastic):
            held_sections = plan.sections().held_by(world.pipeline, world.stage)
            check_sections(split_stage(self.stage, held_sections), collectives)
        segments, sampler = self.plan_segments()
        components = make_sync_components(
            plan,
            collectives,
            self.stage,
            self.transport,
            segments=segments,
            sampler=sampler,
            guard=self.guard,
            on_consensus_distance=lambda update, distance: self.log.consensus(update, distance),
            on_rejoin=lambda: self.log.joined(),
            model=task.model,
            uneven=task.criterion.uneven,
        )
        self.replicas = components.replicas
        if self._gpu_progress is not None and isinstance(self.replicas.reducer, GradientReducer):
            self.replicas.reducer.before_collective = self._gpu_progress.mark
        self._health = components.health
        schedule_states = self.build_lr_schedule()
        self.cuda_timer = self._make_cuda_timer()
        self.timer = self.cuda_timer or HostTimer(
            record=self.recorder.record,
            end_step=self.recorder.end_step,
            reduced=lambda seconds: self.live_stats.reduced(seconds),
            paused_s=lambda: self.stage.passes.paused_s,
        )
        self.executor = self._make_executor()
        self._loading = LoadingMonitor(
            workers=self._workers,
            busy_s=self.timer.busy_s,
            stages=world.num_stages,
            is_stream=task.train is not None and is_stream(task.train),
        )
        self.progress = LiveProgress(world.control)
        self.log: TrainingLog | NullTrainingLog = self.make_log() if world.is_last_stage else NullTrainingLog()
        finished = None if self.cuda_timer is None else self.cuda_timer.finished
        self.live_stats = LiveStats(self._busy_and_blocked_s, now=perf_counter, finished=finished)
        norms = [LaggedNormState(self.executor.lagged_norm)] if plan.clips_with_lag else []
        self.stage.origins.init = self.settings.init
        self.stage.origins.self_contained = self.settings.self_contained
        states = States(
            [*_stage_states(self.stage), *norms, *schedule_states, *components.stateful, *self.own_states()]
        )
        self._divergence = DivergenceCheck(self.stage)
        self.states = states
        self.checkpoints = self.make_checkpoints(plan, states)
        self.replica_state = StageReplicaState(
            self.stage, states, self.executor, self.guard, self.checkpoints.load_replica_checkpoint, components.sections
        )

    def make_checkpoints(self, plan: RunPlan, states: States) -> CheckpointManager:
        return CheckpointManager(
            plan,
            self.task,
            self.collectives,
            stage=self.stage,
            states=states,
            replicas=self.replicas,
            log=self.log,
            guard=self.guard,
            data_position=self.data_position,
            order=self.sample_order(),
            divergence=self._divergence,
        )

    def _programs_backend(self) -> str | Callable[..., Any] | None:
        """Return the backend for the blocks of a model that the program has compiled, and that is cut into stages."""
        model = self.task.model
        if not isinstance(model, CutModel) or len(self.plan.counts) == 1 or model.recipe.backend is None:
            return None
        if self.plan.schedule.splits_backward:
            line = f"the compiled model runs uncompiled, since --pipeline {self.settings.pipeline} splits each backward"
        else:
            line = "the compiled model is compiled again block by block, since it runs on several stages"
        logger.info(line)
        return None if self.plan.schedule.splits_backward else model.recipe.backend

    def _make_stage(self) -> Stage:
        settings = self.settings
        spec = self.plan.spec
        sizes = self.plan.batch.sizes
        graphs = None
        if uses_graphs(settings) and self.world.device.type == "cuda":
            graphs = GraphOptions(
                microbatches=self.plan.microbatches,
                is_automatic=self.plan.decisions.asked.cuda_graphs == "auto",
                is_code_known=not why_unknown(settings, self.task),
                waiter=device_waiter(self.world),
                settle_transfers=self.transport.settle,
            )
        backend = self._programs_backend()
        options = StageOptions(
            name=f"stage {self.world.stage} of pipeline {self.world.pipeline}",
            seed=settings.seed,
            pipeline=self.world.pipeline,
            amp=AMP[settings.amp],
            recompute=settings.recompute,
            channels_last=settings.channels_last,
            compile=settings.compile or backend is not None,
            auto_compile=settings.auto_compile and is_meant_for(settings, self.world),
            compile_backend=backend or "inductor",
            deferred_batchnorm=settings.batchnorm == "deferred",
            decay_norm_and_bias=not settings.no_decay_norm_bias,
            max_norm=settings.clip_grad_norm,
            predicts_weights=spec.predicts_weights_on(self.world.stage),
            trial_obstacle=_trial_obstacle(self.plan, self.world.stage),
            batch_share=sizes[self.world.pipeline] / fmean(sizes) if settings.synchroniser == ALLREDUCE else 1.0,
            graphs=graphs,
        )
        stage = make_stage(
            self.task.model,
            self.plan.counts,
            self.world.stage,
            choose_optimizer(settings, self.task.optimizer, self.task.model, threads=self.world.identity.threads),
            seed=settings.seed,
            criterion=self.task.criterion,
            in_flight=schedules.max_in_flight(self.plan.schedule, spec, self.world.stage),
            stages_per_worker=spec.stages_per_worker,
            v_shaped=spec.v_shaped,
            device=self.world.device,
            options=options,
            other_ties=self.plan.all_ties,
        )
        check_splittable(
            stage.updater.user_optimizer, workers=max(self.world.placement.depths), warns=self.world.pipeline == 0
        )
        move_state(stage.updater.user_optimizer, self.world)
        check_16_bit_updates(stage.updater.user_optimizer, stage.weights, self.world)
        if stage.weights.views and settings.synchroniser in SERVED:
            view_slot, base_slot = next(iter(stage.weights.views.items()))
            view = stage.weights.slots[view_slot].name
            base = stage.weights.slots[base_slot].name
            raise UserError(
                f"{base} and {view} are two Parameters that share memory, which the servers of --sync "
                f"{settings.synchroniser} would train separately; choose another synchroniser"
            )
        return stage

    def _make_cuda_timer(self) -> CudaTimer | None:
        if self.world.device.type != "cuda":
            return None
        reducer = self.replicas.reducer
        has_one_backward = self.plan.microbatches * self.settings.accumulate == 1
        delay_reduce = None
        if isinstance(reducer, GradientReducer) and has_one_backward and has_batch_norm(self.task.model):
            # The timer needs a few backwards without an all-reduce. The very first backward also selects kernels.
            reducer.updates_without_overlap = 1 + REFERENCE_BACKWARDS
            delay_reduce = partial(setattr, reducer, "updates_without_overlap", 1)
        return make_cuda_timer(
            self.world.device,
            record=self.recorder.record,
            end_step=self.recorder.end_step,
            reduced=lambda seconds: self.live_stats.reduced(seconds),
            reduces_early=lambda: isinstance(reducer, GradientReducer) and not reducer.updates_without_overlap,
            delay_reduce=delay_reduce,
            captures=lambda: self.stage.passes.captures,
            waiter=device_waiter(self.world),
        )

    def _make_executor(self) -> Executor:
        world = self.world
        return Executor(
            self.stage,
            self.transport,
            position=world.stage,
            spec=self.plan.spec,
            reducer=self.replicas.reducer,
            mixer=self.replicas.mixer,
            guard=self.guard,
            ties=self.plan.ties,
            observers=self._make_observers(),
            after_update=self._updated,
            look_ahead=look_ahead_for(world.num_stages),
            waiter=device_waiter(world),
            timeout_s=world.timeout_s,
        )

    def _make_observers(self) -> list[Observer]:
        """Return the executor's observers. The timer's spans include the delays of the observers after it."""
        world = self.world
        waiter = device_waiter(world)
        timing = self.task.emulated_timing
        device = None
        if timing is not None:
            device = emulated_device(timing, self.plan, pipeline=world.pipeline, worker=world.stage)
        attempt = current_attempt(os.environ)
        self._straggler = make_straggler(
            self.slowdowns,
            world.row[world.stage],
            seed=self.settings.seed,
            device=world.device,
            waiter=waiter,
            clock=device,
            # An emulated device computes while its host waits.
            paused_s=lambda: self.stage.passes.paused_s if device is None else 0.0,
            earlier_s=0.0 if attempt is None else attempt.trained_s,
        )
        run_ahead = None
        pace = None
        if self.cuda_timer is not None:
            if self._round_count() is not None:
                pace = update_pace(world.device, waiter)
            run_ahead = RunAheadLimit(
                torch.cuda.current_stream(world.device).record_event,
                waiter,
                microbatch_s=self.cuda_timer.microbatch_s,
                graphs=self.stage.options.graphs is not None,
                averages_in_background=pace is not None,
            )
        observers = [run_ahead, self.timer, self._straggler, device, pace, self._gpu_progress]
        return [observer for observer in observers if observer is not None]


def _stage_states(stage: Stage) -> list[Stateful]:
    """Return the stage's stateful parts, in the order in which they are loaded."""
    user_optimizer = stage.updater.user_optimizer
    optimizer = OptimizerState(stage) if user_optimizer is None else UserOptimizerState(user_optimizer, stage.weights)
    parts: list[Stateful] = [WeightsState(stage), optimizer, UpdatesState(stage)]
    if stage.options.amp is torch.float16:
        parts.append(LossScaleState(stage.updater.scaler))
    return parts + loss_states(stage)


def host_ranks(world: World) -> list[int]:
    """Return the ranks on this host."""
    places = world.places
    if world.launcher == "heturun":
        return [rank for rank, place in enumerate(places) if place.host == places[world.rank].host]
    first = world.rank - world.local_rank  # other launchers give a host consecutive ranks, whatever the layout names
    return list(range(first, first + world.local_size))


def input_ranks(world: World) -> list[int]:
    """Return the ranks on this host that read inputs: its first stages."""
    return [rank for rank in host_ranks(world) if world.places[rank % len(world.places)].stage == 0]


def share_of_cores(plan: RunPlan, world: World) -> float:
    """Return this pipeline's share of the samples that its host reads: by unequal batch sizes, else by devices."""
    speeds = plan.batch.sizes if plan.batch.is_unequal else world.placement.depths
    readers = [world.places[rank % len(world.places)].pipeline for rank in input_ranks(world)]
    return speeds[world.pipeline] / sum(speeds[pipeline] for pipeline in readers or [world.pipeline])


def loader_workers(given: int | None, plan: RunPlan, task: Task, world: World) -> int:
    """Return the number of processes that read this rank's inputs: `given` (--workers), else the default."""
    if task.train is None:
        return given or 0
    if is_stream(task.train):  # the training process reads a stream; loader processes can only collate its samples
        return (given or 0) if getattr(task.train, "is_collated_stream", False) else 0
    if given is not None:
        return given
    on_gpu = world.device.type == "cuda"
    busy_cores = None
    if on_gpu and task.imagenet_style and world.stage == 0 and plan.peak_samples_per_s is not None:
        sample_s = seconds_per_sample(task.train.inputs)
        if sample_s is not None:
            busy_cores = plan.peak_samples_per_s * sample_s
    share = share_of_cores(plan, world)
    if plan.settings.attempt is not None:  # --replan may have given this pipeline a small batch because it loads slowly
        share = max(share, 1 / max(1, len(input_ranks(world))))
    return default_loader_workers(
        on_gpu=on_gpu,
        decodes=task.imagenet_style,
        augments=hasattr(task.train.inputs, "split_normalisation"),
        is_text=plan.settings.task == "bert" and isinstance(task.train.inputs, BatchSamples),
        spare_cores=int((threads_per_worker(1) - world.local_size) * share),
        stages=world.num_stages,
        microbatches=plan.steps.batches_per_epoch * plan.microbatches,
        busy_cores=busy_cores,
    )


def _trial_obstacle(plan: RunPlan, worker: int) -> str | None:
    """Return why a worker that predicts weights cannot do so by a trial step, whatever its optimiser."""
    if not has_gradients_to_predict(worker, plan.spec):
        return f"more batches are in flight than --accumulate {plan.spec.accumulate}"
    if changes_gradients(plan.settings):
        return "the synchroniser changes the gradients"
    return None
