"""What each run has spent to reach the --target of `heturun compare`."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import mean, median, stdev

from heturun.compare.metrics import Validation
from pipeline.core.target import Target
from pipeline.errors import UserError

# Student's t for a two-sided 95 % interval, by the number of pairs. Others take the next smaller number's.
T95 = {2: 12.71, 3: 4.303, 4: 3.182, 5: 2.776, 6: 2.571, 7: 2.447, 8: 2.365, 10: 2.262, 15: 2.145, 30: 2.045}


def check_metric(target: Target, validations: Sequence[Validation]) -> None:
    """Raise `UserError` unless a finished run's validations have the target's metric."""
    if not validations:
        raise UserError(
            f"--target {target}: the command logs no validation; give it a validation set and another --out"
        )
    names = validations[-1].metrics
    if target.metric not in names:
        raise UserError(
            f"--target {target}: the validations have {', '.join(names)}; repeat the command with one of these, "
            "which keeps the finished runs"
        )


@dataclass(frozen=True)
class TargetRuns:
    """The runs of one variant in one scenario, measured against the target.

    Attributes:
        runs: the validations by round; none if the run has failed.
        baseline: those of the first variant, whose rounds have the same seeds.
        are_stopped: whether the runs ended at the target, so that their final values say nothing.
    """

    target: Target
    runs: Mapping[int, Sequence[Validation]]
    baseline: Mapping[int, Sequence[Validation]]
    are_stopped: bool = False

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
        if self.are_stopped:
            return []
        return [self._value(validations[-1]) for validations in self.runs.values() if validations]

    @property
    def difference(self) -> tuple[float, float | None] | None:
        """The mean difference of the final value to the baseline's with the same seed, and its 95 % margin."""
        differences = [
            self._value(validations[-1]) - self._value(self.baseline[number][-1])
            for number, validations in self.runs.items()
            if validations and self.baseline.get(number)
        ]
        pairs = len(differences)
        if self.are_stopped or self.runs is self.baseline or not pairs or not all(map(math.isfinite, differences)):
            return None
        if pairs == 1:
            return differences[0], None
        quantile = T95[max(listed for listed in T95 if listed <= pairs)]
        return mean(differences), quantile * stdev(differences) / math.sqrt(pairs)

    def _value(self, validation: Validation) -> float:
        return self.target.value_in(validation.metrics)

    def _cost(self, validations: Sequence[Validation], cost: Callable[[Validation], float]) -> float:
        for validation in validations:
            if self.target.is_met_by(validation.metrics):
                return cost(validation)
        return math.inf


def _seconds(validation: Validation) -> float:
    return validation.seconds
