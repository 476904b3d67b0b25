"""`heturun.Pipeline`: pipeline-parallel training in a loop of the user's own."""

import os
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from types import TracebackType
from typing import Any, NamedTuple

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from pipeline.api.evaluation import (
    as_batch,
    for_outputs,
    make_evaluation,
)
from pipeline.api.loop_data import split_batch
from pipeline.api.loop_inputs import LoopInputs
from pipeline.api.loop_passes import Batches, Passes
from pipeline.api.own_batches import OwnBatchCheck
from pipeline.core.attempt import current_attempt
from pipeline.core.log import get_logger, logging_rank
from pipeline.errors import UserError
from pipeline.export.model_files import ModelFiles
from pipeline.frontend.cut import is_on_meta
from pipeline.frontend.generation import Generation
from pipeline.frontend.job import join_job, report_uncaught_errors
from pipeline.frontend.options import resolve_options
from pipeline.frontend.script_group import without_ddp
from pipeline.frontend.start import describe_batch
from pipeline.loading.collate import Collate
from pipeline.loading.counting import Count
from pipeline.loading.user_data import Loaded, unwrap_loader
from pipeline.models.replay.batch import Loss
from pipeline.settings import Settings
from pipeline.stage.optim.user import UserOptimizer, check_no_optimizer_options
from pipeline.stepped.calls import JobCall, Wording
from pipeline.stepped.job import SteppedJob
from pipeline.stepped.options import check_loop_options
from pipeline.train.decisions import Decisions
from pipeline.train.evaluation.evaluator import Evaluated, PredictionOutput, prefixed
from pipeline.train.plan import check_stream
from pipeline.train.startup import set_up_device
from pipeline.unchanged.script_barriers import closing_before_destruction

logger = get_logger(__name__, rank_zero_only=True)

_WORDING = Wording(
    calls={
        **{call: f"call pipe.{call.name.lower()}" for call in JobCall},
        JobCall.BATCHES_OF_NEW_DATA: "call pipe.batches with new data",
        JobCall.EVALUATE_NEW_DATA: "call pipe.evaluate with new data",
        JobCall.PREDICT_NEW_DATA: "call pipe.predict with new data",
        JobCall.CLOSE: "call pipe.close or have exited",
    },
    remedy="do not branch on is_main or on the loss of a step, and under all-reduce give every pipeline the same "
    "number of batches",
)


class BatchOutput(NamedTuple):
    """What `Pipeline.forward` returns: the mean loss if the batch has labels, and tensors in host memory."""

    loss: float | None
    logits: Any
    labels: Any


class Pipeline:
    """Trains an unchanged model in your own loop, in one process or as one rank of a job.

    All ranks run the loop::

        pipe = heturun.Pipeline(model, optimizer)
        for batch in pipe.batches(data):
            loss = pipe.step(batch)
            scheduler.step()
        pipe.export("tuned")

    The steps run `model` itself, so whatever the loop does to it takes effect. With several stages the model is cut
    when the first data arrive. It then holds the weights of the rank's own stage; the rest are on the meta device.

    Args:
        optimizer: a torch optimiser on the model's parameters; `step` steps it.
        compute_metrics, preprocess_logits_for_metrics, label_names: as for `fit`; `evaluate` and `predict` use them.
        loss, count, collate, processing_class, init, example, check, argv, options: as for `fit`. `clip_grad_norm=`
            clips the gradients; `epochs=` and `max_steps=` give the length of the run, for `progress`.

    Attributes:
        rank: this process's number in the job.
        stage: this process's position in its pipeline.
        pipeline: the number of that pipeline.
        num_pipelines: how many pipelines the job has.
        metrics: the loss and the loss function's further values, from the last `step` or `evaluate`. With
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
        model, wrapper = without_ddp(model)
        user_optimizer = UserOptimizer(model, optimizer)
        evaluation = make_evaluation(compute_metrics, preprocess_logits_for_metrics, label_names)
        files = ModelFiles(model, processing_class)
        files.note_collator(collate)
        if current_attempt(os.environ) is not None:
            raise UserError(
                "--replan cannot be used with heturun.Pipeline: a relaunch cannot resume a custom training loop; "
                "use heturun.fit or heturun.Trainer, or remove --replan"
            )

        settings = resolved.settings
        world = join_job(resolved, wrapper=wrapper)
        self._job = SteppedJob(
            model,
            user_optimizer,
            Decisions(settings),
            world,
            files=files,
            check=check,
            close=self.close,
            wording=_WORDING,
            compares_restarts=True,
        )
        with logging_rank(world.rank):
            logger.info(describe_batch(model, settings, world))
            set_up_device(settings, world)
        self._save_directories: set[str] = set()  # each is checked once for whether the hosts share it
        self._passes = Passes(self._job, has_epochs="epochs" in resolved.given)
        self._inputs = LoopInputs(
            self._job,
            self._passes,
            loss=loss,
            count=count,
            collate=collate,
            example=example,
            evaluation=evaluation,
            has_workers="workers" in resolved.given,
        )
        has_batch_size = "batch_size" in resolved.given or bool(settings.batch_sizes)
        self._own_batches = OwnBatchCheck(self._job, has_batch_size=has_batch_size)
        self._until_closed = ExitStack()
        if world.uses_script_group:
            self._until_closed.enter_context(closing_before_destruction(self.close))
        self.rank = world.rank
        self.stage = world.stage
        self.pipeline = world.pipeline
        self.num_pipelines = world.num_pipelines
        self.metrics: dict[str, float] = {}

    @property
    def settings(self) -> Settings:
        """All options."""
        return self._job.decisions.reported

    @settings.setter
    def settings(self, settings: Settings) -> None:
        self._job.given = Decisions(settings)

    # --- training

    def batches(self, data: Any, *, collate: Collate | None = None, sampler: Iterable[int] | None = None) -> Batches:
        """Return this pipeline's batches of a data set. Each iteration is one epoch, in a new order.

        All stages of a pipeline get the same batches. Under partial reduce, fast pipelines get more than slow ones, and
        the length is the pipelines' mean. A `break` drops the rest of the epoch; no batch follows `max_steps` steps.
        A DataLoader, or a `sampler`, is as in `fit`; the main rank draws each pass when it begins.

        Raises:
            UserError: the data cannot be collated, or differ between the ranks.
        """
        with self._job.call():
            loaded = unwrap_loader(data, sampler)
            self._follow_loader(loaded)
            loop_data = self._inputs.open_for_training(loaded, collate)
            check_stream(self._job.settings, loop_data.split)
            return self._passes.over(loop_data, loaded)

    def _follow_loader(self, loaded: Loaded) -> None:
        """Take a DataLoader's batch size and workers, unless flags override them."""
        settings = self._job.settings
        if loaded.options:
            settings = self._resolve(of_loader=loaded.options).settings
        if self._job.is_started and settings.batch_size != self._job.settings.batch_size:
            raise UserError(
                f"the DataLoader has batch_size={settings.batch_size}, but this Pipeline started with "
                f"{self._job.settings.batch_size}; use the same batch_size= for both"
            )
        if not self._job.is_started:
            self.settings = settings
        else:
            self.settings = replace(self._job.settings, workers=settings.workers)

    def step(self, batch: Any) -> float:
        """Run the forward and the backward of a batch in micro-batches, and step the optimiser.

        The batch may be changed first, and under all-reduce it may come from a loader of your own that gives each
        pipeline its share. Its tensors have one row per sample, or are in lists with one entry per sample; any other
        batch from `batches` runs as one micro-batch. The first stage's batch is the one that counts.

        Returns:
            The mean loss of this pipeline's batch, the same on all its stages.
        """
        job = self._job
        with job.call():
            self._inputs.check_has_loss("step")
            if not job.is_started:
                self._inputs.start_on_batch(batch)
            self._passes.before_step()
            parts = self._inputs.microbatches(batch)
            job.before_step(self._global_batch(parts))
            if self._passes.has_own_batches:
                self._own_batches.check(batch)
            self.metrics = job.step(parts)
            self._passes.after_step()
            return self.metrics["loss"]

    def _global_batch(self, parts: list[tuple[Any, int]]) -> int:
        """Return the samples of a full step on all pipelines, given this pipeline's micro-batches and their sizes."""
        if self._passes.has_own_batches and not self._job.settings.batch_sizes:
            return sum(size for _, size in parts) * self.num_pipelines
        return self._job.batch.global_size

    @property
    def grad_norm(self) -> float | None:
        """The gradient's norm in the last step, before clipping; None unless `clip_grad_norm` or float16 needs it."""
        return self._job.grad_norm

    @property
    def steps(self) -> int:
        """The number of optimiser steps so far. Between two passes it is the same on all ranks."""
        return self._job.steps

    @property
    def epoch(self) -> int:
        """The number of passes that have ended, including the passes before a checkpoint that was loaded."""
        return self._passes.epoch

    @property
    def progress(self) -> float:
        """How much of the run the job has done, from 0 to 1; without `epochs` or `max_steps`, of the current pass.

        The value follows the position in the data, so fast and slow pipelines agree on it.

        Raises:
            UserError: the batches are your own, and `max_steps` was not given.
        """
        return self._passes.progress

    @property
    def is_main(self) -> bool:
        """Whether this is the one process that should print, the lowest live rank on the chief's host."""
        return self._job.is_main

    def generate(self, *args: Any, **kwargs: Any) -> Any:
        """Return the result of the model's `generate` in evaluation mode, on all ranks of this pipeline.

        These ranks all call it with the same arguments, at any point of the loop. Other pipelines need not call it.

        Raises:
            UserError: a rank of the pipeline does not call it, or a meta-device model cannot be cut on the prompt.
        """
        job = self._job
        with job.call():
            if not job.is_started and is_on_meta(job.model):
                self._inputs.start_on_prompt(args, kwargs)
            elif not job.is_started:
                job.fill_whole_model()
        if not job.is_started:
            return Generation(job.model)(args, kwargs)
        with logging_rank(self.rank):  # not in `job.call`, since sampling must advance the random generators
            return job.generation(args, kwargs, join_export=self._join_export)

    def _join_export(self) -> None:
        with self._job.call():
            self._passes.end_if_left()
            self._job.join_export()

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
            ignore_keys: keys of the model's result to leave out, in place of its `config.keys_to_ignore_at_inference`.
            function: (model, batch) -> what to return as the logits. It runs on the whole batch, in place of the loss.
        """
        with self._job.call():
            batch = as_batch(batch, self._job.data.batches if self._job.is_started else None)
            if not self._job.is_started and not self._inputs.start_for_prediction(batch):
                self._inputs.start_on_batch(batch)
            self._job.data_passes.before_forward()
            data = for_outputs(self._job.data, batch, self._inputs.evaluation.label_names)
            if function is None:
                parts = split_batch(batch, self._job.batch.microbatches[self.pipeline])
            else:
                data = replace(data, count=None)
                parts = [(batch, 1)]
            loss, logits, labels = self._job.data_passes.forward(
                list(data.weigh(parts)), function=function, ignore_keys=ignore_keys, keeps_outputs=outputs
            )
            return BatchOutput(None if self._inputs.predicts_only else loss, logits, labels)

    # --- called between two steps under all-reduce, else between two passes

    def evaluate(self, data: Any, *, collate: Collate | None = None) -> float:
        """Return the mean loss over a whole data set in eval mode, the same on all ranks; see also `metrics`.

        Given a dict of named data sets, it evaluates each set, and returns the loss of the first.

        Raises:
            UserError: the call is inside a pass of an elastic job, or the data have no labels.
        """
        with self._job.call():
            sets = self._inputs.named_sets(data) or {"": data}
            metrics_by_set = {}
            for name, data_set in sets.items():
                metrics_by_set[name] = self._evaluate(data_set, collate, "evaluate", name).metrics
            if not all(metrics_by_set.values()):
                raise UserError("pipe.evaluate was given data without labels; call pipe.predict")
            self.metrics = dict(next(iter(metrics_by_set.values())))
            has_names = "" not in metrics_by_set
            if has_names or self._inputs.evaluation.compute_metrics is not None:
                for name, metrics in metrics_by_set.items():
                    self.metrics |= prefixed(metrics, "eval", name)
            return self.metrics["loss"]

    def predict(self, data: Any, *, collate: Collate | None = None) -> PredictionOutput:
        """Return the model's outputs for a whole data set, in its order and on all ranks. The data need no labels.

        Raises:
            UserError: the call is inside a pass of an elastic job.
        """
        with self._job.call():
            evaluated = self._evaluate(data, collate, "predict")
            metrics = {} if self._inputs.predicts_only else prefixed(evaluated.metrics, "test")
            return PredictionOutput(*evaluated.outputs, metrics)

    def _evaluate(self, data: Any, collate: Collate | None, action: str, name: str = "") -> Evaluated:
        self._passes.check_allows(action)
        loop_data = self._inputs.open(data, collate, action, name)
        self._passes.end_if_left()
        self._job.agree(JobCall.PREDICT if action == "predict" else JobCall.EVALUATE)
        return self._job.data_passes.evaluate(loop_data.split, predicts=action == "predict")

    def save(self, directory: str | os.PathLike[str], *, scheduler: LRScheduler | None = None) -> None:
        """Add a checkpoint of the weights, the optimiser, the counters and `scheduler` to a directory of all hosts.

        Raises:
            UserError: an elastic pass is under way, the directory has another run's checkpoints, or writing fails.
        """
        with self._job.call():
            self._passes.make_way_for("save")
            self._job.save(directory, scheduler)
            path = os.path.expanduser(directory)
            if path not in self._save_directories:
                self._save_directories.add(path)
                self._job.peers.check_shared(path, option="the checkpoint directory", may_refuse=False)

    def load(self, directory: str | os.PathLike[str], *, scheduler: LRScheduler | None = None) -> None:
        """Continue from the newest checkpoint in a directory, on any layout. `epoch` and `steps` give its position.

        Raises:
            UserError: the call is inside a pass, or there is no checkpoint of this model and optimiser.
        """
        with self._job.call():
            self._passes.make_way_for("load")
            resume = self._job.load(directory, scheduler)
            self._passes.follow_checkpoint(resume)

    def load_weights(self, path: str | os.PathLike[str]) -> None:
        """Read the weights of an `export` into the model; each rank reads its own stage. The optimiser is unchanged.

        Raises:
            UserError: the call is inside a pass or before the model has weights, or the export is of another model.
        """
        with self._job.call():
            self._passes.make_way_for("load_weights")
            self._job.load_weights(path)

    def export(self, path: str | os.PathLike[str], *, processing_class: Any = None, merge: bool = False) -> None:
        """Write the weights as `Result.export` does, once, on the chief's host; all ranks or only one may call it.

        A `processing_class` replaces the constructor's from now on.

        Raises:
            UserError: the call is inside a pass of an elastic job, or as `Result.export`.
        """
        with self._job.call():
            self._passes.make_way_for("export")
            self._job.export(path, processing_class, merge=merge)

    # --- the end

    def close(self) -> None:
        """Wait for the other ranks and leave the job. The end of the script, or of a `with` block, does this, too."""
        self._until_closed.close()
        if self._job.world.has_lost_groups:  # the script destroyed the groups via a function imported earlier
            self._job.has_failed = True
        if self._job.is_running:
            with self._job.call():
                self._passes.end()
        self._job.close()

    def __enter__(self) -> Pipeline:
        return self

    def __exit__(self, kind: type | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if error is not None:
            self._job.has_failed = True
        self.close()
