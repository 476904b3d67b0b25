"""`heturun.Trainer`, `heturun.Seq2SeqTrainer` and `heturun.adapt_trainer`; all overrides of transformers are here.

Every rank runs Trainer's own loop, as a single process would on the global batch. `training_step` collects the batches
of an update and hands them to the pipeline, which also clips and steps the optimiser. Evaluation is Trainer's own code
on a model whose `forward` and `generate` run through the stages.

The class stands between a subclass and `transformers.Trainer`, so overrides that call `super()` reach it.
"""

from __future__ import annotations

import os
import shutil
from collections import deque
from collections.abc import Callable, Iterator, MutableMapping
from contextlib import ExitStack, contextmanager
from functools import cache, partial, wraps
from itertools import cycle, islice
from pathlib import Path
from typing import Any, NoReturn, TypeVar

import torch
import transformers
from accelerate.optimizer import AcceleratedOptimizer
from accelerate.utils import send_to_device
from accelerate.utils.memory import clear_device_cache
from torch import Tensor, nn
from transformers.trainer import OPTIMIZER_NAME, SCHEDULER_NAME, TRAINER_STATE_NAME, TRAINING_ARGS_NAME
from transformers.trainer_utils import has_length
from transformers.utils import SAFE_WEIGHTS_NAME
from typing_extensions import override

from pipeline.api.hf_trainer import checks, gradients, resuming
from pipeline.api.hf_trainer.batches import GlobalBatch, KeepingCollator, Step
from pipeline.api.hf_trainer.differing_data import TrainingData
from pipeline.api.hf_trainer.evaluation_batches import EvaluationBatches
from pipeline.api.hf_trainer.identity import describe_trainer
from pipeline.api.hf_trainer.job import TrainerJob
from pipeline.api.hf_trainer.loss import TrainerLoss
from pipeline.api.hf_trainer.snapshots import STATE_DIRECTORY, TrainerSnapshots
from pipeline.api.hf_trainer.trl_metrics import trl_class
from pipeline.api.job import join_job, report_uncaught_errors
from pipeline.api.model_files import load_exported
from pipeline.api.options import resolve_options
from pipeline.api.own_module import replaced
from pipeline.cluster.signals import current_watch, saving_on_signals
from pipeline.cluster.world import World
from pipeline.core.attempt import current_attempt
from pipeline.core.log import get_logger, logging_rank
from pipeline.errors import UserError
from pipeline.models.global_rng import kept_generators
from pipeline.replan.attempt_settings import for_this_attempt, trains_once
from pipeline.replan.job_identity import identify_trainer
from pipeline.replan.snapshots import snapshots_for
from pipeline.train.loop.interrupts import Decision
from pipeline.train.startup import set_up_device

logger = get_logger(__name__)

T = TypeVar("T", bound=type)
LAST_CHECKPOINT = "last checkpoint"  # the key under which the launcher learns of one
_WISHES = ("should_log", "should_evaluate", "should_save", "should_epoch_stop", "should_training_stop")


class Trainer(transformers.Trainer):
    """`transformers.Trainer` on the stages and pipelines of a heturun job, or in one process. All ranks use it alike.

    `per_device_train_batch_size` is the batch size of a pipeline.

    Attributes:
        loss_is_mean_over: "labels", "samples", "none", or a function from a batch to the number that its loss is
            divided by. If it is not set by the first step or evaluation, the loss is tested.

    Raises:
        UserError: the arguments, the subclass or the version of transformers ask for what a pipeline cannot do.
    """

    loss_is_mean_over: str | Callable[[Any], Any] | None = None

    args: Any
    model: Any
    state: Any
    current_flos: Any
    lr_scheduler: Any
    preprocess_logits_for_metrics: Any

    def __init__(self, model: Any = None, args: Any = None, *more: Any, **named: Any) -> None:
        report_uncaught_errors()
        checks.check_transformers()
        checks.check_class(type(self), Trainer)
        if args is None:
            args = transformers.TrainingArguments(output_dir="tmp_trainer")
        before = set(vars(self))
        self._job: TrainerJob | None = None
        self._world = _join(args)
        self._attempt = current_attempt(os.environ)
        self._has_trained = False  # whether `train` was called
        self._has_ended = False  # whether an earlier attempt has made the last step
        self._batches: list[GlobalBatch] = []  # of the current update
        self._snapshots: TrainerSnapshots | None = None  # under --replan
        self._wants_snapshot = False
        self._data_of_run = TrainingData(self)
        self._rest_of_step: ExitStack | None = None  # ends when the outermost `training_step` returns
        self._evaluation_loops = 0  # that have run
        self._will_share_metrics = False
        self._four_bit_model_size: int | None = None  # its parameters without the embeddings
        self.current_gradient_accumulation_steps = 1
        with replaced(args, enable_jit_checkpoint=False):  # SIGTERM saves in any case
            super().__init__(model, args, *more, **named)
        self._inherited = set(vars(self)) - before
        self._adapt_accelerator()
        self._wrap_evaluation("evaluate")
        self._wrap_evaluation("predict")
        self.add_callback(_SaveOnSignal(self))
        self._identify = identify_trainer(
            lambda: resolve_options(checks.options_of(args), []).settings,
            self,
            self._world,
            lambda conditions: describe_trainer(self, TrainerLoss(self, self._inherited), conditions),
        )

    def _adapt_accelerator(self) -> None:
        """Leave the model and the optimiser to the pipeline; other models, such as a reference, are still prepared."""
        accelerator = self.accelerator
        prepare_model = self.accelerator.prepare_model
        accelerator.dataloader_config.dispatch_batches = False
        accelerator.prepare_model = lambda model, *more, **named: (
            model if model is self.model else prepare_model(model, *more, **named)
        )
        accelerator.prepare_optimizer = lambda optimizer, **_: _SteppedOptimizer(self)
        accelerator.clip_grad_norm_ = lambda *_: self._running.grad_norm
        accelerator.wait_for_everyone = lambda: self._running.vote({}) if self._is_started else None
        accelerator.backward = self._refuse_own_step

    def _refuse_own_step(self, *_: Any, **__: Any) -> NoReturn:
        raise UserError(
            f"{type(self).__name__} makes a training step of its own, which would bypass the pipeline; call "
            "super().training_step once for each batch, and put the change into compute_loss"
        )

    # --- the job

    @property
    def _is_started(self) -> bool:
        job = self._job
        if job is None or job.model is not self.model:
            return False
        if job.is_closed:  # only a model that is still whole can begin another job
            return job.is_split
        return job.is_started

    @property
    def _running(self) -> TrainerJob:
        assert self._job is not None
        return self._job

    def _current_job(self) -> TrainerJob:
        """Return the job of the present model and optimiser. One that has not started follows the arguments."""
        self._identify()
        if not self._is_started:
            if self._job is not None and self._job.is_started:
                self._world = _join(self.args)
            self.create_optimizer()
            loss = TrainerLoss(self, self._inherited)
            self._job = TrainerJob(self.model, _unwrapped(self.optimizer), loss, self._world, self.args)
            self._four_bit_model_size = None
            if getattr(self.model, "is_loaded_in_4bit", False) and hasattr(self.model, "num_parameters"):
                self._four_bit_model_size = self.model.num_parameters(exclude_embeddings=True)
            self._follow_main()
        elif _unwrapped(self.optimizer) is not self._running.optimizer:
            raise UserError("the trainer's optimiser was replaced after its first step or evaluation; set it before")
        return self._running

    def _follow_main(self) -> None:
        """Make the job's main rank the process 0 of transformers; it changes if a pipeline is lost."""
        state = self.args.distributed_state
        if self._running.is_main:
            state.process_index = 0
        else:
            state.process_index = self._world.rank or self._world.size  # anything but 0
        self.accelerator.state.process_index = state.process_index

    def _start(self, batch: GlobalBatch) -> None:
        self._running.start(batch, lambda inputs: self._get_num_items_in_batch([inputs], self.args.device))

    def _ensure_started(self, loader: Any = None) -> TrainerJob:
        """Start the job outside a training step: on a batch of the training data, or else of `loader`."""
        job = self._job
        if job is None or not self.is_in_train:
            job = self._current_job()
        if not job.is_started:
            with kept_generators(self._world.device):
                if self.train_dataset is not None:
                    loader = self._global_loader(partial(type(self).get_train_dataloader, self))
                batch = self._global_batch(next(iter(loader)))
            labels = [batch.inputs.get(name) is not None for name in self.label_names] or [self.can_return_loss]
            job.loss.has_labels = self.train_dataset is not None or all(labels)
            self._start(batch)
        return job

    def _global_batch(self, inputs: Any) -> GlobalBatch:
        return GlobalBatch(inputs, self.data_collator, self._prepare_inputs)

    def _global_loader(self, make_loader: Any) -> Any:
        """Return the loader that a single process would have for the batches of all pipelines."""
        size = self._running.settings.global_batch_size(self._world.num_pipelines)
        with (
            replaced(self.args, per_device_train_batch_size=size),
            replaced(self.args.distributed_state, process_index=0),  # it seeds the loader's processes
            replaced(self, _train_batch_size=size, data_collator=KeepingCollator(self.data_collator)),
        ):
            return make_loader()

    @override
    def _move_model_to_device(self, model: nn.Module, device: torch.device) -> None:
        """Do nothing: each stage moves its own layers."""

    @override
    def floating_point_ops(self, inputs: dict[str, Any]) -> int:
        """Count the operations of the whole model. transformers would count other stages' 4-bit weights by half."""
        if self._four_bit_model_size is None:
            return super().floating_point_ops(inputs)
        with replaced(self.model, num_parameters=lambda **_: self._four_bit_model_size):
            return super().floating_point_ops(inputs)

    @override
    def end(self) -> None:
        if self._job is not None:
            self._job.close()

    # --- training

    @override
    def train(self, resume_from_checkpoint: Any = None, *more: Any, **named: Any) -> Any:
        checks.check_arguments(self.args)
        checks.check_callbacks(self.callback_handler.callbacks)
        self._identify()
        make_loader = self.get_train_dataloader
        make_optimizer = self.create_optimizer

        def get_train_dataloader() -> Any:  # the loop's first call after `model_init`
            with replaced(self, create_optimizer=make_optimizer):
                self._current_job()
            return self._global_loader(make_loader)

        settings = resolve_options(checks.options_of(self.args), []).settings
        snapshots = snapshots_for(settings)
        self._snapshots = None if snapshots is None else TrainerSnapshots(snapshots, self._world.rank)
        with (
            saving_on_signals(settings.grace_s, self._world.control),
            replaced(self, get_train_dataloader=get_train_dataloader, create_optimizer=lambda *_: self.optimizer),
            replaced(self, _data_of_run=TrainingData(self), _batches=[]),
            self._guarding_gradients(),
        ):
            result = super().train(self._checkpoint_to_resume(resume_from_checkpoint), *more, **named)
            if self._is_started:
                self._running.synchronise()
                self._finish_snapshots()
        return result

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
            with self._running.showing_gradients():
                return after_update(*more, **named)

        with (
            replaced(self, training_step=training_step),
            replaced(handler, on_substep_end=on_substep_end, on_optimizer_step=on_optimizer_step),
        ):
            yield

    def _checkpoint_to_resume(self, given: Any) -> Any:
        if self._attempt is not None and self._has_trained:
            raise trains_once()
        if self._snapshots is not None and self._snapshots.resumed:
            checkpoint = self._snapshots.resumed
        else:
            checkpoint = resuming.checkpoint_to_resume(given, self.args.output_dir)
        self._has_trained = True
        self._has_ended = resuming.has_ended(checkpoint)
        return checkpoint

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
        settings = for_this_attempt(resolve_options(checks.options_of(args), []).settings, self._world)
        return int(settings.global_batch_size(self._world.num_pipelines) * args.gradient_accumulation_steps)

    @override
    def training_step(self, model: nn.Module, inputs: Any, num_items_in_batch: Any = None) -> Tensor:
        """Return 0 for all batches of an update but the last, and for that the loss of them all."""
        rest_of_step = self._rest_of_step
        if rest_of_step is not None:
            rest_of_step.close()
        model.train()
        self._batches.append(self._global_batch(inputs))
        if len(self._batches) > self.current_gradient_accumulation_steps:
            self._refuse_own_step()
        loss = 0.0
        if len(self._batches) == self.current_gradient_accumulation_steps:
            loss = self._update_pipeline(num_items_in_batch)
        if rest_of_step is not None:
            reader = f"{type(self).__name__}.training_step"
            rest_of_step.enter_context(gradients.refusing_reads(self.model, reader, gradients.WITHIN_UPDATE))
        return torch.tensor(loss, device=self.args.device)

    def _update_pipeline(self, num_items_in_batch: Any) -> float:
        job = self._running
        if not job.is_started:
            self._start(self._batches[0])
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
        loss = job.update(Step(self._batches, num_items_in_batch, is_scaled), self._data_of_run)
        if job.loss.left_out:
            vars(self)["log"] = self._log_without_records
        if self.args.torch_empty_cache_steps and self.state.global_step % self.args.torch_empty_cache_steps == 0:
            clear_device_cache()
        return loss

    def _log_without_records(self, logs: dict[str, float], *more: Any, **named: Any) -> None:
        """Stand in for the `log` of a subclass whose records of training are undone; those of evaluations are not."""
        if self._will_share_metrics:
            entries = len(self.state.log_history)
            try:
                return type(self).log(self, logs, *more, **named)
            except (ArithmeticError, AttributeError, LookupError, RuntimeError, TypeError, ValueError) as error:
                if len(self.state.log_history) > entries:
                    raise
                logger.debug("the subclass's log() needs the records of training: %r", error)
        library_class = trl_class(self) or transformers.Trainer
        library_class.log(self, logs, *more, **named)

    @override
    def _maybe_log_save_evaluate(self, *more: Any, **named: Any) -> None:
        """Let all ranks do what a callback has asked of any, and save and stop after a signal."""
        self._batches.clear()
        if not self._is_started:
            return super()._maybe_log_save_evaluate(*more, **named)
        control = self.control
        decision = self._agree()
        if self._running.data_differ:  # the loop has counted this rank's own batches
            counted = [self.current_flos, self.state.num_input_tokens_seen]
            self.current_flos, self.state.num_input_tokens_seen = self._running.of_main(counted)
        if decision.number:
            control.should_evaluate = False
            control.should_save = False
        saves = control.should_save
        is_due = control.should_log or control.should_evaluate or saves
        super()._maybe_log_save_evaluate(*more, **named)
        if is_due and not decision.number:  # callbacks have run, and a signal may have come meanwhile
            decision = self._agree()
        self._stop_if_signalled(decision)
        if self._wants_snapshot or saves:  # a relaunch prefers a snapshot, which all hosts can reach
            self._snapshot(background=True)
        if self.control.should_training_stop:
            self._running.synchronise()

    def _agree(self) -> Decision:
        wishes = {name: getattr(self.control, name) for name in _WISHES}
        wishes["snapshot"] = self._snapshots is not None and self._snapshots.is_due
        wished, decision = self._running.vote(wishes)
        vars(self.control).update(dict.fromkeys(wished - {"snapshot"}, True))
        self._wants_snapshot = "snapshot" in wished
        self._follow_main()
        return decision

    def _stop_if_signalled(self, decision: Decision) -> None:
        if decision.number:
            self._snapshot(background=False)
            if self._shares_output_dir:
                self._save_checkpoint(self.model, None)
                self.control = self.callback_handler.on_save(self.args, self.state, self.control)
            self._running.stop(decision, self.state.global_step)

    # --- snapshots

    @property
    def _shares_output_dir(self) -> bool:
        return self._snapshots is None or self._snapshots.snapshots.is_shared

    def _snapshot(self, *, background: bool) -> None:
        """Take a snapshot, except after the last step: a Trainer that resumes there may make another."""
        if self._snapshots is not None and not self.control.should_training_stop:
            self._snapshots.take(self._running, self._save_small_files, background=background)

    def _save_small_files(self, output_dir: str) -> Path:
        """Write on this rank a checkpoint without weights and optimiser state, and return it."""

        def save_scheduler(directory: str) -> None:
            os.makedirs(directory)
            torch.save(self.lr_scheduler.state_dict(), Path(directory, SCHEDULER_NAME))

        with (
            replaced(self.args, output_dir=output_dir, save_only_model=False, push_to_hub=False),
            replaced(self.args.distributed_state, process_index=0),
            replaced(self, save_model=lambda *_, **__: None, _save_optimizer_and_scheduler=save_scheduler),
        ):
            super()._save_checkpoint(self.model, None)
        return Path(output_dir, f"checkpoint-{self.state.global_step}")

    def _finish_snapshots(self) -> None:
        """Let the hosts delete the snapshots when the job ends, once a checkpoint has the final weights."""
        if self._snapshots is not None:
            if self.args.save_strategy == "no":
                self._save_checkpoint(self.model, None)
            self._snapshots.snapshots.finish()

    # --- evaluation

    def _wrap_evaluation(self, name: str) -> None:
        """Make a method return the main rank's metrics. An override could not: a subclass may add some after it."""

        @wraps(getattr(self, name))
        def with_main_metrics(*more: Any, **named: Any) -> Any:
            return self._evaluate_and_share(partial(getattr(type(self), name), self), False, *more, **named)

        vars(self)[name] = with_main_metrics

    @override
    def _evaluate(self, *more: Any, **named: Any) -> Any:
        with replaced(self, evaluate=partial(self._evaluate_and_share, self.evaluate, True)):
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
        batches: Any = EvaluationBatches(dataloader, job.batch_group)
        with job.evaluating(), ExitStack() as stack:
            stack.callback(setattr, self.callback_handler, "eval_dataloader", dataloader)  # one rank may read this
            if self._may_share(dataloader):
                stack.enter_context(self._predicting_ahead(batches, loss_only, ignore_keys))
            output: Any = super().evaluation_loop(batches, description, loss_only, ignore_keys, metric_key_prefix)
        self._evaluation_loops += 1
        job.compare_evaluation_data(batches.checksum, metric_key_prefix)
        output.metrics.update(job.main_metrics(output.metrics))  # devices may round differently
        self._follow_main()
        return output

    def _may_share(self, loader: Any) -> bool:
        """Whether the pipelines may divide an evaluation: none may be lost, and no subclass sees the batches."""
        steps = (transformers.Trainer.prediction_step, transformers.Seq2SeqTrainer.prediction_step)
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
            return job.from_pipeline(source, results.popleft() if source == job.pipeline else None)

        with (
            replaced(self, prediction_step=prediction_step, preprocess_logits_for_metrics=None),
            replaced(handler, on_prediction_step=lambda args, state, control: control),
        ):
            yield

    # --- checkpoints

    @override
    def _save(self, output_dir: str | None = None, state_dict: Any = None) -> None:
        if state_dict is not None or not self._is_started:
            return super()._save(output_dir, state_dict)
        directory = Path(self.args.output_dir if output_dir is None else output_dir)
        path = directory if hasattr(self.model, "save_pretrained") else directory / SAFE_WEIGHTS_NAME
        self._running.export(path, processing_class=False)
        self._follow_main()
        if self.args.should_save:
            processor = self.processing_class or getattr(self.data_collator, "tokenizer", None)
            if processor is not None:
                processor.save_pretrained(directory)
            torch.save(self.args, directory / TRAINING_ARGS_NAME)

    @override
    def _save_checkpoint(self, model: nn.Module, trial: Any) -> None:
        job = self._ensure_started()
        job.synchronise()
        self._follow_main()
        directory = Path(self.args.output_dir, f"checkpoint-{self.state.global_step}")
        if self.args.should_save:  # of an earlier run, which this one replaces as Trainer does
            for name in (TRAINER_STATE_NAME, OPTIMIZER_NAME):
                (directory / name).unlink(missing_ok=True)
            shutil.rmtree(directory / STATE_DIRECTORY, ignore_errors=True)
        super()._save_checkpoint(model, trial)
        job.vote({})
        if self.args.should_save and self._world.control is not None and self._shares_output_dir:
            self._world.control.publish(LAST_CHECKPOINT, str(directory))

    @override
    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        self._running.save(Path(output_dir, STATE_DIRECTORY))
        if self.args.should_save:
            torch.save(self.lr_scheduler.state_dict(), Path(output_dir, SCHEDULER_NAME))
            if self._attempt is not None and self._shares_output_dir:
                resuming.mark(output_dir, self._attempt, has_ended=self.control.should_training_stop)

    @override
    def _save_rng_state(self, output_dir: str) -> None:
        if self.args.should_save:
            super()._save_rng_state(output_dir)

    @override
    def _load_from_checkpoint(self, resume_from_checkpoint: str, model: nn.Module | None = None) -> None:
        if self._snapshots is not None and resume_from_checkpoint == self._snapshots.resumed:
            return None  # the weights are loaded with the optimiser's state
        if self._is_started:
            return self._running.load_weights(resume_from_checkpoint)
        warn = self._issue_warnings_after_load

        def load_renamed_weights(load_result: Any) -> None:
            """Load what `save_pretrained` has renamed or converted, such as ViT's layers; Trainer leaves that out."""
            if not (load_result.missing_keys and load_result.unexpected_keys):
                return warn(load_result)
            try:
                load_exported(self.model if model is None else model, Path(resume_from_checkpoint))
            except UserError:  # the checkpoint does lack weights, which Trainer accepts
                warn(load_result)

        with replaced(self, _issue_warnings_after_load=load_renamed_weights):
            super()._load_from_checkpoint(resume_from_checkpoint, model)

    @override
    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        if checkpoint is not None and Path(checkpoint, STATE_DIRECTORY).is_dir():
            self._running.load(Path(checkpoint, STATE_DIRECTORY))
            self.lr_scheduler.load_state_dict(torch.load(Path(checkpoint, SCHEDULER_NAME), weights_only=True))
            best = Path(self.args.output_dir, f"checkpoint-{self.state.best_global_step}")
            if self._attempt is not None and best.is_dir():  # the state may have another host's path
                self.state.best_model_checkpoint = str(best)
            if self._has_ended:  # no step will start the job, whose stages the script goes on to use
                self._ensure_started()
        elif self._running.is_split and checkpoint is not None and Path(checkpoint, OPTIMIZER_NAME).exists():
            raise UserError(f"{checkpoint} is of transformers' own Trainer; resume from it before any evaluation")
        else:
            super()._load_optimizer_and_scheduler(checkpoint)

    @override
    def _load_best_model(self) -> None:
        job = self._ensure_started()
        job.synchronise()
        job.load_weights(self.state.best_model_checkpoint)


class _SteppedOptimizer(AcceleratedOptimizer):  # type: ignore[misc]
    """The optimiser as Trainer's loop sees it: the pipeline has made the step already."""

    def __init__(self, trainer: Trainer) -> None:
        super().__init__(trainer._running.optimizer, device_placement=False)
        self._trainer = trainer
        trainer.accelerator._optimizers.append(self)

    def step(self, closure: Any = None) -> None:
        if not self._trainer._batches:
            self._trainer._refuse_own_step()
        self._is_overflow = self._trainer._running.was_skipped


class _SaveOnSignal(transformers.TrainerCallback):
    """Gives up an evaluation for a signal's checkpoint, since it may outlast the grace period."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer

    @override
    def on_prediction_step(self, *_: Any, **__: Any) -> None:
        trainer = self._trainer
        if trainer.is_in_train and trainer._is_started:
            _wished, decision = trainer._running.vote({})
            trainer._stop_if_signalled(decision)


def adapt_trainer(kind: T) -> T:
    """Return a subclass of `transformers.Trainer`, such as TRL's `SFTTrainer`, as a `heturun.Trainer`.

    Raises:
        UserError: it is no such class, or trains in a way that would bypass the pipeline.
    """
    report_uncaught_errors()
    if not (isinstance(kind, type) and issubclass(kind, transformers.Trainer)):
        raise UserError(f"adapt_trainer was given {kind!r:.60}; give a subclass of transformers.Trainer itself")
    return _adapted(kind)  # type: ignore[arg-type, return-value]


@cache
def _adapted(kind: type) -> type:
    if kind is transformers.Trainer:
        return Trainer
    if issubclass(kind, Trainer):
        return kind
    checks.check_class(kind, Trainer)

    @wraps(kind.__init__)
    def build_on_host(self: Any, *more: Any, **named: Any) -> None:
        arguments = dict(zip(("model", "args"), more, strict=False)) | named
        args: Any = arguments.get("args")
        if isinstance(arguments.get("model"), str) and hasattr(args, "model_init_kwargs"):
            args.model_init_kwargs = {"device_map": None, **(args.model_init_kwargs or {})}  # TRL would fill all GPUs
        super(adapted, self).__init__(*more, **named)  # heturun's, if `kind` has none of its own
        if "_job" not in vars(self):
            raise UserError(
                f"{kind.__name__}.__init__ calls Trainer.__init__ by name or not at all, which skips heturun's; call "
                "super().__init__"
            )

    members = {"__module__": __name__, "__doc__": kind.__doc__, "__init__": build_on_host}
    adapted: Any = type(kind.__name__, (kind, Trainer), members)
    return adapted  # type: ignore[no-any-return]


Seq2SeqTrainer: Any = _adapted(transformers.Seq2SeqTrainer)


def _join(args: Any) -> World:
    """Join the job, and make this rank's device that of the arguments."""
    checks.check_arguments(args)
    options = resolve_options(checks.options_of(args), [])
    checks.check_options(options)
    world = join_job(options, amp_source="trainer")
    for_this_attempt(options.settings, world)  # refuses what --replan cannot do
    with logging_rank(world.rank):
        set_up_device(options.settings, world)
    vars(args).update(_setup_devices=world.device, _n_gpu=int(world.device.type == "cuda"))
    args.distributed_state.device = world.device
    return world


def _unwrapped(optimizer: Any) -> Any:
    return optimizer.optimizer if isinstance(optimizer, AcceleratedOptimizer) else optimizer
