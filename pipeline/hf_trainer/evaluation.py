"""The evaluation of `heturun.Trainer`: Trainer's own loop on every rank, whose steps run through the stages."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, MutableMapping
from contextlib import ExitStack, contextmanager
from functools import partial, wraps
from itertools import cycle, islice
from typing import Any

import transformers
from accelerate.utils import send_to_device
from torch import nn
from transformers.trainer_utils import has_length
from typing_extensions import override

from pipeline.api.own_module import replaced
from pipeline.core import patches
from pipeline.hf_trainer.base import TrainerBase
from pipeline.hf_trainer.evaluation_batches import EvaluationBatches
from pipeline.hf_trainer.evaluation_steps import EvaluationSteps
from pipeline.hf_trainer.trl_metrics import trl_class
from pipeline.models.global_rng import kept_generators


class EvaluationMixin(TrainerBase):
    """The overrides for `evaluate` and `predict`."""

    def __init__(self, *more: Any, **named: Any) -> None:
        self._evaluation_loops = 0  # that have run
        self._will_share_metrics = False
        self._evaluation_steps: EvaluationSteps | None = None  # of the loop that is running
        super().__init__(*more, **named)
        self._wrap_evaluation("evaluate")
        self._wrap_evaluation("predict")

    def _wrap_evaluation(self, name: str) -> None:
        """Make a method return the main rank's metrics. An override could not: a subclass may add some after it."""

        @wraps(getattr(self, name))
        def with_main_metrics(*more: Any, **named: Any) -> Any:
            return self._evaluate_and_share(partial(getattr(type(self), name), self), False, *more, **named)

        patches.MAIN_METRICS.set(self, **{name: with_main_metrics})

    @override
    def _evaluate(self, *more: Any, **named: Any) -> Any:
        with patches.MAIN_METRICS.applied(self, evaluate=partial(self._evaluate_and_share, self.evaluate, True)):
            return super()._evaluate(*more, **named)

    def _evaluate_and_share(self, method: Callable[..., Any], on_all_ranks: bool, /, *more: Any, **named: Any) -> Any:
        """Return the result of `evaluate` or `predict` with the main rank's metrics.

        Args:
            on_all_ranks: whether all are known to call it. One alone may call an override that runs no evaluation loop.
        """
        loops = self._evaluation_loops
        was_stopping = self.control.should_training_stop
        with replaced(self, _will_share_metrics=True):
            result = method(*more, **named)
        if self._will_share_metrics or not self._is_started:  # in an outer call, or not connected yet
            return result
        if not on_all_ranks and self._evaluation_loops == loops:
            return result

        metrics = getattr(result, "metrics", result)
        of_main = self._running.main_metrics(metrics)
        self._follow_main()
        if result is None:
            return of_main or None
        if isinstance(metrics, MutableMapping):
            deciding = "eval_" + str(self.args.metric_for_best_model).removeprefix("eval_")
            if deciding in of_main and metrics.get(deciding) != of_main[deciding]:
                self.control.should_training_stop = was_stopping  # early stopping has seen another value on this rank
            metrics.update(of_main)
        return result

    @override
    def evaluation_loop(
        self,
        dataloader: Any,
        description: str,
        prediction_loss_only: bool | None = None,
        ignore_keys: list[str] | None = None,
        metric_key_prefix: str = "eval",
    ) -> Any:
        job = self._ensure_started(dataloader)
        job.synchronise()
        loss_only = self.args.prediction_loss_only if prediction_loss_only is None else prediction_loss_only
        batches: Any = EvaluationBatches(dataloader, job.peers.batch_group)
        with job.methods.evaluating(), ExitStack() as stack:
            stack.callback(setattr, self.callback_handler, "eval_dataloader", dataloader)  # one rank may read this
            if job.is_split or job.loop.batch.max_microbatches > 1:
                stack.enter_context(self._stepping_through_the_stages())
            if self._may_share(dataloader):
                stack.enter_context(self._predicting_ahead(batches, loss_only, ignore_keys))
            output: Any = super().evaluation_loop(batches, description, loss_only, ignore_keys, metric_key_prefix)
        self._evaluation_loops += 1
        job.compare_evaluation_data(batches.checksum, metric_key_prefix)
        output.metrics.update(job.main_metrics(output.metrics))  # devices may round differently
        self._follow_main()
        return output

    @contextmanager
    def _stepping_through_the_stages(self) -> Iterator[None]:
        """Give the steps of the loop in the body to `EvaluationSteps`."""
        job = self._running
        steps = EvaluationSteps(self, job)
        step = self.prediction_step
        libraries = (EvaluationMixin, transformers.Seq2SeqTrainer, trl_class(self) or EvaluationMixin)
        with replaced(self, _evaluation_steps=steps), ExitStack() as stack:
            if any(getattr(step, "__func__", None) is library.prediction_step for library in libraries):
                stack.enter_context(job.passes.with_fixed_weights())
                replacement = partial(steps.library_step, step, self.preprocess_logits_for_metrics)
                stack.enter_context(patches.EVALUATION_IN_PARTS.applied(self, preprocess_logits_for_metrics=None))
            else:
                replacement = partial(steps.own_step, step)
            stack.enter_context(patches.EVALUATION_IN_PARTS.applied(self, prediction_step=replacement))
            yield

    @override
    def prediction_step(
        self, model: nn.Module, inputs: Any, prediction_loss_only: bool, ignore_keys: list[str] | None = None
    ) -> Any:
        step = super().prediction_step
        if self._evaluation_steps is None:
            return step(model, inputs, prediction_loss_only, ignore_keys=ignore_keys)
        return self._evaluation_steps.inherited_step(step, model, inputs, prediction_loss_only, ignore_keys)

    def _may_share(self, loader: Any) -> bool:
        """Whether the pipelines may divide an evaluation: none may be lost, and no subclass sees the batches."""
        steps = (EvaluationMixin.prediction_step, transformers.Seq2SeqTrainer.prediction_step)
        is_stock = type(self).prediction_step in steps and type(self).compute_loss is transformers.Trainer.compute_loss
        has_peers = self._world.num_pipelines > 1 and not self._running.settings.elastic
        return is_stock and has_peers and has_length(loader) and not self.args.batch_eval_metrics

    @contextmanager
    def _predicting_ahead(self, loader: Any, loss_only: bool, ignore_keys: list[str] | None) -> Iterator[None]:
        """Let the pipelines take the batches in turn; in the body, `prediction_step` returns their results."""
        job = self._running
        handler = self.callback_handler
        results = deque[Any]()
        handler.eval_dataloader = loader
        preprocess = self.preprocess_logits_for_metrics
        self.model.eval()
        with kept_generators(self._world.device):  # so that the loop draws the same batches
            batches = iter(loader)
            while turn := list(islice(batches, job.num_pipelines)):
                if job.pipeline < len(turn):
                    inputs = turn[job.pipeline]
                    loss, logits, labels = self.prediction_step(self.model, inputs, loss_only, ignore_keys=ignore_keys)
                    if preprocess is not None and logits is not None:
                        logits = preprocess(logits, labels)
                    results.append(send_to_device((loss, logits, labels), "cpu"))
                for _ in turn:
                    self.control = handler.on_prediction_step(self.args, self.state, self.control)
        sources = cycle(range(job.num_pipelines))

        def prediction_step(*_: Any, **__: Any) -> Any:
            source = next(sources)
            return job.peers.from_pipeline(source, results.popleft() if source == job.pipeline else None)

        with (
            patches.SHARED_EVALUATION.applied(
                self, prediction_step=prediction_step, preprocess_logits_for_metrics=None
            ),
            patches.SHARED_EVALUATION.applied(handler, on_prediction_step=lambda args, state, control: control),
        ):
            yield
