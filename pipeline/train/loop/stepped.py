"""A `Worker` whose loop is its caller's: `heturun.Pipeline` or a Trainer drives it one batch at a time.

    FitLoop.run      initial sync ── begin segment ── train_segment ──── final sync ── on_sync_point ── ...
    here             load ────────── begin_pass ───── step, step, ... ── end_pass ──── validate, save ── ...

Each pass over a data set is one segment. Its length is known only when it begins, and so is the number of passes.

A step of static replicas returns once its loss is known. A GPU is then still in the backward pass, which overlaps the
caller's work, the loading of the next batch and the next vote.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Annotated, Any, NamedTuple, override

import torch

from pipeline.checkpointing.last_save import (
    check_visible,
    last_save_before_start,
    report_first_step,
    report_resume,
    report_step,
)
from pipeline.checkpointing.resume import ResumeState
from pipeline.core.agreement import Fold
from pipeline.core.host_data import is_host_data
from pipeline.errors import Fenced, UserError
from pipeline.hetero.slowdowns import Slowdowns
from pipeline.loading.batch_assignment import BatchIndexSource, SegmentBatches
from pipeline.loading.epochs import START_OF_DATA, DataPosition, OpenSegments
from pipeline.loading.loader import TargetSupply, pinned
from pipeline.loading.sampler import TrainSampler
from pipeline.loading.sent_targets import StageFeeds
from pipeline.loading.user_sampler import SamplerOrder
from pipeline.models.boundary import from_host_data, to_host_data
from pipeline.models.replay.cut import CutModel
from pipeline.models.replay.outputs import OutputRecorder
from pipeline.replicas.collectives import Collectives
from pipeline.replicas.elastic import ElasticReplicas
from pipeline.replicas.elastic_collectives import ElasticCollectives
from pipeline.replicas.static import StaticReplicas
from pipeline.report.training_log import NullTrainingLog
from pipeline.schedules import program as schedules
from pipeline.schedules.validator import validate
from pipeline.sync import make_synchroniser
from pipeline.train.choices.microbatches import kept_microbatches, warn_of_kept_count
from pipeline.train.evaluation.evaluator import Evaluated, describe_failure
from pipeline.train.evaluation.last_stages import transfer
from pipeline.train.evaluation.validation import ValidationFeed, run_validation
from pipeline.train.loop.build_replicas import plan_batches
from pipeline.train.loop.feeds import StepFeed
from pipeline.train.loop.session import Session
from pipeline.train.loop.worker import Worker
from pipeline.train.plan import RunPlan, Split, Task, untrimmed_size, wanted_microbatch_size
from pipeline.transport import device_waiter
from pipeline.transport.protocol import Tensors, Transport

HOST_CHANNEL = "N"  # carries a step's sample weights before its gradient norm, and its loss after the norm
SHARED_ELEMENTS = 4096  # largest tensor in a module's attribute that all stages get after a step


@dataclass(frozen=True, kw_only=True)
class PassPlan:
    """One pass over a data set: the global batches [first, stop), of an epoch that ends at `end`.

    Attributes:
        per_step: global batches per step of the job: the number of pipelines if batches are dispatched, else 1.
        even: whether each pipeline takes one batch of every step.
    """

    sampler: TrainSampler
    first: int
    stop: int
    end: int
    per_step: int
    even: bool

    def steps_around(self, batch_index: int) -> tuple[float, float]:
        """Return the job's steps in this pass before and after a global batch; fractional unless `even`."""
        before = batch_index - self.first
        if self.even:
            return before // self.per_step, before // self.per_step + 1
        return before / self.per_step, (before + 1) / self.per_step

    @property
    def steps(self) -> int:
        """The steps of the pass; where fast pipelines take more batches, the mean over the pipelines."""
        return self._steps_for(self.stop - self.first)

    def fraction(self, steps: float) -> float:
        """Return the fraction of the epoch that is done after `steps` steps of this pass."""
        epoch_steps = self._steps_for(self.sampler.batches_per_epoch)
        steps_before_pass = epoch_steps - self._steps_for(self.end - self.first)
        return (steps_before_pass + steps) / epoch_steps

    def _steps_for(self, batches: int) -> int:
        """Return the steps that `batches` global batches take, rounded up."""
        return (batches + self.per_step - 1) // self.per_step


@dataclass(frozen=True)
class WholeBatches:
    """A `MicrobatchSampler` of an assignment's whole batches, on one stage of the pipeline."""

    assignment: SegmentBatches
    stage: int
    count = None

    def keys(self, k: int) -> list[tuple[int, int]]:
        if self.stage:  # the first stage announces one batch more, and its step ends only once that is received
            self.assignment.batch_indices.batch_index(k + 1)
        sampler = self.assignment.plan
        index = self.assignment.batch_indices.batch_index(k)
        if index is None:
            return []
        return [(sampler.epoch(index), sample) for sample in sampler.indices(index)]


class _PassEnd(NamedTuple):
    """The steps that ranks have made in a pass, and whether their loops have run to its end."""

    ranks: Annotated[int, Fold.SUM]
    steps: Annotated[int, Fold.SUM]
    finished: Annotated[bool, Fold.ALL]


class _CallersLog(NullTrainingLog):
    """The log of a loop that does its own logging; its checkpoints have empty curves."""

    @override
    def gather_state(self) -> Any:
        return {"epoch_sums": {}, "curve": [], "validations": []}


class SteppedWorker(Worker):
    """One rank of a loop that the caller runs. Unless noted, all ranks call each method; `load` comes first.

    Attributes:
        steps: the job's steps before the current pass, plus this pipeline's steps in the pass.
        position: where in the data the next pass begins.
        max_microbatches: the most micro-batches in a step; random numbers are keyed by this count.
    """

    replicas: StaticReplicas | ElasticReplicas
    assignment: SegmentBatches  # the current pass's batches

    def __init__(
        self, plan: RunPlan, task: Task, collectives: Collectives, transport: Transport, slowdowns: Slowdowns
    ) -> None:
        self._order: SamplerOrder | None = None  # sample order of the last pass
        self._least_samples = task.least_samples  # computed while the model is still whole
        super().__init__(plan, task, collectives, transport, slowdowns)
        self.session = Session(self)
        self.steps = 0
        self.position = START_OF_DATA
        self._steps_before_pass = 0
        self._is_in_pass = False
        self._trained = 0  # the batch of the pass at which a checkpoint continues
        self._next_microbatch = 0
        self.max_microbatches = plan.batch.max_microbatches
        self._own_segment: tuple[int, BatchIndexSource] | None = None
        self._is_averaged = True  # whether static replicas have the same running statistics
        self._checked_lengths = {plan.microbatches}

    @property
    def static_replicas(self) -> StaticReplicas:
        assert isinstance(self.replicas, StaticReplicas)
        return self.replicas

    def rebuild(self, make_task: Callable[[], Task]) -> None:
        """Build the stage of static replicas again, between two steps, for a model with other trained parameters."""
        self.timer.settle()
        old_stage = self.stage
        for loan in old_stage.tied.borrowed:
            loan.receive(loan.value)
        old_stage.close()
        self.replicas.close()
        self.progress.close()
        self.task = make_task()
        self.build()
        self.stage.origins = old_stage.origins
        self.stage.updater.updates = old_stage.updater.updates
        self.stage.updater.skipped_updates = old_stage.updater.skipped_updates
        self.stage.updater.scaler.scale = old_stage.updater.scaler.scale
        self.stage.updater.scaler.good_steps = old_stage.updater.scaler.good_steps

    @override
    def plan_segments(self) -> tuple[OpenSegments, None]:
        self.segments = OpenSegments()
        return self.segments, None

    @override
    def sample_order(self) -> SamplerOrder | None:
        return self._order

    @override
    def make_log(self) -> NullTrainingLog:
        return _CallersLog()

    @override
    def data_position(self, batches: int) -> DataPosition:
        if self._is_in_pass:
            return self.assignment.plan.position(self._trained)
        return self.position

    @property
    def least_samples(self) -> int:
        """The smallest micro-batch that suits the model and the loss."""
        return max(self._least_samples, wanted_microbatch_size(self.settings, self.task))

    # --- a pass

    def plan_pass(self, data: Split) -> PassPlan:
        """Return the next pass over `data`, which ends with the epoch or at --max-steps; needs no other rank."""
        plan = replace(self.plan, min_samples=self._least_samples, resume=ResumeState("", self.position, self.steps))
        sampler, per_step = plan_batches(plan, replace(self.task, train=data), self.collectives)
        first = sampler.first_batch
        end = (self.position.epoch + 1) * sampler.batches_per_epoch
        # After a resume with larger batches, drop_last may leave nothing of the epoch, which is then an empty pass.
        is_rest_dropped = sampler.resumed_samples == 0 and self.position.samples < untrimmed_size(data)
        if first >= end and not is_rest_dropped:  # a checkpoint from the middle of an epoch of more data
            self.position = DataPosition(self.position.epoch + 1)
            return self.plan_pass(data)
        stop = end
        if self.settings.max_steps:
            steps_left = max(0, self.settings.max_steps - self.steps)
            stop = min(end, first + steps_left * per_step)
        even = make_synchroniser(self.settings).equal_batches
        return PassPlan(sampler=sampler, first=first, stop=stop, end=end, per_step=per_step, even=even)

    def begin_pass(self, planned: PassPlan, order: SamplerOrder | None) -> SegmentBatches:
        """Begin a segment, and return this pipeline's batches in it. `order` comes from a user's sampler."""
        self._order = order
        self.segments.add(planned.first, planned.stop, steps=self.steps + planned.steps)
        self.replicas.mixer.step = self.steps
        self._steps_before_pass = self.steps
        return self._assign_batches(planned)

    def _assign_batches(self, planned: PassPlan) -> SegmentBatches:
        first, batch_indices = self.replicas.open_segment()
        self.assignment = SegmentBatches(plan=planned.sampler, batch_indices=batch_indices, first=first)
        self._counted = self.assignment.first
        self._trained = self._counted
        self._is_in_pass = True
        return self.assignment

    def end_batch(self) -> None:
        """Report this pipeline's next batch as done, with or without a step; called by all its stages."""
        if isinstance(self.replicas, ElasticReplicas):
            self.replicas.after_batch(self.assignment, self._counted)
        self._counted += 1
        self._trained = self._counted

    def end_pass(self, planned: PassPlan, *, finished: bool) -> SegmentBatches | None:
        """End the segment. Elastic replicas drop the batches that are left, and average their weights.

        Static replicas need no other rank here.

        Returns:
            This pipeline's further batches, if all loops have `finished` but a lost pipeline has left some untrained.
            The pass then continues.
        """
        if self.collectives.is_elastic:
            while self.assignment.batch_indices.batch_index(self._counted) is not None:
                self.end_batch()
            self._average_weights()
            local = _PassEnd(ranks=1, steps=self.steps - self._steps_before_pass, finished=finished)
            total = self.collectives.agree(local, if_cut_off=local)
            finished = total.finished
            if finished and self.replicas.owes_batches:
                return self._assign_batches(planned)
            mean_steps = math.ceil(total.steps / total.ranks)
            pass_steps = planned.steps if finished else mean_steps
            self.steps = self._steps_before_pass + pass_steps
        self.replicas.next_segment()
        self._is_in_pass = False
        if finished and planned.stop < planned.end:  # --max-steps has ended the pass within its epoch
            self.position = planned.sampler.position(planned.stop)
        else:
            self.position = DataPosition(self.position.epoch + 1)
        return None

    def begin_own_batches(self) -> None:
        """Before a step on the caller's own batch, give elastic replicas a segment without dispatched batches."""
        if self.collectives.is_elastic and self._own_segment is None:
            self.segments.add(0, 0, steps=self.steps)
            self.replicas.mixer.step = self.steps
            self._own_segment = self.replicas.open_segment()

    def end_own_batches(self) -> None:
        """End the segment of `begin_own_batches`, if there is one, and average the replicas' weights."""
        if self._own_segment is not None:
            first, batch_indices = self._own_segment
            batch_indices.batch_index(first)  # learns that the segment has ended
            self._average_weights()
            self.replicas.next_segment()
            self._own_segment = None

    def _average_weights(self) -> None:
        with self.training_time():
            self.transport.flush()
            self.replicas.final_sync()

    def average_statistics(self) -> None:
        """Give static replicas the same buffers, if there was a step since the last call."""
        if not self._is_averaged and not self.collectives.is_elastic:
            self.timer.settle()
            self.replicas.final_sync()
        self._is_averaged = True

    # --- a step

    def step(self, inputs: Sequence[Tensors], weights: Tensors) -> dict[str, float]:
        """Make one update, and return the criterion's means on every stage; called by all stages of a pipeline.

        Args:
            inputs, weights: each micro-batch's inputs and sample weights. Only the first stage's are used, since stages
                may have drawn different random masks.
        """
        self._check_may_train()
        self._check_has_resumed()
        with self.training_time():
            means = self._run_step(inputs, weights)
        report_first_step(self.world)
        report_step(self.world, self.steps)
        return means

    def _run_step(self, inputs: Sequence[Tensors], weights: Tensors) -> dict[str, float]:
        if self.collectives.is_elastic:  # static replicas have already shared buffers, after their vote on the step
            self.replicas.share_buffers()
        weights = self._from_stage(0, weights)
        feed = self._supply_step(inputs, weights)
        numbers = feed.microbatches
        self.executor.share_tied_weight(numbers.start)  # only now, since the caller may have changed the weights
        spec = replace(self._spec, ties_sent_before=True)
        self.executor.run(schedules.program(self.plan.schedule, spec, self.world.stage, numbers), feed)
        means = self._step_means(feed)
        self._share_assigned_attributes()
        self.steps += 1
        self._trained = self._counted + 1
        self._is_averaged = False
        self.samples += sum(len(sample_weights) for sample_weights in weights)
        self.live_stats.updated(self.samples)
        self._finish_queued_work()
        return means

    @override
    def _finish_queued_work(self) -> None:
        is_timed = bool(self.settings.trace) or self.settings.attempt is not None  # an attempt exists under --replan
        if is_timed or self.collectives.is_elastic:  # elastic replicas report the batch as done
            super()._finish_queued_work()
        else:
            self.transport.flush()

    def _check_has_resumed(self) -> None:
        """Refuse a restart whose loop has not loaded the job's last checkpoint because this host cannot see it."""
        if self.settings.attempt is None:  # under --replan, a snapshot may replace the checkpoint
            last_save = last_save_before_start(self.world)
            if last_save is not None and self.steps < last_save.step:
                check_visible(last_save, self.world.host)

    def _supply_step(self, inputs: Sequence[Tensors], weights: Tensors) -> StepFeed:
        """Number a step's micro-batches, and return their feed."""
        microbatches = len(weights)
        # Schedules expect a step to begin at a multiple of its length.
        first = math.ceil(self._next_microbatch / microbatches) * microbatches
        numbers = range(first, first + microbatches)
        self._next_microbatch = first + microbatches
        spec = replace(self.plan.spec, microbatches=microbatches, mixed=self.replicas.mixer.step)
        if spec.flushes_each_batch:  # the step holds the batches that the caller has accumulated
            per_batch = math.gcd(microbatches, self.plan.microbatches)
            spec = replace(spec, microbatches=per_batch, accumulate=microbatches // per_batch)
        self._spec = spec
        if microbatches not in self._checked_lengths:
            validate(self.plan.schedule, spec, microbatches)
            self._checked_lengths.add(microbatches)
        first_name = (self.steps * self.world.num_pipelines + self.world.pipeline) * self.max_microbatches
        targets: Iterator[tuple[int, Tensors]] = (
            (number, (sample_weights,)) for number, sample_weights in enumerate(weights, first)
        )
        supply = TargetSupply(
            targets,
            self.task.criterion,
            ends_update=spec.ends_update,
            device=self.world.device,
            shared=self._share_counts,
            copies=lambda _: (
                self.assignment.copies(self._counted * self.assignment.plan.microbatches) if self._is_in_pass else 1
            ),
        )
        return StepFeed(self.stage, numbers, self._for_device(inputs), supply, first_name=first_name)

    def _for_device(self, inputs: Sequence[Tensors]) -> Iterator[Tensors]:
        """Pin each micro-batch when it is loaded, since a copy from pageable memory would wait for the GPU."""
        return map(pinned, inputs) if self.world.device.type == "cuda" else iter(inputs)

    @override
    def after_update(self, microbatch: int) -> None:
        self.timer.end_step(records_next=bool(self.settings.trace))

    def _step_means(self, feed: StepFeed) -> dict[str, float]:
        criterion = self.task.criterion
        sums = feed.sums(device_waiter(self.world))
        local_sums = torch.tensor([float(sums.get(name, 0.0)) for name in criterion.names], dtype=torch.float64)
        (values,) = self._from_stage(self.world.last_worker, (local_sums,))
        means = criterion.means(dict(zip(criterion.names, values.tolist(), strict=True)))
        if self.world.is_last_stage:
            self.log.own_loss = means["loss"]
        return means

    def _share_assigned_attributes(self) -> None:
        """Give all stages the numbers and small tensors that the forward has left in attributes, for the caller."""
        model = self.task.model
        if not isinstance(model, CutModel) or self.world.num_stages == 1:
            return
        for name, stage in model.recipe.plan.assigned_by_stage(self.plan.counts).items():
            path, _, key = name.rpartition(".")
            module = model.recipe.template.get_submodule(path)
            source = self.plan.spec.worker_of(stage)
            value = getattr(module, key, None) if self.world.stage == source else None
            sent: Tensors = ()
            if isinstance(value, bool | int | float | str):
                sent = (to_host_data(value),)
            elif isinstance(value, torch.Tensor) and value.numel() <= SHARED_ELEMENTS:
                sent = (value.detach().cpu(),)
            received = self._from_stage(source, sent)
            if not received or self.world.stage == source:
                continue
            if is_host_data(received[0]):
                setattr(module, key, from_host_data(received[0]))
            else:
                setattr(module, key, received[0].to(self.world.device))

    def _from_stage(self, source: int, tensors: Tensors) -> Tensors:
        """Return the host tensors of one stage on all stages of this pipeline."""
        if self.world.stage != source:
            return self.transport.recv(source, HOST_CHANNEL, self._next_microbatch)
        for stage in range(self.world.num_stages):
            if stage != source:
                self.transport.send(stage, HOST_CHANNEL, self._next_microbatch, tensors)
        return tensors

    # --- between two steps; in an elastic job, between passes

    def evaluate(self, data: Split, *, predicts: bool = False) -> Evaluated:
        """Evaluate `data`, of which every live pipeline takes a part; see `Evaluator.join`."""
        live = self.replicas.participants().live
        if isinstance(self.collectives, ElasticCollectives):
            live = tuple(self.collectives.elastic_group.live_pipelines())
        self.share_tied_weights()
        evaluated = self.evaluator.evaluate(data, len(live), live.index(self.world.pipeline), predicts=predicts)
        if evaluated is None:
            raise Fenced(f"pipeline {self.world.pipeline} was cut off from the job during an evaluation")
        return evaluated

    def share_tied_weights(self) -> None:
        """Bring the copies of tied weights up to date; called by all stages of a pipeline."""
        self.executor.share_tied_weight(self._next_microbatch)

    def run_forwards(self, inputs: Sequence[Tensors], weights: Tensors, recorder: OutputRecorder) -> dict[str, float]:
        """Evaluate the micro-batches of a `step`, and return the criterion's sums on the last stage.

        Called by all stages of a pipeline, after `share_tied_weights`.
        """
        world = self.world
        weights = self._from_stage(0, weights)
        feeds = StageFeeds(enumerate(self._for_device(inputs)), enumerate(zip(weights)))
        program = schedules.forward_only(self.plan.spec, world.stage, range(len(weights)))
        with recorder.recording():
            return run_validation(self.executor, [program], ValidationFeed(feeds, world.device))

    def forward(
        self, inputs: Sequence[Tensors], weights: Tensors, recorder: OutputRecorder
    ) -> tuple[float | None, Any, Any]:
        """Return (loss, outputs, labels) of the micro-batches of a `step`, in evaluation mode and on every stage.

        Called by all stages of a pipeline.
        """
        world = self.world
        self.share_tied_weights()
        sums = self.run_forwards(inputs, weights, recorder)
        loss = self.task.criterion.means(sums)["loss"] if recorder.has_loss else None
        recorded = recorder.take()
        error = recorder.error
        local_problem = None
        if error:
            local_problem = describe_failure(error, "recording the outputs", world.rank)
        local_result = (loss, recorded, local_problem)
        shared_loss, recorded, problem = transfer(local_result, world.pipeline_group(), source=world.last_worker)
        if problem:
            raise error or UserError(problem)
        outputs, labels = recorded or (None, None)
        return shared_loss, outputs, labels

    def load(self, resume: ResumeState | None) -> None:
        """Load a checkpoint, or else the weights of --init if there are any, and synchronise the replicas."""
        checkpoints = self.make_checkpoints(replace(self.plan, resume=resume), self.states)
        if resume is not None and self.world.rank == 0 and self.settings.attempt is None:
            report_resume(self.world, resume.folder)
        checkpoints.load()
        self.collectives.barrier()
        self.replica_state.load_replica_checkpoint = checkpoints.load_replica_checkpoint
        self.replicas.initial_sync(self.replica_state)
        if resume is not None:
            self.steps = resume.updates
            self.position = resume.position
            self._continue_plan(resume)

    def _continue_plan(self, resume: ResumeState) -> None:
        """Batch the data as the checkpoint's run did, where the options leave that open."""
        batches_per_step = self.max_microbatches // self.plan.batch.max_microbatches
        microbatches = kept_microbatches(self.plan.decisions, resume.settings, workers=max(self.world.placement.depths))
        self.plan = self.plan.continuing(resume, microbatches=microbatches)
        if microbatches is not None:
            warn_of_kept_count(microbatches, self.task)
        self.max_microbatches = batches_per_step * self.plan.batch.max_microbatches
