"""What each run has spent to reach the --target of `heturun compare`."""

import math
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from statistics import mean, median
from typing import NamedTuple

from heturun.compare.metrics import Validation, value_at_samples
from heturun.compare.noise import ByRound, Times, margin_of_mean
from heturun.compare.results import Outcome, Result
from pipeline.core.config.base import FIT
from pipeline.core.target import FRACTIONS, Target
from pipeline.errors import UserError


def check_target(target: Target, result: Result) -> None:
    """Raise `UserError` if a run shows that its validations can never meet the target."""
    figures = result.figures
    if not figures.validations:
        if result.is_complete and not figures.gaps:
            raise UserError(
                f"--target {target}: {result.folder} has no validation results; train with a validation set"
            )
        return
    target.check_metric(figures.validations[-1].metrics, whose=f"the validations of {result.folder}")
    is_built_in = figures.settings.get("task", FIT) != FIT and not figures.settings.get("loss")
    # A user's own accuracy may be in per cent.
    stays_below_one = all(target.value_in(validation.metrics) <= 1 for validation in figures.validations)
    if is_built_in or (FRACTIONS.fullmatch(target.metric) and result.is_complete and stays_below_one):
        target.check_range()


class Difference(NamedTuple):
    """The mean difference of a metric to the baseline's with the same seed.

    Attributes:
        margin: half the width of the mean's 95 % confidence interval; None for a single seed.
        samples: the sample count at which the runs were compared; None if they were compared at their ends.
    """

    value: float
    margin: float | None
    samples: float | None


@dataclass(frozen=True)
class TargetRuns:
    """The runs of one variant in one scenario, measured against the target.

    Attributes:
        runs: the variant's results, by round.
        baseline: the first variant's results, whose rounds have the same seeds.
        are_stopped: whether the runs ended at the target, so that their final values say nothing.
    """

    target: Target
    runs: Mapping[int, Result]
    baseline: Mapping[int, Result]
    are_stopped: bool = False

    @property
    def outcomes(self) -> Counter[Outcome]:
        return Counter(result.outcome(self.target) for result in self.runs.values())

    def costs(self, cost: Callable[[Validation], float]) -> ByRound:
        """Return the known costs at the first validation that meets the target; infinity where it was missed."""
        return self._costs_of(self.runs, cost)

    @property
    def seconds(self) -> ByRound:
        """The known training times to the target."""
        return self.costs(_seconds)

    @property
    def times(self) -> Times:
        """The times of the two validations between which each round has met the target."""
        return self._times_of(self.runs)

    @property
    def times_sooner(self) -> float | None:
        """The median ratio of the baseline's time to this variant's.

        It is None if either has missed the target, or if their validations are too rare to tell which was sooner.
        """
        own = self.times
        baseline = self._times_of(self.baseline)
        if not own.is_before(baseline) and not baseline.is_before(own):
            return None
        own_s = own.latest
        baseline_s = baseline.latest
        ratios = []
        for number in own_s.keys() & baseline_s.keys():
            if math.inf in (own_s[number], baseline_s[number]) or not own_s[number]:
                return None
            ratios.append(baseline_s[number] / own_s[number])
        return median(ratios) if ratios else None

    @property
    def final_values(self) -> list[float]:
        """The target's metric at the end of each run that has ended."""
        if self.are_stopped:
            return []
        return [self._final_value(result) for result in self.runs.values() if self._has_final_value(result)]

    @property
    def difference(self) -> Difference | None:
        """The difference of final values or, until a pair of runs has ended, at the latest sample count all share."""
        if self.runs is self.baseline:
            return None
        pairs = [(self.runs[number], self.baseline[number]) for number in self.runs.keys() & self.baseline.keys()]
        ended = [pair for pair in pairs if all(map(self._has_final_value, pair))]
        if ended:
            if self.are_stopped:
                return None
            return _mean_difference([self._final_value(own) - self._final_value(base) for own, base in ended], None)

        begun = [pair for pair in pairs if all(result.figures.validations and not result.why for result in pair)]
        samples = min((result.figures.validations[-1].samples for pair in begun for result in pair), default=0.0)
        differences = []
        for own, base in begun:
            own_value = value_at_samples(own.figures.validations, self.target.metric, samples)
            base_value = value_at_samples(base.figures.validations, self.target.metric, samples)
            if own_value is not None and base_value is not None:
                differences.append(own_value - base_value)
        return _mean_difference(differences, samples)

    def _has_final_value(self, result: Result) -> bool:
        return result.is_final(self.target) and not result.figures.has_gap_at_end

    def _final_value(self, result: Result) -> float:
        if result.has_diverged or not result.figures.validations:
            return math.nan
        return self.target.value_in(result.figures.validations[-1].metrics)

    def _times_of(self, runs: Mapping[int, Result]) -> Times:
        latest = self._costs_of(runs, _seconds)
        earliest = {}
        for number, met_s in latest.items():
            validations = runs[number].figures.validations
            earlier_s = [validation.seconds for validation in validations if validation.seconds < met_s]
            earliest[number] = math.inf if met_s == math.inf else max(earlier_s, default=0.0)
        return Times(earliest, latest)

    def _costs_of(self, runs: Mapping[int, Result], cost: Callable[[Validation], float]) -> ByRound:
        costs = {}
        for number, result in runs.items():
            if result.outcome(self.target) in (Outcome.REACHED, Outcome.MISSED):
                meeting = (point for point in result.figures.validations if self.target.is_met_by(point.metrics))
                costs[number] = next(map(cost, meeting), math.inf)
        return costs


def _mean_difference(differences: list[float], samples: float | None) -> Difference | None:
    if not differences or not all(map(math.isfinite, differences)):
        return None
    margin = margin_of_mean(differences) if len(differences) > 1 else None
    return Difference(mean(differences), margin, samples)


def _seconds(validation: Validation) -> float:
    return validation.seconds
