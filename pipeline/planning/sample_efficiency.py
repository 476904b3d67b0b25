"""Estimate the sample efficiency of a schedule and a synchroniser against synchronous training. Does not import torch.

    progress = samples per second x sample efficiency

`sample_efficiency.csv` has the measurements of `bench/sample_efficiency.py` on two small models. For each model, a
job's efficiency is the product of two factors, each interpolated between the rows:

    schedule factor       by the mean delay of the gradients, in updates
    synchroniser factor   by the replicas, the updates that a round spans, and how unequal the replicas' speeds are

The estimate is the lower of the two models' products, and at most 1. It counts as measured only if the job lies between
rows of its own algorithm, or between them and an exact setting. Any other estimate is a guess, which may order layouts
but is never shown. `simulate`, `plan`, --replan and the warning at start-up all use this module.
"""

import csv
from collections.abc import Mapping, Sequence
from functools import cache, lru_cache
from itertools import chain
from math import exp, inf, log, log1p
from statistics import fmean
from typing import NamedTuple

from pipeline.core.all_reduce_codecs import CODECS, INT8
from pipeline.core.io.package_data import package_text
from pipeline.planning.problem import Strategy
from pipeline.schedules.orders import SCHEDULES, pipedream_window

EXACT_SYNCHRONISERS = ("allreduce", "dist_sync")
# PowerSGD's efficiency depends on how much it compresses, and not on the replicas. Its rows measure about 7-fold
# compression; real models are compressed far more, and a profile has no shapes from which to compute the ratio.
POWERSGD = "powersgd"
INEXACT_GAIN = 1.15  # progress that an inexact setting needs relative to an exact one; measurements are noisy
CODEC_GAIN = 1.05  # progress that a nearly exact codec needs relative to the setting without the codec
NEARLY_EXACT = 0.97
LOW_EFFICIENCY = 0.45  # start-up warns below this efficiency
LEAST_EFFICIENCY = 1 / 8  # assumed for a row whose runs were worse than the shortest synchronous run
ROUNDING = 0.5  # the rows' rounds and slowdowns are whole numbers, which cover all values that round to them
# Outer optimisers are made for rare averages, so they are estimated as local SGD with at most this many local steps.
STEPS_OF_OUTER_OPTIMISERS = 4


class Efficiency(NamedTuple):
    """An estimate of sample efficiency.

    Attributes:
        is_exact: the job computes the updates of one process, so `value` is 1.
        is_measured: the table covers the job. If not, `value` is only a guess from the nearest rows.
        needed_gain: the factor in progress by which the job must beat an exact job.
    """

    value: float
    is_exact: bool = False
    is_measured: bool = True
    needed_gain: float = INEXACT_GAIN

    @property
    def worth(self) -> float:
        """The factor by which a job's speed is multiplied for ranking."""
        return self.value / self.needed_gain


EXACT = Efficiency(1.0, is_exact=True, needed_gain=1.0)


class Spread(NamedTuple):
    """How a job is spread over its hosts, which decides what its codecs compress.

    Attributes:
        replica_hosts: the most hosts that hold replicas of one section.
        splits_pipelines: whether a pipeline has stages on several hosts.
    """

    replica_hosts: int = 1
    splits_pipelines: bool = False

    @staticmethod
    def of(hosts: Sequence[Sequence[str]], *, is_unequal: bool) -> Spread:
        """Return the spread of workers on these hosts, [pipeline][worker]; a bound if the partitions are unequal."""
        if is_unequal:
            replica_hosts = min(len(hosts), len(set(chain(*hosts))))
        else:
            replica_hosts = max(len(set(replicas)) for replicas in zip(*hosts, strict=True))
        return Spread(replica_hosts, any(len(set(pipeline)) > 1 for pipeline in hosts))


ONE_HOST = Spread()


class Setting(NamedTuple):
    """What sample efficiency depends on.

    Attributes:
        delay: the updates between a batch's forward and its own update, on average over batches and stages.
        stages: the number of stages of the deepest pipeline, if the stages' delays differ; else 1.
        double_buffered: the schedule is 2BW.
        synchroniser: the synchroniser's name, or the name of all-reduce's codec.
        replicas: the number of replicas; under int8 the number of hosts, since the replicas of a host add exactly.
        round_updates: the updates from one exchange to the next; 0 if a blocking exchange follows each update.
        lag: how far the replicas' mean speed is below the fastest replica's, as a share of that fastest speed.
        slowdown: the fastest replica's speed divided by the slowest's, if replicas do not wait for the slowest.
        zero_staleness, has_linear_updates: as in `Strategy`.
    """

    delay: float = 0.0
    stages: int = 1
    double_buffered: bool = False
    predicts_weights: bool = False
    synchroniser: str = "allreduce"
    replicas: int = 1
    round_updates: float = 0.0
    lag: float = 0.0
    slowdown: float = 1.0
    zero_staleness: bool = False
    has_linear_updates: bool = False

    def has_schedule_of(self, other: Setting) -> bool:
        return (self.double_buffered, self.predicts_weights) == (other.double_buffered, other.predicts_weights)

    def has_synchroniser_of(self, other: Setting) -> bool:
        if self.synchroniser == "hetpipe" and self.predicts_weights != other.predicts_weights:
            return False  # prediction also changes HetPipe's pulls
        return (self.synchroniser, self.zero_staleness) == (other.synchroniser, other.zero_staleness)

    def is_within(self, other: Setting) -> bool:
        """Return whether this is the same algorithm as `other`, with no more delay, stages or replicas."""
        if not self.has_synchroniser_of(other) or (self.delay and not self.has_schedule_of(other)):
            return False
        return (
            round(self.delay - other.delay, 9) <= 0 and self.stages <= other.stages and self.replicas <= other.replicas
        )


Measurements = Mapping[Setting, float]  # one model's sample efficiency by setting


def estimate_efficiency(
    strategy: Strategy,
    depths: Sequence[int],
    *,
    accumulate: int,
    spread: Spread,
    round_updates: float = 1.0,
    speeds: Sequence[float] = (),
) -> Efficiency:
    """Return the sample efficiency of a job, relative to synchronous training at the same global batch.

    Args:
        depths: the workers of each pipeline.
        round_updates: the updates that a round spans, if rounds run in the background.
        speeds: the pipelines' speeds, if they are known.
    """
    setting = setting_of(
        strategy, depths, accumulate=accumulate, spread=spread, round_updates=round_updates, speeds=speeds
    )
    if strategy.has_outer_optimiser and setting.round_updates > STEPS_OF_OUTER_OPTIMISERS:
        setting = setting._replace(round_updates=STEPS_OF_OUTER_OPTIMISERS)
    if strategy.predicts_one_step and pipedream_window(0, strategy.spec(max(depths))) > accumulate:
        # The rows without a trial step have the second-order rule.
        return Efficiency(_estimate(setting._replace(predicts_weights=False)).value, is_measured=False)
    estimate = _estimate(setting)
    if strategy.codec and strategy.synchroniser != "allreduce" and spread.replica_hosts > 1:
        estimate = estimate._replace(needed_gain=estimate.needed_gain * CODEC_GAIN)

    runs_variant = strategy.is_variant and (setting.replicas > 1 or strategy.uses_servers)
    has_unknown_delay = setting.delay > 0 and strategy.schedule not in SCHEDULES
    if runs_variant or has_unknown_delay:
        return Efficiency(estimate.value, is_measured=False)
    # Only a user turns on activation compression, so it needs no gain.
    if strategy.compresses_activations and spread.splits_pipelines:
        return estimate._replace(is_exact=False, is_measured=False)
    return estimate


def setting_of(
    strategy: Strategy,
    depths: Sequence[int],
    *,
    accumulate: int,
    spread: Spread = ONE_HOST,
    round_updates: float = 1.0,
    speeds: Sequence[float] = (),
) -> Setting:
    """Describe a job as the table does; the arguments are those of `estimate_efficiency`."""
    delays = {depth: _mean_delay(strategy, depth, accumulate) for depth in set(depths)}
    setting = Setting(
        delay=fmean(delays[depth] for depth in depths),
        double_buffered=strategy.definition.delayed,
        predicts_weights=strategy.predicts_weights,
    )
    if setting.delay and not setting.double_buffered:
        setting = setting._replace(stages=max(depths))

    codec = strategy.codec if strategy.synchroniser == "allreduce" else ""  # rounded weights cost no samples
    replicas = spread.replica_hosts if codec == INT8 else len(depths)
    if codec and replicas > 1:
        return setting._replace(synchroniser=codec, replicas=replicas)
    averages_gradients = strategy.has_linear_updates and strategy.local_steps == 1 and not setting.delay
    if replicas == 1 or strategy.synchroniser in EXACT_SYNCHRONISERS or averages_gradients:
        return setting

    if strategy.in_background:
        round_updates = max(1.0, round_updates)
    elif strategy.in_waves:
        round_updates = strategy.updates_per_wave(max(depths), accumulate)
    elif strategy.local_steps > 1:
        round_updates = strategy.local_steps
    else:
        round_updates = 0.0

    if any(speeds) and not strategy.shared:
        setting = setting._replace(slowdown=max(speeds) / min(speeds) if all(speeds) else inf)
        # A slow replica can raise the efficiency. That must not make the planner build pipelines of unequal depth.
        if len(delays) == 1:
            setting = setting._replace(lag=1 - fmean(speeds) / max(speeds))
    return setting._replace(
        synchroniser=strategy.synchroniser,
        replicas=replicas,
        round_updates=round_updates,
        zero_staleness=strategy.zero_staleness,
        has_linear_updates=strategy.has_linear_updates,
    )


def _mean_delay(strategy: Strategy, workers: int, accumulate: int) -> float:
    if strategy.definition.delayed:
        return 1.0
    if strategy.definition.flushes or workers == 1:
        return 0.0
    spec = strategy.spec(workers)
    return fmean(pipedream_window(worker, spec) - 1 for worker in range(workers)) / accumulate


@lru_cache(maxsize=4096)
def _estimate(setting: Setting) -> Efficiency:
    if not setting.delay and setting.synchroniser in EXACT_SYNCHRONISERS:
        return EXACT
    return efficiency_from(measurements(), setting)


def efficiency_from(by_model: Mapping[str, Measurements], setting: Setting) -> Efficiency:
    """Return the estimate for an inexact setting from these measurements."""
    tables = list(by_model.values())
    if setting.has_linear_updates:
        tables = [_with_exact_rounds(rows, setting.synchroniser) for rows in tables]
    products = [_schedule_factor(rows, setting) * _synchroniser_factor(rows, setting) for rows in tables]
    value = min(1.0, *products)
    if not all(_covers(rows, setting) for rows in tables):
        return Efficiency(value, is_measured=False)
    if setting.synchroniser in CODECS and value >= NEARLY_EXACT:
        return Efficiency(value, needed_gain=CODEC_GAIN)
    return Efficiency(value)


def efficiency_of_milder(setting: Setting) -> float:
    """Return the lowest efficiency of this algorithm with no more delay, replicas or updates per round; else 1."""
    lowest = 1.0
    for rows in measurements().values():
        for row, efficiency in rows.items():
            if row.is_within(setting) and row.round_updates <= setting.round_updates:
                lowest = min(lowest, efficiency)
    return lowest


def _with_exact_rounds(rows: Measurements, synchroniser: str) -> Measurements:
    """Add the rows of an average after every update, which is exact if the updates are linear."""
    undelayed = [row for row in rows if row.synchroniser == synchroniser and not row.delay]
    return {**rows, **{row._replace(round_updates=0.0): 1.0 for row in undelayed}}


def _covers(rows: Measurements, setting: Setting) -> bool:
    """Return whether a setting lies between the rows, or between them and one synchronous replica."""
    enclosing = [row for row in rows if setting.is_within(row)]
    if not enclosing or setting.synchroniser == POWERSGD:
        return False
    rounds = [row.round_updates for row in enclosing]
    has_known_rounds = min(rounds) <= setting.round_updates < max(rounds) + ROUNDING
    return has_known_rounds and setting.slowdown < max(row.slowdown for row in enclosing) + ROUNDING


def _schedule_factor(rows: Measurements, setting: Setting) -> float:
    """Return the efficiency of one pipeline with the setting's delay."""
    by_delay = {0.0: 1.0}
    for row, efficiency in rows.items():
        if row.synchroniser == "allreduce" and row.has_schedule_of(setting):
            by_delay[log1p(row.delay)] = efficiency
    return _interpolated(by_delay, log1p(setting.delay))


def _synchroniser_factor(rows: Measurements, setting: Setting) -> float:
    """Return the share of the schedule's efficiency that the synchroniser keeps; 1 if the synchroniser has no rows."""
    if setting.synchroniser in EXACT_SYNCHRONISERS:
        return 1.0
    undelayed = {}
    delayed = {}
    for row, efficiency in rows.items():
        if row.has_synchroniser_of(setting) and row.delay:
            delayed[row] = efficiency / _schedule_factor(rows, row)
        elif row.has_synchroniser_of(setting):
            undelayed[row] = efficiency
    if setting.synchroniser == POWERSGD:
        return min(undelayed.values(), default=1.0)
    if not (setting.delay and delayed and undelayed):
        return _factor_among(undelayed or delayed, setting)

    # Pipelines were measured with few replicas and round lengths. Beyond that range, single stages give the trend.
    least_delay = min(row.delay for row in delayed)
    staler = {row: factor for row, factor in delayed.items() if row.delay > least_delay}
    delayed = {row: factor for row, factor in delayed.items() if row not in staler}
    rounds = [row.round_updates for row in delayed]
    nearest = setting._replace(
        replicas=min(setting.replicas, max(row.replicas for row in delayed)),
        round_updates=min(max(setting.round_updates, min(rounds)), max(rounds)),
    )
    trend = _factor_among(undelayed, setting) / _factor_among(undelayed, nearest)

    # A longer delay was measured with only one kind of round, whose change is assumed for all kinds.
    by_delay = {log1p(least_delay): 1.0}
    for row, factor in staler.items():
        if row.has_schedule_of(setting):
            by_delay[log1p(row.delay)] = factor / _factor_among(delayed, row)
    return _factor_among(delayed, nearest) * trend * _interpolated(by_delay, log1p(setting.delay))


def _factor_among(factors: Measurements, setting: Setting) -> float:
    """Interpolate between factors that differ in their replicas, rounds and lag."""
    equal = {row: factor for row, factor in factors.items() if not row.lag}
    factor = _at_equal_speeds(equal, setting)
    lagging = [row for row in factors if row.lag]
    if not setting.lag or not lagging:
        return factor
    nearest = min(
        lagging,
        key=lambda row: (abs(row.round_updates - setting.round_updates), abs(log(row.replicas / setting.replicas))),
    )
    effect_of_lag = factors[nearest] / _at_equal_speeds(equal, nearest)
    return float(factor * effect_of_lag ** min(1.0, setting.lag / nearest.lag))


def _at_equal_speeds(factors: Measurements, setting: Setting) -> float:
    by_replicas = {0.0: 1.0}  # one replica loses nothing
    for replicas in {row.replicas for row in factors}:
        by_round = {log1p(row.round_updates): factor for row, factor in factors.items() if row.replicas == replicas}
        by_replicas[log(replicas)] = _interpolated(by_round, log1p(setting.round_updates))
    return _interpolated(by_replicas, log(setting.replicas))


def _interpolated(points: Mapping[float, float], x: float) -> float:
    """Interpolate the logarithm of the points' values. Beyond the last point, only a falling trend continues.

    >>> [round(_interpolated({1.0: 0.8, 2.0: 0.2}, x), 3) for x in (0, 1.5, 3)], _interpolated({0.0: 1.0, 1.0: 2.0}, 9)
    ([0.8, 0.4, 0.05], 2.0)
    """
    ordered = sorted(points)
    if x <= ordered[0] or len(ordered) == 1:
        return points[ordered[0]]
    right = next((known for known in ordered if known >= x), ordered[-1])
    left = ordered[ordered.index(right) - 1]
    slope = log(points[right] / points[left]) / (right - left)
    if x > right:
        slope = min(0.0, slope)
    return points[right] * exp(slope * (x - right))


@cache
def measurements() -> dict[str, Measurements]:
    """Return the package's table, by model."""
    return parse_measurements(package_text("pipeline.planning", "sample_efficiency.csv"))


def parse_measurements(text: str) -> dict[str, Measurements]:
    """Return the rows of a table, by model."""
    by_model: dict[str, dict[Setting, float]] = {}
    for row in csv.DictReader(text.splitlines()):
        strategy = Strategy(
            row["schedule"],
            1,
            row["sync"],
            shared=False,
            extra_in_flight=int(row["extra_in_flight"]),
            predicts_weights=row["predict_weights"] == "1",
            zero_staleness=row["staleness"] == "0",
        )
        replicas = int(row["replicas"])
        speeds = [1.0] * (replicas - 1) + [1 / float(row["slowdown"])]
        setting = setting_of(
            strategy, [int(row["stages"])] * replicas, accumulate=int(row["accumulate"]), speeds=speeds
        )
        setting = setting._replace(round_updates=float(row["updates_per_round"]))
        by_model.setdefault(row["model"], {})[setting] = float(row["efficiency"] or LEAST_EFFICIENCY)
    return dict(by_model)
