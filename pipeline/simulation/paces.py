"""The pace of a core that is not one's own: now faster, now slower, and on average as measured.

core 0   1.1  0.9  1.0  1.2  0.8        whoever waits for both goes at
core 1   0.9  1.0  1.2  0.9  1.0        1.1  1.0  1.2  1.2  1.0
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from itertools import count
from math import exp
from statistics import NormalDist, fmean

from pipeline.core.draw import shuffled

TURN = 20  # batches whose mean pace is 1: a short prediction is not one of good or bad luck


def paces(spread: float, *seed: int) -> Iterator[float]:
    """How many times as long as usual one batch after another takes: log-normal, with this standard deviation.

    >>> from itertools import islice
    >>> round(fmean(islice(paces(0.1, 7), TURN)), 9)
    1.0
    """
    for turn in count():
        yield from shuffled(_quantiles(spread), *seed, turn)


@cache
def _quantiles(spread: float) -> tuple[float, ...]:
    found = [exp(spread * NormalDist().inv_cdf((number + 0.5) / TURN)) for number in range(TURN)]
    return tuple(each / fmean(found) for each in found)
