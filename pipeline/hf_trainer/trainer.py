"""`heturun.Trainer`, `heturun.Seq2SeqTrainer` and `heturun.adapt_trainer`.

Every rank runs Trainer's own loop, with the steps that a single process would make. The class stands between a subclass
and `transformers.Trainer`, so overrides that call `super()` reach it. Its own overrides delegate to these parts, each
of which uses only those below it:

    training.py          the updates, and what the ranks agree on after each update
    feed.py              the batches that a pipeline reads for the updates
    evaluation.py        `evaluate` and `predict`
    checkpoints.py       saving, resuming and snapshots
    dpo_precompute.py    DPO's reference, computed before training or evaluation
    whole/handover.py    the whole model between the Trainer's calls
    jobs.py              joining the ranks, and starting a job (`job.py`)
"""

import sys
from collections.abc import Callable
from functools import cache, wraps
from typing import Any, override

import torch
import transformers
from torch import Tensor, nn

from pipeline.core import patches
from pipeline.core.hidden_rank import hide_rank_from
from pipeline.core.log import logging_rank
from pipeline.core.named_directory import name_output_dir
from pipeline.core.tested_versions import warn_if_untested
from pipeline.errors import UserError
from pipeline.frontend.job import check_has_guard, check_main_guard, report_uncaught_errors
from pipeline.hf_trainer import checks
from pipeline.hf_trainer.checkpoints import Checkpoints
from pipeline.hf_trainer.dpo_precompute import Precomputing
from pipeline.hf_trainer.evaluation import Evaluations
from pipeline.hf_trainer.jobs import Jobs
from pipeline.hf_trainer.loader_processes import imports_script
from pipeline.hf_trainer.training import Training
from pipeline.hf_trainer.trl_metrics import trl_class
from pipeline.hf_trainer.whole.handover import Handover
from pipeline.unchanged.hidden_group import group_hidden
from pipeline.unchanged.trainer_program import is_trainer_program


@checks.accepting_new_parameters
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

    def __init__(self, model: Any = None, args: Any = None, *more: Any, **named: Any) -> None:
        report_uncaught_errors()
        checks.check_transformers()
        if args is None:
            args = transformers.TrainingArguments(output_dir="tmp_trainer")
        before = set(vars(self))
        hide_rank_from(*more, *named.values())
        with group_hidden():
            self.__make_parts(args)
            self.current_gradient_accumulation_steps = 1
            with patches.NO_JIT_CHECKPOINT.applied(args, enable_jit_checkpoint=False):
                super().__init__(model, args, *more, **named)
            self.__jobs.take_model()
            self.__evaluations.share_metrics_of("evaluate")
            self.__evaluations.share_metrics_of("predict")
            self.__training.adapt_loop()
        self.__precomputing.postpone()
        self.__wrap_calls()
        with logging_rank(self.__jobs.world.rank):
            warn_if_untested("transformers", transformers.__version__)
            warn_if_untested("accelerate", sys.modules["accelerate"].__version__)
            if trl_class(self) is not None:
                warn_if_untested("trl", sys.modules["trl"].__version__)
        self.__jobs.begin_identifying(args, inherited=set(vars(self)) - before)

    def __make_parts(self, args: Any) -> None:
        """Create the parts. Their names are private to this class, so a subclass's attributes cannot clash."""
        stock = super()  # not `transformers.Trainer`: a subclass may have put other classes before it in the MRO
        jobs = Jobs(self, args)
        handover = Handover(self, jobs)
        self.__jobs = jobs
        self.__precomputing = Precomputing(self, jobs, handover)
        self.__checkpoints = Checkpoints(self, stock, jobs, handover)
        self.__evaluations = Evaluations(
            self, stock, jobs, handover, self.__precomputing, inherited_step=Trainer.prediction_step
        )
        self.__training = Training(self, stock, jobs, handover, self.__checkpoints, self.__evaluations)

    def __wrap_calls(self) -> None:
        """Wrap the instance's methods, which also covers what a subclass does around `super()`, or in its place."""

        @wraps(self.train)
        def train(*more: Any, **named: Any) -> Any:
            checks.check_overrides(type(self), checks.methods_of_training(self.args))
            return type(self).train(self, *more, **named)

        calls: dict[str, Callable[..., Any]] = {"train": train, "evaluate": self.evaluate, "predict": self.predict}
        patches.HIDDEN_GROUP.set(self, **{name: self.__as_one_process(call) for name, call in calls.items()})

    def __as_one_process(self, call: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(call)
        def hidden(*more: Any, **named: Any) -> Any:
            hide_rank_from(self.train_dataset, self.eval_dataset, *more, *named.values())
            with group_hidden():
                return call(*more, **named)

        return hidden

    # --- training

    @override
    def train(self, resume_from_checkpoint: Any = None, *more: Any, **named: Any) -> Any:
        check_main_guard()
        if is_trainer_program() and imports_script(self):  # in those processes, the stock class would train
            check_has_guard()
        name_output_dir(self.args, resume_from_checkpoint, self.__jobs.world)
        return self.__training.train(resume_from_checkpoint, *more, **named)

    @override
    def _inner_training_loop(self, batch_size: Any = None, *more: Any, **named: Any) -> Any:
        self.__precomputing.run_if_due()
        return self.__training.inner_training_loop(batch_size, *more, **named)

    @override
    def _prepare_for_training(self, *more: Any, **named: Any) -> Any:
        return self.__training.prepare_for_training(*more, **named)

    @override
    def _run_epoch(self, *more: Any, **named: Any) -> None:
        self.__training.run_epoch(*more, **named)

    @override
    def get_batch_samples(self, epoch_iterator: Any, num_batches: int, *more: Any, **named: Any) -> Any:
        return self.__training.get_batch_samples(epoch_iterator, num_batches, *more, **named)

    @override
    def training_step(self, model: nn.Module, inputs: Any, num_items_in_batch: Any = None) -> Tensor:
        return self.__training.training_step(model, inputs, num_items_in_batch)

    @override
    def _maybe_log_save_evaluate(self, *more: Any, **named: Any) -> None:
        self.__training.maybe_log_save_evaluate(*more, **named)

    @override
    def _evaluate(self, *more: Any, **named: Any) -> Any:
        return self.__training.evaluate(*more, **named)

    @override
    def hyperparameter_search(self, *more: Any, **named: Any) -> Any:
        raise UserError("hyperparameter_search does not work with heturun.Trainer; start one job for each trial")

    # --- evaluation

    @override
    def evaluation_loop(
        self,
        dataloader: Any,
        description: str,
        prediction_loss_only: bool | None = None,
        ignore_keys: list[str] | None = None,
        metric_key_prefix: str = "eval",
    ) -> Any:
        hide_rank_from(dataloader)
        return self.__evaluations.evaluation_loop(
            dataloader, description, prediction_loss_only, ignore_keys, metric_key_prefix
        )

    @override
    def prediction_step(
        self, model: nn.Module, inputs: Any, prediction_loss_only: bool, ignore_keys: list[str] | None = None
    ) -> Any:
        return self.__evaluations.prediction_step(model, inputs, prediction_loss_only, ignore_keys)

    # --- saving and loading

    @override
    def save_model(self, output_dir: str | None = None, _internal_call: bool = False) -> None:
        self.__checkpoints.save_model(output_dir, _internal_call, has_own_save=type(self)._save is not Trainer._save)

    @override
    def _save(self, output_dir: str | None = None, state_dict: Any = None) -> None:
        self.__checkpoints.save(output_dir, state_dict)

    @override
    def _save_checkpoint(self, model: nn.Module, trial: Any) -> None:
        self.__checkpoints.save_checkpoint(model, trial)

    @override
    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        self.__checkpoints.save_optimizer_and_scheduler(output_dir)

    @override
    def _save_rng_state(self, output_dir: str) -> None:
        self.__checkpoints.save_rng_state(output_dir)

    @override
    def _load_from_checkpoint(self, resume_from_checkpoint: str, model: Any = None) -> None:
        self.__precomputing.run_if_due()
        self.__checkpoints.load_from_checkpoint(resume_from_checkpoint, model)

    @override
    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        self.__checkpoints.load_optimizer_and_scheduler(checkpoint)

    @override
    def _load_rng_state(self, checkpoint: str | None) -> None:
        self.__checkpoints.load_rng_state(checkpoint)

    @override
    def _load_best_model(self) -> None:
        self.__checkpoints.load_best_model()

    # --- the job

    @override
    def get_total_train_batch_size(self, args: Any) -> int:
        return self.__jobs.samples_per_update(args)

    @override
    def floating_point_ops(self, inputs: dict[str, Any]) -> int:
        """Use the recorded size: Trainer's count is slow, and halves the 4-bit weights of other stages."""
        inherited = super().floating_point_ops
        size = self.__jobs.model_size
        if size is None or getattr(inherited, "__func__", None) is not transformers.Trainer.floating_point_ops:
            return inherited(inputs)
        main_input = getattr(self.model, "main_input_name", "input_ids")
        return 6 * int(inputs[main_input].numel()) * size if main_input in inputs else 0

    @override
    def _move_model_to_device(self, model: nn.Module, device: torch.device) -> None:
        """Move only other models, such as a subclass's teacher. The stages place the Trainer's own model."""
        own_model = vars(self).get("model")  # the constructor may not have set it yet
        if own_model is not None and model is not own_model:
            super()._move_model_to_device(model, device)

    @override
    def end(self) -> None:
        self.__jobs.end()


def has_joined(trainer: object) -> bool:
    """Return whether the constructor of `heturun.Trainer` has begun for a trainer."""
    return any(type(value) is Jobs for value in vars(trainer).values())


def adapt_trainer[T: type](kind: T) -> T:
    """Return a subclass of `transformers.Trainer`, such as TRL's `SFTTrainer`, as a `heturun.Trainer`.

    Raises:
        UserError: `kind` is not a subclass of `transformers.Trainer`.
    """
    report_uncaught_errors()
    if not (isinstance(kind, type) and issubclass(kind, transformers.Trainer)):
        raise UserError(
            f"adapt_trainer was given {kind!r:.60}; pass a subclass of transformers.Trainer, not an instance"
        )
    return _adapted(kind)  # type: ignore[arg-type, return-value]


@cache
def _adapted(kind: type) -> type:
    if kind is transformers.Trainer:
        return Trainer
    if issubclass(kind, Trainer):
        return kind

    @wraps(kind.__init__)
    def build_on_host(self: Any, *more: Any, **named: Any) -> None:
        arguments = dict(zip(("model", "args"), more, strict=False)) | named
        args: Any = arguments.get("args")
        if isinstance(arguments.get("model"), str) and hasattr(args, "model_init_kwargs"):
            args.model_init_kwargs = {"device_map": None, **(args.model_init_kwargs or {})}  # TRL would fill all GPUs
        hide_rank_from(*more, *named.values())  # TRL's constructors read a sample
        with group_hidden():
            super(adapted, self).__init__(*more, **named)  # heturun's constructor, if `kind` has none of its own
        if not has_joined(self):
            raise UserError(
                f"{kind.__name__}.__init__ calls Trainer.__init__ by name or not at all, which skips heturun's "
                "__init__; call super().__init__"
            )

    members = {"__module__": __name__, "__doc__": kind.__doc__, "__init__": build_on_host}
    adapted: Any = type(kind.__name__, (kind, Trainer), members)
    return adapted  # type: ignore[no-any-return]


Seq2SeqTrainer: Any = _adapted(transformers.Seq2SeqTrainer)
