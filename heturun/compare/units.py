"""Units that suit a figure's magnitude, for runs of seconds and of days. A report uses one unit per quantity."""

import re
from collections.abc import Sequence
from typing import NamedTuple

from heturun.compare.metrics import RunMetrics
from pipeline.core.target import Target


class Unit(NamedTuple):
    name: str
    size: float

    def after(self, title: str) -> str:
        """Return the title of a column or an axis in this unit."""
        return f"{title} ({self.name})" if self.name else title


NO_UNIT = Unit("", 1)
PER_CENT = Unit("%", 0.01)
TIMES = (Unit("s", 1), Unit("min", 60), Unit("h", 3600), Unit("days", 86400))
BYTES = (Unit("kB", 1e3), Unit("MB", 1e6), Unit("GB", 1e9), Unit("TB", 1e12), Unit("PB", 1e15))
LEAST_COUNT = 3  # a unit is used only if the largest value is at least this many times its size
ACCURACY = re.compile(r"(^|_)acc(uracy|\d*)$")


def unit_for(largest: float, units: Sequence[Unit]) -> Unit:
    """Return the unit, from `units` in ascending order, in which to show values up to `largest`.

    >>> [unit_for(seconds, TIMES).name for seconds in (0.5, 150, 4000, 100_000, 600_000)]
    ['s', 's', 'min', 'h', 'days']
    """
    return next((unit for unit in reversed(units) if largest >= LEAST_COUNT * unit.size), units[0])


class Units(NamedTuple):
    """The units of a report's tables, charts and sentences; `fractions` are the metrics that it shows in per cent."""

    time: Unit = TIMES[0]
    traffic: Unit = BYTES[1]
    memory: Unit = BYTES[2]
    fractions: frozenset[str] = frozenset()

    @classmethod
    def of(cls, runs: Sequence[RunMetrics]) -> Units:
        seconds = [run.trained_s or 0.0 for run in runs]
        seconds += [run.curve[-1][0] for run in runs if run.curve]
        sent_bytes = [run.replica_bytes or run.sent_bytes or 0.0 for run in runs]
        metrics: set[str] = set()
        scaled: set[str] = set()  # a user's own accuracy may be in per cent already
        for run in runs:
            for validation in run.validations:
                seconds.append(validation.seconds)
                sent_bytes.append(validation.sent_bytes)
                metrics.update(validation.metrics)
                scaled.update(name for name, value in validation.metrics.items() if value > 1)
        return cls(
            time=unit_for(max(seconds, default=0.0), TIMES),
            traffic=unit_for(max(sent_bytes, default=0.0), BYTES),
            memory=unit_for(max((run.peak_bytes or 0.0 for run in runs), default=0.0), BYTES),
            fractions=frozenset(filter(ACCURACY.search, metrics - scaled)),
        )

    def of_metric(self, metric: str) -> Unit:
        return PER_CENT if metric in self.fractions else NO_UNIT

    def duration(self, *seconds: float) -> str:
        """Return a text such as "12.6 s", or "12.6 to 23.1 s" for several times."""
        ends = dict.fromkeys(f"{end / self.time.size:.3g}" for end in (min(seconds), max(seconds)))
        return f"{' to '.join(ends)} {self.time.name}"

    def target(self, target: Target) -> str:
        """Return a text such as "acc >= 75 %"."""
        if target.metric not in self.fractions:
            return str(target)
        return f"{target._replace(value=100 * target.value)} %"
