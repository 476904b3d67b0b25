"""What a job would gain if a part of it were mended: its past replayed by the simulator, with other costs.

The method of Lin et al., "Understanding Stragglers in Large Model Training Using What-if Analysis" (OSDI 2025), on the
programs of a pipeline: what an action depends on is known, and so is what it took when all that was there.

Replicas that mix weights meet other partners, and do other shares of the work, when one of them is mended. A replay
keeps to what was; so what a pace would change there is asked of whoever can let them `resimulate` anew.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import fmean, median, quantiles

from pipeline.core.actions import Action, Op
from pipeline.core.trace import Span, bubble_fraction
from pipeline.schedules.validator import WorkerId, simulate
from pipeline.timelines.wait_analysis import History, TimedAction

REPLICA_OPS = frozenset(
    op for op in Op if op.traits.needs_others and not op.traits.receives and op.traits.meets != "pipeline"
)
SLOWER = 1.03  # than others; what is less is chance


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """A part of a job that is mended.

    pace: worker -> how many times as long its forwards, backwards and updates usually last; a hiccup lasts as long as
    it did. without: operations that fall away. at_once: messages need no time to arrive.
    """

    pace: Mapping[WorkerId, float] = field(default_factory=dict)
    without: Collection[Op] = ()
    at_once: bool = False


BASELINE = Scenario()
Resimulate = Callable[[Scenario], float]  # the speed of a job whose replicas find their partners anew


def replay(history: History, scenario: Scenario = BASELINE) -> list[Span]:
    """The same actions in the same order, with what a mended part makes of their times; from 0 s on."""
    done = {(*worker_id, entry.action): entry for worker_id, entries in history.items() for entry in entries}
    costs = {
        worker_id: scaled_costs(entries, scenario.pace.get(worker_id, 1.0)) for worker_id, entries in history.items()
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


def scaled_costs(entries: Sequence[TimedAction], pace: float) -> dict[Action, float]:
    """Seconds of each action of a worker at that pace."""
    costs = {entry.action: entry.cost_s for entry in entries}
    if pace == 1.0:
        return costs
    regular_s = {kind: _regular_s(each) for kind, each in _times(entries).items()}
    return {
        action: was_s - (1 - pace) * min(was_s, regular_s[action.op, action.stage])
        if action.op.traits.computes
        else was_s
        for action, was_s in costs.items()
    }


def planned(history: History) -> list[Span]:
    """What the schedule itself makes of it: all workers equally fast, and nothing takes time but computing."""
    times: defaultdict[Op, list[float]] = defaultdict(list)
    for entries in history.values():
        for entry in entries:
            times[entry.action.op].append(entry.cost_s)
    mean_s = {op: fmean(each) for op, each in times.items() if op.traits.computes}
    programs = {worker_id: iter([entry.action for entry in entries]) for worker_id, entries in history.items()}
    return simulate(programs, cost=lambda pipeline, worker, action: mean_s.get(action.op, 0.0))


def planned_bubble(history: History) -> float:
    """The share of time in which that leaves a worker idle while its own pipeline is at work.

    Pipelines that go on by themselves may do more micro-batches than others; that is no gap of the schedule.
    """
    by_pipeline = defaultdict[int, list[Span]](list)
    for span in planned(history):
        by_pipeline[span.pipeline].append(span)
    return fmean(map(bubble_fraction, by_pipeline.values()))


def speed(spans: Sequence[Span]) -> float:
    """Micro-batches per second, of all pipelines together."""
    by_pipeline: defaultdict[int, list[Span]] = defaultdict(list)
    for span in spans:
        by_pipeline[span.pipeline].append(span)
    total = 0.0
    for each in by_pipeline.values():
        seconds = max(span.end for span in each) - min(span.start for span in each)
        total += len({span.action.microbatch for span in each}) / max(seconds, 1e-9)
    return total


def gains(history: History, hosts: Mapping[WorkerId, str], resimulate: Resimulate | None = None) -> dict[str, float]:
    """What could be mended, in words -> how much faster the job would be (0.09: by 9 %), the largest gain first.

    resimulate: of a job whose replicas mix weights.
    """

    def replayed(scenario: Scenario) -> float:
        return speed(replay(history, scenario))

    scenarios = [
        (words, scenario, resimulate if resimulate is not None and scenario.pace else replayed)
        for words, scenario in _scenarios(history, hosts)
    ]
    was = {judge: judge(BASELINE) for judge in {judge for _, _, judge in scenarios}}
    found = {words: judge(scenario) / was[judge] - 1 for words, scenario, judge in scenarios}
    return dict(sorted(found.items(), key=lambda item: -item[1]))


def _scenarios(history: History, hosts: Mapping[WorkerId, str]) -> Iterator[tuple[str, Scenario]]:
    if any(worker for _, worker in history):
        yield "stages cut evenly", Scenario(pace=balanced_factors(history))
        yield "messages between stages arrive at once", Scenario(at_once=True)
    several = len({hosts[worker_id] for worker_id in history}) > 1
    groups = {worker_id: f"host {hosts[worker_id]}" if several else f"pipeline {worker_id[0]}" for worker_id in history}
    for name in dict.fromkeys(groups.values()):
        pace = factors_to_match_peers(history, [worker_id for worker_id in history if groups[worker_id] == name])
        if pace:
            yield f"{name} as fast as the others", Scenario(pace=pace)
    if any(entry.action.op in REPLICA_OPS for entries in history.values() for entry in entries):
        yield "no wait for averages", Scenario(without=REPLICA_OPS)


def balanced_factors(history: History) -> dict[WorkerId, float]:
    """The pace at which all workers of a pipeline compute for as long, and as long together as they did."""
    work = _work(history)
    pipelines = {pipeline for pipeline, _ in history}
    mean = {
        pipeline: fmean(work[worker_id] for worker_id in history if worker_id[0] == pipeline) for pipeline in pipelines
    }
    return {worker_id: mean[worker_id[0]] / work[worker_id] for worker_id in history if work[worker_id]}


def factors_to_match_peers(history: History, group: Collection[WorkerId]) -> dict[WorkerId, float]:
    """The pace at which these workers are as fast as others with the same stage; without those that are already."""
    work, found = _work(history), {}
    for worker_id in group:
        others = [work[other] for other in history if other not in group and other[1] == worker_id[1]]
        if others and work[worker_id] > SLOWER * median(others):
            found[worker_id] = median(others) / work[worker_id]
    return found


def _work(history: History) -> dict[WorkerId, float]:
    """Seconds that each worker computes for a micro-batch; by medians, for a single hiccup is not its pace."""

    def of(entries: Sequence[TimedAction]) -> float:
        numbers = {entry.action.microbatch for entry in entries}
        return sum(median(each) * len(each) for each in _times(entries).values()) / max(1, len(numbers))

    return {worker_id: of(entries) for worker_id, entries in history.items()}


def _times(entries: Sequence[TimedAction]) -> dict[tuple[Op, int | None], list[float]]:
    """What a worker's forwards, backwards and updates took, of each stage that it holds."""
    times: defaultdict[tuple[Op, int | None], list[float]] = defaultdict(list)
    for entry in entries:
        if entry.action.op.traits.computes:
            times[entry.action.op, entry.action.stage].append(entry.cost_s)
    return times


def _regular_s(times: Sequence[float]) -> float:
    """How long work may last that is only more than other; what goes beyond is a hiccup (Tukey's upper fence)."""
    first, _, third = quantiles(times, n=4) if len(times) > 1 else (times[0],) * 3
    return third + 1.5 * (third - first)
