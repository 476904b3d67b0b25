"""The training loop of one rank, and the construction of the parts that it drives.

    Trainer.run      initial sync ── train_segment ── final sync ── on_sync_point ── train_segment ── ...
                                     │                              └─ log, validate, checkpoint
                                     └─ Executor.run: forward, backward, reduce, optimizer.step(), after_update ...

A segment is the training between two sync points of the step schedule (`pipeline/data/epochs.py`); the pipeline stays
full throughout it, also across epochs. Every rank runs the same code. Static and elastic replicas share the interface
`pipeline.replicas.protocol.Replicas`; the few other differences test `is_elastic`.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from functools import partial
from threading import RLock
from time import perf_counter, time
from typing import Any

import torch

from pipeline.coordination.rpc.errors import JobOver
from pipeline.core.actions import Handlers
from pipeline.core.trace import Recorder, shift
from pipeline.data.batch_assignment import BatchAssignment
from pipeline.data.epochs import DataPosition, Segments
from pipeline.data.loader import InputSupply, MicrobatchFeed, MicrobatchSampler, Samples, TargetSupply
from pipeline.data.loader_tuning import LoadingMonitor
from pipeline.data.sampler import TrainSampler, ValidationSampler
from pipeline.errors import CoordinatorLost, TooFewReplicas, UserError
from pipeline.hetero.emulator.device import EmulatedDevice
from pipeline.hetero.slowdowns import Slowdowns
from pipeline.hetero.straggler import Straggler, make_straggler, slowed
from pipeline.replicas.collectives import Collectives
from pipeline.report.live_stats import LiveStats
from pipeline.report.metrics_logger import run_name
from pipeline.report.progress import LiveProgress
from pipeline.report.summary import RankReport, peak_memory_bytes
from pipeline.report.training_log import NullTrainingLog, SynchronousExchange, TrainingLog
from pipeline.schedules import program as schedules
from pipeline.stage.build import make_stage
from pipeline.stage.cuda_timer import CudaTimer, make_cuda_timer
from pipeline.stage.executor import Executor, Hooks, look_ahead_for
from pipeline.stage.run_ahead import run_ahead_limit
from pipeline.stage.stage import Stage, StageOptions
from pipeline.sync.registry import SERVED
from pipeline.train.build_replicas import make_sync_components, plan_segments
from pipeline.train.checkpointing.divergence import DivergenceCheck
from pipeline.train.checkpointing.manager import CheckpointManager
from pipeline.train.interrupts import Interrupts
from pipeline.train.loader_setup import input_ranks, loader_workers
from pipeline.train.lr.scheduler import LRScheduler
from pipeline.train.lr.user_scheduler import UserLRScheduler
from pipeline.train.plan import AMP, NO_SLOWDOWNS, RunPlan, Task
from pipeline.train.stateful import (
    LaggedNormState,
    LossScaleState,
    OptimizerState,
    StageReplicaState,
    Stateful,
    States,
    UpdatesState,
    WeightsState,
)
from pipeline.train.user_optimizer import UserOptimizerState, check_splittable, choose_optimizer
from pipeline.train.validation import run_interruptible_validation, run_validation, validation_hooks
from pipeline.transport import device_waiter
from pipeline.transport.protocol import Transport

TRAFFIC = {"bytes": "mixed_bytes", "payload_bytes": "payload_bytes"}  # key in the log -> key in `Replicas.sync_stats`
TRACED_ACTIONS = 100_000  # kept per rank by --trace, about 20 MB


class Trainer:
    """One rank of a training run. `slowdowns` are those that --hetero simulates."""

    def __init__(
        self,
        plan: RunPlan,
        task: Task,
        collectives: Collectives,
        transport: Transport,
        slowdowns: Slowdowns = NO_SLOWDOWNS,
    ) -> None:
        self.plan, self.task, self.collectives, self.transport = plan, task, collectives, transport
        self.world, self.settings, self.step_schedule = collectives.world, plan.settings, plan.step_schedule
        self.batches = plan.step_schedule.start  # done at the last sync point
        self.samples, self.seconds = 0, 0.0  # trained by this pipeline, and the time that took
        self.job_ended = False  # whether the job has ended without this rank
        self.guard = RLock()  # held while the weights change, and while they are copied
        self.assignment: BatchAssignment  # of the current segment
        self._supplied: MicrobatchSampler | None = None  # the sampler that the data loaders follow
        self._counted = 0  # batches that `samples` includes
        self._bytes_logged: Mapping[str, float] = {}  # sent to other replicas, up to the last sync point
        self._intervals: list[tuple[float, float]] = []  # start and end of each segment
        self._segment_start = 0.0
        actions = TRACED_ACTIONS if self.settings.trace else 0
        self.recorder = Recorder(
            pipeline=self.world.pipeline, stage=self.world.stage, steps=self.settings.trace_steps, actions=actions
        )
        self._build(slowdowns)
        if self.world.control is not None:
            self.world.control.add_status_provider(self.status)

    # --- the loop

    def run(self) -> None:
        """Train from the current position to the end of the step schedule.

        Raises:
            Preempted: the job has saved after a signal, and this pipeline stops.
        """
        replicas, segments = self.replicas, self.segments
        first = segments.batch_indices(0)[0] if segments.sync_points and not self.collectives.joined_late else None
        self.log.begin(self.batches, first)
        self._catch_up_on_validation()
        try:
            with replicas.rejoin_if_fenced():
                replicas.initial_sync(self.replica_state)
            while replicas.segment < len(segments.sync_points):  # an unscheduled checkpoint adds one
                with replicas.rejoin_if_fenced():
                    self.train_segment(replicas.begin_segment())
                    replicas.final_sync()
                    self.on_sync_point(replicas.segment)
                    replicas.next_segment()
        except JobOver:
            self.job_ended = True
        except (CoordinatorLost, TooFewReplicas):
            self.checkpoints.save_emergency()
            raise
        finally:
            self.hooks.inputs = self._supplied = None  # ends the loader processes, which a script would else keep
        replicas.close()

    def train_segment(self, assignment: BatchAssignment) -> None:
        """Run the pipeline schedule over the batches of one segment, until the pipeline has drained."""
        started = self._segment_start = perf_counter()
        self.assignment, self._counted = assignment, assignment.first
        self.live_stats.begin(self.samples)
        self._spec = self.plan.shape.for_segment(assignment.first, mixed=self.replicas.mixer.step)
        if assignment.samples is not self._supplied:
            self._supply_data(assignment)
        self.executor.run(schedules.program(self.plan.schedule, self._spec, self.world.stage, assignment))
        self._stop_clocks(started)

    def _stop_clocks(self, started: float) -> None:
        """Wait until all that was sent has left, and count the training time since `started`."""
        self.transport.flush()
        if self.cuda_timer is not None:
            self.cuda_timer.settle()
        self.live_stats.stop()
        self.seconds += perf_counter() - started

    def after_update(self, microbatch: int) -> None:
        """Count and log the optimiser step that ended with `microbatch`; the executor calls this on every rank."""
        self._end_step()
        assignment, batch = self.assignment, microbatch // self.plan.microbatches
        self.samples += sum(assignment.length(each) for each in range(self._counted, batch + 1))
        self._counted = batch + 1
        self.live_stats.updated(self.samples)
        self.replicas.after_update(assignment, microbatch)
        self.checkpoints.poll()
        if self.world.is_last_stage:  # only it has a loss
            batch_index = assignment.batch_index(batch)
            self.log.updated(self.segments.batch(batch_index) + 1, batch_index, self.stage.take_sums())

    def on_sync_point(self, segment: int) -> None:
        """Log, validate and checkpoint at the end of a segment, while all replicas have the same weights."""
        started = perf_counter()
        self._intervals.append((self._segment_start, started))
        batches = self.batches = self.segments.sync_points[segment]
        self.lr_scheduler.advance(self.step_schedule.updates_after(batches))
        end, stats = self.segments.batch_indices(segment)[1], self.replicas.sync_stats()
        self.log.stopped(batches, end, stats, pipeline=self.world.pipeline, samples=float(self.samples))
        self._log_traffic()
        if self.step_schedule.ends_epoch(batches):
            self.checkpoints.call_epoch_hook(batches)
        pipelines, index = self.replicas.size_and_index()
        validates, sums = self.step_schedule.validates(batches), None
        if validates:
            sums = self._validate(pipelines=pipelines, pipeline=index, interruptible=self._may_give_up_validation())
        decision = self.interrupts.vote(live=pipelines, validated=sums is not None or not validates)
        if sums is not None and not decision.unvalidated:
            self._after_validation(sums)
        if self.segments.checkpoints(segment):
            self.checkpoints.save(batches, stopping=bool(decision.number), unvalidated=decision.unvalidated)
            self.interrupts.restart_clock()
        self.interrupts.act(decision, updates=self.step_schedule.updates_after(batches))
        self.log.paused(perf_counter() - started)

    def _may_give_up_validation(self) -> bool:
        """Return whether a signal ends a validation; not if pipelines that may stay need it for their learning rate."""
        return self.interrupts.enabled and not (self.collectives.is_elastic and self.lr_scheduler.stateful)

    def _after_validation(self, sums: dict[str, float]) -> None:
        self._log_validation(sums)
        if message := self.lr_scheduler.after_validation(self.batches, sums):
            self.log.info(message)

    def _catch_up_on_validation(self) -> None:
        """Make the validation that a signal interrupted just before the resumed checkpoint."""
        if self.checkpoints.unvalidated and self.step_schedule.validate_every:
            self._after_validation(
                self._validate(pipelines=self.world.num_pipelines, pipeline=self.world.pipeline) or {}
            )

    def _log_validation(self, sums: dict[str, float]) -> None:
        self.log.validated(self.batches, sums or dict.fromkeys(self.task.criterion.names, 0.0))

    def evaluate(self) -> None:
        """Validate the current weights, in place of `run`; called by all ranks."""
        pipelines, index = self.replicas.size_and_index()
        self._log_validation(self._validate(pipelines=pipelines, pipeline=index) or {})
        self.log.close()

    def _validate(self, *, pipelines: int, pipeline: int, interruptible: bool = False) -> dict[str, float] | None:
        """Validate on shard `pipeline` of `pipelines`; return the criterion's sums on the last stage, else {}.

        If it is `interruptible`, a signal ends it early, and the result is None.
        """
        val, world = self.task.val, self.world
        assert val is not None
        sampler = ValidationSampler(
            size=val.size,
            batch_size=self.settings.batch_size_of(world.pipeline),
            pipelines=pipelines,
            pipeline=pipeline,
        )
        hooks = validation_hooks(
            self._feed(val.inputs, sampler, 0, None, self._workers()) if world.stage == 0 else None,
            self._feed(val.targets, sampler, 0, None, 0) if world.is_last_stage else None,
            device=world.device,
        )
        if interruptible:
            give_up = self.interrupts.pipeline_is_signalled
            return run_interruptible_validation(
                self.executor, self.transport, self.plan.shape, hooks, batches=sampler.count, give_up=give_up
            )
        program = schedules.forward_only(self.plan.shape, world.stage, range(sampler.count))
        return run_validation(self.executor, self.transport, program, hooks)

    def _log_traffic(self) -> None:
        """Log the bytes that all ranks have sent to other replicas since the last sync point."""
        stats, reduced = self.replicas.sync_stats(), self.replicas.reducer.bytes_sent
        total = {name: reduced + stats.get(key, 0) for name, key in TRAFFIC.items()}
        new = {name: sent - self._bytes_logged.get(name, 0) for name, sent in total.items()}
        self._bytes_logged = total
        self.log.sent(self.batches, self.collectives.sum_over_all(new))

    # --- data

    def _supply_data(self, assignment: BatchAssignment) -> None:
        """Start the data loaders: of the inputs on the first stage, of the targets on the last."""
        self._supplied = assignment.samples
        train, span = self.task.train, (assignment.samples, assignment.begin, assignment.end)
        self.hooks.is_empty = lambda microbatch: self.assignment.is_empty(microbatch)
        if self.world.stage == 0:
            feed = self._feed(train.inputs, *span, self._workers())
            warns = self.world.rank in input_ranks(self.world)[:1]  # one rank per host
            self.hooks.inputs = InputSupply(self._loading.watch(iter(feed)) if warns else iter(feed))
        if self.world.is_last_stage:
            may_differ = self.task.criterion.uneven or self.collectives.is_elastic or self.settings.unequal_batches
            self.hooks.targets = TargetSupply(
                iter(self._feed(train.targets, *span, 0)),
                self.task.criterion,
                ends_update=lambda microbatch: self._spec.ends_update(microbatch),
                device=self.world.device,
                shared=self.replicas.reducer.share,
                shares=lambda microbatch: (
                    may_differ or assignment.plan.is_unequal(microbatch // self.plan.microbatches)
                ),
                copies=lambda microbatch: self.assignment.copies(microbatch),
            )

    def _workers(self) -> int:
        """Return the number of processes that read inputs."""
        return loader_workers(
            self.settings.workers, self.plan, self.task, self.world, elastic=self.collectives.is_elastic
        )

    def _feed(
        self, samples: Samples, sampler: MicrobatchSampler, start: int, stop: int | None, workers: int
    ) -> MicrobatchFeed:
        return MicrobatchFeed(
            samples,
            sampler,
            start_microbatch=start,
            stop_microbatch=stop,
            workers=workers,
            pin_memory=self.world.device.type == "cuda",
            device=self.world.device,
            timeout_s=self.world.timeout_s,
        )

    # --- status and report

    @property
    def was_already_complete(self) -> bool:
        """Whether the resumed run had no step left."""
        return self.step_schedule.start >= self.step_schedule.total_batches

    def status(self) -> dict[str, Any]:
        """Return this rank's live status, for `heturun top` and hang reports; safe to call from any thread."""
        throughput, participants = self.live_stats.pace(), self.replicas.participants()
        return {
            "rank": self.world.rank,
            "standing": self.executor.flight_recorder.status(perf_counter()),
            "pipeline": self.world.pipeline,
            "stage": self.world.stage,
            "device": str(self.world.device),
            "trains": self.live_stats.trains,
            "updates": self.live_stats.updates,
            "pace": None if throughput is None else throughput._asdict(),
            "together": participants.last_group,
            "live": participants.live,
            "lost": list(self.replicas.lost),
            "loss": self.log.own_loss,
            "memory_bytes": peak_memory_bytes(str(self.world.device)),
        }

    def report(self, *, steps: int | None = None) -> RankReport:
        """Return this rank's report, with the spans of its last `steps` (None: all that were kept), in Unix time."""
        offset, stats = time() - perf_counter(), self.replicas.sync_stats()
        return RankReport(
            rank=self.world.rank,
            host=self.world.host,
            device=str(self.world.device),
            pipeline=self.world.pipeline,
            stage=self.world.stage,
            samples=self.samples,
            seconds=self.seconds,
            busy_s=self.executor.busy_s,
            versions=self.stage.weights.versions,
            peak_bytes=peak_memory_bytes(str(self.world.device)),
            bytes_sent=self.transport.bytes_sent + self.replicas.reducer.bytes_sent + int(stats.get("mixed_bytes", 0)),
            mixing={**stats, "lost": list(self.replicas.lost)} if stats else None,
            stretches=tuple((begin + offset, end + offset) for begin, end in self._intervals),
            spans=tuple(shift(self.recorder.spans(steps=steps), offset)),
        )

    def _busy_and_blocked_s(self) -> tuple[float, float]:
        return self.executor.busy_s, self.replicas.sync_stats().get("replicas_s", 0.0)

    # --- construction

    def _build(self, slowdowns: Slowdowns) -> None:
        plan, task, collectives, world = self.plan, self.task, self.collectives, self.world
        self.stage = self._make_stage()
        world.barrier("building the stages")
        self.stage.name_of = lambda microbatch: self.assignment.name(microbatch)
        self.segments, self.sampler = self._plan_segments()
        components = make_sync_components(
            plan,
            collectives,
            self.stage,
            self.transport,
            segments=self.segments,
            sampler=self.sampler,
            guard=self.guard,
            on_consensus_distance=lambda update, distance: self.log.consensus(update, distance),
            on_rejoin=lambda: self.log.joined(),
            uneven=task.criterion.uneven,
        )
        self.replicas, self.interrupts = components.replicas, Interrupts(plan, collectives, components.replicas)
        self._health, self.lr_scheduler = components.health, self._make_lr_scheduler()
        self.cuda_timer = self._make_cuda_timer()
        self._end_step = self.recorder.end_step if self.cuda_timer is None else self.cuda_timer.end_step
        self.hooks = Hooks(
            rate_at=lambda microbatch: self.lr_scheduler(self.assignment.update(microbatch)),
            updated=self.after_update,
            record=self.recorder.record if self.cuda_timer is None else None,
        )
        self.executor = self._make_executor(slowdowns)
        self._loading = LoadingMonitor(workers=self._workers(), busy_s=lambda: self.executor.busy_s)
        self.progress = LiveProgress(world.control)
        self.log: TrainingLog | NullTrainingLog = self._make_log() if world.is_last_stage else NullTrainingLog()
        self.live_stats = LiveStats(self._busy_and_blocked_s, now=perf_counter)
        norms = [LaggedNormState(self.executor.lagged_norm)] if plan.clips_with_lag else []
        states = States([*_stage_states(self.stage), *norms, *self.lr_scheduler.stateful, *components.stateful])
        self._divergence = DivergenceCheck(self.stage)
        self.states, self.checkpoints = states, self._make_checkpoints(plan, states)
        self.replica_state = StageReplicaState(
            self.stage, states, self.executor, self.guard, self.checkpoints.load_replica_checkpoint
        )

    def _plan_segments(self) -> tuple[Segments, TrainSampler]:
        return plan_segments(self.plan, self.task, self.collectives)

    def _make_checkpoints(self, plan: RunPlan, states: States) -> CheckpointManager:
        return CheckpointManager(
            plan,
            self.task,
            self.collectives,
            stage=self.stage,
            states=states,
            replicas=self.replicas,
            log=self.log,
            guard=self.guard,
            data_position=self._data_position,
            divergence=self._divergence,
        )

    def _data_position(self, batches: int) -> DataPosition:
        return self.sampler.position(self.segments.batch_index(batches))

    def _make_stage(self) -> Stage:
        settings, spec = self.settings, self.plan.shape
        options = StageOptions(
            seed=settings.seed,
            pipeline=self.world.pipeline,
            amp=AMP[settings.amp],
            recompute=settings.recompute,
            channels_last=settings.channels_last,
            compile=settings.compile,
            deferred_batchnorm=settings.batchnorm == "deferred",
            decay_norm_and_bias=not settings.no_decay_norm_bias,
            max_norm=settings.clip_grad_norm,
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
            device=self.world.device,
            options=options,
        )
        check_splittable(stage.user_optimizer, workers=spec.workers)
        if stage.weights.views and settings.synchroniser in SERVED:
            view, base = (stage.weights.slots[slot].name for slot in next(iter(stage.weights.views.items())))
            raise UserError(
                f"{base} and {view} are two Parameters over the same memory, which the servers of --sync "
                f"{settings.synchroniser} would train apart; choose another synchroniser"
            )
        return stage

    def _make_lr_scheduler(self) -> LRScheduler | UserLRScheduler:
        bound, add_up = self.stage.user_optimizer, self.collectives.sum_over_all
        if bound is not None and bound.lr_factors is None:
            return UserLRScheduler(bound, self.plan, self.task, add_up=add_up, guard=self.guard)
        factor = bound.lr_factors[0] if bound is not None and bound.lr_factors else 1.0
        return LRScheduler(self.plan, self.task, pipelines=self.world.num_pipelines, add_up=add_up, first_group=factor)

    def _make_cuda_timer(self) -> CudaTimer | None:
        if self.world.device.type != "cuda":
            return None
        return make_cuda_timer(
            self.world.device,
            record=self.recorder.record,
            end_step=self.recorder.end_step,
            waiter=device_waiter(self.world),
        )

    def _make_executor(self, slowdowns: Slowdowns) -> Executor:
        timing = self.task.pace
        share = self.settings.batch_size_of(self.world.pipeline) / self.settings.batch_size  # times are the largest's
        device = None
        if timing is not None:
            device = EmulatedDevice({op: each * share for op, each in timing.seconds.items()}, timing.clock)
        straggler = make_straggler(
            slowdowns,
            self.world.row[self.world.stage],
            seed=self.settings.seed,
            device=self.world.device,
            waiter=device_waiter(self.world),
            clock=device,
            waited=lambda: self.stage.waited_s if device is None else 0.0,  # a device computes while its host waits
        )
        return Executor(
            self.stage,
            self.transport,
            position=self.world.stage,
            shape=self.plan.shape,
            hooks=self.hooks,
            reducer=self.replicas.reducer,
            mixer=self.replicas.mixer,
            guard=self.guard,
            ties=self.plan.ties,
            wrap=partial(_slowed_down, device=device, straggler=straggler),
            look_ahead=look_ahead_for(self.world.num_stages),
            clock=self.cuda_timer,
            run_ahead=run_ahead_limit(self.world.device, device_waiter(self.world)),
        )

    def _make_log(self) -> TrainingLog | NullTrainingLog:
        collectives, in_step = self.collectives, SynchronousExchange(self.collectives.sum_over_pipelines)
        return TrainingLog(
            self.settings,
            self.step_schedule,
            self.task.criterion,
            is_logging_rank=collectives.is_logging_rank,
            listeners=collectives.metrics_channel() if self.step_schedule.syncs_at_epoch_end else in_step,
            length=self.sampler.batch_length if collectives.is_elastic else self.sampler.joint_length,
            rate=self.lr_scheduler.logged,
            progress=self.progress,
            busy_s=lambda: self.executor.busy_s,
            device=str(self.world.device),
            run_name=collectives.agree_on_run_name(run_name(self.settings.name, now=datetime.now())),
            resumed=self.plan.resume is not None or collectives.joined_late,  # append to what others have written
            own_writer=None if self.task.listen is None else self.task.listen(self.world.pipeline),
            recover=self._health.stay_out,
        )


def _stage_states(stage: Stage) -> list[Stateful]:
    """Return the stage's stateful parts, in the order in which they are loaded."""
    bound = stage.user_optimizer
    optimizer = OptimizerState(stage) if bound is None else UserOptimizerState(bound, stage.weights)
    parts: list[Stateful] = [WeightsState(stage), optimizer, UpdatesState(stage)]
    if stage.options.amp is torch.float16:
        parts.append(LossScaleState(stage.scaler))
    return parts


def _slowed_down(handlers: Handlers, *, device: EmulatedDevice | None, straggler: Straggler | None) -> Handlers:
    """Wrap the executor's handlers so that they take as long as --emulate and --hetero say."""
    if device is not None:
        handlers = device.wrap(handlers)
    return handlers if straggler is None else slowed(handlers, straggler)
