"""What is trained on what, and everything that follows from the settings before anything is started.

settings, task ─► cut, ties ─► data ─► calendar ─► shape ─► schedule, proved ─► RunPlan, the same on every rank
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Protocol

import torch
from torch import Tensor

from pipeline.core.actions import Op
from pipeline.core.log import STDOUT, get_logger
from pipeline.data.epochs import START_OF_DATA, DataPosition, StepSchedule
from pipeline.data.loader import Samples
from pipeline.data.non_iid import InterleavedOrder, shares, whole_batches
from pipeline.data.sampler import EpochOrder, TrainSampler
from pipeline.errors import UserError
from pipeline.hetero.emulator.precise_sleep import DeadlineClock
from pipeline.hetero.slowdowns import Slowdowns
from pipeline.models.criterion import Criterion
from pipeline.models.layered import LayeredModel, Tensors
from pipeline.models.min_batch_size import least_samples
from pipeline.replicas.carrier import mixes_on_device
from pipeline.report.writers import ScalarWriter
from pipeline.schedules.config import ScheduleConfig, staleness_warning
from pipeline.schedules.orders import Schedule, schedule_of
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.validator import validate
from pipeline.settings import Settings
from pipeline.stage.build import ties_of
from pipeline.stage.rng import GENERATOR_LOCK
from pipeline.stage.tied_weights import Tie, links_of
from pipeline.sync import make_synchroniser
from pipeline.sync.config import ReplicaConfig
from pipeline.train.checkpointing.resume import ResumeState
from pipeline.train.sgd_defaults import with_sgd_defaults

logger = get_logger(__name__, rank_zero_only=True)

NO_SLOWDOWNS = Slowdowns()  # nobody is slowed down
AMP = {"off": None, "bf16": torch.bfloat16, "fp16": torch.float16}


class Split(Protocol):
    """What `datasets` gives to train or validate on: inputs and targets apart, so that a stage reads only its own."""

    @property
    def inputs(self) -> Samples: ...
    @property
    def targets(self) -> Samples: ...
    @property
    def size(self) -> int: ...


@dataclass(frozen=True)
class EmulatedTiming:
    """How long forwards and backwards last at least, in seconds, by whose clock: an emulation."""

    seconds: Mapping[Op, float]
    clock: DeadlineClock


@dataclass(frozen=True, kw_only=True)
class Task:
    """What is trained on what: the model as blocks, its loss, and the data; and how fast, if it is emulated.

    photos: whether inputs take time to decode, and rates are ImageNet's where none are asked for.
    order: of the samples in every epoch, where it is not a random one.
    listen: a pipeline's number -> who hears, besides the log, whatever its last stage notes.
    keep: gets the number of epochs made and the weights of a stage, after every epoch, on the pipeline that would write
        checkpoints; names are as in `Stage.model_state`.
    """

    model: LayeredModel
    criterion: Criterion
    train: Split
    val: Split | None
    photos: bool = False
    order: EpochOrder | None = None
    pace: EmulatedTiming | None = None
    listen: Callable[[int], ScalarWriter] | None = None
    keep: Callable[[int, Mapping[str, Tensor]], None] | None = None

    @cached_property
    def least_samples(self) -> int:
        """As `pipeline.models.min_batch_size` finds it, once for all workers that are threads of one process."""
        return least_samples(self.model)

    def first_loss(self, samples: int, device: torch.device) -> Callable[[Tensors], Tensor]:
        """The loss of a model's outputs for so many samples, of which the first ones tell what is right."""
        rows = [self.train.targets[number % self.train.size] for number in range(samples)]
        targets = tuple(torch.stack(column).to(device) for column in zip(*rows, strict=True))
        count = self.criterion.count(targets)
        return lambda outputs: self.criterion(outputs, targets, count)[0]


@dataclass(frozen=True, kw_only=True)
class RunPlan:
    """Everything that follows from the settings and is the same on every rank."""

    settings: Settings
    counts: tuple[int, ...]  # blocks per stage of the model
    schedule: Schedule
    shape: PipelineSpec
    step_schedule: StepSchedule
    ties: tuple[Tie, ...]
    pipelines: int
    least: int = 1  # samples in a micro-batch
    resume: ResumeState | None = None  # where it goes on from

    @property
    def position(self) -> DataPosition:
        """Where the run begins in the data."""
        return START_OF_DATA if self.resume is None else self.resume.position

    @property
    def microbatches(self) -> int:
        return self.shape.microbatches


def plan_run(
    settings: Settings,
    task: Task,
    counts: tuple[int, ...],
    *,
    pipelines: int,
    elastic: bool = False,
    resume: ResumeState | None = None,
) -> RunPlan:
    """Settles the run and proves, before anything is started, that its programs fit together.

    `elastic`: how many batches a pipeline does is not known beforehand, and replicas mix weights after updates.
    `resume`: the run that is gone on with.

    Raises:
        UserError: settings that contradict each other or the data.
        DeadlockError: programs that would wait for each other for ever.
    """
    position = START_OF_DATA if resume is None else resume.position
    if not settings.evaluate:
        stored = {} if resume is None else resume.settings
        settings = with_sgd_defaults(settings, pipelines=pipelines, synchronised=elastic, stored=stored)
        if warning := staleness_warning(settings, settings, stages=len(counts)):
            logger.warning(warning, extra=STDOUT)
    with GENERATOR_LOCK:  # blocks are built for a look at them
        ties = ties_of(task.model, counts, stages_per_worker=settings.num_stages_per_worker)
        least = min_microbatch_size(settings, task, position, pipelines=pipelines)
    size = samples_read(settings, task.train.size, pipelines=pipelines)
    if size < (there := task.train.size):
        logger.warning(
            f"--partition-data {settings.partition_data}: {there - size} of {there} samples are left out of an epoch, "
            "since all pipelines have whole batches of their own; smaller batches leave out fewer",
            extra=STDOUT,
        )
    data = make_sampler(settings, size, pipelines=pipelines, pipeline=0, least=least, begun=position)
    if data.left_out:
        logger.warning(data.left_out, extra=STDOUT)
    schedule = schedule_of(settings.pipeline)
    step_schedule = _step_schedule(settings, data, task, resume=resume, syncs_at_epoch_end=elastic)
    if elastic and _runs_across_epochs(settings, step_schedule, stale=len(counts) > 1 and not schedule.splits_batches):
        step_schedule = replace(step_schedule, syncs_at_epoch_end=False)
    check_data_partition(settings, task, elastic=elastic)
    shape = _shape(settings, counts, data, step_schedule, ties=ties, pipelines=pipelines, elastic=elastic)
    _prove(schedule, shape, step_schedule)
    if shape.norm and not schedule.splits_batches and shape.workers > 1:
        logger.warning(
            f"--pipeline {schedule.name} agrees on a norm at every update: stages wait for each other", extra=STDOUT
        )
    return RunPlan(
        settings=settings,
        counts=counts,
        schedule=schedule,
        shape=shape,
        step_schedule=step_schedule,
        ties=ties,
        pipelines=pipelines,
        least=least,
        resume=resume,
    )


def _prove(schedule: Schedule, shape: PipelineSpec, step_schedule: StepSchedule) -> None:
    validate(schedule, shape, (step_schedule.total_batches - step_schedule.start) * shape.microbatches)


def with_launch_order(plan: RunPlan, ordered: bool) -> RunPlan:
    """The plan with or without NCCL's shared order of transfers; with it, proved again with sends that block."""
    if ordered == plan.shape.ordered:
        return plan
    plan = replace(plan, shape=replace(plan.shape, ordered=ordered))
    _prove(plan.schedule, plan.shape, plan.step_schedule)
    return plan


def check_data_partition(settings: Settings, task: Task, *, elastic: bool) -> None:
    """UserError where each pipeline has a part of the data for itself, and others would do its batches, too."""
    own = "" if settings.partition_data == "random" else f"--partition-data {settings.partition_data}"
    own = own if task.order is None else f"--dataset {settings.dataset}"
    if own and elastic and not make_synchroniser(settings).even:
        raise UserError(
            f"{own} with --sync {settings.synchroniser}: who is fast does batches of others, too; choose a "
            "synchroniser in which all do as many, as d_psgd"
        )


def _runs_across_epochs(settings: ReplicaConfig, step_schedule: StepSchedule, *, stale: bool) -> bool:
    """Whether all-reduce between threads must keep the pipeline full at the end of an epoch, as processes do.

    Draining changes the result only where weights are `stale`, and only if no validation or checkpoint drains anyway.
    Threads count their batches from 0, so after a resume within an epoch they cannot tell where accumulation ends.
    """
    stops_anyway = step_schedule.validate_every == 1 or step_schedule.checkpoint_every is not None
    aligned = step_schedule.accumulate == 1 or step_schedule.start % step_schedule.batches_per_epoch == 0
    return stale and aligned and not settings.elastic and not stops_anyway


def _step_schedule(
    settings: Settings, data: TrainSampler, task: Task, *, resume: ResumeState | None, syncs_at_epoch_end: bool
) -> StepSchedule:
    """When the run stops, and for what."""
    if settings.lr_schedule == "plateau" and task.val is None:
        raise UserError("--lr-schedule plateau follows the validation loss, and these data have none; choose step")
    return StepSchedule(
        batches_per_epoch=data.batches_per_epoch,
        epochs=settings.epochs,
        accumulate=settings.accumulate,
        max_updates=settings.max_steps,
        validate_every=0 if task.val is None else settings.validate_every,
        checkpoint_every=settings.checkpoint_every if settings.checkpoint or task.keep else None,
        syncs_at_epoch_end=syncs_at_epoch_end,
        start=data.first_batch,
        made=0 if resume is None else resume.updates,
    )


def _shape(
    settings: Settings,
    counts: tuple[int, ...],
    data: TrainSampler,
    step_schedule: StepSchedule,
    *,
    ties: tuple[Tie, ...],
    pipelines: int,
    elastic: bool,
) -> PipelineSpec:
    """What the programs of this run are made for."""
    sync = make_synchroniser(settings)
    acts_on = sync.acts_on if elastic else frozenset({"gradients"})
    return PipelineSpec(
        stages=len(counts),
        stages_per_worker=settings.num_stages_per_worker,
        microbatches=settings.num_microbatches,
        accumulate=settings.accumulate,
        batches_per_epoch=None if step_schedule.syncs_at_epoch_end else data.batches_per_epoch,
        first=step_schedule.start,
        replicas=pipelines if "gradients" in acts_on else 1,
        mixing=sync.every if "parameters" in acts_on else 0,
        first_come=sync.partners == "partial" or mixes_on_device(settings.replica_transport, sync),
        paced=elastic and sync.paced,
        norm=settings.clip_grad_norm is not None or settings.amp == "fp16",
        ties=links_of(ties),
    )


def microbatch_size(settings: ScheduleConfig) -> int:
    """The samples of a micro-batch, as blocks are measured with them."""
    return max(1, settings.batch_size // settings.num_microbatches)


def min_microbatch_size(settings: ScheduleConfig, task: Task, position: DataPosition, *, pipelines: int) -> int:
    """The fewest samples of a micro-batch: one, unless it came to that and the model cannot do with one."""
    if position.samples:  # what is left of that epoch is cut anew, and may end in a smaller batch than whole ones
        return task.least_samples
    plans = [make_sampler(settings, task.train.size, pipelines=n, pipeline=0) for n in (pipelines, 1)]
    return 1 if min(plan.shortest for plan in plans) > 1 else task.least_samples


def samples_read(settings: Settings, size: int, *, pipelines: int) -> int:
    """Of so many samples those that are read in an epoch; where each pipeline has its own, all make whole batches."""
    if settings.partition_data == "random":
        return size
    return whole_batches(size, together=settings.batch_size * pipelines)


def partitioned_order(settings: Settings, train: Split, *, pipelines: int, team: int) -> EpochOrder | None:
    """The order in which each of the teams of pipelines finds its own samples, if they have any."""
    if settings.partition_data == "random":
        return None
    if settings.partition_data == "fixed":  # which does not look at the labels
        labels = torch.zeros(train.size, dtype=torch.int64)
    elif (first := train.targets[0][0]).numel() != 1:
        raise UserError(
            f"--partition-data {settings.partition_data} needs one class number per sample, but a label has the shape "
            f"{tuple(first.shape)}; give --partition-data fixed or random"
        )
    else:
        labels = torch.tensor([int(train.targets[index][0]) for index in range(train.size)])
    own = shares(labels, pipelines // team, how=settings.partition_data, seed=settings.seed)
    return InterleavedOrder(own, batch_size=settings.batch_size * team)


def make_sampler(
    settings: ScheduleConfig,
    size: int,
    *,
    pipelines: int,
    pipeline: int,
    least: int = 1,
    begun: DataPosition = START_OF_DATA,
    order: EpochOrder | None = None,
) -> TrainSampler:
    """Which samples which pipeline sees when, from `begun` on."""
    return TrainSampler(
        size=size,
        batch_size=settings.batch_size,
        pipelines=pipelines,
        pipeline=pipeline,
        microbatches=settings.num_microbatches,
        least=least,
        seed=settings.seed,
        begun=begun,
        order=order,
    )
