"""The value that a validation metric is to reach in a comparison. Does not import torch."""

import math
import re
from collections.abc import Collection, Mapping
from numbers import Real
from typing import Any, NamedTuple, override

from pipeline.errors import UserError

TARGET = re.compile(
    r"\s*(?P<metric>[^<>=\s]+)\s*(?P<sign>[<>]?=)\s*(?P<value>-?\d*\.?\d+(e[-+]?\d+)?)\s*(?P<percent>%?)\s*"
)
FALLING = re.compile(r"loss$|(^|_)(ppl|perplexity|error|wer|cer|mse|rmse|mae)$")
# The ranges of heturun's own metrics.
FRACTIONS = re.compile(r"(ns_)?acc\d*")
LEAST_VALUES = {"loss": 0, "lm": 0, "ns": 0, "ppl": 1}


class Target(NamedTuple):
    """A value that a validation metric, named without `eval_`, is to rise or fall to."""

    metric: str
    value: float
    rises: bool

    @classmethod
    def parse(cls, text: str) -> Target:
        """Parse --target. With `=`, the metric's name says whether it falls.

        >>> [str(Target.parse(text)) for text in ("acc=88.3%", "eval_loss=2.5", "distance<=1e-3")]
        ['acc >= 0.883', 'loss <= 2.5', 'distance <= 0.001']

        Raises:
            UserError: the text has another form.
        """
        match = TARGET.fullmatch(text)
        if match is None:
            raise UserError(
                f"--target {text}: expected METRIC=VALUE, as in acc=88.3% or loss=2.5; quote >= and <= in a shell"
            )
        metric = match["metric"].removeprefix("eval_")
        value = float(match["value"])
        if match["percent"]:
            value /= 100
        if match["sign"] == "=":
            return cls(metric, value, rises=not FALLING.search(metric))
        return cls(metric, value, rises=match["sign"] == ">=")

    @override
    def __str__(self) -> str:
        sign = ">=" if self.rises else "<="
        return f"{self.metric} {sign} {self.value:.12g}"

    def check_metric(self, names: Collection[str], *, whose: str = "the validations") -> None:
        """Raise `UserError` unless the target's metric is among `names`, the metrics of a validation."""
        if self.metric not in names:
            raise UserError(f"--target {self}: {whose} report only {', '.join(names)}; rerun with one of these metrics")

    def check_range(self) -> None:
        """Raise `UserError` if heturun's own metric of this name cannot have the value."""
        if FRACTIONS.fullmatch(self.metric) and not 0 <= self.value <= 1:
            per_cent = self.value if 1 < self.value <= 100 else 75
            raise UserError(f"--target {self}: expected 0 to 1, or a percentage such as {self.metric}={per_cent:g}%")
        least = LEAST_VALUES.get(self.metric, -math.inf)
        if self.value < least:
            raise UserError(f"--target {self}: {self.metric} is never below {least}; use a higher value")

    def value_in(self, metrics: Mapping[str, Any]) -> float:
        """Return the metric's value; NaN if there is no such number."""
        value = metrics.get(self.metric)
        return float(value) if isinstance(value, Real) else math.nan

    def is_met_by(self, metrics: Mapping[str, Any]) -> bool:
        value = self.value_in(metrics)
        if math.isclose(value, self.value, rel_tol=1e-7):  # 8,830 of 10,000 in float32 meets 88.3 %
            return True
        return value > self.value if self.rises else value < self.value
