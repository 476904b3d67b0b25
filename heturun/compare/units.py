"""Units that suit the size of a figure, for runs of seconds and of days."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class Unit(NamedTuple):
    name: str
    size: float


TIMES = (Unit("s", 1), Unit("min", 60), Unit("h", 3600), Unit("days", 86400))
BYTES = (Unit("kB", 1e3), Unit("MB", 1e6), Unit("GB", 1e9), Unit("TB", 1e12), Unit("PB", 1e15))
LEAST_COUNT = 3  # of a unit, for it to be used


def unit_for(largest: float, units: Sequence[Unit]) -> Unit:
    """Return the one of some ascending units in which to show values up to `largest`.

    >>> [unit_for(seconds, TIMES).name for seconds in (0.5, 150, 4000, 100_000, 600_000)]
    ['s', 's', 'min', 'h', 'days']
    """
    return next((unit for unit in reversed(units) if largest >= LEAST_COUNT * unit.size), units[0])
