"""Tell a difference between two variants from noise. Values are compared within each round, under the same load."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import combinations
from math import comb, inf, log, sqrt
from statistics import mean, median, stdev

import numpy as np

from heturun.compare.metrics import Curve

ByRound = Mapping[int, float]
LEAST_ROUNDS = 2  # one shows nothing of the noise
RISK = 0.05  # of naming a winner among equal runs
LEAST_LEAD = 1.05  # a smaller one may come from the order of the trials, which is the same in every round


def margin_of_mean(values: Sequence[float]) -> float:
    """Return half the width of Student's two-sided confidence interval for the mean of two or more values."""
    return _quantile(len(values) - 1, RISK) * stdev(values) / sqrt(len(values))


def _quantile(degrees_of_freedom: int, risk: float) -> float:
    from scipy.special import stdtrit  # slow to import

    return float(stdtrit(degrees_of_freedom, 1 - risk / 2))


def leaders(seconds: Mapping[str, ByRound]) -> list[str]:
    """Return the winner alone, or else the runs that may be the quickest, given their times per sample or to a target.

    A winner beats every other run in a paired t-test on the logarithms. Without one, any pair of runs could drop one
    from the list, so the pairs share the risk (Bonferroni). One pair's few rounds are too weak for so small a risk, so
    that second test takes its noise from all runs.

    >>> leaders({"a": {1: 10, 2: 21}, "b": {1: 30, 2: 60}}), leaders({"a": {1: 10, 2: 10}, "b": {1: 11, 2: 19}})
    (['a'], ['a', 'b'])
    """
    best = quickest(seconds)
    beaten = {}
    for label in seconds:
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
    """Return the run with the least median."""
    return min(seconds, key=lambda label: median(seconds[label].values()))


def are_level(seconds: Sequence[ByRound]) -> bool:
    """Return whether the confidence interval of every pair's ratio is so narrow that neither has the least lead.

    >>> steady = {1: 100, 2: 101, 3: 100}
    >>> are_level([steady, {1: 101, 2: 101, 3: 100}]), are_level([steady, {1: 90, 2: 101, 3: 110}])
    (True, False)
    """
    if any(inf in rounds.values() for rounds in seconds):
        return False
    for first, second in combinations(seconds, 2):
        leads = _leads(first, second)
        if len(leads) < LEAST_ROUNDS or abs(mean(leads)) + margin_of_mean(leads) > log(LEAST_LEAD):
            return False
    return True


def _leads(seconds: ByRound, others: ByRound) -> list[float]:
    """Return the logarithm of each round's ratio; none if the others have reached a target that this run has missed.

    A missed target takes infinitely long. It loses its round, but says nothing of the size of a lead.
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
    """Return whether losses are below the others by more than the rounds differ, and than the curves scatter.

    The mean of several rounds scatters less, so a smaller gap suffices.
    """
    gaps = [others[number] - losses[number] for number in losses.keys() & others.keys()]
    if len(gaps) < LEAST_ROUNDS or not all(0 < gap < inf for gap in gaps):
        return False
    noise: float = 2 * mean(map(scatter, curves)) / len(gaps) ** 0.5
    return mean(gaps) > max(noise, margin_of_mean(gaps))


def scatter(curve: Curve) -> float:
    """Return how far a loss lies from the mean of its two neighbours, on average; inf if none has two.

    >>> scatter([(1, 9.0), (2, 7.0), (3, 5.0)]), scatter([(1, 2.0), (2, 3.0), (3, 2.0)])
    (0.0, 1.0)
    """
    losses = [loss for _, loss in curve]
    triples = zip(losses, losses[1:], losses[2:], strict=False)
    distances = [abs(middle - (before + after) / 2) for before, middle, after in triples]
    return mean(distances) if distances else inf
