"""Tell a difference between two variants from noise. Values are compared within each round, under the same load."""

from collections.abc import Mapping, Sequence
from itertools import permutations
from math import comb, inf, log, sqrt
from statistics import mean, median, stdev
from typing import NamedTuple

import numpy as np

from heturun.compare.metrics import Curve

ByRound = Mapping[int, float]
LEAST_ROUNDS = 2  # a single round shows nothing of the noise
RISK = 0.05  # probability of naming a winner among equal runs
LEAST_LEAD = 1.05  # a smaller lead may come from the order of the trials, which is the same in every round


class Times(NamedTuple):
    """A run's time in each round, which is known to lie above `earliest` and at most at `latest`.

    A target is met at some time between two validations. A time per sample is exact, so both bounds are equal.
    Both are infinite in a round that has missed the target.
    """

    earliest: ByRound
    latest: ByRound

    def is_before(self, other: Times) -> bool:
        """Return whether this run's interval ends before the other's begins, in most of the rounds that both have.

        >>> early, late = Times({1: 0}, {1: 4}), Times({1: 5}, {1: 10})
        >>> early.is_before(late), late.is_before(early), early.is_before(Times({1: 3}, {1: 10}))
        (True, False, False)
        """
        numbers = self.latest.keys() & other.latest.keys()
        reached = [number for number in numbers if self.latest[number] < inf]
        ahead = [number for number in reached if self.latest[number] <= other.earliest[number]]
        return 2 * len(ahead) > len(numbers)


def margin_of_mean(values: Sequence[float]) -> float:
    """Return half the width of Student's two-sided confidence interval for the mean of two or more values."""
    return _quantile(len(values) - 1, RISK) * stdev(values) / sqrt(len(values))


def _quantile(degrees_of_freedom: int, risk: float) -> float:
    from scipy.special import stdtrit  # slow to import

    return float(stdtrit(degrees_of_freedom, 1 - risk / 2))


def leaders(times: Mapping[str, Times]) -> list[str]:
    """Return the winner alone, or else the runs that may be the quickest, given their times per sample or to a target.

    A winner's intervals precede every other run's, and it beats each run in a paired t-test on the logarithms of the
    times. Without a winner, any pair of runs could remove a run from the list, so the pairs share the risk
    (Bonferroni). One pair has too few rounds to test at so small a risk, so this second test pools the variance of all
    runs.

    >>> quick = Times({1: 5, 2: 10}, {1: 10, 2: 21})
    >>> leaders({"a": quick, "b": Times({1: 20, 2: 40}, {1: 30, 2: 60})})
    ['a']
    >>> leaders({"a": quick, "b": Times({1: 0, 2: 0}, {1: 30, 2: 60})})
    ['a', 'b']
    """
    seconds = {label: run_times.latest for label, run_times in times.items()}
    best = quickest(seconds)
    beaten = {}
    for label in seconds:
        if not times[best].is_before(times[label]):
            continue
        leads = _leads(seconds[best], seconds[label])
        if len(leads) >= LEAST_ROUNDS and mean(leads) > max(log(LEAST_LEAD), margin_of_mean(leads)):
            beaten[label] = leads
    if len(beaten) == len(seconds) - 1:
        return [best]
    if not beaten:
        return list(seconds)

    variance, degrees_of_freedom = _pooled_variance(seconds)
    margin_of_round = _quantile(degrees_of_freedom, RISK / comb(len(seconds), 2)) * sqrt(2 * variance)
    slower = [label for label, leads in beaten.items() if mean(leads) > margin_of_round / sqrt(len(leads))]
    return [label for label in seconds if label not in slower]


def quickest(seconds: Mapping[str, ByRound]) -> str:
    """Return the run with the lowest median time."""
    return min(seconds, key=lambda label: median(seconds[label].values()))


def are_level(times: Sequence[Times]) -> bool:
    """Return whether the confidence interval of every pair's ratio rules out a lead of more than `LEAST_LEAD`.

    The condition must hold for any times within the bounds.

    >>> steady = {1: 100, 2: 101, 3: 100}
    >>> exact, coarse = Times(steady, steady), Times({1: 50, 2: 50, 3: 50}, steady)
    >>> are_level([exact, exact]), are_level([exact, coarse])
    (True, False)
    """
    if any(inf in run_times.latest.values() for run_times in times):
        return False
    for first, second in permutations(times, 2):
        leads = _leads(first.earliest, second.latest)
        if len(leads) < LEAST_ROUNDS or abs(mean(leads)) + margin_of_mean(leads) > log(LEAST_LEAD):
            return False
    return True


def _leads(seconds: ByRound, others: ByRound) -> list[float]:
    """Return the log of each round's ratio `others / seconds`; empty if only `seconds` misses the target in a round.

    A missed target counts as infinite time: the run loses that round, but the round says nothing of the lead's size.
    """
    leads = []
    for number in seconds.keys() & others.keys():
        if others[number] == inf:
            continue
        if not 0 < seconds[number] < inf or not others[number]:
            return []
        leads.append(log(others[number] / seconds[number]))
    return leads


def _pooled_variance(seconds: Mapping[str, ByRound]) -> tuple[float, int]:
    """Return the variance of a log time that neither its run nor its round explains, and its degrees of freedom.

    This is the residual of a two-way analysis of variance. Two runs must have times in the same two rounds.
    """
    numbers = sorted({number for rounds in seconds.values() for number in rounds})
    design = []
    log_times = []
    for label, rounds in seconds.items():
        of_run = [other == label for other in seconds]
        for number, time_s in rounds.items():
            if 0 < time_s < inf:
                of_round = [other == number for other in numbers]
                design.append(of_run + of_round)
                log_times.append(log(time_s))
    matrix = np.array(design, dtype=float)
    effects, _, rank, _ = np.linalg.lstsq(matrix, log_times, rcond=None)
    residuals = matrix @ effects - log_times
    degrees_of_freedom = len(log_times) - int(rank)
    return float(residuals @ residuals) / degrees_of_freedom, degrees_of_freedom


def is_clearly_lower_loss(losses: ByRound, others: ByRound, curves: Sequence[Curve]) -> bool:
    """Return whether `losses` are below `others` by more than the noise between rounds and the curves' scatter.

    The mean of several rounds scatters less, so a smaller gap suffices.
    """
    gaps = [others[number] - losses[number] for number in losses.keys() & others.keys()]
    if len(gaps) < LEAST_ROUNDS or not all(0 < gap < inf for gap in gaps):
        return False
    noise: float = 2 * mean(map(scatter, curves)) / len(gaps) ** 0.5
    return mean(gaps) > max(noise, margin_of_mean(gaps))


def scatter(curve: Curve) -> float:
    """Return the mean distance of a loss from the mean of its two neighbours; inf for fewer than three losses.

    >>> scatter([(1, 9.0), (2, 7.0), (3, 5.0)]), scatter([(1, 2.0), (2, 3.0), (3, 2.0)])
    (0.0, 1.0)
    """
    losses = [loss for _, loss in curve]
    triples = zip(losses, losses[1:], losses[2:], strict=False)
    distances = [abs(middle - (before + after) / 2) for before, middle, after in triples]
    return mean(distances) if distances else inf
