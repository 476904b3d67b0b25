"""`heturun.Trainer`, `heturun.Seq2SeqTrainer` and `heturun.adapt_trainer`.

Every rank runs Trainer's own loop, as a single process would on the global batch. The class stands between a subclass
and `transformers.Trainer`, so overrides that call `super()` reach it. Its own overrides are divided by job:

    base.py           joining and starting the job
    training.py       the updates, and what the ranks agree on after each
    evaluation.py     `evaluate` and `predict`
    checkpoints.py    saving, resuming and snapshots
    whole/mixin.py    the whole model between these calls
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import cache, wraps
from typing import Any, TypeVar

import transformers
from typing_extensions import override

from pipeline.api.job import report_uncaught_errors
from pipeline.api.options import resolve_options
from pipeline.cluster.hidden_group import group_hidden
from pipeline.core import patches
from pipeline.core.log import logging_rank
from pipeline.core.tested_versions import warn_if_untested
from pipeline.errors import UserError
from pipeline.hf_trainer import checks
from pipeline.hf_trainer.dpo_precompute import Precomputing
from pipeline.hf_trainer.identity import describe_trainer
from pipeline.hf_trainer.loss import TrainerLoss
from pipeline.hf_trainer.trl_metrics import trl_class
from pipeline.hf_trainer.whole.mixin import WholeModelMixin
from pipeline.train.attempts.job_identity import identify_trainer

T = TypeVar("T", bound=type)


@checks.accepting_new_parameters
class Trainer(WholeModelMixin):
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
        with group_hidden():
            super().__init__(model, args, *more, **named)
        self._precomputing = Precomputing(self)
        self._wrap_calls()
        self._inherited = set(vars(self)) - before
        with logging_rank(self._world.rank):
            warn_if_untested("transformers", transformers.__version__)
            if trl_class(self) is not None:
                warn_if_untested("trl", sys.modules["trl"].__version__)
        self._identify = identify_trainer(
            lambda: resolve_options(checks.options_of(args), []).settings,
            self,
            self._world,
            lambda conditions: describe_trainer(self, TrainerLoss(self, self._inherited), conditions),
        )

    @override
    def _load_from_checkpoint(self, resume_from_checkpoint: str, model: Any = None) -> None:
        self._precomputing.run_if_due()
        super()._load_from_checkpoint(resume_from_checkpoint, model)

    @override
    def _inner_training_loop(self, batch_size: Any = None, *more: Any, **named: Any) -> Any:
        self._precomputing.run_if_due()
        return super()._inner_training_loop(batch_size, *more, **named)

    @override
    def _evaluate_and_share(self, *more: Any, **named: Any) -> Any:
        self._precomputing.run_if_due()
        return super()._evaluate_and_share(*more, **named)

    def _wrap_calls(self) -> None:
        """Wrap the instance's methods, which also covers what a subclass does around `super()`, or in its place."""

        @wraps(self.train)
        def train(*more: Any, **named: Any) -> Any:
            checks.check_overrides(type(self), checks.methods_of_training(self.args))
            return type(self).train(self, *more, **named)

        calls: dict[str, Callable[..., Any]] = {"train": train, "evaluate": self.evaluate, "predict": self.predict}
        patches.HIDDEN_GROUP.set(self, **{name: group_hidden()(call) for name, call in calls.items()})


def adapt_trainer(kind: T) -> T:
    """Return a subclass of `transformers.Trainer`, such as TRL's `SFTTrainer`, as a `heturun.Trainer`.

    Raises:
        UserError: it is no such class.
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

    @wraps(kind.__init__)
    def build_on_host(self: Any, *more: Any, **named: Any) -> None:
        arguments = dict(zip(("model", "args"), more, strict=False)) | named
        args: Any = arguments.get("args")
        if isinstance(arguments.get("model"), str) and hasattr(args, "model_init_kwargs"):
            args.model_init_kwargs = {"device_map": None, **(args.model_init_kwargs or {})}  # TRL would fill all GPUs
        with group_hidden():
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
