"""Track one validation metric, for the best checkpoint and for early stopping, by the same rules as Trainer."""

import math
from collections.abc import Mapping
from numbers import Real
from typing import Any, NamedTuple

from pipeline.core.config.evaluation import EvaluationConfig
from pipeline.errors import UserError

REMEMBERED = 8  # improvements kept; an earlier one is used if the best one's checkpoint could not be written


class BestMetric(NamedTuple):
    """The history of the tracked metric.

    Attributes:
        improvements: (step, value, all metrics) of the last validations that were the best so far, the best first.
        reference, waited: the best value of the periodic validations, and how many have not improved on it since. The
            extra validation at the end of a run is left out, so that an extended run stops where a long run does.
    """

    improvements: tuple[tuple[int, float, dict[str, Any]], ...] = ()
    reference: float | None = None
    waited: int = 0

    @property
    def step(self) -> int | None:
        return self.improvements[0][0] if self.improvements else None

    @property
    def value(self) -> float | None:
        return self.improvements[0][1] if self.improvements else None

    def after(
        self, step: int, value: float, metrics: dict[str, Any], config: EvaluationConfig, *, periodic: bool
    ) -> BestMetric:
        """Return the state after one more validation.

        >>> best, config = BestMetric(), EvaluationConfig(early_stopping_patience=2, early_stopping_threshold=0.1)
        >>> for step, loss in enumerate([2.0, 1.0, 0.95, math.nan]):
        ...     best = best.after(step, loss, {}, config, periodic=True)
        >>> best.step, best.value, best.waited
        (2, 0.95, 2)
        """

        def gain(before: float | None) -> float:
            sign = 1 if config.maximises else -1
            score_before = -math.inf if before is None else sign * before
            return sign * value - score_before

        best = self
        if gain(self.value) > 0:
            improvements = ((step, value, metrics), *self.improvements)
            best = self._replace(improvements=improvements[:REMEMBERED])
        if not periodic:
            return best
        periodic_gain = gain(self.reference)
        if periodic_gain > 0:
            best = best._replace(reference=value)
        if periodic_gain > config.early_stopping_threshold:
            return best._replace(waited=0)
        return best._replace(waited=self.waited + 1)


def metric_key(name: str | None, first_set: str) -> str:
    """Return the key of --metric-for-best-model among the metrics; by default the loss of the first validation set.

    >>> metric_key("f1", ""), metric_key("eval_a_f1", "a"), metric_key(None, "a")
    ('eval_f1', 'eval_a_f1', 'eval_a_loss')
    """
    if not name:
        name = f"{first_set}_loss".lstrip("_")
    return "eval_" + name.removeprefix("eval_")


def metric_value(metrics: Mapping[str, Any], key: str) -> float:
    """Return a metric, or raise `UserError` if it is absent or not a number."""
    if not isinstance(metrics.get(key), Real):
        choices = ", ".join(name for name, value in metrics.items() if isinstance(value, Real))
        raise UserError(f"--metric-for-best-model: validation reports no metric named {key}; choose from {choices}")
    return float(metrics[key])
