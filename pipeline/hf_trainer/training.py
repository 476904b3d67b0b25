"""The training loop of `heturun.Trainer`.

`training_step` collects the batches of an update and hands them to the pipeline, which also clips and steps the
optimiser. After each update the ranks agree on whether to log, evaluate, save or stop.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from textwrap import shorten
from typing import Any, NoReturn

import torch
import transformers
from accelerate.optimizer import AcceleratedOptimizer
from accelerate.utils.memory import clear_device_cache, should_reduce_batch_size
from torch import Tensor, nn
from tqdm import tqdm
from transformers.trainer_utils import has_length
from typing_extensions import override

from pipeline.api.options import resolve_options
from pipeline.api.own_module import replaced
from pipeline.cluster.hidden_group import group_hidden
from pipeline.cluster.signals import current_watch, saving_on_signals
from pipeline.core import patches
from pipeline.core.log import get_logger, logging_rank
from pipeline.core.trainer_program import divided_by_rank
from pipeline.errors import UserError
from pipeline.hf_trainer import checks, gradients, records
from pipeline.hf_trainer.batches import GlobalBatch, Step
from pipeline.hf_trainer.checkpoints import CheckpointMixin
from pipeline.hf_trainer.differing_data import TrainingData
from pipeline.hf_trainer.evaluation import EvaluationMixin
from pipeline.hf_trainer.snapshots import TrainerSnapshots
from pipeline.models.modes import all_modules, are_in_training_mode
from pipeline.replan.snapshots import snapshots_for
from pipeline.report.log_format import metrics_line
from pipeline.stepped.job import Vote
from pipeline.train.attempts.attempt_settings import for_this_attempt
from pipeline.train.choices.outer_advice import warn_of_few_rounds

logger = get_logger(__name__)

_WISHES = ("should_log", "should_evaluate", "should_save", "should_epoch_stop", "should_training_stop")


class TrainingMixin(EvaluationMixin, CheckpointMixin):
    """The overrides for `train`."""

    def __init__(self, *more: Any, **named: Any) -> None:
        self._batches: list[GlobalBatch] = []  # of the current update
        self._data_of_run = TrainingData(self)
        self._rest_of_step: ExitStack | None = None  # ends when the outermost `training_step` returns
        self._is_first_loss_due = False
        self._is_after_update = False  # whether the loop is logging, evaluating or saving
        self.current_gradient_accumulation_steps = 1
        super().__init__(*more, **named)
        self._adapt_accelerator()
        self.add_callback(_SaveOnSignal(self))

    def _adapt_accelerator(self) -> None:
        """Leave the model and the optimiser to the pipeline; other models, such as a reference, are still prepared."""
        prepare_stock = patches.ACCELERATOR.original(self.accelerator, "prepare_model")

        def prepare_model(model: nn.Module, *more: Any, **named: Any) -> Any:
            if model is self.model:
                return model
            return prepare_stock(model, *more, **named)

        def wait_for_everyone() -> None:
            if self._is_started or self._has_replaced_model:  # only some ranks may have replaced it
                self._running.state.wait_at_barrier()
                self._running.vote()
            else:
                self.args.distributed_state.wait_for_everyone()

        self.accelerator.dataloader_config.dispatch_batches = False
        patches.ACCELERATOR.set(
            self.accelerator,
            prepare_model=prepare_model,
            prepare_optimizer=lambda optimizer, **_: _SteppedOptimizer(self),
            clip_grad_norm_=lambda *_: self._running.grad_norm,
            wait_for_everyone=wait_for_everyone,
            backward=self._refuse_own_step,
        )

    def _refuse_own_step(self, *_: Any, **__: Any) -> NoReturn:
        raise UserError(
            f"{type(self).__name__} makes a training step of its own, which would bypass the pipeline; call "
            "super().training_step once for each batch, and put the change into compute_loss"
        )

    @override
    def train(self, resume_from_checkpoint: Any = None, *more: Any, **named: Any) -> Any:
        checks.check_arguments(self.args)
        checks.check_callbacks(self.callback_handler.callbacks)
        self._identify()
        make_loader = self.get_train_dataloader
        make_optimizer = self.create_optimizer
        after_update = self._maybe_log_save_evaluate

        def log_save_evaluate(*arguments: Any, **keywords: Any) -> Any:  # a subclass may log before `super()`
            with replaced(self, _is_after_update=True):
                return after_update(*arguments, **keywords)

        def get_train_dataloader() -> Any:  # the loop's first call after `model_init`
            with patches.ONE_OPTIMIZER.applied(self, create_optimizer=make_optimizer):
                self._current_job()
            return self._global_loader(make_loader)

        settings = resolve_options(checks.options_of(self.args), []).settings
        snapshots = snapshots_for(settings)
        self._snapshots = None if snapshots is None else TrainerSnapshots(snapshots, self._world.rank)
        with (
            saving_on_signals(settings.grace_s, self._world.control),
            patches.GLOBAL_LOADER.applied(self, get_train_dataloader=get_train_dataloader),
            patches.ONE_OPTIMIZER.applied(self, create_optimizer=lambda *_: self.optimizer),
            replaced(self, _data_of_run=TrainingData(self), _batches=[], _is_first_loss_due=True),
            patches.TRAINING_LOG.applied(self, _maybe_log_save_evaluate=log_save_evaluate),
            self._guarding_gradients(),
            self._lending_weights(),
        ):
            result = super().train(self._checkpoint_to_resume(resume_from_checkpoint), *more, **named)
            if self._is_started:
                self._running.synchronise()
        return result

    def _lending_weights(self) -> AbstractContextManager[None]:
        """Return a context in which the program's callbacks can read the weights of all stages."""
        handler = self.callback_handler
        call_stock = patches.CALLBACK_WEIGHTS.original(handler, "call_event")

        def call_event(event: str, *more: Any, **named: Any) -> Any:
            methods = (getattr(callback, event, None) for callback in handler.callbacks)
            modules = (str(getattr(method, "__module__", None)) for method in methods)
            if not self._is_started or all(module.startswith(("transformers.", "pipeline.")) for module in modules):
                return call_stock(event, *more, **named)
            with self._running.state.weights_on_demand():
                return call_stock(event, *more, **named)

        return patches.CALLBACK_WEIGHTS.applied(handler, call_event=call_event)

    @contextmanager
    def _guarding_gradients(self) -> Iterator[None]:
        """Wrap the places of the loop at which the stock class has gradients; see `gradients.py`."""
        handler = self.callback_handler
        run_step = self.training_step
        after_batch = handler.on_substep_end
        after_update = handler.on_optimizer_step

        def training_step(*more: Any, **named: Any) -> Any:
            with ExitStack() as stack, replaced(self, _rest_of_step=stack):
                return run_step(*more, **named)

        def on_substep_end(*more: Any, **named: Any) -> Any:
            with gradients.refusing_reads(self.model, "a callback's on_substep_end", gradients.WITHIN_UPDATE):
                return after_batch(*more, **named)

        def on_optimizer_step(*more: Any, **named: Any) -> Any:
            with self._running.gradients.showing():
                return after_update(*more, **named)

        with (
            patches.GRADIENT_EVENTS.applied(self, training_step=training_step),
            patches.GRADIENT_EVENTS.applied(
                handler, on_substep_end=on_substep_end, on_optimizer_step=on_optimizer_step
            ),
        ):
            yield

    @override
    def _inner_training_loop(self, batch_size: Any = None, *more: Any, **named: Any) -> Any:
        """Leave `auto_find_batch_size` to the choice of micro-batches, since one rank cannot start again alone."""
        if not self.args.auto_find_batch_size:
            return super()._inner_training_loop(batch_size, *more, **named)
        with (
            self._explaining_lack_of_memory(is_evaluation=False),
            # On a resume this is the checkpoint's size, which the stock class may have reduced.
            patches.GLOBAL_LOADER.applied(self.args, per_device_train_batch_size=batch_size),
        ):
            return super()._inner_training_loop(batch_size, *more, **named)

    @override
    def _evaluate(self, *more: Any, **named: Any) -> Any:
        with self._explaining_lack_of_memory(is_evaluation=True):
            return super()._evaluate(*more, **named)

    @contextmanager
    def _explaining_lack_of_memory(self, *, is_evaluation: bool) -> Iterator[None]:
        """Turn an error after which `auto_find_batch_size` would start again into a `UserError`."""
        try:
            yield
        except RuntimeError as error:
            cause: BaseException | None = error
            if not should_reduce_batch_size(error):
                cause = error.__cause__  # transformers wraps the error of an evaluation
            if not self.args.auto_find_batch_size or not should_reduce_batch_size(cause):
                raise
            if is_evaluation:
                work = f"the evaluation after step {self.state.global_step}"
                remedy = "lower per_device_eval_batch_size, or set eval_accumulation_steps"
            else:
                work = f"step {self.state.global_step + 1}"
                remedy = self._remedy_for_a_step()
            detail = shorten(str(cause), 160, placeholder=" ...")
            raise UserError(
                f"{work} needs more memory than {self._world.device} of {self._world.host} has free ({detail}), and "
                f"under heturun auto_find_batch_size does not try again; {remedy}"
            ) from error

    def _remedy_for_a_step(self) -> str:
        other_ways = "use gradient checkpointing, shorter samples or more stages"
        present = ""
        if self._is_started:
            batch = self._running.loop.batch
            count = batch.microbatches[self._world.pipeline]
            if count >= batch.sizes[self._world.pipeline]:
                return f"a micro-batch has one sample already, so {other_ways}"
            present = f" than {count}"
        return f"give more --microbatches{present}, which keeps the batch size, or {other_ways}"

    @override
    def _prepare_for_training(self, *more: Any, **named: Any) -> Any:
        prepared = super()._prepare_for_training(*more, **named)  # type: ignore[no-untyped-call]
        # Only now, or Accelerate would mark the model as placed, and not move it when it is a later Trainer's teacher.
        patches.PREPARED_MODELS.original(self.accelerator, "_models").append(self.model)
        with logging_rank(self._world.rank):
            warn_of_few_rounds(
                self._running.settings, updates=self.state.max_steps, pipelines=self._world.num_pipelines
            )
        return prepared

    @override
    def _run_epoch(self, *more: Any, **named: Any) -> None:
        """Train no further after an earlier attempt's last step; Trainer's loop checks for the end only after one."""
        if self._has_ended:
            self.control.should_training_stop = True
        else:
            super()._run_epoch(*more, **named)  # type: ignore[no-untyped-call]

    @override
    def hyperparameter_search(self, *more: Any, **named: Any) -> Any:
        raise UserError("hyperparameter_search does not work with heturun.Trainer; start one job for each trial")

    @override
    def get_total_train_batch_size(self, args: Any) -> int:
        settings = for_this_attempt(resolve_options(checks.options_of(args, self._world), []).settings, self._world)
        return int(settings.global_batch_size(self._world.num_pipelines) * args.gradient_accumulation_steps)

    @override
    def get_batch_samples(self, epoch_iterator: Any, num_batches: int, *more: Any, **named: Any) -> Any:
        with group_hidden(with_ranks=True):
            batches, items = super().get_batch_samples(epoch_iterator, num_batches, *more, **named)
        ends_early = len(batches) < num_batches and has_length(self.callback_handler.train_dataloader)
        if ends_early and self._is_started and self._running.data_differ:
            raise UserError(divided_by_rank("a sampler that yields fewer samples than its length"))
        return batches, items

    @override
    def training_step(self, model: nn.Module, inputs: Any, num_items_in_batch: Any = None) -> Tensor:
        """Return 0 for all batches of an update but the last, and for that the loss of them all."""
        rest_of_step = self._rest_of_step
        if rest_of_step is not None:
            rest_of_step.close()
        if not self._batches:
            self._count_parameters()
        self._batches.append(self._global_batch(inputs))
        if len(self._batches) > self.current_gradient_accumulation_steps:
            self._refuse_own_step()
        is_last = len(self._batches) == self.current_gradient_accumulation_steps
        # `train()` is slow, and the modes of the model's parts matter only when the update runs.
        if not model.training or (is_last and not are_in_training_mode(all_modules(model))):
            model.train()
        loss = 0.0
        if is_last:
            loss = self._update_pipeline(num_items_in_batch)
        if rest_of_step is not None:
            reader = f"{type(self).__name__}.training_step"
            rest_of_step.enter_context(gradients.refusing_reads(self.model, reader, gradients.WITHIN_UPDATE))
        return torch.tensor(loss, device=self.args.device)

    def _update_pipeline(self, num_items_in_batch: Any) -> float:
        job = self._running
        if not job.is_started:
            self._start(self._batches[0])
        if not self.accelerator.sync_gradients:  # the loop of transformers 5.15 makes no step at the end of a stream
            job.peers.warn_once(
                f"the stream ends within an update: transformers {transformers.__version__} would carry these "
                "gradients into the next epoch, but heturun applies them now without counting a step, so the weights "
                "differ; upgrade transformers"
            )
        if not job.loss.has_labels:
            raise UserError(
                "the model was cut for predictions without labels; give the Trainer its train_dataset at once"
            )
        if self._snapshots is not None:
            self._snapshots.before_step(job, self.args.output_dir, loads_best=self.args.load_best_model_at_end)
        if not current_watch().is_training:
            current_watch().begin_training()
        is_scaled = getattr(self, "loss_is_scaled_for_ga", None)
        if is_scaled is None:
            is_counted = self.model_accepts_loss_kwargs and num_items_in_batch is not None
            is_scaled = is_counted or self.compute_loss_func is not None
        with group_hidden(with_ranks=True):
            loss = job.update(Step(self._batches, num_items_in_batch, is_scaled), self._data_of_run)
        if self._is_first_loss_due:
            self._is_first_loss_due = False
            self._print_loss(loss)
        if job.loss.recorded_in:
            patches.TRAINING_LOG.set(self, log=self._log_with_records)
        for logs in job.log_calls:
            self._log_for_the_loss(logs)
        if self.args.torch_empty_cache_steps and self.state.global_step % self.args.torch_empty_cache_steps == 0:
            clear_device_cache()
        return loss

    def _print_loss(self, loss: float) -> None:
        """Print the current step's loss, but not through `log`, which would give it to callbacks and `log_history`."""
        if self._running.is_main:
            with tqdm.external_write_mode(nolock=True):  # above Trainer's progress bar
                logger.info(metrics_line(self.state.global_step + 1, {"loss": loss}))

    def _log_with_records(self, logs: dict[str, float], *more: Any, **named: Any) -> None:
        """Stand in for the `log` of a subclass whose loss stores values. Those of evaluations are on all ranks."""
        job = self._running
        is_of_loop = "train_runtime" in logs or ("loss" in logs and self._is_after_update)  # so all ranks log it
        if self._will_share_metrics or (job.loss.keeps_records and not (is_of_loop and job.is_mid_training)):
            records.log_alone(self, logs, *more, **named)
        elif job.loss.keeps_records:
            job.vote()  # a callback on another rank may be waiting for the weights
            records.log_from_last_stages(self, job.peers, self._world.is_last_stage, logs, *more, **named)
        else:
            records.library_log(self, logs, *more, **named)

    def _log_for_the_loss(self, logs: dict[str, float]) -> None:
        job = self._running
        if job.loss.keeps_records:
            job.vote()
            records.log_from_last_stages(self, job.peers, self._world.is_last_stage, logs)
        else:
            self.log(logs)

    @override
    def _maybe_log_save_evaluate(self, *more: Any, **named: Any) -> None:
        """Let all ranks do what a callback has asked of any, and save and stop after a signal."""
        self._batches.clear()
        if not self._is_started:
            return super()._maybe_log_save_evaluate(*more, **named)
        control = self.control
        vote = self._agree()
        if self._running.data_differ:  # the loop has counted this rank's own batches
            counted = [self.current_flos, self.state.num_input_tokens_seen]
            self.current_flos, self.state.num_input_tokens_seen = self._running.peers.of_main(counted)
        if vote.signal:
            control.should_evaluate = False
            control.should_save = False
        saves = control.should_save
        is_due = control.should_log or control.should_evaluate or saves
        super()._maybe_log_save_evaluate(*more, **named)
        if is_due and not vote.signal:  # callbacks have run, and a signal may have come meanwhile
            vote = self._agree()
        self._stop_if_signalled(vote)
        if vote.snapshot_due or saves:  # a relaunch prefers a snapshot, which all hosts can reach
            self._snapshot(background=True)
        if self.control.should_training_stop:
            self._running.synchronise()

    def _agree(self) -> Vote:
        vote = self._running.vote(name for name in _WISHES if getattr(self.control, name))
        for name in vote.wishes.intersection(_WISHES):
            setattr(self.control, name, True)
        self._follow_main()
        return vote

    def _stop_if_signalled(self, vote: Vote) -> None:
        if vote.signal:
            self._snapshot(background=False)
            if self._shares_output_dir:
                self._save_checkpoint(self.model, None)
                self.control = self.callback_handler.on_save(self.args, self.state, self.control)
            self._running.stop(vote, self.state.global_step)


class _SteppedOptimizer(AcceleratedOptimizer):  # type: ignore[misc]
    """The optimiser as Trainer's loop sees it: the pipeline has made the step already."""

    def __init__(self, trainer: TrainingMixin) -> None:
        super().__init__(trainer._running.optimizer, device_placement=False)
        self._trainer = trainer
        patches.SKIPPED_STEP.original(trainer.accelerator, "_optimizers").append(self)

    def step(self, closure: Any = None) -> None:
        if not self._trainer._batches:
            self._trainer._refuse_own_step()
        patches.SKIPPED_STEP.set(self, _is_overflow=self._trainer._running.was_skipped)


class _SaveOnSignal(transformers.TrainerCallback):
    """Gives up an evaluation for a signal's checkpoint, since it may outlast the grace period."""

    def __init__(self, trainer: TrainingMixin) -> None:
        self._trainer = trainer

    @override
    def on_prediction_step(self, *_: Any, **__: Any) -> None:
        trainer = self._trainer
        if trainer.is_in_train and trainer._is_started:
            vote = trainer._running.vote()
            trainer._stop_if_signalled(vote)
