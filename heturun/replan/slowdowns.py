"""When --replan responds to a change of speed, and when it tries a slow device again. This module is pure.

A worker's speed is its time per sample, with loading and without its waits for others, relative to the prediction.
Nobody knows how long a slowdown will last, so:

    `SpeedMonitor`   a change counts once it has lasted for the patience, and stands out from the noise
    `break_even_s`   the job relaunches once waiting has cost about as much as the pauses
    `Backoff`        if speeds change again soon after a relaunch, later slowdowns must last twice as long
    `SlowDevices`    a device that is left out as slow is tried again, at growing intervals
"""

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from math import exp, inf, log, sqrt
from statistics import median, median_low
from typing import NamedTuple

from pipeline.core.loading_time import Loading
from pipeline.placement import Device

# Factors between a worker's time and its prediction, relative to the other workers'.
MILD = 1.1  # smallest factor that counts as a change
CLEAR = 1.25  # smallest factor that is not a prediction error
LARGE = 1.8  # smallest factor to trust in a short measurement, which a busy moment on one host can distort

MOSTLY = 0.8  # the share of the recent measurements that must show a change
LEAST_MEASUREMENTS = 3
MOST_MEASUREMENTS = 300  # a change's size is estimated over at most this many measurements
OUTLIER_SIGMAS = 3.0  # a measurement within this many standard deviations of a change does not contradict it
CHANGE_SIGMAS = 6.0  # standard errors that confirm a change; every worker is tested every second, for days
ESTIMATE_SIGMAS = 4.5  # the planner treats workers as equal within this many standard errors
MEDIAN_STEP_SIGMAS = 0.954  # the median distance between two draws of a normal distribution

PAUSES_PER_CHANGE = 1.9  # one pause to respond to a change, and nearly always another once the change has ended
SHORT_PAUSES = 5  # a change was short if the layout planned for it has suited for less than this many pauses
MEMORY = 30  # short slowdowns are forgotten after a calm period of this many times the wait that they have caused
RETRY_GROWTH = 4
LEAST_RETRY_SHARE = 0.005  # the intervals grow until the trials take this share of the time


def break_even_s(pause_s: float, gain: float) -> float:
    """Return how long a change must have lasted before a relaunch that makes the job `gain` times as fast.

    By then the new layout would have made up for the pauses. However large the gain, a change must also have outlasted
    the pauses, or it will probably end before the new layout trains.

    >>> [round(break_even_s(10.0, gain)) for gain in (1.1, 2.0, 8.0)]
    [190, 19, 19]
    """
    return PAUSES_PER_CHANGE * pause_s / min(1.0, gain - 1)


class Timing(NamedTuple):
    """The ratio of a worker's measured to its predicted time, with loading and without.

    Attributes:
        loading: the measured loading time; only a pipeline's first stage has one.
    """

    ratio: float
    compute_ratio: float
    loading: Loading | None = None


class Estimates(NamedTuple):
    """What to plan with, by worker: its ratio of measured to predicted compute time, and its loading time."""

    compute_ratios: dict[str, float]
    loading: dict[str, Loading]


class Measurement(NamedTuple):
    """All workers' timings over about a second, or one update.

    Attributes:
        deviations: the logarithm of each worker's ratio over the other workers'.
        step: the median, over the workers, of how far a deviation has moved since the previous measurement.
    """

    time: float
    timings: Mapping[str, Timing]
    deviations: Mapping[str, float]
    step: float


class SpeedChange(NamedTuple):
    """A worker that has taken `factor` times as long as predicted since some time.

    Attributes:
        measurements: how many of the newest measurements the factor is estimated from.
        postponed_until: planning has found that the change justifies no relaunch before this time.
    """

    worker: str
    since: float
    factor: float
    measurements: int
    postponed_until: float = -inf

    @property
    def is_slower(self) -> bool:
        return self.factor > 1

    @property
    def size(self) -> float:
        return max(self.factor, 1 / self.factor)


@dataclass(frozen=True, kw_only=True)
class SpeedMonitor:
    """Finds changes of speed in the measurements that refer to one prediction.

    Attributes:
        patience_s: how long a change must last before it counts.
        is_calibrated: whether the prediction rests on earlier measurements.
        changes: each worker's change, including changes that may still be noise.
    """

    patience_s: float = 0.0
    is_calibrated: bool = False
    measurements: tuple[Measurement, ...] = ()
    changes: Mapping[str, SpeedChange] = field(default_factory=dict)

    def measured(self, timings: Mapping[str, Timing], now: float) -> SpeedMonitor:
        """Return the state with each worker's timing since the last call."""
        factors = _relative({worker: timing.ratio for worker, timing in timings.items()})
        deviations = {worker: log(factor) for worker, factor in factors.items()}
        before = self.measurements[-1].deviations if self.measurements else deviations
        step = median(abs(deviation - before.get(worker, deviation)) for worker, deviation in deviations.items())
        kept = max([len(self.window), *(change.measurements for change in self.changes.values())])
        measurements = (*self.measurements[-kept:], Measurement(now, timings, deviations, step))
        monitor = SpeedMonitor(patience_s=self.patience_s, is_calibrated=self.is_calibrated, measurements=measurements)
        if not monitor.is_full:
            return monitor

        changes = {}
        for worker in timings:
            earlier = self.changes.get(worker)
            change = monitor._new_change(worker) if earlier is None else monitor._continued(earlier)
            if change is not None:
                changes[worker] = change
        return replace(monitor, changes=changes) if changes else monitor

    @cached_property
    def window(self) -> tuple[Measurement, ...]:
        """The fewest of the newest measurements that span the patience, or else all measurements."""
        if not self.measurements:
            return ()
        start = self.measurements[-1].time - self.patience_s
        first = bisect_right(self.measurements, start, key=lambda measurement: measurement.time) - 1
        first = min(first, len(self.measurements) - LEAST_MEASUREMENTS)
        return self.measurements[max(0, first) :]

    @property
    def span_s(self) -> float:
        return self.window[-1].time - self.window[0].time if self.window else 0.0

    @property
    def is_full(self) -> bool:
        """Whether the window spans the patience."""
        window = self.window
        return len(window) >= LEAST_MEASUREMENTS and window[0].time <= window[-1].time - self.patience_s

    @cached_property
    def _noise(self) -> float:
        """A measurement's standard deviation, estimated from the `step`s, which a lasting change does not widen."""
        return median(measurement.step for measurement in self.window[1:]) / MEDIAN_STEP_SIGMAS

    def _deviation(self, worker: str, count: int) -> float:
        """Return a worker's median deviation in the newest `count` measurements."""
        return median([measurement.deviations.get(worker, 0.0) for measurement in self.measurements[-count:]])

    def _showing(self, worker: str, factor: float) -> list[bool]:
        """Return whether each measurement of the window is nearer to this factor than to 1, or within its noise."""
        size = abs(log(factor))
        least = min(size / 2, size - OUTLIER_SIGMAS * self._noise)
        sign = 1 if factor > 1 else -1
        return [sign * measurement.deviations.get(worker, 0.0) >= least for measurement in self.window]

    def _new_change(self, worker: str) -> SpeedChange | None:
        """Return the change that most of the window shows, including its oldest and its newest measurement."""
        window = self.window
        if abs(window[-1].deviations[worker]) < log(MILD):
            return None
        change = SpeedChange(worker, window[0].time, exp(self._deviation(worker, len(window))), len(window))
        if change.size < MILD:
            return None
        showing = self._showing(worker, change.factor)
        if showing[0] and showing[-1] and sum(showing) >= MOSTLY * len(showing):
            return change
        return None

    def _continued(self, change: SpeedChange) -> SpeedChange | None:
        """Return a change updated with the newest measurement, or None if the change has ended."""
        showing = self._showing(change.worker, change.factor)
        if sum(showing) < MOSTLY * len(showing):
            return None
        count = min(change.measurements + 1, MOST_MEASUREMENTS)
        has_jumped = abs(self._deviation(change.worker, len(showing)) - log(change.factor)) >= log(CLEAR)
        if has_jumped:  # neither the change's older measurements nor its postponement still hold
            count = len(showing)
            change = change._replace(postponed_until=-inf)
        continued = change._replace(factor=exp(self._deviation(change.worker, count)), measurements=count)
        if continued.size < MILD or continued.is_slower != change.is_slower:
            return None
        return continued

    @cached_property
    def confirmed(self) -> list[SpeedChange]:
        """The changes that are not noise: slowdowns first, and the largest first."""
        changes = [
            change
            for change in self.changes.values()
            if log(change.size) >= CHANGE_SIGMAS * self._noise / sqrt(change.measurements)
        ]
        # When half of the workers recover, the other half seem to have turned slow, and the other way round.
        if len({change.is_slower for change in changes}) == 2:
            changes = [change for change in changes if self._has_itself_changed(change.worker, change.factor)]
        return sorted(changes, key=lambda change: (change.is_slower, change.size), reverse=True)

    def _has_itself_changed(self, worker: str, factor: float) -> bool:
        """Return whether a worker's own time, rather than the others', makes up at least half of its factor."""
        if not self.is_calibrated:  # all predictions may share an error
            return True
        ratio = median(
            measurement.timings[worker].ratio for measurement in self.window if worker in measurement.timings
        )
        return log(ratio) / log(factor) >= 0.5

    def still_shows(self, change: SpeedChange) -> bool:
        """Return whether the newest measurement shows a change."""
        return self._showing(change.worker, change.factor)[-1]

    def postponing(self, changes: Collection[SpeedChange], until: float) -> SpeedMonitor:
        """Return the state in which these changes justify no relaunch before `until`."""
        postponed = {change.worker: change._replace(postponed_until=until) for change in changes}
        return replace(self, changes={**self.changes, **postponed})

    def _factors(self) -> dict[str, float]:
        """Return each worker's median factor in the window, however short the window is."""
        workers = self.window[-1].timings if self.window else {}
        return {worker: exp(self._deviation(worker, len(self.window))) for worker in workers}

    @property
    def has_clear_difference(self) -> bool:
        """Whether a worker is clearly off its prediction in the window, however short the window is."""
        return any(not 1 / CLEAR < factor < CLEAR for factor in self._factors().values())

    def clearly_slow(self) -> set[str]:
        """Return the workers that are clearly slower than predicted in the window, however short the window is."""
        factors = self._factors()
        return {
            worker for worker, factor in factors.items() if factor >= CLEAR and self._has_itself_changed(worker, factor)
        }

    @property
    def confirms_predictions(self) -> bool:
        return self.is_full and not self.changes and not self.has_clear_difference

    def _medians(self, count: int) -> Estimates:
        """Return each worker's medians in the newest `count` measurements."""
        medians = Estimates({}, {})
        recent = self.measurements[-count:]
        if not recent:
            return medians
        for worker in recent[-1].timings:
            timings = [measurement.timings[worker] for measurement in recent if worker in measurement.timings]
            medians.compute_ratios[worker] = median(timing.compute_ratio for timing in timings)
            loading = [timing.loading for timing in timings if timing.loading is not None]
            if loading:
                medians.loading[worker] = median_low(loading)
        return medians

    def estimates(self, *, without: Collection[str] = ()) -> Estimates:
        """Return the times to plan with. Workers that differ by no more than the noise count as equal."""
        count = min((change.measurements for change in self.confirmed), default=len(self.window))
        compute_ratios, loading = self._medians(count)
        tolerance = LARGE
        if self.is_full:
            tolerance = exp(ESTIMATE_SIGMAS * self._noise / sqrt(count))
        compute_ratios = _levelled(compute_ratios, tolerance)
        samples_s = _levelled({worker: time.sample_s for worker, time in loading.items()}, tolerance)

        estimates = Estimates({}, {})
        for worker in compute_ratios.keys() - without:
            estimates.compute_ratios[worker] = compute_ratios[worker]
            if worker in loading and self.is_full:  # the first reads also start processes and open files
                estimates.loading[worker] = loading[worker]._replace(sample_s=samples_s[worker])
        return estimates

    def is_of_loading(self, change: SpeedChange) -> bool:
        """Return whether a worker's compute time explains less than half of its change."""
        compute_factor = _relative(self._medians(change.measurements).compute_ratios)[change.worker]
        return log(compute_factor) / log(change.factor) < 0.5

    def describe(self, change: SpeedChange) -> str:
        difference = f"{change.size:.1f} times {'slower' if change.is_slower else 'faster'} than predicted"
        if self.is_of_loading(change):
            return f"{change.worker} loads its data {'slowly' if change.is_slower else 'quickly'}, and is {difference}"
        return f"{change.worker} computes {difference}"


def _levelled(values: Mapping[str, float], tolerance: float) -> dict[str, float]:
    """Return the values, with the median in place of each value that is within the factor `tolerance` of it."""
    levelled = dict(values)
    usual = median_low(values.values() or [0.0])
    for worker, value in values.items():
        if usual / tolerance < value < usual * tolerance:
            levelled[worker] = usual
    return levelled


def _relative(ratios: Mapping[str, float]) -> dict[str, float]:
    """Return each worker's ratio over the others' median: an error that all predictions share moves no cut."""
    ordered = sorted(ratios.values())
    factors = {}
    for name, ratio in ratios.items():
        at = bisect_left(ordered, ratio)
        others = ordered[:at] + ordered[at + 1 :] or [1.0]
        low_median = others[(len(others) - 1) // 2]
        high_median = others[len(others) // 2]
        factors[name] = ratio / min(max(ratio, low_median), high_median)
    return factors


@dataclass(frozen=True, kw_only=True)
class Backoff:
    """What a job has learnt from short slowdowns, over all its attempts.

    Attributes:
        wait_s: how long a slowdown must last, after a relaunch for an earlier slowdown has proved too hasty.
        answered: the change for which the job was last relaunched, until it is known whether the change was short.
        short_until: the `answered` change was short if another change begins before this time.
        short_count, last_short_at: how many changes have ended too soon for a relaunch, and when the last one ended.
    """

    wait_s: float = 0.0
    answered: SpeedChange | None = None
    short_until: float = -inf
    short_count: int = 0
    last_short_at: float = -inf

    def resumed(self, now: float, pause_s: float) -> Backoff:
        """Return the state once the job trains again."""
        return replace(self, short_until=now + SHORT_PAUSES * pause_s)

    def observed(self, before: SpeedMonitor, after: SpeedMonitor, now: float, *, has_left_out: bool) -> Backoff:
        """Return the state after a measurement, which has turned the monitor `before` into `after`.

        Args:
            has_left_out: whether a device is left out as slow, so that the end of its slowdown cannot be seen.
        """
        if not after.is_full:
            return self
        steady = after.window[-1].timings.keys() - after.changes.keys()
        largest = max((change.size for change in before.confirmed if change.worker in steady), default=1.0)
        backoff = self
        if largest >= CLEAR:
            is_another = now > self.last_short_at + after.patience_s  # the workers of one host recover together
            backoff = replace(self, short_count=self.short_count + (largest >= LARGE and is_another), last_short_at=now)
        elif self.wait_s and now > self.last_short_at + MEMORY * self.wait_s:
            backoff = replace(self, wait_s=0.0)
        return backoff._judging_answer(after, now, has_left_out=has_left_out)

    def _judging_answer(self, monitor: SpeedMonitor, now: float, *, has_left_out: bool) -> Backoff:
        """Return the state that records whether the `answered` change was short, once that has become clear."""
        answered = self.answered
        if answered is None:
            return self
        if monitor.window[0].time > self.short_until and not has_left_out:
            return replace(self, answered=None)
        changes = [change for change in monitor.confirmed if change.size >= CLEAR]
        has_grown = any(
            change.worker == answered.worker and change.is_slower == answered.is_slower for change in changes
        )
        if has_left_out:  # another device may have that worker's rank now
            has_grown = False
        if not changes or has_grown:
            return self
        lasted_s = min(self.short_until, *(change.since for change in changes)) - answered.since
        wait_s = max(self.wait_s, 2 * lasted_s)
        return replace(self, answered=None, wait_s=wait_s, short_count=self.short_count + 1, last_short_at=now)

    def calm_at(self, patience_s: float) -> float:
        """Return when the calm period since the last short slowdown will have outlasted such a slowdown."""
        return self.last_short_at + self.wait_s / 2 + patience_s if self.wait_s else -inf


@dataclass(frozen=True, kw_only=True)
class SlowDevices:
    """When to retry the devices that were left out as slow. Only a worker measures a device, so a retry relaunches.

    Attributes:
        idle_since: when the slow devices were left out or last considered; inf if there are none.
        trials: how many trials in a row have found the devices still slow, or not worth a pause.
        on_trial: the devices that have just been taken back.
        measuring_s: how long it has taken to find the devices slow.
    """

    idle_since: float = inf
    trials: int = 0
    on_trial: frozenset[Device] = frozenset()
    measuring_s: float = 0.0

    def observed(
        self, idle_share: float, monitor: SpeedMonitor, now: float, *, training_since: float, workers: Collection[str]
    ) -> SlowDevices:
        """Return the state of a training job that leaves out the share `idle_share` of its devices as slow.

        Args:
            workers: the workers on the devices that are on trial.
        """
        if idle_share:
            return replace(self, idle_since=min(self.idle_since, now), on_trial=frozenset())
        if self.on_trial:
            window = monitor.window
            is_measured = len(window) >= LEAST_MEASUREMENTS and window[0].time >= training_since + monitor.span_s
            if not is_measured or any(change.worker in workers for change in monitor.confirmed):
                return self
        return SlowDevices(measuring_s=self.measuring_s)

    def retry_at(self, idle_share: float, pause_s: float, *, short_s: float) -> float:
        """Return the next trial's time. The first is due once the work lost by idling the devices equals its cost.

        Args:
            short_s: if slowdowns have proved short, a duration that they do not reach; else 0.
        """
        cost_s = 2 * pause_s + self.measuring_s
        share = max(LEAST_RETRY_SHARE, idle_share * pow(1 / RETRY_GROWTH, self.trials))
        interval_s = cost_s / share
        if short_s and not self.trials:
            interval_s = min(interval_s, short_s)
        return self.idle_since + interval_s

    def tried(self, devices: frozenset[Device]) -> SlowDevices:
        """Return the state once a layout with these devices has been planned."""
        return replace(self, idle_since=inf, trials=self.trials + 1, on_trial=devices)
