"""Config of validation within an epoch, the best checkpoint, and early stopping, under Trainer's option names."""

from dataclasses import dataclass
from typing import override

from pipeline.core.config.base import Config
from pipeline.core.options.flags import flag
from pipeline.core.options.needs import Need
from pipeline.core.options.value_parsers import parse_bool
from pipeline.errors import UserError


@dataclass(frozen=True, kw_only=True)
class EvaluationConfig(Config):
    """When to validate, and what follows from the result."""

    eval_steps: float | None = flag(
        None,
        "validate every N optimiser steps instead of after epochs; a value below 1 is a fraction of the run",
        group="validation",
        metavar="N",
        gt=0,
        replaces=("validate_every",),
    )
    metric_for_best_model: str | None = flag(
        None, "save and keep the checkpoint with the best value of this metric, such as loss or eval_f1"
    )
    greater_is_better: bool | None = flag(
        None,
        "treat higher values of --metric-for-best-model as better (default: true, unless its name ends in loss)",
        convert=parse_bool,
        metavar="BOOL",
        const="true",
    )
    load_best_model_at_end: bool = flag(False, "load the best-scoring weights at the end of training")
    early_stopping_patience: int | None = flag(None, "stop after N validations in a row without an improvement", ge=1)
    early_stopping_threshold: float = flag(
        0.0,
        "threshold that a change must exceed to count as an improvement for early stopping",
        ge=0,
        needs=(
            Need.given(
                "early_stopping_patience",
                "--early-stopping-threshold has no effect by itself",
                "also set --early-stopping-patience",
            ),
        ),
    )

    @override
    def __post_init__(self) -> None:
        super().__post_init__()
        if self.eval_steps is not None and self.eval_steps > 1 and self.eval_steps % 1:
            raise UserError(f"--eval-steps {self.eval_steps:g}: expected a whole number, or a fraction below 1")

    @property
    def keeps_best(self) -> bool:
        """Whether the best validation gets a checkpoint, if any are written."""
        return self.metric_for_best_model is not None or self.load_best_model_at_end

    @property
    def maximises(self) -> bool:
        """Whether a greater value of the metric is better."""
        by_name = not (self.metric_for_best_model or "loss").endswith("loss")
        return by_name if self.greater_is_better is None else self.greater_is_better

    @property
    def validation_options(self) -> list[str]:
        """The fields that were given and need validation."""
        names = ("eval_steps", "metric_for_best_model", "load_best_model_at_end", "early_stopping_patience")
        return [name for name in names if getattr(self, name)]
