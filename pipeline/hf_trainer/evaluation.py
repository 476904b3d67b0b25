"""The evaluation of `heturun.Trainer`: Trainer's own loop on every rank, whose steps run through the stages."""

from collections.abc import Callable, Iterator, MutableMapping
from contextlib import ExitStack, contextmanager
from functools import partial, wraps
from typing import Any
from weakref import WeakKeyDictionary

import transformers
from torch import nn

from pipeline.core import patches
from pipeline.core.progress import running_users_code
from pipeline.frontend.own_module import replaced
from pipeline.hf_trainer.checks import is_overridden
from pipeline.hf_trainer.dpo_precompute import Precomputing
from pipeline.hf_trainer.evaluation_batches import EvaluationBatches
from pipeline.hf_trainer.evaluation_steps import EvaluationSteps
from pipeline.hf_trainer.jobs import Jobs
from pipeline.hf_trainer.loader_processes import hide_rank_in_loader
from pipeline.hf_trainer.row_reading import has_stream, why_whole
from pipeline.hf_trainer.shared_evaluation import SharedEvaluation, inform_of_unshared
from pipeline.hf_trainer.shared_stream_evaluation import SharedStreamEvaluation
from pipeline.hf_trainer.trl_metrics import trl_class
from pipeline.hf_trainer.whole.handover import Handover


class Evaluations:
    """A trainer's `evaluate` and `predict`.

    Args:
        stock: `super()` of `heturun.Trainer`, which gives the methods without heturun's overrides.
        inherited_step: the `prediction_step` of `heturun.Trainer`.

    Attributes:
        is_under_way: whether `evaluate` or `predict` runs.
    """

    def __init__(
        self,
        trainer: Any,
        stock: Any,
        jobs: Jobs,
        handover: Handover,
        precomputing: Precomputing,
        *,
        inherited_step: Callable[..., Any],
    ) -> None:
        self.is_under_way = False
        self._trainer = trainer
        self._stock = stock
        self._jobs = jobs
        self._handover = handover
        self._precomputing = precomputing
        self._inherited_step = inherited_step
        self._evaluation_loops = 0  # number of evaluation loops that have run
        self._evaluation_steps: EvaluationSteps | None = None  # steps of the running loop
        self._shared: SharedEvaluation | None = None  # the running loop's batches, if the pipelines share them
        self._persistent_loaders = WeakKeyDictionary[Any, Any]()

    @property
    def has_voted(self) -> bool:
        """Whether the ranks have already voted on the current evaluation batch, and no rank had a signal."""
        return self._shared is not None and self._shared.has_voted

    def share_metrics_of(self, name: str) -> None:
        """Make a method return the main rank's metrics. An override could not: a subclass may add metrics later."""
        trainer = self._trainer

        @wraps(getattr(trainer, name))
        def with_main_metrics(*more: Any, **named: Any) -> Any:
            return self._evaluate_and_share(partial(getattr(type(trainer), name), trainer), False, *more, **named)

        patches.MAIN_METRICS.set(trainer, **{name: with_main_metrics})

    def evaluate_in_training(self, *more: Any, **named: Any) -> Any:
        trainer = self._trainer
        with patches.MAIN_METRICS.applied(trainer, evaluate=partial(self._evaluate_and_share, trainer.evaluate, True)):
            return self._stock._evaluate(*more, **named)

    def _evaluate_and_share(self, method: Callable[..., Any], on_all_ranks: bool, /, *more: Any, **named: Any) -> Any:
        """Return the result of `evaluate` or `predict` with the main rank's metrics.

        Args:
            on_all_ranks: whether all ranks are known to call `method`. A lone rank may call an override without a loop.
        """
        trainer = self._trainer
        self._precomputing.run_if_due()
        loops = self._evaluation_loops
        was_stopping = trainer.control.should_training_stop
        with replaced(self, is_under_way=True):
            result = method(*more, **named)
        if self.is_under_way or not self._jobs.is_started:  # in an outer call, or not connected yet
            return result
        if not on_all_ranks and self._evaluation_loops == loops:
            return result

        metrics = getattr(result, "metrics", result)
        of_main = self._jobs.running.main_metrics(metrics)
        self._jobs.follow_main()
        if result is None:
            return of_main or None
        if isinstance(metrics, MutableMapping):
            deciding = "eval_" + str(trainer.args.metric_for_best_model).removeprefix("eval_")
            if deciding in of_main and metrics.get(deciding) != of_main[deciding]:
                # Early stopping has seen another value on this rank.
                trainer.control.should_training_stop = was_stopping
            metrics.update(of_main)
        return result

    def evaluation_loop(self, dataloader: Any, *more: Any) -> Any:
        """Run the loop through the stages, or on the whole model if the stages can no longer run that model."""
        hide_rank_in_loader(dataloader)
        if not self._handover.needs_no_stages():
            with self._handover.taking_model():
                return self._loop_in_stages(dataloader, *more)
        methods = self._jobs.running.methods
        methods.notify("the model has changed or its job has ended, so each rank evaluates the whole model by itself")
        self._evaluation_loops += 1
        with methods.in_training_precision(self._trainer.model):
            return self._stock.evaluation_loop(dataloader, *more)

    def _loop_in_stages(
        self,
        dataloader: Any,
        description: str,
        prediction_loss_only: bool | None,
        ignore_keys: list[str] | None,
        metric_key_prefix: str,
    ) -> Any:
        trainer = self._trainer
        job = self._jobs.ensure_started(dataloader)
        job.synchronise()
        loss_only = trainer.args.prediction_loss_only if prediction_loss_only is None else prediction_loss_only
        own_step = trainer.prediction_step if is_overridden(trainer, "prediction_step") else None
        batches = self._batches_of(
            dataloader,
            own_step=own_step,
            loss_only=loss_only,
            ignore_keys=ignore_keys,
            is_reused=description != "Prediction",  # `predict` makes a new loader for every call
        )
        with job.methods.evaluating(), ExitStack() as stack:
            # Restore the real loader afterwards, since a rank may iterate it without the other ranks.
            stack.callback(setattr, trainer.callback_handler, "eval_dataloader", dataloader)
            if job.is_split or job.batch.max_microbatches > 1:
                stack.enter_context(self._stepping_through_the_stages())
            if isinstance(batches, SharedEvaluation):
                stack.enter_context(replaced(self, _shared=batches))
                stack.callback(batches.close)
            if trainer.compute_metrics is not None:  # every rank runs it, but some may take longer
                stack.callback(setattr, trainer, "compute_metrics", trainer.compute_metrics)
                trainer.compute_metrics = running_users_code(self._jobs.world.timeout_s)(trainer.compute_metrics)
            output: Any = self._stock.evaluation_loop(batches, description, loss_only, ignore_keys, metric_key_prefix)
        self._evaluation_loops += 1
        job.compare_evaluation_data(batches.checksum, metric_key_prefix)
        output.metrics.update(job.main_metrics(output.metrics))  # devices may round differently
        self._jobs.follow_main()
        return output

    @contextmanager
    def _stepping_through_the_stages(self) -> Iterator[None]:
        """In the `with` block, route the loop's prediction steps through `EvaluationSteps`."""
        trainer = self._trainer
        job = self._jobs.running
        steps = EvaluationSteps(trainer, job)
        step = trainer.prediction_step
        library_steps: list[Callable[..., Any]] = [self._inherited_step, transformers.Seq2SeqTrainer.prediction_step]
        if (library_class := trl_class(trainer)) is not None:
            library_steps.append(library_class.prediction_step)
        with replaced(self, _evaluation_steps=steps), ExitStack() as stack:
            if getattr(step, "__func__", None) in library_steps:
                stack.enter_context(job.passes.with_fixed_weights())
                replacement = partial(steps.library_step, step, trainer.preprocess_logits_for_metrics)
                stack.enter_context(patches.EVALUATION_IN_PARTS.applied(trainer, preprocess_logits_for_metrics=None))
            else:
                replacement = partial(steps.own_step, step)
            stack.enter_context(patches.EVALUATION_IN_PARTS.applied(trainer, prediction_step=replacement))
            yield

    def prediction_step(
        self, model: nn.Module, inputs: Any, prediction_loss_only: bool, ignore_keys: list[str] | None
    ) -> Any:
        step = self._stock.prediction_step
        if self._evaluation_steps is None:
            return step(model, inputs, prediction_loss_only, ignore_keys=ignore_keys)
        return self._evaluation_steps.inherited_step(step, model, inputs, prediction_loss_only, ignore_keys)

    def _batches_of(
        self, loader: Any, *, own_step: Any, loss_only: bool, ignore_keys: list[str] | None, is_reused: bool
    ) -> Any:
        """Return what Trainer's loop iterates in place of the loader."""
        job = self._jobs.running
        if job.num_pipelines > 1:
            reason = why_whole(loader, is_elastic=job.settings.elastic)
            if reason is None:
                kind = SharedStreamEvaluation if has_stream(loader) else SharedEvaluation
                return kind(
                    self._trainer,
                    job,
                    loader,
                    self._persistent_loaders,
                    keeps_processes=is_reused and loader.persistent_workers,
                    own_step=own_step,
                    loss_only=loss_only,
                    ignore_keys=ignore_keys,
                )
            inform_of_unshared(job, reason)
        return EvaluationBatches(loader, job.peers.batch_group, self._trainer.args)
