"""The quality that `heturun compare --target` asks for, and what each run has spent to reach it."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import mean, median, stdev
from typing import NamedTuple

from typing_extensions import override

from heturun.compare.metrics import Curve, Validation
from pipeline.errors import UserError

TARGET = re.compile(
    r"\s*(?P<metric>[^<>=\s]+)\s*(?P<sign>[<>]?=)\s*(?P<value>-?\d*\.?\d+(e-?\d+)?)\s*(?P<percent>%?)\s*"
)
FALLING = re.compile(r"loss$|(^|_)(ppl|perplexity|error|wer|cer|mse|rmse|mae)$")
# Student's t for a two-sided 95 % interval, by the number of pairs. Others take the next smaller number's.
T95 = {2: 12.71, 3: 4.303, 4: 3.182, 5: 2.776, 6: 2.571, 7: 2.447, 8: 2.365, 10: 2.262, 15: 2.145, 30: 2.045}


class Target(NamedTuple):
    """A value that a validation metric is to rise or fall to."""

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
            raise UserError(f"--target {text}: expected METRIC=VALUE, as in acc=88.3% or loss=2.5; quote >= and <=")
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
        return f"{self.metric} {sign} {self.value:g}"

    def value_in(self, validation: Validation) -> float:
        """Return the metric's value; NaN if the validation lacks it."""
        return validation.metrics.get(self.metric, math.nan)

    def is_met_by(self, validation: Validation) -> bool:
        value = self.value_in(validation)
        if math.isclose(value, self.value, rel_tol=1e-7):  # 8,830 of 10,000 in float32 meets 88.3 %
            return True
        return value > self.value if self.rises else value < self.value

    def check(self, validations: Sequence[Validation]) -> None:
        """Raise `UserError` unless a finished run's validations have the metric."""
        if not validations:
            raise UserError(
                f"--target {self}: the command logs no validation; give it a validation set and another --out"
            )
        names = validations[-1].metrics
        if self.metric not in names:
            raise UserError(
                f"--target {self}: the validations have {', '.join(names)}; repeat the command with one of these, "
                "which keeps the finished runs"
            )


@dataclass(frozen=True)
class TargetRuns:
    """The runs of one variant in one scenario, measured against the target.

    Attributes:
        runs: the validations by round; none if the run has failed.
        baseline: those of the first variant, whose rounds have the same seeds.
    """

    target: Target
    runs: Mapping[int, Sequence[Validation]]
    baseline: Mapping[int, Sequence[Validation]]

    def costs(self, cost: Callable[[Validation], float]) -> list[float]:
        """Return each round's cost at its first validation that meets the target; infinity if none does."""
        return [self._cost(validations, cost) for validations in self.runs.values()]

    @property
    def seconds(self) -> list[float]:
        """Each round's training time to the target."""
        return self.costs(_seconds)

    @property
    def times_sooner(self) -> float | None:
        """The median ratio of the baseline's time to this variant's, or None unless both always reach the target."""
        ratios = []
        for number in self.runs.keys() & self.baseline.keys():
            own_s = self._cost(self.runs[number], _seconds)
            baseline_s = self._cost(self.baseline[number], _seconds)
            if math.inf in (own_s, baseline_s) or not own_s:
                return None
            ratios.append(baseline_s / own_s)
        return median(ratios) if ratios else None

    @property
    def final_values(self) -> list[float]:
        """The metric at the last validation of each run that has finished."""
        return [self.target.value_in(validations[-1]) for validations in self.runs.values() if validations]

    @property
    def difference(self) -> tuple[float, float | None] | None:
        """The mean difference of the final value to the baseline's with the same seed, and its 95 % margin."""
        differences = [
            self.target.value_in(validations[-1]) - self.target.value_in(self.baseline[number][-1])
            for number, validations in self.runs.items()
            if validations and self.baseline.get(number)
        ]
        pairs = len(differences)
        if self.runs is self.baseline or not pairs or not all(map(math.isfinite, differences)):
            return None
        if pairs == 1:
            return differences[0], None
        quantile = T95[max(listed for listed in T95 if listed <= pairs)]
        return mean(differences), quantile * stdev(differences) / math.sqrt(pairs)

    @property
    def curves(self) -> list[Curve]:
        """(training time, metric) of each run that has finished."""
        return [
            [(validation.seconds, self.target.value_in(validation)) for validation in validations]
            for validations in self.runs.values()
            if validations
        ]

    def _cost(self, validations: Sequence[Validation], cost: Callable[[Validation], float]) -> float:
        return next((cost(validation) for validation in validations if self.target.is_met_by(validation)), math.inf)


def _seconds(validation: Validation) -> float:
    return validation.seconds
