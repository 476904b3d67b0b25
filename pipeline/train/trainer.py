"""The training loop: puts model, data, schedule, transport and replicas of one rank together and runs them to the end.

    settings ─► cut, schedule, calendar ─► stage + transport ─► run … validate … checkpoint … run ─► report

The pipe runs from stop to stop of the calendar (`pipeline/data/epochs.py`); between two stops the executor is never
interrupted, across epochs too. Every rank runs the same code; what it prints depends on who it is, and who its replicas
are stands in `pipeline/replicas/loop.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import datetime
from functools import partial
from pathlib import Path
from threading import RLock
from time import perf_counter, time
from typing import Any

import torch

from pipeline.coordination.rpc.errors import JobOver
from pipeline.core.actions import Handlers
from pipeline.core.trace import Recorder, shift
from pipeline.data.batch_assignment import BatchAssignment
from pipeline.data.epochs import DataPosition
from pipeline.data.loader import InputSupply, MicrobatchFeed, MicrobatchSampler, Samples, TargetSupply
from pipeline.data.sampler import ValidationSampler
from pipeline.errors import CoordinatorLost, TooFewReplicas
from pipeline.hetero.emulator.device import EmulatedDevice
from pipeline.hetero.slowdowns import Slowdowns
from pipeline.hetero.straggler import Straggler, make_straggler, slowed
from pipeline.replicas.collectives import Collectives
from pipeline.replicas.loop import go_through
from pipeline.report.live_stats import LiveStats
from pipeline.report.metrics_logger import run_name
from pipeline.report.progress import LiveProgress
from pipeline.report.summary import RankReport, peak_memory_bytes
from pipeline.report.training_log import SynchronousExchange, TrainingLog
from pipeline.schedules import program as schedules
from pipeline.stage.build import make_stage
from pipeline.stage.cuda_timer import CudaTimer, make_cuda_timer
from pipeline.stage.executor import Executor, Hooks, look_ahead_for
from pipeline.stage.stage import Stage, StageOptions
from pipeline.train.build_replicas import make_sync_components, plan_segments
from pipeline.train.checkpointing.manager import CheckpointManager
from pipeline.train.checkpointing.replica_state import recall, save_own
from pipeline.train.checkpointing.resume import ResumeState, migrate_checkpoint_values, resume_invariants
from pipeline.train.lr.scheduler import LRScheduler
from pipeline.train.lr.schedules import make_optimizer_factory
from pipeline.train.plan import AMP, NO_SLOWDOWNS, RunPlan, Task
from pipeline.train.stateful import (
    LossScaleState,
    OptimizerState,
    StageReplicaState,
    Stateful,
    States,
    UpdatesState,
    WeightsState,
)
from pipeline.train.validation import run_validation, validation_hooks
from pipeline.transport import device_waiter
from pipeline.transport.protocol import Transport

TRAFFIC = {"bytes": "mixed_bytes", "payload_bytes": "payload_bytes"}  # as the log, and as replicas call it
TRACED_ACTIONS = 100_000  # that --trace keeps of a rank, some 20 MB


def _slowed_down(handlers: Handlers, *, device: EmulatedDevice | None, straggler: Straggler | None) -> Handlers:
    """The handlers of training as an emulation and a simulated straggler make them last."""
    if device is not None:
        handlers = device.wrap(handlers)
    return handlers if straggler is None else slowed(handlers, straggler)


def other_threads(was: int, now: int) -> str:
    """What is said when a checkpoint is resumed with another number of threads: sums are then rounded otherwise."""
    return (
        f"the checkpoint was written with {was} thread(s) a process, this run has {now}: they agree up to rounding, "
        f"not bit for bit; set OMP_NUM_THREADS={was} for that"
    )


class Trainer:
    """One rank of a training run; `profile` says how it is slowed down, for a simulation."""

    def __init__(
        self,
        plan: RunPlan,
        task: Task,
        collectives: Collectives,
        transport: Transport,
        profile: Slowdowns = NO_SLOWDOWNS,
    ) -> None:
        self.plan, self.task, self.collectives, self.transport = plan, task, collectives, transport
        self.profile, self.world = profile, collectives.world
        self.settings, self.calendar = plan.settings, plan.calendar
        self.position, self.stages = self.world.stage, self.world.num_stages
        self.recorder = Recorder(
            pipeline=self.world.pipeline,
            stage=self.position,
            steps=self.settings.trace_steps,
            actions=TRACED_ACTIONS if self.settings.trace else 0,
        )
        self.stage = self._make_stage()
        self.batches = plan.calendar.start  # that have gone through
        self.must_stay = resume_invariants(self.settings)  # now, while the files that it is read from are there
        self.over = False  # whether the job has ended without this rank
        self.archive = CheckpointManager(self.settings, collectives)
        self.guard = RLock()  # held while weights change, and while somebody copies them
        self.segments, self.batch_indices = plan_segments(plan, task, collectives)
        companions = make_sync_components(
            plan,
            collectives,
            self.stage,
            transport,
            segments=self.segments,
            batches=self.batch_indices,
            guard=self.guard,
            on_consensus_distance=self._tell_distance,
            returned=self._returned,
            uneven=task.criterion.uneven,
        )
        self.replicas = companions.replicas
        self.rate = LRScheduler(plan, task, pipelines=self.world.num_pipelines, add_up=collectives.sum_over_all)
        self.clock = self._make_clock()
        self.hooks = Hooks(
            rate_at=lambda microbatch: self.rate(self.work.update(microbatch)),
            updated=self._updated,
            record=self.recorder.record if self.clock is None else None,
        )
        self._end_step = self.recorder.end_step if self.clock is None else self.clock.end_step
        self.executor = self._make_executor()
        self.states = States([*self._stateful(), *self.rate.stateful, *companions.stateful])
        self.progress = LiveProgress(self.world.control)
        self.log = self._make_log() if self.is_last else None
        self.work: BatchAssignment  # of the segment under way
        self.stage.name_of = lambda microbatch: self.work.name(microbatch)
        self._read: MicrobatchSampler | None = None  # what the supplies read
        self._counted = 0  # batches whose samples are counted
        self.seconds = 0.0
        self._sent: Mapping[str, float] = {}  # to other replicas, until the last stop
        self.stretches: list[tuple[float, float]] = []  # of training, between two stops
        self._began = 0.0  # the stretch under way
        self.samples = 0
        self.pulse = LiveStats(self._spent, now=perf_counter)
        if self.world.control is not None:
            self.world.control.add_status_provider(self.seen)
        self._recall: Callable[[], bool] = lambda: False  # what a checkpoint has of this replica alone

    @property
    def is_last(self) -> bool:
        return self.position == self.stages - 1

    @property
    def had_nothing_to_do(self) -> bool:
        """Whether the run that it goes on with was over already."""
        return self.calendar.start >= self.calendar.total_batches

    def _make_clock(self) -> CudaTimer | None:
        """On a GPU its own clock; elsewhere the host's will do."""
        if self.world.device.type != "cuda":
            return None
        return make_cuda_timer(
            self.world.device,
            record=self.recorder.record,
            end_step=self.recorder.end_step,
            waiter=device_waiter(self.world),
        )

    def _make_executor(self) -> Executor:
        pace = self.task.pace
        device = None if pace is None else EmulatedDevice(pace.seconds, pace.clock)
        straggler = make_straggler(
            self.profile,
            self.world.row[self.position],
            seed=self.settings.seed,
            device=self.world.device,
            waiter=device_waiter(self.world),
            clock=device,
            waited=lambda: self.stage.waited_s if device is None else 0.0,  # it computes while its host waits
        )
        return Executor(
            self.stage,
            self.transport,
            position=self.position,
            shape=self.plan.shape,
            hooks=self.hooks,
            reducer=self.replicas.reducer,
            mixer=self.replicas.mixer,
            guard=self.guard,
            ties=self.plan.ties,
            wrap=partial(_slowed_down, device=device, straggler=straggler),
            look_ahead=look_ahead_for(self.stages),
            clock=self.clock,
        )

    def _make_stage(self) -> Stage:
        settings, shape = self.settings, self.plan.shape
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
        return make_stage(
            self.task.model,
            self.plan.counts,
            self.position,
            make_optimizer_factory(settings),
            seed=settings.seed,
            criterion=self.task.criterion,
            in_flight=schedules.max_in_flight(self.plan.schedule, shape, self.position),
            stages_per_worker=shape.stages_per_worker,
            device=self.world.device,
            options=options,
        )

    def _stateful(self) -> list[Stateful]:
        """Who has state here, in the order in which it is loaded."""
        stage = self.stage
        found: list[Stateful] = [WeightsState(stage), OptimizerState(stage), UpdatesState(stage)]
        if stage.options.amp is torch.float16:
            found.append(LossScaleState(stage.scaler))
        return found

    def _make_log(self) -> TrainingLog:
        others = self.collectives
        at_once = 1 if others.is_elastic else self.world.num_pipelines  # batches that a ticket stands for
        return TrainingLog(
            self.settings,
            self.calendar,
            self.task.criterion,
            is_logging_rank=others.is_logging_rank,
            listeners=others.listeners()
            if self.calendar.syncs_at_epoch_end
            else SynchronousExchange(others.sum_over_pipelines),
            length=lambda batch_index: at_once * self.batch_indices.batch_length(batch_index),
            rate=self.rate,
            progress=self.progress,
            busy_s=lambda: self.executor.busy_s,
            device=str(self.world.device),
            run_name=others.agree_on_run_name(run_name(self.settings.name, now=datetime.now())),
            resumed=self.settings.resume is not None or others.late,  # never over what others have written
            own_writer=None if self.task.listen is None else self.task.listen(self.world.pipeline),
        )

    def _returned(self) -> None:
        if self.log is not None:
            self.log.joined()

    def _tell_distance(self, update: int, distance: float) -> None:
        if self.log is not None:
            self.log.log.event("consensus", {"update": update, "distance": distance})

    # --- running

    def run(self) -> None:
        """Trains from where it stands to the end of the calendar."""
        sync_points = len(self.segments.sync_points)
        if self.log is not None:
            first = self.segments.batch_indices(0)[0] if sync_points and not self.collectives.late else None
            self.log.begin(self.batches, first)
        holder = StageReplicaState(self.stage, self.states, self.executor, self.guard, self._recall)
        try:
            go_through(self.replicas, self, holder, segments=sync_points)
        except JobOver:
            self.over = True
        except (CoordinatorLost, TooFewReplicas):
            self._leave_checkpoint()
            raise
        self.replicas.end()

    def execute(self, work: BatchAssignment) -> None:
        """Trains on these micro-batches; returns when the pipe is empty and everything has left."""
        started = self._began = perf_counter()
        self.work, self._counted = work, work.first
        self.pulse.begin(self.samples)
        self._shape = self.plan.shape.for_segment(work.first, mixed=self.replicas.mixer.step)
        if work.samples is not self._read:
            self._supply_data(work)
        self.executor.run(schedules.program(self.plan.schedule, self._shape, self.position, work))
        self.transport.flush()
        if self.clock is not None:
            self.clock.settle()
        self.pulse.stop()
        self.seconds += perf_counter() - started

    def _updated(self, microbatch: int) -> None:
        """After every update, on every rank."""
        self._end_step()
        work, k = self.work, microbatch // self.plan.microbatches
        self.samples += sum(work.length(batch) for batch in range(self._counted, k + 1))
        self._counted = k + 1
        self.pulse.updated(self.samples)
        self.replicas.updated(work, microbatch)
        if self.log is not None:
            batch_index = work.batch_index(k)
            self.log.updated(self.segments.batch(batch_index) + 1, batch_index, self.stage.take_sums())

    def _supply_data(self, work: BatchAssignment) -> None:
        self._read = work.samples
        if self.position == 0:
            feed = self._feed(self.task.train.inputs, work.samples, work.begin, work.end, self._workers())
            self.hooks.inputs = InputSupply(iter(feed))
        if self.is_last:
            feed = self._feed(self.task.train.targets, work.samples, work.begin, work.end, 0)
            may_differ = self.task.criterion.uneven or self.collectives.is_elastic
            self.hooks.targets = TargetSupply(
                iter(feed),
                self.task.criterion,
                ends_update=lambda microbatch: self._shape.ends_update(microbatch),
                device=self.world.device,
                shared=self.replicas.reducer.share if may_differ else None,
            )

    def _workers(self) -> int:
        """Processes that read inputs: as given, else two where files have to be decoded."""
        if self.settings.workers is not None:
            return self.settings.workers
        return 2 if self.task.photos else 0

    def _feed(
        self, samples: Samples, plan: MicrobatchSampler, start: int, stop: int | None, workers: int
    ) -> MicrobatchFeed:
        return MicrobatchFeed(
            samples,
            plan,
            start_microbatch=start,
            stop_microbatch=stop,
            workers=workers,
            pin_memory=self.world.device.type == "cuda",
            timeout_s=self.world.timeout_s,
        )

    # --- at the stops

    def stop(self, segment: int) -> None:
        """Everybody has the same weights: closes the books of the segment, validates, saves."""
        started = perf_counter()
        self.stretches.append((self._began, started))
        self.batches = self.segments.sync_points[segment]
        if self.log is not None:
            self.log.stopped(
                self.batches,
                self.segments.batch_indices(segment)[1],
                self.replicas.mixing(),
                pipeline=self.world.pipeline,
                samples=float(self.samples),
            )
        self._tell_traffic()
        keep, epochs = self.task.keep, self.batches // self.calendar.batches_per_epoch
        if keep is not None and self.calendar.ends_epoch(self.batches):
            self.run_on_writer(lambda: keep(epochs, self.stage.model_state()))
        pipelines, place = self.replicas.shares()
        if self.calendar.validates(self.batches):
            fallen = self.rate.validated(self.batches, self._validate(pipelines=pipelines, pipeline=place))
            if fallen and self.log is not None:
                self.log.log.say(fallen)
        if self.calendar.checkpoints(self.batches):
            save_own(self)
            self.save()
        if self.log is not None:
            self.log.paused(perf_counter() - started)

    def _tell_traffic(self) -> None:
        """All workers add up what they have sent to other replicas since the last stop."""
        mixing, reduced = self.replicas.mixing(), self.replicas.reducer.bytes_sent
        now = {name: reduced + mixing.get(theirs, 0) for name, theirs in TRAFFIC.items()}
        more = self.collectives.sum_over_all({name: sent - self._sent.get(name, 0) for name, sent in now.items()})
        self._sent = now
        if self.log is not None:
            self.log.sent(self.batches, more)

    def evaluate(self) -> None:
        """Validates the weights as they are, instead of `run`; all pipelines call it."""
        pipelines, place = self.replicas.shares()
        self._validate(pipelines=pipelines, pipeline=place)
        if self.log is not None:
            self.log.close()

    def _validate(self, *, pipelines: int, pipeline: int) -> dict[str, float]:
        """Pipeline `pipeline` of the `pipelines` that take part does its share; its sums, on the last stage."""
        val = self.task.val
        assert val is not None
        plan = ValidationSampler(
            size=val.size, batch_size=self.settings.batch_size, pipelines=pipelines, pipeline=pipeline
        )
        hooks = validation_hooks(
            self._feed(val.inputs, plan, 0, None, self._workers()) if self.position == 0 else None,
            self._feed(val.targets, plan, 0, None, 0) if self.is_last else None,
            device=self.world.device,
        )
        program = schedules.forward_only(self.plan.shape, self.position, range(plan.count))
        sums = run_validation(self.executor, self.transport, program, hooks)
        if self.log is not None:
            self.log.validated(self.batches, sums or dict.fromkeys(self.task.criterion.names, 0.0))
        return sums

    def save(self) -> None:
        """Writes a checkpoint: the stages of one pipeline, whose weights are those of every pipeline."""
        journal = self.log.gather_state() if self.log is not None else None
        if self.settings.checkpoint is not None:
            self.run_on_writer(lambda: self._save(journal))
            if (
                self.replicas.writer_pipeline != self.world.pipeline
            ):  # now it is up to another whether the newest is missing
                self.archive.failure = ""

    def run_on_writer(self, write: Callable[[], None]) -> None:
        """`write` on all stages of the pipeline that writes; called by all pipelines."""
        self.replicas.run_on_writer(write, last=self.batches >= self.calendar.total_batches)

    def _leave_checkpoint(self) -> None:
        """The coordinator is gone: what this pipeline has learnt is not lost. All its stages come here."""
        batches = None if self.settings.checkpoint is None else self.replicas.emergency_checkpoint_step()
        if batches is not None:
            self.batches = batches
            self.save()

    def _save(self, journal: dict[str, Any] | None) -> None:
        updates = self.calendar.updates_after(self.batches)
        values = {
            "position": self.read_so_far._asdict(),
            "updates": updates,
            "states": self.states.values(),
            "settings": self.settings.to_values(),
            "same": self.must_stay,
            "samples": self.task.train.size,
            "threads": torch.get_num_threads(),
            "partition": list(self.plan.counts),
            "pipelines": self.world.num_pipelines,
            "journal": self.collectives.from_last_stage(journal),
        }
        tensors, group = self.states.tensors(), self.world.pipeline_group()
        folder = self.archive.save(updates, tensors=tensors, values=values, group=group, ask=self.replicas.may_write)
        if folder is not None and self.world.control is not None and self.position == 0:
            self.world.control.publish("last checkpoint", str(folder))

    @property
    def read_so_far(self) -> DataPosition:
        """Where the run has come to in the data."""
        return self.batch_indices.position(self.segments.batch_index(self.batches))

    def resume(self, begun: ResumeState) -> None:
        """Goes on from a checkpoint, written with any number of stages and pipelines.

        Raises:
            UserError: it cannot be read, or lacks what this model needs.
        """
        from pipeline.train.checkpointing import dcp

        values, shapes = migrate_checkpoint_values(dcp.read_values(begun.folder)), dcp.read_shapes(begun.folder)
        load_targets = self.states.load_targets(shapes)
        dcp.load(begun.folder, load_targets)
        self.states.load(load_targets, values["states"])
        self.stage.updates = begun.updates - self.stage.skipped_updates
        self._recall = partial(recall, self, Path(begun.folder), pipelines=values.get("pipelines", 0))
        if self.log is not None:
            self.log.restore(values["journal"])
            load_report = self.states.load_report(shapes, values["states"])
            self.log.log.say(f"resumed from {begun.folder} after {begun.updates} updates, {load_report}")
            if self.world.device.type == "cpu" and values.get("threads", now := torch.get_num_threads()) != now:
                self.log.log.say(other_threads(values["threads"], now))

    def curve(self) -> list[tuple[float, float]]:
        """The loss after every batch, as (update, loss); of the last stage that speaks for all."""
        return self.log.log.curve if self.log is not None and self.collectives.is_logging_rank() else []

    def _spent(self) -> tuple[float, float]:
        return self.executor.busy_s, self.replicas.mixing().get("replicas_s", 0.0)

    def seen(self) -> dict[str, Any]:
        """What this rank does now, for who looks at the job (`heturun top`, a deadline's table); for any thread."""
        pace, participants = self.pulse.pace(), self.replicas.participants()
        return {
            "rank": self.world.rank,
            "standing": self.executor.flight_recorder.standing(perf_counter()),
            "pipeline": self.world.pipeline,
            "stage": self.position,
            "device": str(self.world.device),
            "trains": self.pulse.trains,
            "updates": self.pulse.updates,
            "pace": None if pace is None else pace._asdict(),
            "together": participants.together,
            "live": participants.live,
            "lost": list(self.replicas.lost),
            "loss": None if self.log is None else self.log.own_loss,
            "memory_bytes": peak_memory_bytes(str(self.world.device)),
        }

    def report(self, *, steps: int | None = None) -> RankReport:
        """What this rank did, with the spans of its last `steps`, or of all that are kept.

        Times are on the clock of the day, which hosts share.
        """
        to_day, mixing = time() - perf_counter(), self.replicas.mixing()
        return RankReport(
            rank=self.world.rank,
            host=self.world.host,
            device=str(self.world.device),
            pipeline=self.world.pipeline,
            stage=self.position,
            samples=self.samples,
            seconds=self.seconds,
            busy_s=self.executor.busy_s,
            versions=self.stage.weights.versions,
            peak_bytes=peak_memory_bytes(str(self.world.device)),
            bytes_sent=self.transport.bytes_sent + self.replicas.reducer.bytes_sent + int(mixing.get("mixed_bytes", 0)),
            mixing={**mixing, "lost": list(self.replicas.lost)} if mixing else None,
            stretches=tuple((begin + to_day, end + to_day) for begin, end in self.stretches),
            spans=tuple(shift(self.recorder.spans(steps=steps), to_day)),
        )
