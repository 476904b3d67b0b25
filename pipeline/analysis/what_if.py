"""What-if analysis: replay a recorded run in the schedule simulator with changed costs, and report the speed-up.

This applies the method of Lin et al., "Understanding Stragglers in Large Model Training Using What-if Analysis" (OSDI
2025), to a pipeline's programs: each action's dependencies are known, and so is its duration once they were met.

Replicas that average weights would get other partners and other shares of the work if one replica became faster. A
replay cannot show that, so speed changes in such runs go to a `Resimulate` function.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import fmean, median, quantiles

from pipeline.analysis.wait_analysis import History, TimedAction
from pipeline.core.actions import Action, Op
from pipeline.core.trace import Span, bubble_fraction
from pipeline.schedules.validator import WorkerId, simulate

REPLICA_OPS = frozenset(
    op for op in Op if op.traits.needs_others and not op.traits.receives and op.traits.meets != "pipeline"
)
SLOWER = 1.03  # a worker counts as slower than others above this ratio


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """A hypothetical change of a run.

    Attributes:
        factors: worker -> a factor for the regular duration of its forwards, backwards and updates. Outliers keep their
            excess.
        without: operations to remove.
        at_once: whether messages take no time.
    """

    factors: Mapping[WorkerId, float] = field(default_factory=dict)
    without: Collection[Op] = ()
    at_once: bool = False


BASELINE = Scenario()
Resimulate = Callable[[Scenario], float]  # simulates the job with the coordinator, and returns its speed


def replay(history: History, scenario: Scenario = BASELINE) -> list[Span]:
    """Replay the same actions in the same order under a scenario, from time 0."""
    done = {(*worker_id, entry.action): entry for worker_id, entries in history.items() for entry in entries}
    costs = {
        worker_id: scaled_costs(entries, scenario.factors.get(worker_id, 1.0)) for worker_id, entries in history.items()
    }

    def cost(pipeline: int, worker: int, action: Action) -> float:
        return costs[pipeline, worker][action]

    def travel(pipeline: int, worker: int, action: Action) -> float:
        return 0.0 if scenario.at_once else done[pipeline, worker, action].travel

    programs = {
        worker_id: iter([entry.action for entry in entries if entry.action.op not in scenario.without])
        for worker_id, entries in history.items()
    }
    return simulate(programs, cost=cost, travel=travel, early=any(entry.early for entry in done.values()))


def scaled_costs(entries: Sequence[TimedAction], factors: float) -> dict[Action, float]:
    """Return the duration of each action of a worker, with its computation scaled by `factors`."""
    costs = {entry.action: entry.cost_s for entry in entries}
    if factors == 1.0:
        return costs
    regular_s = {kind: _regular_s(durations) for kind, durations in _times(entries).items()}
    return {
        action: was_s - (1 - factors) * min(was_s, regular_s[action.op, action.stage])
        if action.op.traits.computes
        else was_s
        for action, was_s in costs.items()
    }


def planned(history: History) -> list[Span]:
    """Return the ideal timeline of the schedule: equally fast workers and free communication."""
    times: defaultdict[Op, list[float]] = defaultdict(list)
    for entries in history.values():
        for entry in entries:
            times[entry.action.op].append(entry.cost_s - entry.stalled_s)
    mean_s = {op: fmean(durations) for op, durations in times.items() if op.traits.computes}
    programs = {worker_id: iter([entry.action for entry in entries]) for worker_id, entries in history.items()}
    return simulate(programs, cost=lambda pipeline, worker, action: mean_s.get(action.op, 0.0))


def planned_bubble(history: History) -> float:
    """Return the ideal timeline's bubble fraction.

    The fraction is computed per pipeline, since independent pipelines may run different numbers of micro-batches.
    """
    by_pipeline = defaultdict[int, list[Span]](list)
    for span in planned(history):
        by_pipeline[span.pipeline].append(span)
    return fmean(map(bubble_fraction, by_pipeline.values()))


def speed(spans: Sequence[Span]) -> float:
    """Return the micro-batches per second of all pipelines together."""
    by_pipeline: defaultdict[int, list[Span]] = defaultdict(list)
    for span in spans:
        by_pipeline[span.pipeline].append(span)
    total = 0.0
    for pipeline_spans in by_pipeline.values():
        seconds = max(span.end for span in pipeline_spans) - min(span.start for span in pipeline_spans)
        total += len({span.action.microbatch for span in pipeline_spans}) / max(seconds, 1e-9)
    return total


def gains(history: History, hosts: Mapping[WorkerId, str], resimulate: Resimulate | None = None) -> dict[str, float]:
    """Return each scenario's description and relative speed-up (0.09 is 9 %), the largest first.

    `resimulate` is given for a job whose replicas average weights.
    """

    def replayed(scenario: Scenario) -> float:
        return speed(replay(history, scenario))

    scenarios = [
        (label, scenario, resimulate if resimulate is not None and scenario.factors else replayed)
        for label, scenario in _scenarios(history, hosts)
    ]
    was = {judge: judge(BASELINE) for judge in {judge for _, _, judge in scenarios}}
    by_label = {label: judge(scenario) / was[judge] - 1 for label, scenario, judge in scenarios}
    return dict(sorted(by_label.items(), key=lambda item: -item[1]))


def _scenarios(history: History, hosts: Mapping[WorkerId, str]) -> Iterator[tuple[str, Scenario]]:
    if any(worker for _, worker in history):
        yield "evenly partitioned stages", Scenario(factors=balanced_factors(history))
        yield "instantaneous transfers between stages", Scenario(at_once=True)
    several = len({hosts[worker_id] for worker_id in history}) > 1
    groups = {worker_id: f"host {hosts[worker_id]}" if several else f"pipeline {worker_id[0]}" for worker_id in history}
    for name in dict.fromkeys(groups.values()):
        factors = factors_to_match_peers(history, [worker_id for worker_id in history if groups[worker_id] == name])
        if factors:
            yield f"{name} as fast as the others", Scenario(factors=factors)
    if any(entry.action.op in REPLICA_OPS for entries in history.values() for entry in entries):
        yield "no waiting for averaging", Scenario(without=REPLICA_OPS)


def balanced_factors(history: History) -> dict[WorkerId, float]:
    """Return the factors that give all workers of a pipeline equal compute times with the same total."""
    work = _work(history)
    pipelines = {pipeline for pipeline, _ in history}
    mean = {
        pipeline: fmean(work[worker_id] for worker_id in history if worker_id[0] == pipeline) for pipeline in pipelines
    }
    return {worker_id: mean[worker_id[0]] / work[worker_id] for worker_id in history if work[worker_id]}


def factors_to_match_peers(history: History, group: Collection[WorkerId]) -> dict[WorkerId, float]:
    """Return the factors that make the slower of these workers as fast as the other replicas of their stage."""
    work = _work(history)
    factors = {}
    for worker_id in group:
        others = [work[other] for other in history if other not in group and other[1] == worker_id[1]]
        if others and work[worker_id] > SLOWER * median(others):
            factors[worker_id] = median(others) / work[worker_id]
    return factors


def _work(history: History) -> dict[WorkerId, float]:
    """Return each worker's compute time per micro-batch, from medians so that outliers do not count."""

    def of(entries: Sequence[TimedAction]) -> float:
        numbers = {entry.action.microbatch for entry in entries}
        return sum(median(durations) * len(durations) for durations in _times(entries).values()) / max(1, len(numbers))

    return {worker_id: of(entries) for worker_id, entries in history.items()}


def _times(entries: Sequence[TimedAction]) -> dict[tuple[Op, int | None], list[float]]:
    """Return the durations of a worker's computing actions, by operation and stage."""
    times: defaultdict[tuple[Op, int | None], list[float]] = defaultdict(list)
    for entry in entries:
        if entry.action.op.traits.computes:
            times[entry.action.op, entry.action.stage].append(entry.cost_s)
    return times


def _regular_s(times: Sequence[float]) -> float:
    """Return the longest duration that is not an outlier (Tukey's upper fence)."""
    if len(times) == 1:
        return times[0]
    first, _, third = quantiles(times, n=4)
    return third + 1.5 * (third - first)
