"""The training loop of `heturun.Trainer`.

`training_step` collects the batches of an update and hands them to the pipeline, which also clips and steps the
optimiser. After each update the ranks agree on whether to log, evaluate, save or stop.
"""

import inspect
import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from functools import cache
from typing import Any, NoReturn, override

import torch
import transformers
from accelerate.optimizer import AcceleratedOptimizer
from accelerate.utils.memory import clear_device_cache
from torch import Tensor, nn
from tqdm import tqdm
from transformers.trainer_utils import has_length

from pipeline.checkpointing.last_save import report_first_step
from pipeline.cluster.signals import current_watch, is_signalled_soon, saving_on_signals
from pipeline.core import patches
from pipeline.core.log import get_logger, logging_rank
from pipeline.core.progress import running_users_code
from pipeline.core.signatures import signature_of
from pipeline.errors import UserError
from pipeline.frontend.options import resolve_options
from pipeline.frontend.own_module import replaced
from pipeline.hf_trainer import checks, gradients, records
from pipeline.hf_trainer.adafactor_rate import correct_adafactor_rates
from pipeline.hf_trainer.checkpoints import Checkpoints
from pipeline.hf_trainer.differing_data import TrainingData
from pipeline.hf_trainer.evaluation import Evaluations
from pipeline.hf_trainer.feed import Feed
from pipeline.hf_trainer.jobs import Jobs
from pipeline.hf_trainer.loader_processes import begin_earlier_passes, outlast_loaders
from pipeline.hf_trainer.out_of_memory import explaining_lack_of_memory
from pipeline.hf_trainer.trl_metrics import has_trl_metrics
from pipeline.hf_trainer.whole.handover import Handover
from pipeline.models.modes import all_modules, are_in_training_mode
from pipeline.models.python_state import is_ours, names_in
from pipeline.report.log_format import metrics_line
from pipeline.stepped.job import Vote
from pipeline.train.choices.outer_advice import warn_of_few_rounds
from pipeline.unchanged.hidden_group import group_hidden
from pipeline.unchanged.trainer_program import SPLIT_REMEDY, divided_by_rank

logger = get_logger(__name__)

_WISHES = ("should_log", "should_evaluate", "should_save", "should_epoch_stop", "should_training_stop")
# Requested by a rank on which logging runs the program's code, since that code may ask to stop.
_VOTE_AFTER_LOG = "vote_after_log"
# Requested by a rank whose loader has processes: if they die, it cannot join the next update.
_VOTE_AFTER_LOADING = "vote_after_loading"
_PROGRESS = ("global_step", "epoch", "num_input_tokens_seen")  # what `log` takes from Trainer's state


class Training:
    """A trainer's `train`. Unless its docstring says otherwise, a method implements the trainer's method of that name.

    Args:
        stock: `super()` of `heturun.Trainer`, which gives the methods without heturun's overrides.
    """

    def __init__(
        self,
        trainer: Any,
        stock: Any,
        jobs: Jobs,
        handover: Handover,
        checkpoints: Checkpoints,
        evaluations: Evaluations,
    ) -> None:
        self._trainer = trainer
        self._stock = stock
        self._jobs = jobs
        self._handover = handover
        self._checkpoints = checkpoints
        self._evaluations = evaluations
        self._feed = Feed(trainer, jobs)
        self._fresh_runs = 0  # number of `train` calls that have resumed nothing
        self._has_own_loop_code = False  # whether a subclass's override gets the loss of an update
        self._state_in_update: dict[str, Any] = {}  # Trainer's progress when the last update began
        self._is_loss_due = False  # whether Trainer's loop lacks the last update's loss
        self._data_of_run = TrainingData(trainer)
        self._rest_of_step: ExitStack | None = None  # ends when the outermost `training_step` returns
        self._is_first_loss_due = False
        self._votes_after_loading = False
        self._is_after_update = False  # whether the loop is logging, evaluating or saving

    def adapt_loop(self) -> None:
        """Adapt what the constructor of transformers has made."""
        self._adapt_accelerator()
        self._trainer.add_callback(_SaveOnSignal(self._interrupt_evaluation))

    def _adapt_accelerator(self) -> None:
        """Leave the model and the optimiser to the pipeline; other models, such as a reference, are still prepared."""
        trainer = self._trainer
        prepare_stock = patches.ACCELERATOR.original(trainer.accelerator, "prepare_model")

        def prepare_model(model: nn.Module, *more: Any, **named: Any) -> Any:
            if model is trainer.model:
                return model
            return prepare_stock(model, *more, **named)

        def wait_for_everyone() -> None:
            if self._jobs.is_started or self._jobs.has_replaced_model:  # only some ranks may have replaced the model
                self._jobs.running.state.wait_at_barrier()
                self._jobs.running.vote()
            else:
                trainer.args.distributed_state.wait_for_everyone()

        trainer.accelerator.dataloader_config.dispatch_batches = False
        patches.ACCELERATOR.set(
            trainer.accelerator,
            prepare_model=prepare_model,
            prepare_optimizer=lambda optimizer, **_: _SteppedOptimizer(
                self._jobs, trainer.accelerator, self._check_has_stepped
            ),
            clip_grad_norm_=lambda *_: self._jobs.running.grad_norm,
            wait_for_everyone=wait_for_everyone,
            backward=self._refuse_own_step,
        )

    def _check_has_stepped(self) -> None:
        if not self._feed.batches:
            self._refuse_own_step()

    def _refuse_own_step(self, *_: Any, **__: Any) -> NoReturn:
        raise UserError(
            f"{type(self._trainer).__name__} runs its own training step, which would bypass the pipeline; call "
            f"super().training_step once per batch and move your custom logic to compute_loss, or {SPLIT_REMEDY}"
        )

    def train(self, resume_from_checkpoint: Any, *more: Any, **named: Any) -> Any:
        handler = self._trainer.callback_handler
        tell_callbacks = handler.on_train_end

        def on_train_end(*arguments: Any, **keywords: Any) -> Any:
            report_first_step(self._jobs.world)  # even if no step was left, a later failure is not a start-up failure
            if self._jobs.is_started:
                self._end_training()
            return tell_callbacks(*arguments, **keywords)

        with self._handover.taking_model_to_train(), patches.TRAIN_END.applied(handler, on_train_end=on_train_end):
            return self._run_loop(resume_from_checkpoint, *more, **named)

    def _end_training(self) -> None:
        self._jobs.running.synchronise()
        self._checkpoints.finish_snapshots()
        self._handover.end_training(is_saved=self._checkpoints.saved_step == self._trainer.state.global_step)

    def _run_loop(self, resume_from_checkpoint: Any, *more: Any, **named: Any) -> Any:
        trainer = self._trainer
        checks.check_arguments(trainer.args)
        checks.check_callbacks(trainer.callback_handler.callbacks)
        self._jobs.identify(resumes=bool(resume_from_checkpoint or trainer.args.resume_from_checkpoint))
        make_loader = trainer.get_train_dataloader
        make_optimizer = trainer.create_optimizer
        after_update = trainer._maybe_log_save_evaluate

        def log_save_evaluate(*arguments: Any, **keywords: Any) -> Any:  # a subclass may log before `super()`
            with replaced(self, _is_after_update=True):
                return after_update(*arguments, **keywords)

        def get_train_dataloader() -> Any:  # the loop's first call after `model_init`
            with patches.ONE_OPTIMIZER.applied(trainer, create_optimizer=make_optimizer):
                self._jobs.current()
            return self._jobs.global_loader(make_loader)

        settings = resolve_options(checks.options_of(trainer.args), []).settings
        self._checkpoints.begin_training(settings)
        self._fresh_runs += not resume_from_checkpoint
        feed = Feed(trainer, self._jobs, run=max(0, self._fresh_runs - 1))
        overrides = (checks.is_overridden(trainer, name) for name in ("training_step", "_maybe_log_save_evaluate"))
        self._has_own_loop_code = any(overrides)
        with (
            saving_on_signals(settings.grace_s, self._jobs.world.control),
            patches.GLOBAL_LOADER.applied(trainer, get_train_dataloader=get_train_dataloader),
            patches.ONE_OPTIMIZER.applied(trainer, create_optimizer=lambda *_: trainer.optimizer),
            replaced(self, _data_of_run=TrainingData(trainer), _feed=feed, _is_first_loss_due=True, _is_loss_due=False),
            replaced(self, _votes_after_loading=False),
            patches.TRAINING_LOG.applied(trainer, _maybe_log_save_evaluate=log_save_evaluate),
            self._resuming_global_batches(feed),
            self._guarding_gradients(),
            self._lending_weights(),
            closing(feed),
        ):
            result = self._stock.train(self._checkpoints.checkpoint_to_resume(resume_from_checkpoint), *more, **named)
            if self._jobs.is_started:
                self._jobs.running.synchronise()
        return result

    def _resuming_global_batches(self, feed: Feed) -> AbstractContextManager[None]:
        """Return a context in which an override that seeks or makes a new loader finds the global batch's size."""
        if not feed.has_own_resume:
            return nullcontext()
        resume = self._trainer.get_resumed_dataloader

        def get_resumed_dataloader(*more: Any, **named: Any) -> Any:
            return self._jobs.global_loader(lambda: resume(*more, **named))

        return replaced(self._trainer, get_resumed_dataloader=get_resumed_dataloader)

    def _has_own_callback(self, event: str) -> bool:
        """Whether this event runs code that is neither transformers' nor heturun's."""
        methods = (getattr(callback, event, None) for callback in self._trainer.callback_handler.callbacks)
        modules = (str(getattr(method, "__module__", None)) for method in methods)
        return not all(module.startswith(("transformers.", "pipeline.")) for module in modules)

    def _lending_weights(self) -> AbstractContextManager[None]:
        """Return a context in which the program's callbacks can read the weights of all stages."""
        handler = self._trainer.callback_handler
        call_stock = patches.CALLBACK_WEIGHTS.original(handler, "call_event")

        def call_event(event: str, *more: Any, **named: Any) -> Any:
            if not self._has_own_callback(event) or not self._jobs.is_started:
                return call_stock(event, *more, **named)
            with self._jobs.running.state.weights_on_demand(), running_users_code(self._jobs.world.timeout_s):
                return call_stock(event, *more, **named)

        return patches.CALLBACK_WEIGHTS.applied(handler, call_event=call_event)

    @contextmanager
    def _guarding_gradients(self) -> Iterator[None]:
        """Wrap the places of the loop at which the stock class has gradients; see `gradients.py`."""
        trainer = self._trainer
        handler = trainer.callback_handler
        run_step = trainer.training_step
        after_batch = handler.on_substep_end
        after_update = handler.on_optimizer_step

        def training_step(*more: Any, **named: Any) -> Any:
            with ExitStack() as stack, replaced(self, _rest_of_step=stack):
                stack.enter_context(self._feed.drawing_own_numbers("before"))
                return run_step(*more, **named)

        def on_substep_end(*more: Any, **named: Any) -> Any:
            with gradients.refusing_reads(trainer.model, "a callback's on_substep_end", gradients.WITHIN_UPDATE):
                return after_batch(*more, **named)

        def on_optimizer_step(*more: Any, **named: Any) -> Any:
            with self._jobs.running.gradients.showing(handler.callbacks):
                return after_update(*more, **named)

        with (
            patches.GRADIENT_EVENTS.applied(trainer, training_step=training_step),
            patches.GRADIENT_EVENTS.applied(
                handler, on_substep_end=on_substep_end, on_optimizer_step=on_optimizer_step
            ),
        ):
            yield

    def inner_training_loop(self, batch_size: Any, *more: Any, **named: Any) -> Any:
        """Leave `auto_find_batch_size` to the choice of micro-batches, since one rank cannot start again alone."""
        trainer = self._trainer
        if not trainer.args.auto_find_batch_size:
            return self._stock._inner_training_loop(batch_size, *more, **named)
        with (
            explaining_lack_of_memory(trainer, self._jobs, is_evaluation=False),
            # On a resume this is the checkpoint's size, which the stock class may have reduced.
            patches.GLOBAL_LOADER.applied(trainer.args, per_device_train_batch_size=batch_size),
        ):
            return self._stock._inner_training_loop(batch_size, *more, **named)

    def evaluate(self, *more: Any, **named: Any) -> Any:
        with explaining_lack_of_memory(self._trainer, self._jobs, is_evaluation=True):
            return self._evaluations.evaluate_in_training(*more, **named)

    def prepare_for_training(self, *more: Any, **named: Any) -> Any:
        trainer = self._trainer
        prepared = self._stock._prepare_for_training(*more, **named)
        # Add the model only now, or Accelerate would mark it as placed, and not move it as a later Trainer's teacher.
        patches.PREPARED_MODELS.original(trainer.accelerator, "_models").append(trainer.model)
        with logging_rank(self._jobs.world.rank):
            warn_of_few_rounds(
                self._jobs.running.settings, updates=trainer.state.max_steps, pipelines=self._jobs.world.num_pipelines
            )
        return prepared

    def run_epoch(self, *more: Any, **named: Any) -> None:
        """Run an epoch, unless an earlier attempt made the last step; Trainer checks for the end only after a step."""
        if self._checkpoints.has_ended:
            self._trainer.control.should_training_stop = True
            return
        call = signature_of(transformers.Trainer._run_epoch).bind(self._trainer, *more, **named).arguments
        del call["self"]
        if call["epoch"] == call.get("epochs_trained"):  # the first epoch of this run
            begin_earlier_passes(call["train_dataloader"], call["epoch"], self._jobs.world.device)
        call["train_dataloader"] = self._feed.loader_of_epoch(call["train_dataloader"], call["epoch"])
        self._stock._run_epoch(**call)

    def get_batch_samples(self, epoch_iterator: Any, num_batches: int, device: Any, *more: Any, **named: Any) -> Any:
        def load(*leading: Any) -> Any:
            return self._stock.get_batch_samples(*leading, *more, **named)

        try:
            with group_hidden(with_ranks=True):
                batches, items = self._feed.load_update(load, epoch_iterator, num_batches, device)
        except Exception:  # a scheduler's signal may have ended the loader's processes
            if self._votes_after_loading and is_signalled_soon():
                self._stop_if_signalled(self._jobs.running.vote())
            raise
        if self._votes_after_loading:
            outlast_loaders()
            self._stop_if_signalled(self._jobs.running.vote())
        ends_early = len(batches) < num_batches and has_length(self._trainer.callback_handler.train_dataloader)
        if ends_early and self._jobs.is_started and self._jobs.running.data_differ:
            raise UserError(divided_by_rank("a sampler that yields fewer samples than its length"))
        return batches, items

    def training_step(self, model: nn.Module, inputs: Any, num_items_in_batch: Any) -> Tensor:
        """Return 0 for all but an update's last batch; for the last, the loss of all batches, if it is needed."""
        trainer = self._trainer
        batches = self._feed.batches
        rest_of_step = self._rest_of_step
        if rest_of_step is not None:
            rest_of_step.close()
        if not batches:
            self._jobs.count_parameters()
            self._state_in_update = {name: getattr(trainer.state, name) for name in _PROGRESS}
        self._feed.add(inputs)
        if len(batches) > trainer.current_gradient_accumulation_steps:
            self._refuse_own_step()
        is_last = len(batches) == trainer.current_gradient_accumulation_steps
        # `train()` is slow, and the modes of the model's parts matter only when the update runs.
        if not model.training or (is_last and not are_in_training_mode(all_modules(model))):
            model.train()
        loss = 0.0
        if is_last:
            loss = self._update_pipeline(num_items_in_batch)
        if rest_of_step is not None:
            reader = f"{type(trainer).__name__}.training_step"
            rest_of_step.enter_context(gradients.refusing_reads(trainer.model, reader, gradients.WITHIN_UPDATE))
            rest_of_step.enter_context(self._feed.drawing_own_numbers("after"))
        return torch.full((), loss, device=trainer.args.device)

    def _update_pipeline(self, num_items_in_batch: Any) -> float:
        trainer = self._trainer
        job = self._jobs.running
        if not job.is_started:
            self._jobs.start(self._feed.batch_to_start_on())
        if not job.loss.has_labels:
            raise UserError(
                "the model cannot be trained, since it was split into stages for prediction on unlabelled data; "
                "pass train_dataset when you create the Trainer"
            )
        self._checkpoints.before_step()
        if not current_watch().is_training:
            current_watch().begin_training()
        is_scaled = getattr(trainer, "loss_is_scaled_for_ga", None)
        if is_scaled is None:
            is_counted = trainer.model_accepts_loss_kwargs and num_items_in_batch is not None
            is_scaled = is_counted or trainer.compute_loss_func is not None
        with group_hidden(with_ranks=True):
            step = self._feed.step(num_items_in_batch, is_scaled=is_scaled, needs_loss_at_once=self._needs_loss_at_once)
            totals = job.update(step, self._data_of_run)
            if totals.needs_loss_at_once:
                job.report()
        loss = 0.0
        self._is_loss_due = not totals.needs_loss_at_once
        if totals.needs_loss_at_once:
            loss = job.last_loss
            self._log_update()
        self._feed.after_update(totals)
        empties_cache_every = trainer.args.torch_empty_cache_steps
        if empties_cache_every and trainer.state.global_step % empties_cache_every == 0:
            clear_device_cache()
        return loss

    @property
    def _needs_loss_at_once(self) -> bool:
        """Whether an update's report cannot wait for the vote after the update. An elastic job has no vote before."""
        trainer = self._trainer
        job = self._jobs.running
        if self._is_first_loss_due or self._has_own_loop_code or job.log_calls or job.peers.is_elastic:
            return True
        if self._jobs.world.size == 1 or not trainer.accelerator.sync_gradients:
            return True
        callback_classes: list[type] = [type(callback) for callback in trainer.callback_handler.callbacks]
        return has_trl_metrics(trainer) and any(map(_may_log, callback_classes))

    def _log_update(self) -> None:
        job = self._jobs.running
        if self._is_first_loss_due:
            self._is_first_loss_due = False
            self._print_loss(job.last_loss)
        if job.loss.log_lacks_records:
            patches.TRAINING_LOG.set(self._trainer, log=self._log_with_records)
        for logs in job.log_calls:
            self._log_for_the_loss(logs)

    def _add_due_loss(self) -> None:
        """Do for the last update what the loop and `compute_loss` would have done when `training_step` returned."""
        trainer = self._trainer
        self._is_loss_due = False
        loss = self._jobs.running.last_loss
        if trainer.args.logging_nan_inf_filter and not math.isfinite(loss):
            steps = 1 + self._state_in_update["global_step"] - trainer._globalstep_last_logged
            loss = trainer._tr_loss / steps
        trainer._tr_loss.add_(loss)

        should_log = trainer.control.should_log  # any call of `log` resets this flag
        with patches.STATE_IN_UPDATE.applied(trainer.state, **self._state_in_update):
            self._log_update()
        trainer.control.should_log = should_log

    def _print_loss(self, loss: float) -> None:
        """Print the current step's loss, bypassing `log`, which would give it to callbacks and `log_history`."""
        if self._jobs.running.is_main:
            with tqdm.external_write_mode(nolock=True):  # above Trainer's progress bar
                logger.info(metrics_line(self._trainer.state.global_step + 1, {"loss": loss}))

    def _log_with_records(self, logs: dict[str, float], *more: Any, **named: Any) -> None:
        """Replace the `log` of a subclass whose loss stores values. Values from evaluations exist on all ranks."""
        trainer = self._trainer
        job = self._jobs.running
        is_of_loop = "train_runtime" in logs or ("loss" in logs and self._is_after_update)  # logged by all ranks
        if self._evaluations.is_under_way or (job.loss.keeps_records and not (is_of_loop and job.is_mid_training)):
            records.log_alone(trainer, logs, *more, **named)
        elif job.loss.keeps_records:
            job.vote()  # a callback on another rank may be waiting for the weights
            records.log_from_last_stages(trainer, job.peers, self._jobs.world.is_last_stage, logs, *more, **named)
        else:
            records.library_log(trainer, logs, *more, **named)

    def _log_for_the_loss(self, logs: dict[str, float]) -> None:
        trainer = self._trainer
        job = self._jobs.running
        if job.loss.keeps_records:
            job.vote()
            records.log_from_last_stages(trainer, job.peers, self._jobs.world.is_last_stage, logs)
        else:
            trainer.log(logs)

    def maybe_log_save_evaluate(self, *more: Any, **named: Any) -> None:
        """Let all ranks do what a callback has requested on any rank, and save and stop after a signal."""
        trainer = self._trainer
        self._feed.batches.clear()
        if not self._jobs.is_started:
            self._stock._maybe_log_save_evaluate(*more, **named)
            return
        control = trainer.control
        vote = self._agree()
        if self._is_loss_due:
            self._add_due_loss()
            if self._jobs.running.log_calls:  # callbacks have run
                vote = self._agree()
        correct_adafactor_rates(trainer.lr_scheduler, self._jobs.running.peers)
        if self._jobs.running.data_differ and not self._feed.has_shares:  # the loop has counted this rank's own batches
            counted = [trainer.current_flos, trainer.state.num_input_tokens_seen]
            trainer.current_flos, trainer.state.num_input_tokens_seen = self._jobs.running.peers.of_main(counted)
        if vote.signal:
            control.should_evaluate = False
            control.should_save = False
        saves = control.should_save
        runs_own_log = control.should_log and _VOTE_AFTER_LOG in vote.wishes
        is_due = runs_own_log or control.should_evaluate or saves
        self._stock._maybe_log_save_evaluate(*more, **named)
        if is_due and not vote.signal:  # callbacks have run, and a signal may have come meanwhile
            vote = self._agree()
        self._stop_if_signalled(vote)
        if vote.snapshot_due or saves:  # a relaunch prefers a snapshot, which all hosts can reach
            self._checkpoints.snapshot(background=True)
        if trainer.control.should_training_stop:
            self._jobs.running.synchronise()

    def _agree(self) -> Vote:
        trainer = self._trainer
        wishes = [name for name in _WISHES if getattr(trainer.control, name)]
        if self._has_own_callback("on_log") or checks.is_overridden(trainer, "log"):
            wishes.append(_VOTE_AFTER_LOG)
        if self._feed.loader_processes:
            wishes.append(_VOTE_AFTER_LOADING)
        vote = self._jobs.running.vote_after_update(wishes)
        self._votes_after_loading = _VOTE_AFTER_LOADING in vote.wishes
        for name in vote.wishes.intersection(_WISHES):
            setattr(trainer.control, name, True)
        self._jobs.follow_main()
        return vote

    def _interrupt_evaluation(self) -> None:
        """Abandon an evaluation to write a signal's checkpoint, since the evaluation may outlast the grace period."""
        if self._trainer.is_in_train and self._jobs.is_started and not self._evaluations.has_voted:
            self._stop_if_signalled(self._jobs.running.vote())

    def _stop_if_signalled(self, vote: Vote) -> None:
        trainer = self._trainer
        if vote.signal:
            self._checkpoints.snapshot(background=False)
            if self._checkpoints.shares_output_dir:
                trainer._save_checkpoint(trainer.model, None)
                trainer.control = trainer.callback_handler.on_save(trainer.args, trainer.state, trainer.control)
            self._jobs.running.stop(vote, trainer.state.global_step)


@cache
def _may_log(callback: type) -> bool:
    """Whether a program's callback may read TRL's metrics, or call the trainer's `log`, which consumes them."""
    bases = [
        base
        for base in callback.__mro__
        if not (is_ours(base.__module__) or base.__module__.startswith("transformers."))
    ]
    methods = [method for base in bases for method in vars(base).values() if inspect.isfunction(method)]
    return any(name in ("log", "_metrics") for method in methods for name in names_in(method.__code__))


class _SteppedOptimizer(AcceleratedOptimizer):  # type: ignore[misc]
    """The optimiser as Trainer's loop sees it: the pipeline has made the step already."""

    def __init__(self, jobs: Jobs, accelerator: Any, check_has_stepped: Callable[[], None]) -> None:
        super().__init__(jobs.running.optimizer, device_placement=False)
        self._jobs = jobs
        self._check_has_stepped = check_has_stepped
        patches.SKIPPED_STEP.original(accelerator, "_optimizers").append(self)

    def step(self, closure: Any = None) -> None:
        self._check_has_stepped()
        patches.SKIPPED_STEP.set(self, _is_overflow=self._jobs.running.was_skipped)


class _SaveOnSignal(transformers.TrainerCallback):
    """Lets a signal interrupt an evaluation after any batch."""

    def __init__(self, interrupt: Callable[[], None]) -> None:
        self._interrupt = interrupt

    @override
    def on_prediction_step(self, *_: Any, **__: Any) -> None:
        self._interrupt()
