"""What a job would gain if a part of it were mended: its past replayed by the simulator, with other costs.

The method of Lin et al., "Understanding Stragglers in Large Model Training Using What-if Analysis" (OSDI 2025), on the
programs of a pipeline: what an action depends on is known, and so is what it took when all that was there.

Replicas that mix weights meet other partners, and do other shares of the work, when one of them is mended. A replay
keeps to what was; so what a pace would change there is asked of whoever can let them `decide` anew.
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
Decide = Callable[[Scenario], float]  # the speed of a job whose replicas find their partners anew


def replay(past: History, mend: Scenario = BASELINE) -> list[Span]:
    """The same actions in the same order, with what a mended part makes of their times; from 0 s on."""
    done = {(*seat, deed.action): deed for seat, deeds in past.items() for deed in deeds}
    costs = {seat: scaled_costs(deeds, mend.pace.get(seat, 1.0)) for seat, deeds in past.items()}

    def cost(pipeline: int, worker: int, action: Action) -> float:
        return costs[pipeline, worker][action]

    def travel(pipeline: int, worker: int, action: Action) -> float:
        return 0.0 if mend.at_once else done[pipeline, worker, action].travel

    programs = {
        seat: iter([deed.action for deed in deeds if deed.action.op not in mend.without])
        for seat, deeds in past.items()
    }
    return simulate(programs, cost=cost, travel=travel, early=any(deed.early for deed in done.values()))


def scaled_costs(deeds: Sequence[TimedAction], pace: float) -> dict[Action, float]:
    """Seconds of each action of a worker at that pace."""
    costs = {deed.action: deed.cost_s for deed in deeds}
    if pace == 1.0:
        return costs
    regular_s = {kind: _regular_s(each) for kind, each in _times(deeds).items()}
    return {
        action: was_s - (1 - pace) * min(was_s, regular_s[action.op, action.stage])
        if action.op.traits.computes
        else was_s
        for action, was_s in costs.items()
    }


def planned(past: History) -> list[Span]:
    """What the schedule itself makes of it: all workers equally fast, and nothing takes time but computing."""
    times: defaultdict[Op, list[float]] = defaultdict(list)
    for deeds in past.values():
        for deed in deeds:
            times[deed.action.op].append(deed.cost_s)
    mean_s = {op: fmean(each) for op, each in times.items() if op.traits.computes}
    programs = {seat: iter([deed.action for deed in deeds]) for seat, deeds in past.items()}
    return simulate(programs, cost=lambda pipeline, worker, action: mean_s.get(action.op, 0.0))


def planned_bubble(past: History) -> float:
    """The share of time in which that leaves a worker idle while its own pipeline is at work.

    Pipelines that go on by themselves may do more micro-batches than others; that is no gap of the schedule.
    """
    by_pipeline = defaultdict[int, list[Span]](list)
    for span in planned(past):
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


def gains(past: History, hosts: Mapping[WorkerId, str], decide: Decide | None = None) -> dict[str, float]:
    """What could be mended, in words -> how much faster the job would be (0.09: by 9 %), the largest gain first.

    decide: of a job whose replicas mix weights.
    """

    def replayed(mend: Scenario) -> float:
        return speed(replay(past, mend))

    mends = [
        (words, mend, decide if decide is not None and mend.pace else replayed) for words, mend in _mends(past, hosts)
    ]
    was = {judge: judge(BASELINE) for judge in {judge for _, _, judge in mends}}
    found = {words: judge(mend) / was[judge] - 1 for words, mend, judge in mends}
    return dict(sorted(found.items(), key=lambda item: -item[1]))


def _mends(past: History, hosts: Mapping[WorkerId, str]) -> Iterator[tuple[str, Scenario]]:
    if any(worker for _, worker in past):
        yield "stages cut evenly", Scenario(pace=even_cut(past))
        yield "messages between stages arrive at once", Scenario(at_once=True)
    several = len({hosts[seat] for seat in past}) > 1
    groups = {seat: f"host {hosts[seat]}" if several else f"pipeline {seat[0]}" for seat in past}
    for name in dict.fromkeys(groups.values()):
        pace = factors_to_match_peers(past, [seat for seat in past if groups[seat] == name])
        if pace:
            yield f"{name} as fast as the others", Scenario(pace=pace)
    if any(deed.action.op in REPLICA_OPS for deeds in past.values() for deed in deeds):
        yield "no wait for averages", Scenario(without=REPLICA_OPS)


def even_cut(past: History) -> dict[WorkerId, float]:
    """The pace at which all workers of a pipeline compute for as long, and as long together as they did."""
    work = _work(past)
    pipelines = {pipeline for pipeline, _ in past}
    mean = {pipeline: fmean(work[seat] for seat in past if seat[0] == pipeline) for pipeline in pipelines}
    return {seat: mean[seat[0]] / work[seat] for seat in past if work[seat]}


def factors_to_match_peers(past: History, group: Collection[WorkerId]) -> dict[WorkerId, float]:
    """The pace at which these workers are as fast as others with the same stage; without those that are already."""
    work, found = _work(past), {}
    for seat in group:
        others = [work[other] for other in past if other not in group and other[1] == seat[1]]
        if others and work[seat] > SLOWER * median(others):
            found[seat] = median(others) / work[seat]
    return found


def _work(past: History) -> dict[WorkerId, float]:
    """Seconds that each worker computes for a micro-batch; by medians, for a single hiccup is not its pace."""

    def of(deeds: Sequence[TimedAction]) -> float:
        numbers = {deed.action.microbatch for deed in deeds}
        return sum(median(each) * len(each) for each in _times(deeds).values()) / max(1, len(numbers))

    return {seat: of(deeds) for seat, deeds in past.items()}


def _times(deeds: Sequence[TimedAction]) -> dict[tuple[Op, int | None], list[float]]:
    """What a worker's forwards, backwards and updates took, of each stage that it holds."""
    times: defaultdict[tuple[Op, int | None], list[float]] = defaultdict(list)
    for deed in deeds:
        if deed.action.op.traits.computes:
            times[deed.action.op, deed.action.stage].append(deed.cost_s)
    return times


def _regular_s(times: Sequence[float]) -> float:
    """How long work may last that is only more than other; what goes beyond is a hiccup (Tukey's upper fence)."""
    first, _, third = quantiles(times, n=4) if len(times) > 1 else (times[0],) * 3
    return third + 1.5 * (third - first)
