"""Tell a difference between two variants from noise. Values are compared within each round, under the same load."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf
from statistics import mean, median

from heturun.compare.metrics import Curve

ByRound = Mapping[int, float]
LEAST_ROUNDS = 2  # one shows nothing of the noise
ENOUGH_ROUNDS = 3
LEAST_LEAD = 1.05  # over enough rounds, or on emulated devices
LEAST_LEAD_OF_FEW = 1.2  # real computation varies this much between two runs on a shared machine


def is_clearly_larger(values: ByRound, others: ByRound, *, is_emulated: bool = False) -> bool:
    """Return whether speeds or times exceed the others in every common round, and by more than such runs vary.

    >>> is_clearly_larger({1: 900}, {1: 100}), is_clearly_larger({1: 110, 2: 11, 3: 12}, {1: 100, 2: 10, 3: 11})
    (False, True)
    """
    rounds = values.keys() & others.keys()
    if len(rounds) < LEAST_ROUNDS or any(values[number] <= others[number] for number in rounds):
        return False
    lead = median(values[number] / others[number] if others[number] else inf for number in rounds)
    return lead > (LEAST_LEAD if is_emulated or len(rounds) >= ENOUGH_ROUNDS else LEAST_LEAD_OF_FEW)


def is_clearly_lower_loss(losses: ByRound, others: ByRound, curves: Sequence[Curve]) -> bool:
    """Return whether losses are below the others in every common round, and by more than the curves scatter.

    The mean of several rounds scatters less, so a smaller gap suffices.
    """
    gaps = [others[number] - losses[number] for number in losses.keys() & others.keys()]
    if len(gaps) < LEAST_ROUNDS or min(gaps) <= 0:
        return False
    noise: float = 2 * mean(map(scatter, curves)) / len(gaps) ** 0.5
    return mean(gaps) > noise


def scatter(curve: Curve) -> float:
    """Return how far a loss lies from the mean of its two neighbours, on average; inf if none has two.

    >>> scatter([(1, 9.0), (2, 7.0), (3, 5.0)]), scatter([(1, 2.0), (2, 3.0), (3, 2.0)])
    (0.0, 1.0)
    """
    losses = [loss for _, loss in curve]
    triples = zip(losses, losses[1:], losses[2:], strict=False)
    distances = [abs(middle - (before + after) / 2) for before, middle, after in triples]
    return mean(distances) if distances else inf
