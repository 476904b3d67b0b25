"""Judges an optional relaunch by measured speed, which covers any error of the cost model. It is pure.

As in the planner, each layout's speed counts times its sample efficiency: "slower" means less progress.

relaunch ──► slower than before? ──► go back, and distrust predictions for the hosts that it added
                                        └──► slower still, so the layout was not to blame? ──► return, for good
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from heturun.replan.admission import Member
from heturun.replan.replanner import Launch, Replanner
from pipeline.placement import Device
from pipeline.replan.workload import Layout

SLOWER = 0.93  # of the earlier progress; a smaller loss may be noise
LEAST_READINGS = 5
LEAST_TRUST = 0.001
TRIAL_S = 600.0  # of training, after which a layout has passed


class Reading(NamedTuple):
    """A pipeline's samples and seconds of training at the end of an update. Validation and saving do not count."""

    samples: int
    seconds: float


@dataclass(frozen=True)
class SpeedMeter:
    """The recent readings of one attempt, by pipeline.

    Attributes:
        window_s: how long a speed is measured for.
    """

    window_s: float
    readings: Mapping[int, tuple[Reading, ...]] = field(default_factory=dict)

    def read(self, newest: Mapping[int, Reading]) -> SpeedMeter:
        """Return the meter with the newest reading of each live pipeline. It starts afresh if these have changed."""
        if newest.keys() != self.readings.keys():
            return replace(self, readings={pipeline: (reading,) for pipeline, reading in newest.items()})
        readings = {}
        for pipeline, reading in newest.items():
            series = self.readings[pipeline]
            if reading.seconds > series[-1].seconds:
                series = _last((*series, reading), self.trial_s)
            readings[pipeline] = series
        return replace(self, readings=readings)

    @property
    def trial_s(self) -> float:
        return max(TRIAL_S, 2 * self.window_s)

    def spans(self, seconds: float) -> bool:
        """Return whether every pipeline has enough readings over that time."""
        return bool(self.readings) and all(
            len(series) >= LEAST_READINGS and series[-1].seconds - series[0].seconds >= seconds
            for series in self.readings.values()
        )

    def recent(self) -> float:
        """Return the job's samples per second in the last window; 0 without readings."""
        return sum(_speed(_last(series, self.window_s)) for series in self.readings.values())

    def better_half(self) -> float:
        """Return the speed in the faster half of the readings, so that no warm-up or single stall decides."""
        early = 0.0
        late = 0.0
        for series in self.readings.values():
            middle = len(series) // 2
            early += _speed(series[: middle + 1])
            late += _speed(series[middle:])
        return max(early, late)


def _last(series: tuple[Reading, ...], seconds: float) -> tuple[Reading, ...]:
    """Return the shortest end of a series that spans `seconds` and has enough readings."""
    first = 0
    while len(series) - first > LEAST_READINGS and series[-1].seconds - series[first + 1].seconds >= seconds:
        first += 1
    return series[first:]


def _speed(series: Sequence[Reading]) -> float:
    start = series[0] if len(series) > 1 else Reading(0, 0.0)
    return (series[-1].samples - start.samples) / max(series[-1].seconds - start.seconds, 1e-9)


class Baseline(NamedTuple):
    """A layout that the job has left, and its measured speed.

    Attributes:
        promised: the progress that the planner's predicted gain would give; None if the job has gone back from it.
    """

    launch: Launch
    samples_per_s: float
    promised: float | None

    @property
    def progress(self) -> float:
        """The measured speed times the layout's sample efficiency."""
        return self.samples_per_s * self.launch.efficiency


@dataclass(frozen=True)
class SpeedTrials:
    """Immutable state of the trials, over all attempts.

    Attributes:
        baseline: what the running layout must match; None if it is not on trial.
        slower_hosts: for each host that has made the job slower, that layout's measured over its promised progress.
        slower_layouts: the same for layouts that had added no host.
    """

    baseline: Baseline | None = None
    slower_hosts: Mapping[str, float] = field(default_factory=dict)
    slower_layouts: Mapping[Layout | None, float] = field(default_factory=dict)

    def trust(self, launch: Launch) -> float:
        """Return the factor by which a layout's predicted speed is to be corrected."""
        factors = [self.slower_hosts.get(host, 1.0) for host in launch.placement.hosts]
        return min(self.slower_layouts.get(launch.layout, 1.0), *factors)

    def better(self, *launches: Launch | None) -> Launch | None:
        """Return the first of these layouts with the highest corrected progress."""
        known = [launch for launch in launches if launch is not None]
        return max(known, key=lambda launch: self.trust(launch) * launch.progress, default=None)

    def expected(self, proposed: Launch, running: Launch) -> float:
        """Return the corrected progress of `proposed`, for comparison with the predicted one of `running`."""
        return proposed.progress * self.trust(proposed) / self.trust(running)

    def begun(self, running: Launch, meter: SpeedMeter, *, gain: float) -> SpeedTrials:
        """Return the state once the job leaves `running` for a layout with `gain` times its predicted progress."""
        speed = meter.recent()
        progress = speed * running.efficiency
        before = None if meter.spans(meter.window_s) else self.baseline
        if before is not None and before.promised is not None and progress < before.progress:
            # `running` has not been judged yet, and must not lower the bar.
            return replace(self, baseline=before._replace(promised=before.promised * gain))
        return replace(self, baseline=Baseline(running, speed, progress * gain))

    def ended(self) -> SpeedTrials:
        """Return the state without a trial."""
        return replace(self, baseline=None)

    def judge(self, running: Launch, meter: SpeedMeter) -> tuple[SpeedTrials, Baseline | None]:
        """Return the new state, and the layout to go back to, if any."""
        baseline = self.baseline
        if baseline is None or not meter.spans(meter.window_s):
            return self, None
        speed = meter.better_half()
        progress = speed * running.efficiency
        if progress >= SLOWER * baseline.progress:
            has_passed = meter.spans(meter.trial_s)
            return (self.ended() if has_passed else self), None
        if baseline.promised is None:
            return self._rated(baseline.launch, running, 1.0).ended(), baseline
        trials = self._rated(running, baseline.launch, max(progress / baseline.promised, LEAST_TRUST))
        return replace(trials, baseline=Baseline(running, speed, None)), baseline

    def _rated(self, tried: Launch, before: Launch, factor: float) -> SpeedTrials:
        """Correct all later predictions for what `tried` has changed."""
        added = set(tried.placement.hosts) - set(before.placement.hosts)
        if added:
            return replace(self, slower_hosts={**self.slower_hosts, **dict.fromkeys(added, factor)})
        return replace(self, slower_layouts={**self.slower_layouts, tried.layout: factor})


def corrected_proposer(
    replanner: Replanner,
    trials: SpeedTrials,
    hosts: Sequence[Member],
    *,
    without: Collection[Device],
    afresh: bool = False,
) -> Callable[[], Launch | None]:
    """Return `Replanner.proposer`, but for a call that also plans without the hosts that have made the job slower."""
    with_all = replanner.proposer(hosts, afresh=afresh, without=without)
    others = [member for member in hosts if member.name not in trials.slower_hosts]
    if len(others) in (0, len(hosts)):
        return with_all
    with_others = replanner.proposer(others, afresh=afresh, without=without)
    return lambda: trials.better(with_others(), with_all())
