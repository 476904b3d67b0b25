"""Tell a difference between two variants from noise. Values are compared within each round, under the same load."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import comb, inf, log, sqrt
from statistics import mean, median, stdev

from heturun.compare.metrics import Curve

ByRound = Mapping[int, float]
LEAST_ROUNDS = 2  # one shows nothing of the noise
RISK = 0.05  # of naming a winner among equal runs
LEAST_LEAD = 1.05  # a smaller one may come from the order of the trials, which is the same in every round


def margin_of_mean(values: Sequence[float], risk: float = RISK) -> float:
    """Return half the width of Student's two-sided confidence interval for the mean of two or more values."""
    from scipy.special import stdtrit  # slow to import

    quantile = float(stdtrit(len(values) - 1, 1 - risk / 2))
    return quantile * stdev(values) / sqrt(len(values))


def leaders(seconds: Mapping[str, ByRound]) -> list[str]:
    """Return the winner alone, or else the runs that may be the quickest, given their times per sample or to a target.

    A winner beats every other run in a paired t-test on the logarithms. Without one, any pair of runs could drop one
    from the list, so the pairs share the risk (Bonferroni).

    >>> leaders({"a": {1: 10, 2: 21}, "b": {1: 30, 2: 60}}), leaders({"a": {1: 10, 2: 10}, "b": {1: 11, 2: 19}})
    (['a'], ['a', 'b'])
    """
    best = min(seconds, key=lambda label: median(seconds[label].values()))
    if all(_is_clearly_quicker(seconds[best], seconds[label], RISK) for label in seconds if label != best):
        return [best]
    risk = RISK / comb(len(seconds), 2)
    return [label for label in seconds if not _is_clearly_quicker(seconds[best], seconds[label], risk)]


def _is_clearly_quicker(seconds: ByRound, others: ByRound, risk: float) -> bool:
    """A missed target takes infinitely long. It loses its round, but says nothing of the size of a lead."""
    leads = []
    for number in seconds.keys() & others.keys():
        if others[number] == inf:
            continue
        if not 0 < seconds[number] < inf or not others[number]:
            return False
        leads.append(log(others[number] / seconds[number]))
    return len(leads) >= LEAST_ROUNDS and mean(leads) > max(log(LEAST_LEAD), margin_of_mean(leads, risk))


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
