"""Find the lasting stragglers of a job without --replan, and predict what --replan would gain. It needs no torch."""

from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from math import inf
from statistics import median_low
from typing import NamedTuple

from pipeline.core.loading_time import Loading, slowest_loading
from pipeline.placement import rcpu
from pipeline.replan.planner import Offer, divide_in_place, divided_for_loading, predict, recut_in_place
from pipeline.replan.workload import Workload


class _Rule(NamedTuple):
    """When to report a straggler.

    It is `factor` times as slow as the median worker, `measurements` times in a row, and replanning would make the job
    at least `gain` times as fast.
    """

    factor: float
    measurements: int
    gain: float


RULES = (_Rule(1.5, 3, 1.2), _Rule(1.15, 30, 1.1))  # a mild slowdown must last longer


class Stragglers(NamedTuple):
    """The slowdown of each slow rank, and how many times as fast new partitions and shares would make the job.

    Attributes:
        loading: the ranks that are slow because of their data loading.
    """

    slowdowns: dict[int, float]
    gain: float
    loading: frozenset[int]


class _Measurement(NamedTuple):
    compute_s: Sequence[float]
    loading: Sequence[Loading | None]


class StragglerSearch:
    """Compares the workers' compute times with the blocks' costs, and their loading times with each other.

    If the workload has no times, a stage's cost is the shortest time measured on that stage or an equal replica.

    Args:
        hosts: the host of each rank.
    """

    def __init__(self, workload: Workload, hosts: Sequence[str]) -> None:
        self._workload = workload
        self._offers = [Offer(rcpu(host, rank), rank=rank) for rank, host in enumerate(hosts)]
        self._recent = deque[_Measurement](maxlen=max(rule.measurements for rule in RULES))
        self._shortest_s = [inf] * len(hosts)

    def measured(self, compute_s: Sequence[float], loading: Sequence[Loading | None] = ()) -> Stragglers | None:
        """Take each rank's compute seconds per update and loading time; return the stragglers that last and matter."""
        self._recent.append(_Measurement(compute_s, loading or [None] * len(compute_s)))
        self._shortest_s = list(map(min, self._shortest_s, compute_s))
        for rule in RULES:
            stragglers = self._stragglers(rule) if len(self._recent) >= rule.measurements else None
            if stragglers is not None:
                self._recent.clear()  # planning takes a while, so it is not repeated at once
                return stragglers if stragglers.gain >= rule.gain else None
        return None

    def _stragglers(self, rule: _Rule) -> Stragglers | None:
        """Return the workers that have been slow in all the measurements of a rule."""
        recent = list(self._recent)[-rule.measurements :]
        workload = self._timed_workload()
        expected = predict(workload, self._offers, workload.layout)
        slowdowns = []
        for rank in range(len(self._offers)):
            slowdowns.append(expected.slowdown(rank, min(measurement.compute_s[rank] for measurement in recent)))
        usual = median_low(slowdowns)
        computing_slowly = {rank for rank, slowdown in enumerate(slowdowns) if slowdown >= rule.factor * usual}

        offers = [offer._replace(slowdown=usual) for offer in self._offers]
        for rank in computing_slowly:
            offers[rank] = offers[rank]._replace(slowdown=slowdowns[rank])
        for pipeline in range(expected.placement.num_pipelines):
            ranks = expected.placement.ranks_of(pipeline)
            times = [slowest_loading(measurement.loading[rank] for rank in ranks) for measurement in recent]
            offers[ranks[0]] = offers[ranks[0]]._replace(loading=min(filter(None, times), default=None))

        running = predict(workload, offers, workload.layout)
        lags = {rank: running.lag(rank) for rank in range(len(offers))}
        slow = {rank: lag for rank, lag in lags.items() if lag >= rule.factor}
        if not slow:
            return None
        if computing_slowly:
            best = divided_for_loading(workload, offers, recut_in_place(workload, offers, workload.layout))
        else:
            best = divide_in_place(workload, offers, workload.layout)
        return Stragglers(slow, best.samples_per_s / running.samples_per_s, frozenset(slow.keys() - computing_slowly))

    def _timed_workload(self) -> Workload:
        """Return the workload; if it has no times, add the workers' measured times, spread evenly within each stage."""
        workload = self._workload
        if any(cost.forward_s for cost in workload.profile.costs):
            return workload
        layout = workload.layout
        with_unit_times = predict(_with_times(workload, [1.0] * len(workload.profile.costs)), self._offers, layout)
        strategy = replace(workload.strategy, stages_per_worker=layout.stages_per_worker)
        by_pipeline = []
        for pipeline, counts in enumerate(layout.partitions):
            spec = strategy.spec(layout.depths[pipeline])
            blocks_s: list[float] = []
            for stage, count in enumerate(counts):
                rank = with_unit_times.placement.ranks_of(pipeline)[spec.worker_of(stage)]
                blocks_s += [self._shortest_s[rank] / with_unit_times.busy_s[rank]] * count
            by_pipeline.append(blocks_s)
        return _with_times(workload, [min(times) for times in zip(*by_pipeline, strict=True)])


def _with_times(workload: Workload, blocks_s: Sequence[float]) -> Workload:
    costs = tuple(
        replace(cost, forward_s=seconds / 3, backward_s=2 * seconds / 3)
        for cost, seconds in zip(workload.profile.costs, blocks_s, strict=True)
    )
    return replace(workload, profile=replace(workload.profile, costs=costs))
