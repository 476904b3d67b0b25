"""The training loop of one rank.

    FitLoop.run      initial sync ── train_segment ── final sync ── on_sync_point ── train_segment ── ...
                                     │                              └─ log, validate, checkpoint
                                     └─ Executor.run: forward, backward, reduce, optimizer.step(), after_update ...

A segment is the training between two sync points of the step schedule (`loading/epochs.py`); the pipeline stays
full throughout it, also across epochs. Every rank runs the same code. It reaches static and elastic replicas
only through the protocol `pipeline.replicas.protocol.Replicas`.
"""

from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, nullcontext, suppress
from datetime import datetime
from functools import partial
from signal import SIGTERM
from time import perf_counter
from typing import Any, override

from torch import Tensor

from pipeline.checkpointing.last_save import report_first_step, report_resumed_validation, report_step
from pipeline.cluster.hardware.cpu_limits import host_memory
from pipeline.cluster.signals import current_watch
from pipeline.cluster.snapshots.store import local_snapshot
from pipeline.coordination.rpc.errors import JobOver
from pipeline.core.config.base import FIT
from pipeline.core.log import get_logger
from pipeline.errors import CoordinatorLost, Fenced, TooFewReplicas, UserError, attempt
from pipeline.loading.batch_assignment import BatchAssignment
from pipeline.loading.epochs import DataPosition, Segments
from pipeline.loading.loader import KeptFeeds, TargetSupply, is_read_with_inputs
from pipeline.loading.loader_options import loader_options_of
from pipeline.loading.sampler import TrainSampler
from pipeline.loading.sent_targets import HOST_MEMORY_SHARE, Updates
from pipeline.models.criterion import NO_LOG_LINES
from pipeline.replicas.elastic_collectives import skips_lost_shares
from pipeline.replicas.hand_back import HandBackTerms
from pipeline.report.duration import DurationForecast
from pipeline.report.live_batch import LiveBatch
from pipeline.report.metrics_logger import run_name
from pipeline.report.training_log import NullTrainingLog, SynchronousExchange, TrainingLog
from pipeline.schedules import program as schedules
from pipeline.stage.protocols import HandBack
from pipeline.sync import make_synchroniser
from pipeline.train.evaluation.best_weights import BestWeights
from pipeline.train.evaluation.callbacks import TrainerControl
from pipeline.train.evaluation.evaluator import PredictionOutput, Shard, prefixed
from pipeline.train.evaluation.monitor import Monitor
from pipeline.train.loop.averaged_weights import ForAverage, describe_average, make_weight_average
from pipeline.train.loop.build_replicas import plan_segments
from pipeline.train.loop.feeds import SegmentFeed
from pipeline.train.loop.interrupts import Interrupts
from pipeline.train.loop.run_lines import log_changed_options, log_export_command, log_schedule
from pipeline.train.loop.session import Session, Vote
from pipeline.train.loop.worker import Worker, host_ranks, input_ranks
from pipeline.train.lr.scheduler import LRScheduler
from pipeline.train.lr.user_scheduler import UserLRScheduler
from pipeline.train.plan import Split, batching_of, is_stream
from pipeline.train.run_setup import describe_setup, flops_per_sample, gather_devices, gpus_of
from pipeline.train.saving.stateful import Stateful
from pipeline.train.start_report import describe_updates

logger = get_logger(__name__)

TRAFFIC = {"bytes": "mixed_bytes", "payload_bytes": "payload_bytes"}  # key in the log -> key in `Replicas.sync_stats`

TIMELINE_MARGIN = 4  # a pipeline may be this many times slower than the others, and still record its last steps


class FitLoop(Worker):
    """A worker that runs the whole step schedule."""

    @override
    def build(self) -> None:
        self.step_schedule = self.plan.steps
        self.batches = self.step_schedule.start  # batches done at the last sync point
        self._validated = self.batches  # batches done at the last validation
        self._has_validated = False  # whether a validation has succeeded since this start
        self.assignment: BatchAssignment  # the current segment's batches
        self.job_ended = False  # whether the job has ended without this rank
        self._feed: SegmentFeed | None = None
        self._hand_back: HandBack | None = None  # the current segment's hand-back of batches
        self._stop_position: DataPosition | None = None  # set if batches were handed back from among trained ones
        self._bytes_logged: Mapping[str, float] = {}  # bytes sent to other replicas, up to the last sync point
        self._segment_start = 0.0
        self._seen_overflows = 0
        self._unreported_overflows = 0  # overflows that another replica has reported
        self._is_first_loss_due = self.settings.task == FIT  # SDPipe logs no first loss
        if self.settings.logs_steps:  # log the first loss, unless the first step gets a progress line anyway
            self._is_first_loss_due = self.settings.disp_batches > self.step_schedule.accumulate
        # The script of an imitated system has different flags.
        self._imitates_other_system = self.task.criterion.log_format == NO_LOG_LINES
        self.monitor = Monitor(self.plan, self.task, self.collectives)
        self.test_output = PredictionOutput(None, None, {})
        super().build()
        self.checkpoints.best_steps = self.monitor.best_steps
        self.checkpoints.ends_run = lambda: self.monitor.ends_run
        self.session = Session(self)
        self._forecast = DurationForecast(
            self.step_schedule,
            self.settings,
            info=logger.debug if self.settings.logs_steps else self.log.info,  # progress lines show the time left
            warning=self.log.warning,
            has_recovery=self.session.pauses_for_recovery,
        )
        self._interrupts = Interrupts(
            self.step_schedule,
            self.world,
            self.replicas,
            self._wants_sync_point,
            self.session.keep_time_to_save,
            queued_s=self._queued_s,
        )

    @override
    def plan_segments(self) -> tuple[Segments, TrainSampler]:
        self.segments, self.sampler = plan_segments(self.plan, self.task, self.collectives)
        return self.segments, self.sampler

    @override
    def build_lr_schedule(self) -> list[Stateful]:
        self.lr_scheduler = self._make_lr_scheduler()
        return self.lr_scheduler.stateful

    def _make_lr_scheduler(self) -> LRScheduler | UserLRScheduler:
        user_optimizer = self.stage.updater.user_optimizer
        if user_optimizer is not None and user_optimizer.lr_factors is None:
            return UserLRScheduler(user_optimizer, self.plan, self.task, collectives=self.collectives, guard=self.guard)
        factor = 1.0
        if user_optimizer is not None and user_optimizer.lr_factors:
            factor = user_optimizer.lr_factors[0]
        return LRScheduler(
            self.plan, self.task, pipelines=self.world.num_pipelines, collectives=self.collectives, first_group=factor
        )

    @property
    @override
    def was_already_complete(self) -> bool:
        return not self.segments.has(0)

    @contextmanager
    def interruptible(self) -> Iterator[None]:
        """Let signals, clocks and callbacks cut segments short in the body, which calls `run`. Collective."""
        self.session.start_clocks(self.checkpoints.snapshots)
        with self._interrupts.watching() if self.plan.is_interruptible else nullcontext():
            yield

    def _wants_sync_point(self) -> bool:
        is_requested = self.step_schedule.cuts_on_request and self.monitor.has_request()
        return is_requested or self.session.is_time_to_vote()

    @override
    def gives_up_validation(self) -> bool:
        return self._interrupts.pipeline_is_signalled()

    @override
    def own_states(self) -> list[Stateful]:
        may_move = self.settings.snapshot_every is not None  # the job may move to hosts without the best checkpoint
        in_memory = self.settings.load_best_model_at_end and (self.settings.checkpoint is None or may_move)
        self._best_weights: BestWeights | None = None
        self._average = make_weight_average(self.plan, self.stage, self.guard)
        states: list[Stateful] = [self.monitor]
        if self._average is not None:
            self.replicas.attach_weight_average(self._average)
            states.append(self._average)
        if in_memory and not self.settings.evaluate:
            self._best_weights = BestWeights(self.stage, self.guard, self._average)
            states.append(self._best_weights)
        return states

    def run(self) -> None:
        """Train from the current position to the end of the step schedule.

        Raises:
            Preempted: the job has saved after a signal, and this pipeline stops.
        """
        replicas = self.replicas
        segments = self.segments
        first_batch_index = None
        if segments.has(0) and not self.collectives.joined_late:
            first_batch_index = segments.batch_indices(0)[0]
        self._begin_log(first_batch_index)
        if first_batch_index is not None:
            log_changed_options(self.log, self.plan)
            log_schedule(self.log, self.plan, self.lr_scheduler, warns=not self._imitates_other_system)
        self._begin()
        self._feeds = KeptFeeds((split.inputs, split.targets) for split in self._splits_with_kept_feeds())
        try:
            with replicas.rejoin_if_fenced():
                replicas.initial_sync(self.replica_state)
            while segments.has(replicas.segment):  # an unscheduled checkpoint adds a segment
                with replicas.rejoin_if_fenced():
                    with self.training_time():
                        self.train_segment(replicas.begin_segment())
                        replicas.final_sync()
                    if replicas.owes_batches:
                        continue
                    self.on_sync_point(replicas.segment)
                    replicas.next_segment()
            self.log.pause()  # a pipeline that has rejoined after the last segment has taken over a running clock
            report_first_step(self.world)  # even if no step was left: later failures are no start-up failures
            self.warn_of_long_rounds(has_ended=True)
            self._finish()
        except JobOver:
            self.job_ended = True
        except (CoordinatorLost, TooFewReplicas) as error:
            self._stop_position = None
            self.session.save_after(error, validated=self._validated)
            raise
        finally:
            self._close_feeds()
        replicas.close()

    def _begin_log(self, first_batch_index: int | None) -> None:
        """Record the run's setup; training time counts from the first segment. All ranks call it."""
        devices = gather_devices(self.plan, self.collectives)
        setup = describe_setup(self.plan, self.task, self.world, devices)
        self.log.begin(self.batches, first_batch_index, setup, gpus_of(devices, self.world.placement.depths))
        self.log.pause()
        if isinstance(self.log, TrainingLog):
            self.replicas.attach_log(self.log)

    def train_segment(self, assignment: BatchAssignment) -> None:
        """Run the pipeline schedule over the batches of one segment, until the pipeline has drained."""
        self._check_may_train()
        if not self.replicas.owes_batches:
            self._segment_start = perf_counter()
        self._stop_position = None
        self.assignment = assignment
        self._counted = assignment.first
        self._spec = self.plan.spec.for_segment(assignment.first, mixed=self.replicas.mixer.step)
        if self._feed is None or assignment.samples is not self._feed.sampler:
            self._feed = self._open_feed(assignment)
        self._hand_back = self._make_hand_back(assignment)
        self._feed.assignment = assignment
        self._feed.hand_back = self._hand_back
        program = schedules.program(self.plan.schedule, self._spec, self.world.stage, assignment)
        self.executor.run(program, self._feed, self._hand_back, spec=self._spec)
        self._finish_queued_work()
        if self._average is not None:
            self._average.before_mean()

    @override
    def after_update(self, microbatch: int) -> None:
        """Count and log the optimiser step that ended with `microbatch`."""
        self.timer.end_step(records_next=self.cuda_timer is None or self._needs_timeline(microbatch))
        if self._hand_back is not None and self._hand_back.skips_update(microbatch):
            # The next round would wait for the GPU's queue, and so seem too slow to average within --grace.
            if self.collectives.is_elastic:
                self.timer.settle()
            return
        assignment = self.assignment
        batch = microbatch // self.plan.microbatches
        self.samples += sum(assignment.length(uncounted) for uncounted in range(self._counted, batch + 1))
        self._counted = batch + 1
        self.live_stats.updated(self.samples)
        if self._average is not None:
            self._average.after_update(assignment.update(microbatch))
        self.replicas.after_update(assignment, microbatch)
        report_first_step(self.world)
        self.checkpoints.poll()
        self.session.after_update()
        if self.world.is_last_stage:  # only the last stage has a loss
            batch_index = assignment.batch_index(batch)
            batches_done = self.segments.batch(batch_index) + 1
            self.batches_left = self.step_schedule.total_batches - batches_done
            report_step(self.world, self.step_schedule.updates_after(batches_done))
            sums = self.stage.passes.take_sums()
            if self._is_first_loss_due:
                self._is_first_loss_due = False
                self._log_first_loss(batches_done, sums)
            self.log.see_pipelines(batches_done, self.replicas.participants().live)
            self.log.updated(batches_done, batch_index, sums, self.stage.updater.grad_norm)
            self._forecast.updated(batches_done)

    def _needs_timeline(self, microbatch: int) -> bool:
        """Return whether the step after this micro-batch may be traced, or be among the last of its segment."""
        _, end = self.segments.batch_indices(self.replicas.segment)
        batches_left = end - self.assignment.batch_index(microbatch // self.plan.microbatches)
        steps_left = batches_left / (self.plan.pipelines * self.plan.spec.accumulate)
        return bool(self.settings.trace) or steps_left <= TIMELINE_MARGIN * self.settings.trace_steps

    def _log_first_loss(self, batches: int, sums: Mapping[str, Tensor]) -> None:
        """Print a step's loss without ending the log's window, which callbacks would see. All last stages call it."""
        totals = {name: float(value) for name, value in sums.items()}
        scope = ""
        if not self.collectives.is_elastic:
            totals = self.collectives.sum_over_pipelines(totals)
        elif self.world.num_pipelines > 1:  # elastic pipelines need not be at the same step
            scope = f" in pipeline {self.world.pipeline}"
        loss = self.task.criterion.means(totals)["loss"]
        self.log.metrics(batches, {"loss": loss}, remark=scope)

    def on_sync_point(self, segment: int) -> None:
        """Log, validate and checkpoint at the end of a segment, while all replicas have the same weights."""
        self._intervals.append((self._segment_start, perf_counter()))
        self._stop_if_handed_back(segment)
        batches = self.segments.end(segment)
        self._advance_to(batches)
        end = self.segments.batch_indices(segment)[1]
        stats = self.replicas.sync_stats()
        self.log.stopped(batches, end, stats, pipeline=self.world.pipeline, samples=float(self.samples))
        self._log_traffic()
        if self.step_schedule.ends_epoch(batches):
            self.checkpoints.call_epoch_hook(batches)
        self._validate_and_save(segment)
        self._count_damaged_samples()

    def _advance_to(self, batches: int) -> None:
        self.batches = batches
        updates = self.step_schedule.updates_after(batches)
        self.lr_scheduler.advance(updates)
        if self._average is not None:
            self._average.after_mean(updates - 1)

    def _validate_and_save(self, segment: int) -> None:
        batches = self.batches
        schedule = self.step_schedule
        monitor = self.monitor
        pipelines, index = self.replicas.size_and_index()
        asked = monitor.agree(TrainerControl())
        validates = schedule.validates(batches) or (asked.should_training_stop and schedule.validate_every > 0)
        if self.settings.snapshot_every or self.session.pauses_for_recovery:
            # Most segments that end early do so for a snapshot or a recovery checkpoint.
            is_due = schedule.checkpoints(batches)
        else:
            is_due = self.segments.checkpoints(segment)
        shards: dict[str, Shard] | None = {}
        if validates:
            is_due |= self._save_before_first_validation(is_due or asked.should_save or asked.should_training_stop)
            shards = self._run_validation(pipelines, index, self._may_give_up_validation())
        vote = Vote(unvalidated=shards is None)
        if self.plan.is_interruptible or self.plan.recovers_in_out:
            vote = self.session.vote(vote)
        if shards and not vote.unvalidated:
            self._after_validation(shards)
            asked = monitor.agree(asked)

        is_signalled = vote.signal is not None
        stopping = is_signalled or asked.should_training_stop
        is_wanted = self.settings.checkpoint is not None and (stopping or vote.checkpoint_due or asked.should_save)
        if vote.snapshot_due or is_signalled:
            self.session.snapshot(batches, background=not is_signalled, unvalidated=vote.unvalidated)
        if is_wanted or is_due:
            self.session.save(batches, stopping=stopping or monitor.awaits_checkpoints, unvalidated=vote.unvalidated)
            asked = monitor.saved(batches, asked, self.checkpoints.find)
        elif vote.recovery_due and not self.plan.recovers_in_out:
            self.session.save_recovery(batches, unvalidated=vote.unvalidated)
        self.session.save_into_out(batches, vote)
        self.session.stop_if_signalled(vote, live=pipelines, progress=f"{schedule.updates_after(batches)} updates")
        if asked.should_training_stop:
            self._end_after(segment + 1)

    def _save_before_first_validation(self, is_due: bool) -> bool:
        """Write a checkpoint that is due now, since a start's first validation may fail; return whether one was due."""
        may_be_first = not self._has_validated or self.collectives.is_elastic  # a pipeline may have joined since
        if self.settings.checkpoint is None or not may_be_first:
            return False
        vote = self.session.vote(Vote(has_validated=self._has_validated))
        if vote.has_validated or vote.signal is not None:  # a grace period may be too short for two saves
            return False
        if not is_due and not vote.checkpoint_due:
            return False
        self.session.save(self.batches, stopping=False, unvalidated=True)
        self.checkpoints.finish_save(self.batches)  # a failure would cancel a write in the background
        return True

    def _count_damaged_samples(self) -> None:
        """Count the damaged samples that all pipelines have skipped against the limit."""
        if self.damage is not None:
            self.damage.add(self.collectives.agree(self.damage.skipped, if_cut_off=self.damage.skipped))

    def _end_after(self, segments: int) -> None:
        """End the run after this many segments."""
        if self.segments.has(segments):
            self.segments.stop_before(segments)
            self.log.info(self.monitor.describe_stop(self.batches))

    # --- a stop that cannot wait for the updates under way

    def _queued_s(self) -> float:
        """Return the seconds of a GPU's queued work, and of the micro-batch that the host is waiting to launch."""
        timer = self.cuda_timer
        return 0.0 if timer is None else timer.queued_s() + timer.microbatch_s()

    def _make_hand_back(self, assignment: BatchAssignment) -> HandBack | None:
        if not self.settings.saves_state:
            return None
        watch = current_watch()
        world = self.world
        may_leave_alone = world.launcher == "heturun" and not world.identity.threads and world.num_pipelines > 1
        timer = self.cuda_timer

        def is_out_of_time(work_s: float) -> bool:
            # If the job continues, the other pipelines train the batches of a pipeline that has not left in time.
            if not watch.number or (may_leave_alone and not watch.whole_job):
                return False
            if timer is not None:  # `work_s` comes from the host, which launches in bursts
                work_s = timer.queued_s() + world.num_stages * timer.microbatch_s()
            return watch.is_out_of_time(work_s)

        terms = HandBackTerms(
            microbatches=self.plan.microbatches,
            accumulate=self.step_schedule.accumulate,
            depth=world.num_stages,
            has_fixed_order=is_stream(self.task.training_data) or batching_of(self.settings, self.task).sets_order,
            is_out_of_time=is_out_of_time,
        )
        return self.replicas.make_hand_back(assignment, terms)

    def _stop_if_handed_back(self, segment: int) -> None:
        """If the segment has left batches untrained, save without validating, and raise `Preempted`."""
        untrained = self.replicas.untrained()
        if untrained is None:
            return
        batches = untrained.end
        if untrained.gaps:
            batches = self._leave_out(untrained.gaps, segment)
        self._advance_to(batches)
        self.log.info("the updates in flight cannot finish within --grace; a resumed run trains on their samples")
        pipelines, _ = self.replicas.size_and_index()
        vote = self.session.vote(Vote())
        vote = vote._replace(signal=vote.signal or SIGTERM, whole_job=True)
        self.session.snapshot(batches, background=False)
        if self.settings.checkpoint is not None:
            self.session.save(batches, stopping=True, unvalidated=False)
            self.monitor.saved(batches, TrainerControl(), self.checkpoints.find)
        updates = self.step_schedule.updates_after(batches)
        self.session.stop_if_signalled(vote, live=pipelines, progress=f"{updates} updates")

    def _leave_out(self, untrained: frozenset[int], segment: int) -> int:
        """Record the data position without the `untrained` batches; return the batch count at which to save."""
        first, stop = self.segments.batch_indices(segment)
        self._stop_position = self.sampler.position_without(untrained, range(first, stop))
        self.log.handed_back(stop, untrained)
        trained = stop - first - len(untrained)
        updates = self.segments.update(first + trained)  # rounded down, so that the run keeps its number of steps
        if trained and updates in self.monitor.best_steps():  # that step's checkpoint must keep the best weights
            updates += 1
        return self.step_schedule.batch_after(updates)

    # --- validation

    def _may_give_up_validation(self) -> bool:
        """Return whether a validation may be abandoned on a signal; not if pipelines that stay may need its result."""
        settings = self.settings
        callbacks = self.task.evaluation.callbacks
        is_needed = self.lr_scheduler.stateful or settings.keeps_best or settings.early_stopping_patience or callbacks
        return self.plan.may_save_on_signal and not (self.collectives.is_elastic and is_needed)

    def _own_shard(self) -> tuple[int, int]:
        """Return the number of live pipelines as far as this pipeline knows, and its index among them."""
        known_live = sorted({*self.replicas.participants().live, self.world.pipeline})
        live = self.collectives.from_last_stage(known_live)
        return len(live), live.index(self.world.pipeline)

    def _run_validation(self, pipelines: int, index: int, interruptible: bool = False) -> dict[str, Shard] | None:
        """Run this pipeline's shard of each validation set; None if a signal has ended the validation."""
        sets = dict(self.task.validation_sets)
        if self._average is not None and self.task.val is not None:
            val = self.task.val
            sets["ema"] = ForAverage(val.inputs, val.targets, val.size, loader_options_of(val))
        shards = {}
        for name, data in sets.items():
            shard = self.evaluator.run(data, pipelines, index, interruptible=interruptible)
            if shard is None:
                return None
            shards[name] = shard
        return shards

    @override
    def _validate(
        self, *, data: Split, pipelines: int, pipeline: int, interruptible: bool = False
    ) -> dict[str, float] | None:
        validate = partial(super()._validate, data=data, pipelines=pipelines, pipeline=pipeline)
        if self._average is None or not isinstance(data, ForAverage):
            return validate(interruptible=interruptible)
        with self._average.swapped_in():
            self.replica_state.weights_replaced(0)
            sums = validate(interruptible=interruptible)
        self.replica_state.weights_replaced(0)
        return sums

    def _after_validation(self, shards: Mapping[str, Shard]) -> None:
        """Compute and log the metrics, and pass them on. If that fails, the training so far is saved."""
        results = []
        metrics: dict[str, Any] = {}
        for name, shard in shards.items():
            try:
                evaluated = self.evaluator.join(shard)
            except Exception:
                if self.evaluator.has_failed:
                    self._save_unvalidated()
                raise
            if evaluated is None:  # this pipeline is cut off, and gets the error at its next request
                return
            results.append(evaluated)
            metrics |= prefixed(evaluated.metrics, "eval", name)
        problem = attempt(lambda: self.monitor.check(metrics))
        if isinstance(problem, UserError):
            self._save_unvalidated()
            raise problem
        is_plain = (
            list(shards) == [""] and self.task.evaluation.compute_metrics is None and not self.settings.eval_steps
        )
        self.log.validated(self.batches, results[0].sums, {} if is_plain else metrics)
        if not self.settings.evaluate:
            rate_message = self.lr_scheduler.after_validation(self.batches, results[0].sums)
            if rate_message:
                self.log.info(rate_message)
        self.monitor.evaluated(self.batches, metrics)
        self._validated = self.batches
        self._has_validated = True
        step = self.step_schedule.updates_after(self.batches)
        if self._best_weights is not None and self.monitor.best.step == step:
            self._best_weights.keep(step)

    def _save_unvalidated(self) -> None:
        if self.settings.saves_state and self.batches > self.step_schedule.start:
            self.session.snapshot(self.batches, background=False, unvalidated=True)
            self.session.save(self.batches, stopping=True, unvalidated=True)
            self.collectives.barrier()

    def _begin(self) -> None:
        """Call `on_train_begin`, and run the validation that the resumed checkpoint lacks."""
        if self.settings.model_ema:
            self.log.info(describe_average(self.plan))
        self.monitor.begin(self.batches)
        asked = TrainerControl(should_training_stop=self.monitor.ends_run)
        if self.checkpoints.unvalidated and self.step_schedule.validate_every:
            report_resumed_validation(self.world)
            self._after_validation(self._run_validation(*self._own_shard()) or {})
            asked = self._save_validated(self.monitor.agree(TrainerControl()))
        if asked.should_training_stop:
            self._end_after(0)
        self.checkpoints.trains_on = self.segments.has(0)

    def _save_validated(self, asked: TrainerControl) -> TrainerControl:
        """Make the save that would have followed the missed validation; return the callbacks' requests after it."""
        is_due = self.step_schedule.checkpoints(self.batches) or self.was_already_complete
        is_wanted = asked.should_save or asked.should_training_stop
        if self.settings.checkpoint is not None and self._has_validated and (is_due or is_wanted):
            with suppress(Fenced):  # this pipeline gets the error again later
                self.checkpoints.save_validated(self.batches)
                return self.monitor.saved(self.batches, asked, self.checkpoints.find)
        return asked

    def _finish(self) -> None:
        """Collect the final checkpoint if hosts share no directory; load the best weights if asked to; predict."""
        snapshots = self.checkpoints.snapshots
        if snapshots is not None and not snapshots.is_shared:
            with suppress(Fenced):  # this pipeline gets the error again later
                saved = self.checkpoints.save_collected(self.batches, snapshots.final_directory)
                if saved:
                    logger.info(f"the final checkpoint is {saved} on {self.world.host}")
        elif self._resumes_snapshot and self.was_already_complete and not self._has_validated:
            # The hosts delete the snapshots at the end, and a run that has been shortened has saved nothing else.
            with suppress(Fenced):
                self.session.save(self.batches, stopping=True, unvalidated=False)
        self.log.finished(self.batches)
        best = None
        if self.settings.load_best_model_at_end:
            self._load_best()
            best = self.monitor.best_checkpoint()
        self._predict()
        if not self._imitates_other_system:
            log_export_command(self.log, self.plan, best=None if best is None else best[0])
        self.monitor.end(self.batches)

    @property
    def _resumes_snapshot(self) -> bool:
        return self.plan.resume is not None and bool(local_snapshot(self.plan.resume.folder))

    def _load_best(self) -> None:
        self.collectives.barrier()  # the last checkpoint is complete
        best = self.collectives.from_last_stage(self.monitor.best_checkpoint())
        in_memory = self._best_weights
        if in_memory is not None and in_memory.step is not None and in_memory.step == self.monitor.best.step:
            in_memory.restore()
            best = f"step {in_memory.step}", in_memory.step
        elif best is not None:
            self.checkpoints.load_weights(best[0])
        if best is not None:
            source, step = best
            self.monitor.loaded(step)
            self.log.info(f"loaded the weights of {source}")
        if best is None or best[1] != self.monitor.best.step:
            self.log.warning("warning: the best-scoring weights are not in any checkpoint, so they cannot be loaded")

    def _predict(self) -> None:
        test = self.task.evaluation.test
        if test is not None:
            evaluated = self.evaluator.evaluate(test, *self._own_shard(), predicts=True)
            if evaluated is not None:
                self.test_output = PredictionOutput(*evaluated.outputs, prefixed(evaluated.metrics, "test"))
        if self.test_output.metrics:
            self.log.metrics(self.batches, self.test_output.metrics)
            self.monitor.log(self.batches, self.test_output.metrics)

    def evaluate(self) -> None:
        """Validate the current weights and predict, in place of `run`; called by all ranks."""
        with closing(self.monitor):
            self.monitor.name_run()
            shards = self._run_validation(*self.replicas.size_and_index())
            if shards:
                self._after_validation(shards)
            self._count_damaged_samples()
            self._predict()
        self.log.close()

    def _log_traffic(self) -> None:
        """Log the bytes that all ranks have sent to other replicas since the last sync point."""
        stats = self.replicas.sync_stats()
        reduced_bytes = self.replicas.reducer.bytes_sent
        total_bytes = {name: reduced_bytes + stats.get(key, 0) for name, key in TRAFFIC.items()}
        new_bytes = {name: sent - self._bytes_logged.get(name, 0) for name, sent in total_bytes.items()}
        self._bytes_logged = total_bytes
        self.log.sent(self.batches, self.collectives.sum_over_all(new_bytes))

    # --- data

    def _splits_with_kept_feeds(self) -> Iterator[Split]:
        """Yield the data whose loader processes outlast a segment or a validation."""
        # A callback may change the data, which only new loader processes would see.
        may_change = bool(self.task.evaluation.callbacks) or self.task.on_epoch_end is not None
        for split in (self.task.training_data, *self.task.validation_sets.values()):
            options = loader_options_of(split)
            persistent = None if options is None else options.persistent
            is_renewed_by_feed = split is self.task.train  # the feed itself restarts the processes at each epoch
            if persistent or (not may_change and (persistent is None or is_renewed_by_feed)):
                yield split

    def _close_feeds(self) -> None:
        """End the loader processes, which would otherwise last as long as the script."""
        self._feed = None
        self._feeds.close()

    def _updates(self) -> Updates:
        """Return how the micro-batches form updates, and how much of an update the first stage may hold."""
        most_bytes = HOST_MEMORY_SHARE * host_memory() / max(1, len(input_ranks(self.world)))
        return Updates(
            ends=lambda microbatch: self._spec.ends_update(microbatch),
            length=self.plan.microbatches * self.step_schedule.accumulate,
            most_bytes=most_bytes,
            can_read_again=not is_stream(self.task.training_data),
        )

    def _open_feed(self, assignment: BatchAssignment) -> SegmentFeed:
        """Start supplying the inputs to the first stage, and the targets to the last."""
        world = self.world
        train = self.task.training_data
        updates = self._updates()
        feeds = self._stage_feeds(
            train, assignment.samples, assignment.begin, assignment.end, updates, parts=assignment.plan.microbatches
        )
        if world.rank in input_ranks(world)[:1]:  # one rank per host warns
            feeds.inputs = self._loading.watch(feeds.inputs)
        targets = None
        if world.is_last_stage:
            last_ranks = map(world.last_rank_of, range(world.num_pipelines))
            may_warn = world.rank in sorted(set(last_ranks).intersection(host_ranks(world)))[:1]
            if may_warn and not is_read_with_inputs(train.targets):
                feeds.targets = self._loading.watch(feeds.targets, "labels")
            may_differ = self.task.criterion.uneven or self.collectives.is_elastic or self.plan.batch.is_unequal
            # A pipeline that takes batches on demand often ends a segment with an incomplete update.
            is_on_demand = self.collectives.is_elastic and not make_synchroniser(self.settings).equal_batches
            targets = TargetSupply(
                feeds.targets,
                self.task.criterion,
                ends_update=updates.ends,
                device=world.device,
                shared=self._share_counts,
                shares=lambda microbatch: (
                    may_differ or assignment.plan.is_unequal(microbatch // self.plan.microbatches)
                ),
                copies=lambda microbatch: self.assignment.copies(microbatch),
                full_length=updates.length if is_on_demand and self.settings.accumulate > 1 else None,
            )
        return SegmentFeed(self.task, assignment, feeds, targets, damage=self.damage, rate_of=self.lr_scheduler)

    @override
    def data_position(self, batches: int) -> DataPosition:
        if self._stop_position is not None:
            return self._stop_position
        return self.sampler.position(self.segments.batch_index(batches))

    @override
    def make_log(self) -> TrainingLog | NullTrainingLog:
        collectives = self.collectives
        synchronous_exchange = SynchronousExchange(self.collectives)
        live_batch = None
        if collectives.is_elastic:
            batch = self.plan.batch
            planned = batch.global_size * self.step_schedule.accumulate
            live_batch = LiveBatch(self.step_schedule, batch.sizes, planned, skips=skips_lost_shares(self.settings))
        return TrainingLog(
            self.settings,
            self.step_schedule,
            self.task.criterion,
            is_logging_rank=collectives.is_logging_rank,
            listeners=collectives.metrics_channel() if self.step_schedule.syncs_at_epoch_end else synchronous_exchange,
            length=self.sampler.joint_length,
            rate=self.lr_scheduler.logged,
            progress=self.progress,
            busy_s=self.timer.busy_s,
            device=str(self.world.device),
            run_name=collectives.agree_on_run_name(run_name(self.settings.name, now=datetime.now())),
            resumed=self.plan.resume is not None or collectives.joined_late,  # append to what others have written
            own_writer=None if self.task.make_writer is None else self.task.make_writer(self.world.pipeline),
            recover=self._health.stay_out,
            on_window=self.monitor.log_window,
            of_updates=describe_updates(self.plan, self.world.placement.depths),
            live_batch=live_batch,
            loss_scale=self._loss_scale if self.settings.amp == "fp16" else None,
            flops_per_sample=flops_per_sample(self.settings, self.task, self.world),
        )

    def _loss_scale(self) -> tuple[float, int]:
        """Return the loss scale, and the overflows to report. If replicas share gradients, only one reports them."""
        scaler = self.stage.updater.scaler
        if self.plan.spec.mixing:
            reports = self.world.pipeline % self.settings.team == 0
        else:
            reports = self.collectives.is_logging_rank()
        if not reports:
            self._unreported_overflows += scaler.overflows - self._seen_overflows
        self._seen_overflows = scaler.overflows
        return scaler.scale, scaler.overflows - self._unreported_overflows
