"""The task to train, and the plan of a run: everything that follows from the settings before training starts.

decisions, task ─► partition, ties ─► sampler ─► step schedule ─► pipeline spec ─► deadlock check ─► RunPlan
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import chain
from pathlib import Path
from typing import Any, Protocol

import torch
from torch import Tensor

from pipeline.checkpointing.resume import Batching, ResumeState, kept_value
from pipeline.core.actions import Op
from pipeline.core.config.base import FIT
from pipeline.core.log import STDOUT, get_logger
from pipeline.core.sections import Partitions, Sections
from pipeline.errors import UserError
from pipeline.hetero.emulator.device import EmulatedHost
from pipeline.hetero.emulator.precise_sleep import DeadlineClock
from pipeline.hetero.slowdowns import Slowdowns
from pipeline.loading.augmented import MicrobatchAugmentation
from pipeline.loading.damaged import readable_samples
from pipeline.loading.epochs import START_OF_DATA, DataPosition, StepSchedule
from pipeline.loading.loader import Samples
from pipeline.loading.non_iid import InterleavedOrder, shares, whole_batches
from pipeline.loading.sampler import ENDLESS, EpochOrder, Tail, TrainSampler, batch_too_small, sequential_order
from pipeline.loading.shard_shuffle import ShardShuffle
from pipeline.loading.user_sampler import SamplerOrder
from pipeline.models.criterion import Criterion
from pipeline.models.layered import LayeredModel, Tensors
from pipeline.models.min_batch_size import Coupling, least_samples
from pipeline.replicas.carrier import mixes_on_device
from pipeline.report.writers import ScalarWriter
from pipeline.schedules.config import ScheduleConfig, stored_microbatches
from pipeline.schedules.orders import Schedule, schedule_of
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.validator import validate, validate_sections
from pipeline.settings import Settings, option
from pipeline.stage.build import ties_of
from pipeline.stage.optim.user import UserOptimizer
from pipeline.stage.rng import GENERATOR_LOCK
from pipeline.stage.tied_weights import Tie, links_of
from pipeline.sync import make_synchroniser
from pipeline.sync.config import ReplicaConfig
from pipeline.train.checks.efficiency import efficiency_warning
from pipeline.train.choices.outer_advice import warn_of_few_rounds
from pipeline.train.choices.recipe_defaults import adapt_recipe
from pipeline.train.choices.sgd_defaults import choose_sgd_defaults
from pipeline.train.decisions import Decided, Decisions
from pipeline.train.evaluation.callbacks import handles

SINGLE_SAMPLES = "the loss treats a single sample differently, as squeeze() does"

logger = get_logger(__name__, rank_zero_only=True)

NO_SLOWDOWNS = Slowdowns()
AMP = {"off": None, "bf16": torch.bfloat16, "fp16": torch.float16, "auto": None}  # start-up replaces "auto"


class Split(Protocol):
    """A training or validation split. Inputs and targets are separate, so that a stage reads only what it needs."""

    @property
    def inputs(self) -> Samples: ...
    @property
    def targets(self) -> Samples: ...
    @property
    def size(self) -> int: ...


def is_stream(split: Split) -> bool:
    """Whether a split comes from an iterable data set, and must be read in order."""
    return getattr(split, "stream", False)


def sampler_order(split: Split | None) -> SamplerOrder | None:
    """Return the order of a split that a user's sampler draws from."""
    return getattr(split, "order", None)


def shard_shuffle(split: Split | None) -> ShardShuffle | None:
    """Return the order in which a split that is stored in shards is fast to read."""
    return getattr(split, "shard_shuffle", None)


def untrimmed_size(split: Split) -> int:
    """Return the samples of an epoch before `drop_last` cuts it to whole batches."""
    order = sampler_order(split)
    return split.size if order is None else order.untrimmed_size


@dataclass(frozen=True)
class EmulatedTiming:
    """The minimum duration of a block's operations under --emulate, and the clock that measures it.

    Attributes:
        by_block: the durations for each block, in place of `seconds`, if the blocks differ.
        host: this rank's emulated host, if its transport emulates NCCL.
    """

    seconds: Mapping[Op, float]
    clock: DeadlineClock
    by_block: Sequence[Mapping[Op, float]] = ()
    host: EmulatedHost | None = None


@dataclass(frozen=True, kw_only=True)
class Evaluation:
    """The metrics besides the validation loss, their data, and the callbacks; fields are arguments of `heturun.fit`.

    Attributes:
        named: the validation sets, if they have names. `Task.val` is the first.
    """

    named: Mapping[str, Split] = field(default_factory=dict)
    test: Split | None = None
    compute_metrics: Callable[[Any], Any] | None = None
    preprocess_logits_for_metrics: Callable[[Any, Any], Any] | None = None
    label_names: Sequence[str] | None = None
    callbacks: Sequence[Any] = ()

    @property
    def acts_on_log(self) -> bool:
        """Whether a callback may ask to stop or save at a progress line."""
        return handles(self.callbacks, "on_log")


class LossTest(Protocol):
    """Finds out at start-up what a user's loss is a mean of, and whether the model couples its samples."""

    def run(self, task: Task, settings: Settings) -> Any:
        """Return the finding as JSON values; only one rank calls this."""

    def apply(self, task: Task, values: Any, settings: Settings, *, pipeline: int, pipelines: int) -> Task:
        """Return the task with the criterion and the `coupling` of that finding, and make its data count likewise."""


@dataclass(frozen=True, kw_only=True)
class Task:
    """What to train: a model as blocks, its criterion and its data.

    Attributes:
        train: None if the loop is the caller's, which brings its data pass by pass or batch by batch.
        imagenet_style: whether the data are ImageNet-style images that must be decoded. Selects the default number of
            loader workers and the decay of `--lr-schedule reference`.
        order: the order of the samples in each epoch, if it is not random.
        augmentation: changes whole training micro-batches, as Mixup does.
        emulated_timing: the duration of the computation, if it is emulated.
        make_writer: pipeline number -> an additional writer for the events of that pipeline's last stage.
        on_epoch_end: called after every epoch, on the stages of the writer pipeline, with the number of epochs done and
            the stage's weights, named as in `StoredState.model_state`.
        optimizer: the user's optimiser and scheduler, which replace the built-in ones that the settings describe.
        chooses_schedule: whether the settings' schedule is only a default (`choices/schedule.py`).
        model_files: returns the bytes of the configs and the tokenizer by file name, for checkpoints.
        own_batch_size: the samples in the first of a loop's own batches, which --batch-size does not describe.
        own_accumulate: the batches in a step of such a loop, as under Trainer's gradient accumulation.
        needs_single_samples: whether the samples differ in shape, so that a micro-batch can hold only one.
        loss_test: the test that start-up has yet to run.
        coupling: what the test of the loss has found; None without a test, where only BatchNorm is looked for.
        checks_batches: whether each batch is split only if the counts of the loss's means are proportional in it.
        has_count: whether the loss is known to be a sum, or a mean over samples or counted items.
        plan_file: where a user's own program writes the tables of its blocks and stages.
    """

    model: LayeredModel
    criterion: Criterion
    train: Split | None
    val: Split | None
    imagenet_style: bool = False
    order: EpochOrder | None = None
    augmentation: MicrobatchAugmentation | None = None
    emulated_timing: EmulatedTiming | None = None
    make_writer: Callable[[int], ScalarWriter] | None = None
    on_epoch_end: Callable[[int, Mapping[str, Tensor]], None] | None = None
    optimizer: UserOptimizer | None = None
    chooses_schedule: bool = False
    evaluation: Evaluation = field(default_factory=Evaluation)
    model_files: Callable[[], Mapping[str, Tensor]] | None = None
    own_batch_size: int | None = None
    own_accumulate: int | None = None
    needs_single_samples: bool = False
    loss_test: LossTest | None = None
    coupling: Coupling | None = None
    checks_batches: bool = False
    has_count: bool = False
    plan_file: Path | None = None

    @property
    def training_data(self) -> Split:
        """`train`, for code that only runs where the loop is ours."""
        assert self.train is not None
        return self.train

    @property
    def validation_sets(self) -> Mapping[str, Split]:
        """Name -> validation set; a single unnamed set has the name ""."""
        if self.evaluation.named:
            return self.evaluation.named
        if self.val is None:
            return {}
        return {"": self.val}

    @cached_property
    def least_samples(self) -> int:
        """The smallest micro-batch that the model accepts; cached, since workers that are threads share the task."""
        return least_samples(self.model)

    @property
    def loss_samples(self) -> int:
        """The smallest micro-batch for which the loss means what it does for a batch."""
        return 1 if self.coupling is None else self.coupling.fewest_samples

    def first_loss(self, samples: int, device: torch.device) -> Callable[[Tensors], Tensor]:
        """Return a function from the model's outputs to the loss against the first `samples` training targets."""
        if self.train is None:  # the model is cut, so its targets are the samples' weights
            targets: Tensors = (torch.ones(samples, device=device),)
        else:
            rows = readable_samples(self.train.targets, samples)
            targets = tuple(torch.stack(column).to(device) for column in zip(*rows, strict=True))
        count = self.criterion.count(targets)
        return lambda outputs: self.criterion(outputs, targets, count)[0]


@dataclass(frozen=True, kw_only=True)
class BatchPlan:
    """How the global batch is divided among the pipelines, and into micro-batches.

    Attributes:
        sizes: the samples in a batch of each pipeline.
        microbatches: the micro-batches in a batch of each pipeline.
        global_size: the samples of one step of the job, before accumulation.
        per_step: the batches in that step. Under partial reduce, a relaunch keeps the first attempt's number.
        has_own_counts: whether each pipeline was given its number of micro-batches.
        has_shares: whether the sizes are shares of the global batch, by which the pipelines are weighted.
    """

    sizes: tuple[int, ...]
    microbatches: tuple[int, ...]
    global_size: int
    per_step: int
    has_own_counts: bool
    has_shares: bool

    @staticmethod
    def of(config: ScheduleConfig, pipelines: int) -> BatchPlan:
        global_size = config.global_batch_size(pipelines)  # also checks that there is one share per pipeline
        is_divided_anew = bool(config.batch_sizes and config.nominal_batch_sizes)
        return BatchPlan(
            sizes=tuple(config.batch_size_of(pipeline) for pipeline in range(pipelines)),
            microbatches=tuple(config.microbatches_of(pipeline) for pipeline in range(pipelines)),
            global_size=global_size,
            per_step=config.counted_pipelines(pipelines),
            has_own_counts=bool(config.microbatch_counts),
            has_shares=config.unequal_batches or is_divided_anew,
        )

    @property
    def is_unequal(self) -> bool:
        """Whether the pipelines' batches differ in size."""
        return len(set(self.sizes)) > 1

    @property
    def max_microbatches(self) -> int:
        return max(self.microbatches)


@dataclass(frozen=True, kw_only=True)
class RunPlan:
    """All that start-up has decided: the `batch`, the layout (`schedule`, `partitions`), and what to `resume`.

    `counts`, `spec` and `ties` describe this rank's pipeline; the other fields are the same on all pipelines.
    """

    decisions: Decisions
    counts: tuple[int, ...]  # blocks per stage of the model
    schedule: Schedule
    spec: PipelineSpec
    step_schedule: StepSchedule | None  # None if the loop is the caller's
    ties: tuple[Tie, ...]
    pipelines: int
    global_batch: int | None = None  # the samples of an update, for checkpoints
    min_samples: int = 1  # the fewest samples in a micro-batch
    resume: ResumeState | None = None
    fingerprint: list[Any] | None = None  # the training data's fingerprint, for checkpoints; only first stages have it
    began_from: str | None = None  # likewise, the record of the initial weights (`saving/initial_weights.py`)
    unequal: Partitions = ()  # the `counts` of each pipeline, unless all are the same
    unequal_ties: tuple[tuple[Tie, ...], ...] = ()  # the `ties` of each pipeline, if they are unequal
    peak_samples_per_s: float | None = None  # speed of a pipeline that never waits, if its blocks were measured
    may_recover: bool = True  # as `out_recovery.may_recover` returns it

    @property
    def settings(self) -> Settings:
        """The options in effect; `decisions.asked` has them as they were given."""
        return self.decisions.settings

    @cached_property
    def batch(self) -> BatchPlan:
        return BatchPlan.of(self.settings, self.pipelines)

    @property
    def steps(self) -> StepSchedule:
        """`step_schedule`, for code that only runs where the loop is ours."""
        assert self.step_schedule is not None
        return self.step_schedule

    def updates_after(self, batches: int) -> int:
        """Return the updates after `batches` batches; a caller's loop makes one update per batch."""
        if self.step_schedule is None:
            return batches
        return self.step_schedule.updates_after(batches)

    def ends_after(self, batches: int) -> bool:
        """Return whether the run is known to be over after `batches` batches."""
        return self.step_schedule is not None and batches >= self.step_schedule.total_batches

    @property
    def is_interruptible(self) -> bool:
        """Whether signals, clocks or callbacks may cut a segment short."""
        return self.step_schedule is not None and (self.may_save_on_signal or self.step_schedule.cuts_on_request)

    @property
    def may_save_on_signal(self) -> bool:
        is_static = not self.settings.is_elastic_on(self.pipelines)
        return self.settings.saves_state or (self.recovers_in_out and is_static)

    @property
    def recovers_in_out(self) -> bool:
        return self.step_schedule is not None and self.may_recover and recovers_in_out(self.settings)

    @property
    def partitions(self) -> Partitions:
        """The blocks per stage of each pipeline."""
        return self.unequal or (self.counts,) * self.pipelines

    @property
    def all_ties(self) -> tuple[Tie, ...]:
        """The ties of all pipelines."""
        return tuple(chain.from_iterable(self.unequal_ties)) or self.ties

    def spec_of(self, pipeline: int) -> PipelineSpec:
        """Return the `spec` of any pipeline."""
        if not self.unequal:
            return self.spec
        stages = len(self.unequal[pipeline])
        return replace(
            self.spec,
            stages=stages,
            microbatches=self.batch.microbatches[pipeline],
            ties=links_of(self.unequal_ties[pipeline]),
            lagged_norm=self.spec.norm and self.settings.lags_norm(stages),
            ordered=self.spec.ordered and stages > 1,
        )

    def sections(self) -> Sections:
        """Return the sections by which the replicas synchronise."""
        return Sections.of(self.partitions, worker_of=int if self.unequal else self.spec.worker_of)

    @property
    def position(self) -> DataPosition:
        """The position in the data at which the run starts."""
        return START_OF_DATA if self.resume is None else self.resume.position

    @property
    def microbatches(self) -> int:
        return self.spec.microbatches

    @property
    def clips_with_lag(self) -> bool:
        """Whether clipping depends on the gradient norms of earlier updates, which are then part of the state."""
        return self.spec.lagged_norm and self.settings.clip_grad_norm is not None

    # --- for a caller's own loop, which says only later what to load and where to save

    def continuing(self, resume: ResumeState, *, microbatches: int | None) -> RunPlan:
        """Return the plan with a checkpoint's rule for the last batch, and with its `microbatches` unless None."""
        decisions = self.decisions.add(**stored_batching(self.settings, resume.settings))
        if microbatches is None:
            return replace(self, decisions=decisions)
        spec = replace(self.spec, microbatches=microbatches)
        return replace(self, decisions=decisions.add(microbatches=microbatches), spec=spec)

    def saving_to(self, directory: str) -> RunPlan:
        """Return the plan for a save that adds a checkpoint to `directory`."""
        return replace(self, decisions=self.decisions.add(checkpoint=directory, resume=directory))


def recovers_in_out(settings: Settings) -> bool:
    """Return whether a run of `fit` or of a script with these options keeps a recovery checkpoint in --out."""
    return not (settings.saves_state or settings.evaluate or settings.emulate is not None)


def plan_run(
    settings: Settings | Decisions,
    task: Task,
    counts: tuple[int, ...],
    *,
    pipelines: int,
    pipeline: int = 0,
    elastic: bool = False,
    resume: ResumeState | None = None,
    unequal: Partitions = (),
) -> RunPlan:
    """Plan a run, and check that its stages' programs cannot deadlock.

    Args:
        counts: the blocks per stage.
        pipeline: the pipeline whose programs are planned.
        elastic: whether the coordinator dispatches the batches and a synchroniser keeps the replicas consistent.
        resume: the checkpoint that the run resumes.
        unequal: the `counts` of every pipeline, which may differ.

    Raises:
        UserError: the settings contradict each other or the data.
        DeadlockError: the programs would wait for each other for ever.
    """
    decisions = Decisions.of(settings)
    settings = decisions.settings
    position = START_OF_DATA if resume is None else resume.position
    if len(set(unequal)) <= 1:
        unequal = ()
    _check_batch_sizes(settings, task, pipelines=pipelines)
    if not settings.evaluate:
        if task.train is not None:
            check_stream(settings, task.train)
        deepest = max(map(len, (counts, *unequal)))
        decisions = _completed(decisions, resume, pipelines=pipelines, stages=deepest, elastic=elastic)
        if shard_shuffle(task.train) is not None:
            decisions = decisions.add(shuffle=_chosen_shuffle(settings, resume))
        settings = decisions.settings
    stages = settings.stage_placement(len(counts) // settings.num_stages_per_worker)
    with GENERATOR_LOCK:  # building blocks to inspect them draws random numbers
        ties = ties_of(task.model, counts, stages_per_worker=stages.stages_per_worker, v_shaped=stages.v_shaped)
        unequal_ties = tuple(ties_of(task.model, partition) for partition in unequal)
        min_samples = min_microbatch_size(settings, task, position, pipelines=pipelines)
    if wanted_microbatch_size(settings, task) < task.loss_samples and settings.num_microbatches > 1:
        logger.warning(
            f"{settings.num_microbatches} micro-batches may give another result than whole batches, since "
            f"{SINGLE_SAMPLES}; choose --microbatches so that each has two samples"
        )
    schedule = schedule_of(settings.pipeline)
    step_schedule = None
    global_batch = None
    if task.train is None:  # the caller's steps determine the step schedule and the global batch
        _check_batch_can_be_split(settings, pipelines=pipelines, min_samples=min_samples)
    else:
        global_batch = settings.global_batch_size(pipelines) * settings.accumulate
        sampler = _first_sampler(settings, task, position, pipelines=pipelines, min_samples=min_samples)
        step_schedule = _step_schedule(settings, sampler, task, resume=resume, syncs_at_epoch_end=elastic)
        epochs = _epochs_for_steps(settings, step_schedule, endless=sampler.size == ENDLESS)
        if epochs is not None:
            decisions = decisions.add(epochs=epochs, steps_set_length=True)
            settings = decisions.settings
            step_schedule = replace(step_schedule, epochs=epochs)
        if not settings.evaluate:
            stored = {} if resume is None else resume.settings
            epoch_samples = step_schedule.updates_per_epoch * global_batch
            decisions = decisions.add(**adapt_recipe(decisions, epoch_samples=epoch_samples, stored=stored))
            settings = decisions.settings
        if elastic and _runs_across_epochs(settings, step_schedule, schedule, stages=len(counts)):
            step_schedule = replace(step_schedule, syncs_at_epoch_end=False)
        if pipelines > 1:
            check_data_partition(settings, task, elastic=elastic)
    spec = _pipeline_spec(settings, counts, step_schedule, ties=ties, pipelines=pipelines, elastic=elastic)
    spec = replace(spec, microbatches=settings.microbatches_of(pipeline), by_section=bool(unequal))
    _warn_of_barrier(schedule, spec)
    if not settings.evaluate:
        updates = settings.max_steps if step_schedule is None else step_schedule.total_updates
        warn_of_few_rounds(settings, updates=updates, pipelines=pipelines)
    plan = RunPlan(
        decisions=decisions,
        counts=counts,
        schedule=schedule,
        spec=spec,
        step_schedule=step_schedule,
        ties=ties,
        pipelines=pipelines,
        global_batch=global_batch,
        min_samples=min_samples,
        resume=resume,
        unequal=unequal,
        unequal_ties=unequal_ties,
    )
    return _checked(plan)


def _completed(
    decisions: Decisions, resume: ResumeState | None, *, pipelines: int, stages: int, elastic: bool
) -> Decisions:
    """Add the defaults that follow from the synchroniser and the resumed run."""
    settings = decisions.settings
    stored = {} if resume is None else resume.settings
    decided = choose_sgd_defaults(settings, pipelines=pipelines, synchronised=elastic, stored=stored)
    if norm_rule := kept_value("norm_rule", settings, stored):
        decided["norm_rule"] = norm_rule
    decided |= stored_batching(settings, stored)
    decisions = decisions.add(**decided)
    may_predict = decisions.by_startup.get("predict_weights", True)
    warning = efficiency_warning(decisions.settings, stages=stages, pipelines=pipelines, may_predict=may_predict)
    if warning:
        logger.warning(warning, extra=STDOUT)
    return decisions


def _chosen_shuffle(settings: Settings, resume: ResumeState | None) -> str:
    """Return --shuffle for data in shards: as it was given, else as in the resumed run, else by shards."""
    if resume is None:
        return settings.shuffle or "shards"
    stored = resume.settings.get("shuffle") or "rows"  # data that are not in shards are shuffled by rows
    shuffle: str = settings.shuffle or kept_value("shuffle", settings, resume.settings) or "rows"
    if settings.shuffle is None and shuffle == "rows":
        logger.info(
            "keeping --shuffle rows from the checkpoint; --shuffle shards reads far faster, in a different order"
        )
    if shuffle != stored and resume.position.samples:
        logger.warning(
            f"warning: --shuffle changes from {stored} to {shuffle} within an epoch, so the rest of the epoch repeats "
            "some samples and skips others"
        )
    return shuffle


def _check_batch_can_be_split(settings: Settings, *, pipelines: int, min_samples: int) -> None:
    """Raise `UserError` if a batch is too small for its micro-batches, as a sampler would."""
    smallest = min(settings.batch_size_of(pipeline) for pipeline in range(pipelines))
    microbatches = settings.microbatches_of(0)
    may_stay_empty = _nominal_tail(settings, pipelines=pipelines) is not None
    needed = min_samples if may_stay_empty else min_samples * microbatches
    if smallest < needed:
        raise batch_too_small(smallest, microbatches, min_samples)


def _first_sampler(
    settings: Settings, task: Task, position: DataPosition, *, pipelines: int, min_samples: int
) -> TrainSampler:
    """Return the sampler of pipeline 0, whose batches number the steps, and warn of samples that are left out."""
    size = samples_read(settings, task.training_data.size, pipelines=pipelines)
    _warn_of_unread_samples(settings, size, task.training_data.size)
    sampler = make_sampler(
        settings,
        size,
        pipelines=settings.counted_pipelines(pipelines),
        pipeline=0,
        min_samples=min_samples,
        wanted_samples=wanted_microbatch_size(settings, task),
        start_position=position,
        order=sampler_order(task.train),
    )
    if sampler.left_out:
        logger.warning(sampler.left_out, extra=STDOUT)
    return sampler


def stored_batching(settings: Settings, stored: Mapping[str, Any]) -> Decided:
    """Return a resumed run's rule for the last batch of an epoch, which decides the numbers of its steps."""
    decided = Decided()
    if (every_sample := kept_value("every_sample", settings, stored)) is not None:
        decided["every_sample"] = every_sample
    if settings.attempt is not None and stored.get("attempt") is not None and settings.nominal_batch_sizes:
        # The stored count is used because the default count changes with the layout.
        stored_total = (stored_microbatches(stored) or 1) * len(settings.nominal_batch_sizes)
        decided["nominal_microbatches"] = stored["nominal_microbatches"] or stored_total
    return decided


def _epochs_for_steps(settings: Settings, schedule: StepSchedule, *, endless: bool) -> int | None:
    """Return the epochs that --max-steps needs, if it sets the run's length, as it does for an `endless` stream."""
    if settings.max_steps is None or not (settings.steps_set_length or (endless and settings.task == FIT)):
        return None
    warmup = settings.warmup_updates(schedule.updates_per_epoch)
    if warmup > settings.max_steps and not settings.warmup_ratio:
        logger.warning(
            f"the run ends after {settings.max_steps} of the warm-up's {warmup} steps, so it never reaches the peak "
            "learning rate; use a smaller --warmup-steps",
            extra=STDOUT,
        )
    updates = settings.max_steps - schedule.shift
    return max(1, math.ceil(updates / schedule.updates_per_epoch))


def _warn_of_barrier(schedule: Schedule, spec: PipelineSpec) -> None:
    if spec.norm and not spec.lagged_norm and not schedule.flushes and spec.workers > 1:
        logger.warning(
            f"--pipeline {schedule.name} all-reduces the gradient norm at every update: stages wait for each other; "
            "--norm-rule lagged avoids that",
            extra=STDOUT,
        )


def _warn_of_unread_samples(settings: Settings, size: int, total: int) -> None:
    if size < total:
        logger.warning(
            f"--partition-data {settings.partition_data}: {total - size} of {total} samples are dropped from each "
            "epoch, since every pipeline needs whole batches of its own data; smaller batches drop fewer",
            extra=STDOUT,
        )


def batching_of(settings: Settings, task: Task) -> Batching:
    """Return how the training data depend on the batch size."""
    order = sampler_order(task.train)
    is_read_in_streams = bool(getattr(task.train, "places", 0))
    return Batching(
        drops_last=order is not None and order.drops_last,
        sets_order=settings.partition_data != "random" or task.order is not None or is_read_in_streams,
    )


def _check_batch_sizes(settings: Settings, task: Task, *, pipelines: int) -> None:
    global_batch = settings.global_batch_size(pipelines)
    if not batching_of(settings, task).sets_order:
        return
    if task.training_data.size < global_batch:
        raise _no_whole_batch(task.training_data.size, global_batch)
    if settings.unequal_batches:
        raise UserError(
            f"{settings.shares_option}: all pipelines need the same batch size under --partition-data, and for a "
            "language model that reads its text in order; pass a single value"
        )


def _no_whole_batch(size: int, global_batch: int) -> UserError:
    return UserError(
        f"the training set has only {size} samples, fewer than one global batch of {global_batch}, and each pipeline "
        "needs whole batches of its own data; use more data, or a smaller --batch-size"
    )


def check_stream(settings: Settings, train: Split) -> None:
    """Raise `UserError` if the training data are a stream that these settings cannot read."""
    if train.size == ENDLESS and settings.max_steps is None:
        raise UserError("the training data are a stream without a length; pass --max-steps (max_steps= in Python)")
    if is_stream(train) and settings.partition_data != "random":
        raise UserError(
            f"--partition-data {settings.partition_data} picks samples by index, but the training data are a stream; "
            "use a map-style data set"
        )


def _checked(plan: RunPlan) -> RunPlan:
    """Return the plan, unless its programs can deadlock."""
    batches = 1  # batches in each program of a caller's loop
    if plan.step_schedule is not None:
        batches = plan.step_schedule.total_batches - plan.step_schedule.start
    if plan.unequal and plan.spec.replicas > 1 and not plan.settings.evaluate:
        specs = [plan.spec_of(pipeline) for pipeline in range(plan.pipelines)]
        validate_sections(plan.schedule, specs, plan.sections(), batches)
    else:
        validate(plan.schedule, plan.spec, batches * plan.microbatches)
    return plan


def with_launch_order(plan: RunPlan, ordered: bool) -> RunPlan:
    """Return the plan with or without NCCL's global order of transfers; a changed plan is checked again."""
    if ordered == plan.spec.ordered:
        return plan
    return _checked(replace(plan, spec=replace(plan.spec, ordered=ordered)))


def check_data_partition(settings: Settings, task: Task, *, elastic: bool) -> None:
    """Raise `UserError` if each pipeline has its own data, but the synchroniser lets fast pipelines take batches."""
    if task.order is not None:
        partitioned = f"--dataset {settings.dataset}"
    elif settings.partition_data != "random":
        partitioned = f"--partition-data {settings.partition_data}"
    else:
        return
    if elastic and not make_synchroniser(settings).equal_batches:
        raise UserError(
            f"{partitioned} cannot be used with --sync {settings.synchroniser}: fast pipelines would train on other "
            "pipelines' data; choose a synchroniser in which all pipelines train on the same number of batches, such "
            "as d_psgd"
        )


def _runs_across_epochs(
    settings: ReplicaConfig, step_schedule: StepSchedule, schedule: Schedule, *, stages: int
) -> bool:
    """Whether all-reduce between threads must keep the pipeline full at the end of an epoch, as processes do.

    Draining changes the result only where weights are stale, and only if no validation or checkpoint drains anyway.
    Threads count their batches from 0, so after a resume within an epoch they cannot tell where accumulation ends.
    """
    stale = schedule.delayed or (stages > 1 and not schedule.flushes)
    validates = step_schedule.validate_every == 1 and step_schedule.validate_steps is None
    drains_anyway = validates or step_schedule.checkpoint_every is not None
    aligned = step_schedule.accumulate == 1 or step_schedule.start % step_schedule.batches_per_epoch == 0
    return stale and aligned and not settings.elastic and not drains_anyway


def _step_schedule(
    settings: Settings, data: TrainSampler, task: Task, *, resume: ResumeState | None, syncs_at_epoch_end: bool
) -> StepSchedule:
    """Return the schedule of the run's validations and checkpoints."""
    if settings.lr_schedule == "plateau" and task.val is None:
        raise UserError(
            "--lr-schedule plateau needs a validation loss, but there is no validation set; use --lr-schedule step"
        )
    validates = task.val is not None and settings.validate_every
    if not validates and settings.validation_options:
        name = settings.validation_options[0]
        raise UserError(f"{option(name)} needs validation, but this run does not validate; pass validation data (val=)")
    may_pause = schedule_of(settings.pipeline).flushes and not syncs_at_epoch_end  # a pause then changes no result
    return StepSchedule(
        batches_per_epoch=data.batches_per_epoch,
        epochs=settings.epochs,
        accumulate=settings.accumulate,
        max_updates=settings.max_steps,
        validate_every=0 if task.val is None else settings.validate_every,
        validate_steps=settings.eval_steps,
        pause_every=settings.disp_batches if may_pause and task.evaluation.acts_on_log else 0,
        cuts_on_request=task.evaluation.acts_on_log and not may_pause,
        checkpoint_every=settings.checkpoint_steps if settings.checkpoint or task.on_epoch_end else None,
        syncs_at_epoch_end=syncs_at_epoch_end,
        start=data.first_batch,
        made=0 if resume is None else resume.updates,
    )


def _pipeline_spec(
    settings: Settings,
    counts: tuple[int, ...],
    step_schedule: StepSchedule | None,
    *,
    ties: tuple[Tie, ...],
    pipelines: int,
    elastic: bool,
) -> PipelineSpec:
    """Return the specification from which the stages' programs are generated."""
    sync = make_synchroniser(settings)
    acts_on = sync.acts_on if elastic else frozenset({"gradients"})
    norm = settings.clip_grad_norm is not None or settings.amp == "fp16"
    workers = len(counts) // settings.num_stages_per_worker
    batches_per_epoch = None  # stays None unless a program runs across epochs
    if step_schedule is not None and not step_schedule.syncs_at_epoch_end:
        batches_per_epoch = step_schedule.batches_per_epoch
    return replace(
        settings.stage_placement(workers),
        accumulate=settings.accumulate,
        batches_per_epoch=batches_per_epoch,
        first=0 if step_schedule is None else step_schedule.start,
        replicas=pipelines if "gradients" in acts_on else 1,
        mixing=sync.every if "parameters" in acts_on else 0,
        first_come=sync.partners == "partial" or mixes_on_device(settings.replica_transport, sync),
        paced=elastic and sync.bounds_staleness,
        norm=norm,
        lagged_norm=norm and settings.lags_norm(workers),
        scales_loss=settings.amp == "fp16",
        ties=links_of(ties),
        waits_for_transfers=settings.waits_for_transfers,
    )


def microbatch_size(settings: ScheduleConfig) -> int:
    """Return the samples per micro-batch, as used for profiling."""
    return max(1, settings.batch_size // settings.num_microbatches)


def wanted_microbatch_size(settings: ScheduleConfig, task: Task) -> int:
    """Return the samples that the parts of a short batch should keep. A given or resumed count may leave fewer."""
    return min(task.loss_samples, max(1, (task.own_batch_size or settings.batch_size) // settings.num_microbatches))


def min_microbatch_size(settings: ScheduleConfig, task: Task, position: DataPosition, *, pipelines: int) -> int:
    """Return the smallest allowed micro-batch; the model is only probed if a single sample could occur."""
    if settings.unequal_batches or settings.nominal_batch_sizes:  # a small share of a last batch has few samples
        return task.least_samples
    if task.train is None:  # batches of any size may come
        return task.least_samples
    if position.samples:  # the rest of that epoch is batched again, and may end in a smaller batch
        return task.least_samples
    samplers = [
        make_sampler(settings, task.training_data.size, pipelines=count, pipeline=0) for count in (pipelines, 1)
    ]
    if min(sampler.shortest for sampler in samplers) > 1:
        return 1
    return task.least_samples


def samples_read(settings: Settings, size: int, *, pipelines: int) -> int:
    """Return the samples per epoch: all `size`, or whole batches only if each pipeline has its own data."""
    if settings.partition_data == "random":
        return size
    global_batch = settings.batch_size * pipelines
    if size < global_batch:
        raise _no_whole_batch(size, global_batch)
    return whole_batches(size, together=global_batch)


def partitioned_order(
    settings: Settings, train: Split, *, pipelines: int, team: int
) -> EpochOrder | ShardShuffle | None:
    """Return the sample order that gives each team of pipelines its own partition; None for a random order."""
    if settings.partition_data == "random":
        if is_stream(train):
            return sequential_order
        if settings.shuffle == "rows":
            return sampler_order(train)
        return sampler_order(train) or shard_shuffle(train)
    if settings.partition_data == "fixed":  # "fixed" does not look at the labels
        labels = torch.zeros(train.size, dtype=torch.int64)
    else:
        first_label = train.targets[0][0]
        if first_label.numel() != 1:
            raise UserError(
                f"--partition-data {settings.partition_data} needs one class number per sample, but a label has the "
                f"shape {tuple(first_label.shape)}; use --partition-data fixed or random"
            )
        labels = torch.tensor([int(train.targets[index][0]) for index in range(train.size)])
    partitions = shares(labels, pipelines // team, how=settings.partition_data, seed=settings.seed)
    return InterleavedOrder(partitions, batch_size=settings.batch_size * team)


def make_sampler(
    settings: ScheduleConfig,
    size: int,
    *,
    pipelines: int,
    pipeline: int,
    min_samples: int = 1,
    wanted_samples: int = 1,
    start_position: DataPosition = START_OF_DATA,
    order: EpochOrder | ShardShuffle | None = None,
) -> TrainSampler:
    """Return the training sampler of one pipeline, starting at a position in the data."""
    batch_sizes = settings.batch_sizes if settings.unequal_batches else None
    fills_a_batch = size >= sum(batch_sizes or (settings.batch_size,) * pipelines)
    resumed_samples = None
    if isinstance(order, SamplerOrder) and order.drops_last:
        resumed_samples = order.samples_after(start_position.samples)
    return TrainSampler(
        size=size,
        batch_size=settings.batch_size,
        pipelines=pipelines,
        pipeline=pipeline,
        microbatches=settings.microbatches_of(pipeline),
        min_samples=min_samples,
        wanted_samples=wanted_samples,
        seed=settings.seed,
        start_position=start_position,
        order=order,
        batch_sizes=batch_sizes,
        every_sample=settings.every_sample or not fills_a_batch,
        resumed_samples=resumed_samples,
        tail=_nominal_tail(settings, pipelines=pipelines),
    )


def _nominal_tail(settings: ScheduleConfig, *, pipelines: int) -> Tail | None:
    """Return the rule for the last batch from before the global batch was redivided; None if it never is redivided."""
    sizes = settings.nominal_batch_sizes
    microbatches = settings.nominal_microbatches
    if not sizes or not microbatches:
        return None
    if not settings.batch_sizes and pipelines < len(sizes):  # dispatched batches, each of one pipeline
        return Tail(microbatches // len(sizes), 1)
    is_dispatched = isinstance(settings, ReplicaConfig) and settings.elastic
    if is_dispatched or len(set(sizes)) > 1:
        return Tail(microbatches, 1)
    return Tail(microbatches, len(sizes))
