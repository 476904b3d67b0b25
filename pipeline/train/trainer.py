"""The training loop of one rank.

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
from time import perf_counter

from typing_extensions import override

from pipeline.coordination.rpc.errors import JobOver
from pipeline.data.batch_assignment import BatchAssignment
from pipeline.data.epochs import DataPosition
from pipeline.data.loader import InputSupply, MicrobatchSampler, TargetSupply
from pipeline.errors import CoordinatorLost, TooFewReplicas
from pipeline.report.metrics_logger import run_name
from pipeline.report.training_log import NullTrainingLog, SynchronousExchange, TrainingLog
from pipeline.schedules import program as schedules
from pipeline.train.worker import Worker, input_ranks

TRAFFIC = {"bytes": "mixed_bytes", "payload_bytes": "payload_bytes"}  # key in the log -> key in `Replicas.sync_stats`


class Trainer(Worker):
    """A worker that runs the whole step schedule."""

    @override
    def build(self) -> None:
        self.job_ended = False  # whether the job has ended without this rank
        self._supplied: MicrobatchSampler | None = None  # the sampler that the data loaders follow
        self._bytes_logged: Mapping[str, float] = {}  # sent to other replicas, up to the last sync point
        self._segment_start = 0.0
        super().build()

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
        self._spec = self.plan.spec.for_segment(assignment.first, mixed=self.replicas.mixer.step)
        if assignment.samples is not self._supplied:
            self._supply_data(assignment)
        self.executor.run(schedules.program(self.plan.schedule, self._spec, self.world.stage, assignment))
        self._stop_clocks(started)

    @override
    def after_update(self, microbatch: int) -> None:
        """Count and log the optimiser step that ended with `microbatch`."""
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
            sums = self._validate(
                data=self.task.val, pipelines=pipelines, pipeline=index, interruptible=self._may_give_up_validation()
            )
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
                self._validate(data=self.task.val, pipelines=self.world.num_pipelines, pipeline=self.world.pipeline)
                or {}
            )

    def _log_validation(self, sums: dict[str, float]) -> None:
        self.log.validated(self.batches, sums or dict.fromkeys(self.task.criterion.names, 0.0))

    def evaluate(self) -> None:
        """Validate the current weights, in place of `run`; called by all ranks."""
        pipelines, index = self.replicas.size_and_index()
        self._log_validation(self._validate(data=self.task.val, pipelines=pipelines, pipeline=index) or {})
        self.log.close()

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

    @override
    def rate_at(self, microbatch: int) -> float:
        return self.lr_scheduler(self.assignment.update(microbatch))

    @override
    def data_position(self, batches: int) -> DataPosition:
        return self.sampler.position(self.segments.batch_index(batches))

    @override
    def make_log(self) -> TrainingLog | NullTrainingLog:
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
            own_writer=None if self.task.make_writer is None else self.task.make_writer(self.world.pipeline),
            recover=self._health.stay_out,
        )
