"""Judge an optional relaunch by its measured speed, which catches any error of the cost model. Does no I/O.

As in the planner, layouts are compared by progress: speed times sample efficiency.

1. After a relaunch, the new layout is on trial against the old one, the baseline.
2. If the new layout is slower, the job goes back to the old one. Later predictions are lowered for the hosts that the
   new layout added, or for that layout if it added none.
3. If the old layout is now slower still, the new one was not the cause. The job returns to the new layout, the
   predictions are restored, and the trial ends.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from heturun.replan.admission import Member
from heturun.replan.replanner import Launch, Replanner
from pipeline.placement import Device
from pipeline.replan.workload import Layout

SLOWER = 0.93  # a layout fails below this share of the baseline's progress; a smaller loss may be noise
LEAST_READINGS = 5  # readings per pipeline that a measured speed needs
LEAST_TRUST = 0.001  # smallest factor by which a predicted speed is corrected
TRIAL_S = 600.0  # seconds of training after which a layout has passed its trial


class Reading(NamedTuple):
    """A pipeline's samples and seconds of training at the end of an update. Validation and saving do not count."""

    samples: int
    seconds: float


@dataclass(frozen=True)
class SpeedMeter:
    """The recent readings of one attempt, by pipeline.

    Attributes:
        window_s: the seconds of training over which a speed is measured.
    """

    window_s: float
    readings: Mapping[int, tuple[Reading, ...]] = field(default_factory=dict)

    def read(self, newest: Mapping[int, Reading]) -> SpeedMeter:
        """Return the meter with each live pipeline's newest reading added; reset it if the live pipelines change."""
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
        """The seconds of training that a trial lasts."""
        return max(TRIAL_S, 2 * self.window_s)

    def spans(self, seconds: float) -> bool:
        """Return whether every pipeline has enough readings, and they cover at least `seconds`."""
        return bool(self.readings) and all(
            len(series) >= LEAST_READINGS and series[-1].seconds - series[0].seconds >= seconds
            for series in self.readings.values()
        )

    def recent(self) -> float:
        """Return the job's samples per second in the last window; 0 without readings."""
        return sum(_speed(_last(series, self.window_s)) for series in self.readings.values())

    def better_half(self) -> float:
        """Return the speed in the first or second half of the readings, whichever is higher.

        Thus neither a warm-up nor a single stall decides a trial.
        """
        early = 0.0
        late = 0.0
        for series in self.readings.values():
            middle = len(series) // 2
            early += _speed(series[: middle + 1])
            late += _speed(series[middle:])
        return max(early, late)


def _last(series: tuple[Reading, ...], seconds: float) -> tuple[Reading, ...]:
    """Return the fewest latest readings that cover `seconds` and number at least `LEAST_READINGS`."""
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
        promised: the progress that the planner predicts for the layout that replaced this one. It is None if the job
            left this layout because it had failed its trial.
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
        baseline: the layout whose progress the running one must match; None if the running layout is not on trial.
        slower_hosts: host -> measured / promised progress of the layout that added the host and failed its trial.
        slower_layouts: layout -> the same ratio, for slower layouts that added no host.
    """

    baseline: Baseline | None = None
    slower_hosts: Mapping[str, float] = field(default_factory=dict)
    slower_layouts: Mapping[Layout | None, float] = field(default_factory=dict)

    def trust(self, launch: Launch) -> float:
        """Return the factor by which a layout's predicted speed is to be corrected."""
        factors = [self.slower_hosts.get(host, 1.0) for host in launch.placement.hosts]
        return min(self.slower_layouts.get(launch.layout, 1.0), *factors)

    def better(self, *launches: Launch | None) -> Launch | None:
        """Return the layout with the highest corrected progress; of equal ones, the first."""
        known = [launch for launch in launches if launch is not None]
        return max(known, key=lambda launch: self.trust(launch) * launch.progress, default=None)

    def expected(self, proposed: Launch, running: Launch) -> float:
        """Return the corrected progress of `proposed`, on the scale of the predicted progress of `running`."""
        return proposed.progress * self.trust(proposed) / self.trust(running)

    def begun(self, running: Launch, meter: SpeedMeter, *, gain: float) -> SpeedTrials:
        """Return the state after the job leaves `running` for a layout that promises `gain` times its progress."""
        speed = meter.recent()
        progress = speed * running.efficiency
        before = None if meter.spans(meter.window_s) else self.baseline
        if before is not None and before.promised is not None and progress < before.progress:
            # `running` is slower than its own baseline and has not been judged yet, so that baseline stays.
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
        """Return the state with `factor` for the hosts that `tried` added to `before`, or else for its layout."""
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
    """Return a function that proposes a layout, as `Replanner.proposer` does.

    The function also plans without the hosts that have made the job slower, and returns the better of both layouts.
    """
    with_all = replanner.proposer(hosts, afresh=afresh, without=without)
    others = [member for member in hosts if member.name not in trials.slower_hosts]
    if len(others) in (0, len(hosts)):
        return with_all
    with_others = replanner.proposer(others, afresh=afresh, without=without)
    return lambda: trials.better(with_others(), with_all())
