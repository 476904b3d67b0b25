"""`heturun.Pipeline`: pipeline-parallel training in a loop of the user's own."""

from __future__ import annotations

import atexit
import os
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, NamedTuple

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from pipeline.api.cut import is_on_meta, prepare_for_trials, stored_weights, trial_conditions
from pipeline.api.evaluation import (
    as_batch,
    first_batch,
    for_outputs,
    loss_without_labels,
    make_evaluation,
    named_sets,
    output_split,
    validation_split,
)
from pipeline.api.final_weights import copy_weights
from pipeline.api.fit import check_start, describe_batch
from pipeline.api.generation import Call, Generation, labelled_prompt
from pipeline.api.job import chief_host, join_job, report_uncaught_errors
from pipeline.api.loop_checkpoints import LoopCheckpoints, kept_group_options
from pipeline.api.loop_data import Collated, LoopData, collated, placeholder_split, split_batch
from pipeline.api.loop_options import check_loop_launcher, check_loop_options
from pipeline.api.loop_rank import EXPORT, GENERATE, LoopRank
from pipeline.api.model_files import ModelFiles, checked_processing_class, load_exported
from pipeline.api.options import Options, resolve_options
from pipeline.api.result import Result
from pipeline.api.sampling import share_pass, stored_order, with_sampler
from pipeline.checkpointing.pretrained import fill_module
from pipeline.checkpointing.resume import ResumeState
from pipeline.cluster.world import World
from pipeline.core.attempt import current_attempt
from pipeline.core.log import get_logger, logging_rank
from pipeline.datasets.base import Split
from pipeline.datasets.user_batches import BatchSource, UserData, prepare_data, prepare_own_batches
from pipeline.errors import UserError
from pipeline.loading.collate import Collate, Collator
from pipeline.loading.counting import Count
from pipeline.loading.epochs import DataPosition
from pipeline.loading.seeding import TRAIN, VALIDATION
from pipeline.loading.user_sampler import Loaded, unwrap_loader
from pipeline.models.global_rng import kept_torch_generators
from pipeline.models.modes import training_mode
from pipeline.models.replay.batch import Loss
from pipeline.models.replay.meta import Stored
from pipeline.models.replay.rows import Rows
from pipeline.settings import Settings
from pipeline.stage.optim.user import UserOptimizer, check_no_optimizer_options
from pipeline.train.checks.data import check_same_data
from pipeline.train.checks.stages import check_evaluates
from pipeline.train.choices.microbatches import with_stored_microbatches
from pipeline.train.evaluation.evaluator import Evaluated, PredictionOutput, make_recorder, prefixed
from pipeline.train.loop.stepped import PassPlan
from pipeline.train.plan import check_stream
from pipeline.train.startup import set_up_device

logger = get_logger(__name__, rank_zero_only=True)


@dataclass
class _Pass:
    """The pass over a data set that has begun.

    Attributes:
        steps_before: the job's steps when it began.
        done, after_step: the job's steps in it that `progress` counts, now and once the batch at hand is trained.
        is_left: whether the user's loop has been left before its end.
        batch: what is known of the batch at hand.
    """

    plan: PassPlan
    steps_before: int
    done: float = 0.0
    after_step: float = 0.0
    is_left: bool = False
    batch: Collated | None = None


class BatchOutput(NamedTuple):
    """What `Pipeline.forward` returns: the mean loss if the batch has labels, and tensors in host memory."""

    loss: float | None
    logits: Any
    labels: Any


class Batches:
    """What `Pipeline.batches` returns. Each iteration is one pass, and the length is the steps of the next one."""

    def __init__(self, iterate: Callable[[], Iterator[Any]], steps: Callable[[], int]) -> None:
        self._iterate = iterate
        self._steps = steps
        self._begun: Iterator[Any] | None = None  # by `next`

    def __iter__(self) -> Iterator[Any]:
        begun = self._begun
        self._begun = None  # the loop owns its pass, so that a `break` ends it
        return begun or self._iterate()

    def __next__(self) -> Any:
        if self._begun is None:
            self._begun = self._iterate()
        return next(self._begun)

    def __len__(self) -> int:
        return self._steps()


class Pipeline:
    """Trains an unchanged model in your own loop, in one process or as one rank of a job.

    All ranks run the loop::

        pipe = heturun.Pipeline(model, optimizer)
        for batch in pipe.batches(data):
            loss = pipe.step(batch)
            scheduler.step()
        pipe.export("tuned")

    The steps run `model` itself, so whatever the loop does to it takes effect. With several stages it is cut when the
    first data arrive. It then holds the weights of the rank's own stage, and the others are on the meta device.

    Args:
        optimizer: a torch optimiser on the model's parameters; `step` steps it.
        compute_metrics, preprocess_logits_for_metrics, label_names: as for `fit`; `evaluate` and `predict` use them.
        loss, count, collate, processing_class, init, example, check, argv, options: as for `fit`. `clip_grad_norm=`
            clips the gradients; `epochs=` and `max_steps=` give the length of the run, for `progress`.

    Attributes:
        settings: all options.
        rank: this process's number in the job.
        stage: its position in its pipeline.
        pipeline: the number of that pipeline.
        num_pipelines: how many pipelines the job has.
        metrics: the loss and the loss function's further values, of the last `step` or `evaluate`. With
            `compute_metrics` or named data sets, `evaluate` adds all its values under their `eval_` names.

    Raises:
        UserError: an option needs the loop of `fit`, or does not fit the launched processes.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer,
        *,
        loss: Loss | None = None,
        count: Count | None = None,
        collate: Collate | None = None,
        compute_metrics: Callable[[Any], Any] | None = None,
        preprocess_logits_for_metrics: Callable[[Any, Any], Any] | None = None,
        label_names: Sequence[str] | None = None,
        processing_class: Any = None,
        init: str | os.PathLike[str] | None = None,
        example: Any = None,
        check: bool = True,
        argv: Sequence[str] | None = None,
        **options: Any,
    ) -> None:
        report_uncaught_errors()
        fit_arguments = options.keys() & {"callbacks", "test", "val"}
        if fit_arguments:
            name = min(fit_arguments)
            raise UserError(f"{name}= is an argument of heturun.fit; in your loop, call pipe.evaluate or pipe.predict")
        self._resolve = partial(resolve_options, {**options, "init": init}, argv)
        resolved = self._resolve()
        check_no_optimizer_options(resolved.given)
        check_loop_options(resolved)
        self._model = model
        self._optimizer = UserOptimizer(model, optimizer)
        self._loss = loss
        self._count = count
        self._collate = collate
        self._example = example
        self._check = check
        self._evaluation = make_evaluation(compute_metrics, preprocess_logits_for_metrics, label_names)
        self._predicts_only = False  # whether the model was cut on a batch without labels
        self._files = ModelFiles(model, processing_class)
        self._files.note_collator(collate)
        self.settings = self._for_attempt(resolved.settings)
        self._has_epochs = "epochs" in resolved.given
        self._given_microbatches = self.settings.microbatches
        world = self._join_job(resolved)
        self._world = world
        check_loop_launcher(world)
        check_start(model, self.settings, world)
        self.rank = world.rank
        self.stage = world.stage
        self.pipeline = world.pipeline
        self.num_pipelines = world.num_pipelines
        self.metrics: dict[str, float] = {}
        self._checkpoints = LoopCheckpoints(self._optimizer, self.settings)
        self._started: LoopRank | None = None
        self._stored: Stored | None = None  # the weights of a model on the meta device, until the start
        self._resume: ResumeState | None = None  # loaded before the start
        self._data: dict[str, LoopData] = {}  # the latest for each purpose
        self._pass: _Pass | None = None
        self._stored_order: tuple[int, str | None] = (0, None)  # of the epoch that a loaded checkpoint is in
        self._has_passes = False
        self._has_own_batches = False
        self._is_closed = False
        self._has_failed = False
        self._has_warned_unsplit = False
        with logging_rank(world.rank):
            logger.info(self._describe())
            set_up_device(self.settings, world)
        self._conditions = trial_conditions(self.settings, world)

    def _for_attempt(self, settings: Settings) -> Settings:
        if current_attempt(os.environ) is not None:
            raise UserError(
                "--replan with heturun.Pipeline: a relaunch cannot resume a loop of your own; use heturun.fit or "
                "heturun.Trainer, or leave out --replan"
            )
        return settings

    def _join_job(self, options: Options) -> World:
        return join_job(options)

    def _describe(self) -> str:
        return describe_batch(self._model, self.settings, self._world)

    # --- training

    def batches(self, data: Any, *, collate: Collate | None = None, sampler: Iterable[int] | None = None) -> Batches:
        """Return this pipeline's batches of a data set. Each iteration is one epoch, in a new order.

        All stages of a pipeline get the same batches. Under partial reduce, fast pipelines get more than slow ones, and
        the length is their mean. A `break` drops the rest of the epoch; no batch comes after `max_steps` steps.
        A DataLoader, or a `sampler`, is as in `fit`; the main rank draws each pass when it begins.

        Raises:
            UserError: the data cannot be collated, or differ between the ranks.
        """
        with self._call():
            loaded = unwrap_loader(data, sampler)
            self._follow_loader(loaded)
            loop_data = self._open(loaded.data, loaded.collate or collate, "batches")
            check_stream(self.settings, loop_data.split)
            loop_data = self._in_order_of(loaded, loop_data)
            return Batches(lambda: self._iterate(loop_data), lambda: self._plan_of(loop_data).steps)

    def _follow_loader(self, loaded: Loaded) -> None:
        """Take a DataLoader's batch size and workers, unless flags override them."""
        settings = self.settings
        if loaded.options:
            settings = self._resolve(of_loader=loaded.options).settings
        if self._started is not None and settings.batch_size != self.settings.batch_size:
            raise UserError(
                f"the DataLoader has batch_size={settings.batch_size}, but this Pipeline has begun with "
                f"{self.settings.batch_size}; give both the same batch_size="
            )
        if self._started is None:
            self.settings = settings
        else:
            self.settings = replace(self.settings, workers=settings.workers)

    def _in_order_of(self, loaded: Loaded, data: LoopData) -> LoopData:
        if loaded.sampler is None:
            return data
        first = self.epoch if self._has_passes else 0  # after `load`, a sampler with state repeats the earlier epochs
        split = with_sampler(data.split, loaded, self.settings, pipelines=self.num_pipelines, first_epoch=first)
        return replace(data, split=split)

    def _plan_of(self, data: LoopData) -> PassPlan:
        if self._pass is not None and not self._pass.is_left:
            return self._pass.plan
        return self._rank.trainer.plan_pass(data.split)

    def _iterate(self, data: LoopData) -> Iterator[Any]:
        with self._call():
            self._between_passes("batches").agree("batches")
            trainer = self._rank.trainer
            plan = self._plan_of(data)
            if plan.first == plan.end:
                trainer.position = DataPosition(trainer.position.epoch + 1)
            if not plan.steps:  # the epoch has no batch left, or max_steps is reached
                return
            order = data.split.order
            if order is not None:
                order.restore(*self._stored_order)
                share_pass(order, plan.sampler.epoch(plan.first), trainer.collectives, lambda: self.is_main)
            trainer.task = replace(trainer.task, train=replace(placeholder_split(), order=order))  # for checkpoints
            assignment = trainer.begin_pass(plan)
            self._has_passes = True
        current = _Pass(plan, trainer.steps)
        self._pass = current
        layout = self._rank.data.batches
        workers = self.settings.workers or 0
        constants = Rows(layout.unflatten(layout.example)).numbers()
        try:
            batches = data.read(assignment, layout, self._world, workers=workers)
            for k, (batch, samples) in enumerate(batches, assignment.first):
                current.batch = collated(batch, samples, constants)
                before, current.after_step = plan.steps_around(assignment.batch_index(k))
                current.done = max(current.done, before)  # the batches of a lost pipeline come late
                yield batch
                trainer.end_batch()
        finally:
            current.is_left = True  # the next call ends the pass: an exception may be on its way, and must not wait
        with self._call():
            self._end_pass(finished=True)

    def _end_pass(self, *, finished: bool) -> None:
        ended = self._pass
        self._pass = None
        if ended is not None:
            self._rank.trainer.end_pass(ended.plan, finished=finished)

    def step(self, batch: Any) -> float:
        """Run the forward and the backward of a batch in micro-batches, and step the optimiser.

        The batch may be changed first, and under all-reduce it may come from a loader of your own that gives each
        pipeline its share. Its tensors have one row per sample, or are in lists with one entry per sample; any other
        batch from `batches` runs as one micro-batch. The first stage's batch is the one that counts.

        Returns:
            The mean loss of this pipeline's batch, the same on all its stages.
        """
        with self._call():
            self._check_has_loss("step")
            if self._started is None:
                self._start_on_batch(batch)
            rank = self._rank
            self._check_step()
            parts = self._split(batch)
            self._checkpoints.note_step(rank.trainer, self._global_batch(parts))
            inputs, weights = zip(*rank.data.weigh(parts), strict=True)
            rank.before_step()
            self.metrics = rank.trainer.step(inputs, weights)
            if self._pass is not None:
                self._pass.done = max(self._pass.done, self._pass.after_step)
            return self.metrics["loss"]

    def _global_batch(self, parts: list[tuple[Any, int]]) -> int:
        """Return the samples of a full step on all pipelines, given this one's micro-batches and their sizes."""
        if self._has_own_batches and not self.settings.batch_sizes:
            return sum(size for _, size in parts) * self.num_pipelines
        return self.settings.global_batch_size(self.num_pipelines)

    def _split(self, batch: Any) -> list[tuple[Any, int]]:
        """Return the micro-batches of a step, with their numbers of samples."""
        microbatches = self.settings.microbatches_of(self.pipeline)
        min_samples = self._rank.trainer.least_samples
        origin = None if self._pass is None else self._pass.batch
        parts = split_batch(batch, microbatches, min_samples=min_samples, origin=origin)
        if len(parts) != 1 or self._has_warned_unsplit:
            return parts
        _, samples = parts[0]
        possible_parts = min(microbatches, samples // min_samples)
        if possible_parts > 1:
            self._has_warned_unsplit = True
            logger.warning(
                "a batch runs as one micro-batch, since it is not clear which of its values belong to each sample; "
                "give each tensor one row per sample, or use heturun.fit, which collates each micro-batch by itself"
            )
        return parts

    def _check_step(self) -> None:
        if self._pass is None or self._pass.is_left:
            if self._rank.trainer.collectives.is_elastic:
                raise UserError(
                    f"--sync {self.settings.synchroniser} hands out the batches itself; call pipe.step inside `for "
                    "batch in pipe.batches(data)`"
                )
            self._end_pass(finished=False)
        self._has_own_batches = self._pass is None

    @property
    def grad_norm(self) -> float | None:
        """The gradient's norm in the last step, before clipping; None unless `clip_grad_norm` or float16 needs it."""
        return None if self._started is None else self._started.trainer.stage.grad_norm

    @property
    def steps(self) -> int:
        """The number of optimiser steps so far. Between two passes it is the same on all ranks."""
        if self._started is not None:
            return self._started.trainer.steps
        return 0 if self._resume is None else self._resume.updates

    @property
    def epoch(self) -> int:
        """The number of passes that have ended, including those before a checkpoint that was loaded."""
        if self._started is not None:
            epoch = self._started.trainer.position.epoch
            if self._pass is not None and self._pass.is_left:  # the trainer counts that pass at the next call
                epoch += 1
            return epoch
        return 0 if self._resume is None else self._resume.position.epoch

    @property
    def progress(self) -> float:
        """How much of the run the job has done, from 0 to 1; without `epochs` or `max_steps`, of the current pass.

        It follows the position in the data, so fast and slow pipelines agree on it.

        Raises:
            UserError: the batches are your own, and `max_steps` was not given.
        """
        current = self._pass
        max_steps = self.settings.max_steps
        steps = float(self.steps)
        epoch_fraction: float | None = None
        if current is not None and not current.is_left:
            steps = current.steps_before + current.done
            epoch_fraction = current.plan.fraction(current.done)
        if self._has_own_batches and max_steps is None:
            raise UserError("pipe.progress cannot know the number of your own batches; give max_steps=")
        fractions = []
        if max_steps:
            fractions.append(steps / max_steps)
        if self._has_epochs:
            fractions.append((self.epoch + (epoch_fraction or 0.0)) / self.settings.epochs)
        if fractions:  # the run ends at whichever limit comes first
            return min(1.0, max(fractions))
        if epoch_fraction is not None:
            return min(1.0, epoch_fraction)
        return 1.0 if self.epoch > 0 else 0.0

    @property
    def is_main(self) -> bool:
        """Whether this is the one process that should print, the lowest live rank on the chief's host."""
        world = self._world
        chief = chief_host(self._world)
        live: Iterable[int] = range(world.num_pipelines)
        if self._started is not None:
            live = self._rank.trainer.replicas.participants().live
        ranks = (rank for pipeline in live for rank in world.placement.ranks_of(pipeline))
        return world.rank == min(ranks, key=lambda rank: (world.places[rank].host != chief, rank), default=None)

    def generate(self, *args: Any, **kwargs: Any) -> Any:
        """Return the result of the model's `generate` in evaluation mode, on all ranks of this pipeline.

        They all call it with the same arguments, at any point of the loop. Other pipelines need not call it.

        Raises:
            UserError: another rank of the pipeline does not, or a model on the meta device cannot be cut on the prompt.
        """
        with self._call():
            if self._started is None and is_on_meta(self._model):
                example = self._example
                if example is None:
                    example = labelled_prompt(self._model, self._loss, args, kwargs)
                self._start_on_batch(example)
            elif self._started is None:
                self._fill_whole_model()
        if self._started is None:
            return Generation(self._model)(args, kwargs)
        with logging_rank(self.rank):  # not in `_call`, since sampling must advance the random generators
            return self._started.generation(args, kwargs, join_export=self._join_export)

    def _join_export(self) -> None:
        with self._call():
            if self._pass is not None and self._pass.is_left:
                self._end_pass(finished=False)
            self._rank.agree(GENERATE)

    def _fill_whole_model(self) -> None:
        """Give the model that is not cut yet the weights that it is to start from."""
        if self._resume is not None:
            copy_weights(self._model, self._checkpoints.weights(self._resume))
        elif self.settings.init is not None:
            stored = stored_weights(self._model, self.settings.init, partial=self.settings.init_partial)
            fill_module(self._model, stored)

    def forward(
        self,
        batch: Any,
        *,
        outputs: bool = True,
        ignore_keys: Collection[str] | None = None,
        function: Loss | None = None,
    ) -> BatchOutput:
        """Run one batch in eval mode, and return the results on all stages of this pipeline, which all call it.

        Args:
            outputs: whether to return the logits and labels too, as `compute_metrics` would get them.
            ignore_keys: of the model's result, in place of its `config.keys_to_ignore_at_inference`.
            function: (model, batch) -> what to return as the logits. It runs on the whole batch, in place of the loss.
        """
        with self._call():
            batch = as_batch(batch, None if self._started is None else self._rank.data.batches)
            if self._started is None and not self._start_for_prediction(batch):
                self._start_on_batch(batch)
            rank = self._rank
            rank.generation.announce(Call.OTHER)
            check_evaluates(rank.cut, stages=max(self._world.placement.depths))
            data = for_outputs(rank.data, batch, self._evaluation.label_names)
            if function is None:
                parts = split_batch(batch, self.settings.microbatches_of(self.pipeline))
            else:
                data = replace(data, count=None)
                parts = [(batch, 1)]
            inputs, weights = zip(*data.weigh(parts), strict=True)
            recorder = make_recorder(
                rank.trainer.task, device=self._world.device, ignored=ignore_keys, function=function, keeps=outputs
            )
            loss, logits, labels = rank.trainer.forward(inputs, weights, recorder)
            return BatchOutput(None if self._predicts_only else loss, logits, labels)

    # --- between two steps under all-reduce, else between two passes

    def evaluate(self, data: Any, *, collate: Collate | None = None) -> float:
        """Return the mean loss over a whole data set in eval mode, the same on all ranks; see also `metrics`.

        Of a dict of named data sets it evaluates each, and returns the loss of the first.

        Raises:
            UserError: it is called inside a pass of an elastic job, or the data have no labels.
        """
        with self._call():
            train_data = self._data["batches"].data if "batches" in self._data else None
            sets = named_sets(data, train_data) or {"": data}
            metrics_by_set = {}
            for name, data_set in sets.items():
                metrics_by_set[name] = self._evaluate(data_set, collate, "evaluate", name).metrics
            if not all(metrics_by_set.values()):
                raise UserError("pipe.evaluate was given data without labels; call pipe.predict")
            self.metrics = dict(next(iter(metrics_by_set.values())))
            has_names = "" not in metrics_by_set
            if has_names or self._evaluation.compute_metrics is not None:
                for name, metrics in metrics_by_set.items():
                    self.metrics |= prefixed(metrics, "eval", name)
            return self.metrics["loss"]

    def predict(self, data: Any, *, collate: Collate | None = None) -> PredictionOutput:
        """Return the model's outputs for a whole data set, in its order and on all ranks. It need not have labels.

        Raises:
            UserError: it is called inside a pass of an elastic job.
        """
        with self._call():
            evaluated = self._evaluate(data, collate, "predict")
            metrics = {} if self._predicts_only else prefixed(evaluated.metrics, "test")
            return PredictionOutput(*evaluated.outputs, metrics)

    def _evaluate(self, data: Any, collate: Collate | None, action: str, name: str = "") -> Evaluated:
        self._check_between_passes(action)
        loop_data = self._open(data, collate, action, name)
        rank = self._between_passes(action)
        rank.agree(action)
        check_evaluates(rank.cut, stages=max(self._world.placement.depths))
        return rank.trainer.evaluate(loop_data.split, predicts=action == "predict")

    def save(self, directory: str | os.PathLike[str], *, scheduler: LRScheduler | None = None) -> None:
        """Add a checkpoint of the weights, the optimiser, the counters and `scheduler` to a directory of all hosts.

        Raises:
            UserError: it is inside an elastic pass, the directory has another run's checkpoints, or writing fails.
        """
        with self._call():
            rank = self._between_passes("save")
            rank.agree("save")
            self._checkpoints.save(rank.trainer, Path(directory).expanduser(), scheduler)

    def load(self, directory: str | os.PathLike[str], *, scheduler: LRScheduler | None = None) -> None:
        """Continue from the newest checkpoint in a directory, on any layout. `epoch` and `steps` say where that is.

        Raises:
            UserError: it is called inside a pass, or there is no checkpoint of this model and optimiser.
        """
        with self._call():
            if self._started is not None:
                self._between_passes("load").agree("load")
            self._resume = self._checkpoints.read(Path(directory).expanduser(), scheduler)
            self._stored_order = self._resume.position.epoch, stored_order(self._resume)
            if self._started is not None:
                self._load_state()

    def load_weights(self, path: str | os.PathLike[str]) -> None:
        """Read the weights of an `export` into the model, each rank those of its stage. The optimiser stays as it is.

        Raises:
            UserError: it is called inside a pass or before the model has weights, or the export is of another model.
        """
        with self._call():
            if self._started is not None:
                self._between_passes("load_weights").agree("load_weights")
            elif self._resume is not None or self.settings.init is not None:
                raise UserError("pipe.load_weights would be undone by init= or pipe.load; train or evaluate first")
            load_exported(self._model, Path(path).expanduser())

    def export(self, path: str | os.PathLike[str], *, processing_class: Any = None) -> None:
        """Write the weights as `Result.export` does, once, on the chief's host; all ranks or only one may call it.

        A `processing_class` replaces that of the constructor from now on.

        Raises:
            UserError: it is called inside a pass of an elastic job, the path cannot be written, or the weights are NaN.
        """
        with self._call():
            if checked_processing_class(processing_class) is not None:
                self._files.processing_class = processing_class
            if self._started is None and self._resume is not None:
                weights = self._checkpoints.weights(self._resume) if self.is_main else None
                result = Result(settings=self.settings, _weights=weights, _model=self._model)
                result.export(path, processing_class=self._files.processing_class)
            else:
                self._between_passes("export").agree(EXPORT + os.fspath(path))

    def _check_between_passes(self, action: str) -> None:
        if self._pass is None or self._pass.is_left:
            return
        is_elastic = self._rank.trainer.collectives.is_elastic
        if is_elastic or action in ("batches", "load"):
            why = ", where pipelines may be at different steps" if is_elastic else ""
            raise UserError(
                f"pipe.{action} was called inside a pass of pipe.batches{why}; call it after that loop, or delete its "
                "iterator"
            )

    def _between_passes(self, action: str) -> LoopRank:
        """End a pass that the user's loop has left, and return the rank."""
        self._check_between_passes(action)
        if self._started is None:
            raise UserError(f"pipe.{action} was called before the model was cut; train or evaluate first")
        if self._pass is not None and self._pass.is_left:
            self._end_pass(finished=False)
        return self._started

    # --- start and end

    @property
    def _rank(self) -> LoopRank:
        assert self._started is not None
        return self._started

    def _open(self, data: Any, collate: Collate | None, action: str, name: str = "") -> LoopData:
        """Return the readers of a data set. A new one is compared between the ranks, and the first starts the job."""
        collate = collate or self._collate
        split = TRAIN if action == "batches" else VALIDATION
        key = action + name
        self._check_has_loss(action)
        if key in self._data and self._data[key].is_for(data, collate):
            return self._data[key]
        self._files.note_collator(collate)
        collator = Collator(collate, self._model if self._loss is None else None, self._evaluation.label_names)
        source = BatchSource(data, collator, seed=self.settings.seed, split=split)
        if not len(source):
            raise UserError(f"pipe.{action} was given no samples; give a data set that has some")
        if self._started is None and action == "predict":
            self._start_for_prediction(first_batch(source))
        if self._started is None:
            self._start(self._prepare(data, collate))
        rank = self._between_passes(action)
        rank.agree(f"{action} with new data")
        loop_data = LoopData(data, collate, source, self._split_of(source, action))
        if split == TRAIN:
            task = replace(rank.trainer.task, train=loop_data.split)
        else:
            task = replace(rank.trainer.task, val=loop_data.split)
        check_same_data(task, rank.trainer.collectives)
        if split == TRAIN:
            self._checkpoints.note_data(rank.trainer, loop_data.split)
        self._data[key] = loop_data
        return loop_data

    def _split_of(self, source: BatchSource, action: str) -> Split:
        data = self._rank.data
        evaluation = self._evaluation
        if action == "evaluate":
            return validation_split(
                data, source, evaluation, called="the data set of pipe.evaluate", remedy="call pipe.predict"
            )
        if action == "predict":
            return output_split(data, source, evaluation.label_names)
        return data.split(source)

    def _prepare_for_trials(self) -> None:
        if self._stored is None:
            self._stored = prepare_for_trials(self._model, self.settings)

    def _prepare(self, data: Any, collate: Collate | None) -> UserData:
        self._prepare_for_trials()
        return prepare_data(
            self._model,
            data,
            loss=self._loss,
            count=self._count,
            collate=collate,
            label_names=self._evaluation.label_names,
            seed=self.settings.seed,
            microbatch_size=self.settings.batch_size,
            example=self._example,
            conditions=self._conditions,
        )

    def _start_on_batch(self, batch: Any) -> None:
        parts, sizes = zip(*split_batch(batch, self.settings.num_microbatches, min_samples=2), strict=True)
        self._prepare_for_trials()
        prepared = prepare_own_batches(
            self._model, parts, loss=self._loss, count=self._count, example=self._example, conditions=self._conditions
        )
        self._start(replace(prepared, own_batch_size=sum(sizes)))

    def _start_for_prediction(self, batch: Any) -> bool:
        """Start on `example`, or else without a loss, if this first batch has no labels; return whether that is so."""
        batch = as_batch(batch, None)
        self._prepare_for_trials()
        stand_in = loss_without_labels(self._model, self._loss, batch, self._conditions)
        if stand_in is None:
            return False
        if self._example is None:
            self._loss = stand_in
            self._count = None
            self._predicts_only = True
            self._evaluation = replace(self._evaluation, compute_metrics=None, label_names=None)
        self._start_on_batch(batch)
        return True

    def _check_has_loss(self, action: str) -> None:
        if self._predicts_only and action != "predict":
            raise UserError(
                f"pipe.{action} needs the loss, but the model was cut on data without labels; call pipe.batches or "
                "pipe.evaluate first, or give Pipeline example=, a batch with labels"
            )

    def _start(self, prepared: UserData) -> None:
        settings = self._resumed_settings()
        model = self._model
        self._prepare_for_trials()
        self._started = LoopRank(
            model,
            self._optimizer,
            prepared,
            loss=self._loss,
            stored=self._stored,
            check=self._check,
            evaluation=self._evaluation,
            files=self._files,
            settings=settings,
            world=self._world,
        )
        self._stored = None
        self._load_state()
        if self._world.size > 1 or settings.trace:
            atexit.register(self._close_at_exit)

    def _resumed_settings(self) -> Settings:
        """Return the settings as they were given, with the micro-batches of a checkpoint that was loaded."""
        stored = {} if self._resume is None else self._resume.settings
        given = replace(self.settings, microbatches=self._given_microbatches)
        return with_stored_microbatches(given, stored, workers=max(self._world.placement.depths))

    def _load_state(self) -> None:
        trainer = self._rank.trainer
        microbatches = self._resumed_settings().microbatches or trainer.settings.microbatches
        self.settings = replace(self.settings, microbatches=microbatches)
        if microbatches != trainer.settings.microbatches:
            batches = trainer.max_microbatches // trainer.settings.num_microbatches  # in one step
            trainer.settings = replace(trainer.settings, microbatches=microbatches)
            trainer.max_microbatches = batches * trainer.settings.num_microbatches
        with kept_group_options(self._optimizer.optimizer):  # `load` has set them, and the user may have since
            trainer.load(self._resume)

    @contextmanager
    def _call(self) -> Iterator[None]:
        """Run a public method; after an error other than the user's, no other rank is waited for."""
        if self._is_closed:
            raise UserError("this Pipeline is closed; call its methods before close(), or inside its `with` block")
        try:
            with logging_rank(self.rank), kept_torch_generators(self._world.device), training_mode(self._model):
                if self._started is not None:
                    self._started.trainer.stage.weights.accept_changes()
                yield
                if self._started is not None:
                    self._started.hide_borrowed_weights()
        except UserError:
            raise
        except BaseException:
            self._has_failed = True
            raise

    def close(self) -> None:
        """Wait for the other ranks and leave the job. The end of the script, or of a `with` block, does this, too."""
        atexit.unregister(self._close_at_exit)
        if self._started is not None and not self._is_closed and not self._has_failed:
            with self._call():
                self._end_pass(finished=False)
                self._started.agree("close or have ended")
                self._started.close()
        self._is_closed = True

    def _close_at_exit(self) -> None:
        if getattr(sys, "last_value", None) is None:  # else the script has failed
            with suppress(UserError):  # the ranks that are still running raise it
                self.close()

    def __enter__(self) -> Pipeline:
        return self

    def __exit__(self, kind: type | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if error is not None:
            self._has_failed = True
        self.close()
