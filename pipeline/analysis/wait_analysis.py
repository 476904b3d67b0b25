"""Reconstruct from recorded spans which worker waited for which, and for how long.

    worker 0   F4 ─── SA4 │                             compute time: from when an action could begin to the next one
    worker 1   RA4 ·······│····│ F4 ───                 RA4 waited for worker 0 to finish SA4 (`left`), and then for
                        left  until                     the message to arrive (`until`)

Workers that wait for each other have the same step time, which the worker with the longest compute time determines. So
each wait is followed transitively to a worker that was working meanwhile:

    stage 0   F5 | RG4 ··············· | B4           stage 0 waits for stage 1, which waits for stage 2:
    stage 1   RG4 ··············· | B4 |              both waits are attributed to "stage 2 computes"
    stage 2   ───── F4 ───── B4 ─ |
"""

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from math import inf
from statistics import median
from typing import NamedTuple

from pipeline.core.actions import Action, Op, parse
from pipeline.core.trace import STALL, Span
from pipeline.schedules.validator import MessageKey, WorkerId, collective_key, message_key, participants

MAX_MICROBATCHES = 500  # micro-batches analysed
NOISE = 0.01  # fraction of the total time attributed to clock error and noise
NO_WAIT_S = 1e-4  # a GPU records a shorter span for an action that does nothing
AVERAGING = "replicas look for partners, or average weights"
STALLED = "a worker is in a stall that --hetero has injected"


class TimedAction(NamedTuple):
    """One executed action, in seconds on the common clock.

    Attributes:
        over: when the worker's next action began; host time in between counts towards this action.
        peer, left: the worker that this action depended on, and when that worker finished its part.
        travel: the transfer time from `peer`.
        until: when the waiting ended.
        stalls: the start and end of each delay that --hetero has injected after that.
    """

    action: Action
    start: float
    end: float
    over: float
    left: float
    until: float
    travel: float = 0.0
    peer: WorkerId | None = None
    early: bool = False  # whether this is an all-reduce that only needed the other replicas to have started it
    stalls: tuple[tuple[float, float], ...] = ()

    @property
    def waited_s(self) -> float:
        return max(0.0, self.until - self.start)

    @property
    def stalled_s(self) -> float:
        return sum(end - start for start, end in self.stalls)

    @property
    def compute_s(self) -> float:
        return self.over - self.start - self.waited_s - self.stalled_s

    @property
    def cost_s(self) -> float:
        """The duration once all dependencies are met; for an all-reduce, the reduction itself."""
        return max(0.0, self.over - max(self.start, self.left + self.travel))


History = Mapping[WorkerId, Sequence[TimedAction]]  # each worker's actions, in order


def analyse_spans(spans: Iterable[Span], *, is_unequal: bool = False) -> History:
    """Build the history of one segment from the last `MAX_MICROBATCHES` micro-batches that all stages recorded.

    Args:
        is_unequal: the pipelines' stages or micro-batches do not correspond, so an all-reduce is a wait without a peer.
    """
    done: defaultdict[WorkerId, list[Span]] = defaultdict(list)
    for span in spans:
        action = parse(str(span.action))[0]
        action = action._replace(op=Op.WAIT) if is_unequal and action.op is Op.REDUCE else action
        if action.op.traits.is_exchange:  # its number counts exchanges, and is no micro-batch's
            if not done.get(span[:2]):
                continue
            action = action._replace(microbatch=done[span[:2]][-1].action.microbatch)
        if not (is_unequal and action.op is Op.OPEN_REDUCE):
            done[span[:2]].append(span._replace(action=action))
    over = {(worker_id, one.action): other.start for worker_id, spans in done.items() for one, other in pairwise(spans)}
    complete = _with_both_ends(_whole(done))
    sent = _sent(complete)
    is_nccl = any(span.action.op.traits.is_exchange for _, span in _all(complete))
    typical = _typical_travel(complete, sent)
    met_at: defaultdict[object, list[tuple[float, WorkerId]]] = defaultdict(list)
    for worker_id, span in _all(complete):
        if span.action.op.traits.meets:
            met_at[collective_key(worker_id, span.action)].append((span.start, worker_id))

    def entry(worker_id: WorkerId, span: Span) -> TimedAction:
        _, _, action, start, end = span
        traits = action.op.traits
        timed = TimedAction(action, start, end, over.get((worker_id, action), end), start, start)
        if traits.is_exchange:  # the device idles while its host waits for the peer's header
            return timed._replace(over=end, peer=(worker_id[0], action.peer), left=end, until=end)
        if (worker_id, action) in sent:
            peer, left, channel = sent[worker_id, action]
            travel = max(0.0, end - left)
            # NCCL's receive takes no time unless it waits, whereas a CPU copies a message that came long before.
            has_waited = is_nccl and bool(traits.receives) and end - start > NO_WAIT_S
            if start >= left and not has_waited:
                travel = min(travel, typical[channel])
            early = action.op is Op.REDUCE
            return timed._replace(peer=peer, left=left, travel=travel, until=min(end, left + travel), early=early)
        if traits.meets:
            last, peer = max(met_at[collective_key(worker_id, action)])
            return timed._replace(peer=peer, left=last, until=end)
        return timed._replace(until=end) if traits.needs_others else timed

    return {worker_id: [entry(worker_id, span) for span in spans] for worker_id, spans in complete.items()}


def with_stalls(history: History, marks: Iterable[Span]) -> History:
    """Return the history with the injected stalls among a run's `marks`."""
    stalls = defaultdict[WorkerId, list[tuple[float, float]]](list)
    for mark in sorted(marks, key=lambda mark: mark.start):
        if mark.action == STALL:
            stalls[mark[:2]].append((mark.start, mark.end))

    def marked(worker_id: WorkerId, entry: TimedAction) -> TimedAction:
        own = stalls[worker_id]
        begin = max(entry.start, entry.until)
        first = bisect_right(own, begin, key=lambda stall: stall[1])
        inside = own[first : bisect_left(own, entry.over, key=lambda stall: stall[0])]
        return entry._replace(stalls=tuple((max(begin, start), min(entry.over, end)) for start, end in inside))

    return {worker_id: [marked(worker_id, entry) for entry in entries] for worker_id, entries in history.items()}


def recorded_spans(history: History) -> list[Span]:
    """Return the history as spans."""
    return [
        Span(*worker_id, entry.action, entry.start, entry.end)
        for worker_id, entries in history.items()
        for entry in entries
    ]


class _Awaited(NamedTuple):
    """The message that an action waits for: its last sender, the time of sending, and its channel."""

    peer: WorkerId
    left: float
    channel: object


def _sent(done: Mapping[WorkerId, Sequence[Span]]) -> dict[tuple[WorkerId, Action], _Awaited]:
    """Map each receive, lagged norm and early all-reduce to what it waits for."""
    messages = {}
    opened = defaultdict[object, list[tuple[float, WorkerId]]](list)
    unlaunched = defaultdict[tuple[WorkerId, int], list[tuple[MessageKey, int]]](list)  # by sender and receiver
    receivers = {
        _message(worker_id, span.action): worker_id[1]
        for worker_id, span in _all(done)
        if span.action.op.traits.receives
    }
    for worker_id, span in _all(done):
        if span.action.op.traits.sends:
            messages[_message(worker_id, span.action)] = (worker_id, span.end)
            unlaunched[worker_id, receivers[_message(worker_id, span.action)]].append(_message(worker_id, span.action))
        elif span.action.op.traits.launches_sends:  # under NCCL, a message leaves with the next exchange
            messages |= dict.fromkeys(unlaunched.pop((worker_id, span.action.peer), ()), (worker_id, span.end))
        elif span.action.op is Op.OPEN_REDUCE:
            opened[_sum_of(worker_id, span.action)].append((span.start, worker_id))
        elif span.action.op is Op.SEND_NORM:
            opened[collective_key(worker_id, span.action._replace(op=Op.RECV_NORM))].append((span.end, worker_id))
    awaited = {}
    early = _are_early(done)
    for worker_id, span in _all(done):
        action = span.action
        if action.op.traits.receives:
            awaited[worker_id, action] = _Awaited(
                *messages[_message(worker_id, action)], message_key(worker_id, action)
            )
        elif early and action.op is Op.REDUCE:
            left, peer = max(opened[_sum_of(worker_id, action)])
            awaited[worker_id, action] = _Awaited(peer, left, "sums")
        elif action.op is Op.RECV_NORM:
            left, peer = max(opened[collective_key(worker_id, action)])
            awaited[worker_id, action] = _Awaited(peer, left, "norms")
    return awaited


def _all(done: Mapping[WorkerId, Sequence[Span]]) -> Iterable[tuple[WorkerId, Span]]:
    return ((worker_id, span) for worker_id, spans in done.items() for span in spans)


def _sum_of(worker_id: WorkerId, action: Action) -> object:
    """Return the key of the all-reduce of an action's micro-batch."""
    return collective_key(worker_id, action._replace(op=Op.REDUCE, stage=None))


def _are_early(done: Mapping[WorkerId, Sequence[Span]]) -> bool:
    """Return whether all-reduces finished before the backwards that feed them, as on emulated devices.

    The lead must exceed what clock error and noise explain.
    """
    computed = defaultdict[object, float](lambda: -inf)
    there = defaultdict[object, float](lambda: inf)
    opened = False
    for worker_id, span in _all(done):
        opened = opened or span.action.op is Op.OPEN_REDUCE
        if span.action.op.traits.ends_graph:
            computed[_sum_of(worker_id, span.action)] = max(computed[_sum_of(worker_id, span.action)], span.end)
        elif span.action.op is Op.REDUCE:
            there[_sum_of(worker_id, span.action)] = min(there[_sum_of(worker_id, span.action)], span.end)
    if not opened or not there:
        return False
    spared_s = sum(max(0.0, computed[member] - end) for member, end in there.items())
    return spared_s > NOISE * (max(there.values()) - min(there.values()))


def _message(worker_id: WorkerId, action: Action) -> tuple[MessageKey, int]:
    """Return a key that is equal for a send and its receive."""
    return message_key(worker_id, action), action.microbatch


def _whole(done: Mapping[WorkerId, Sequence[Span]]) -> dict[WorkerId, list[Span]]:
    """Keep the micro-batches whose forward and backward every worker of a pipeline recorded.

    With all-reduce, the pipelines share micro-batch numbers, so all pipelines must have recorded a micro-batch.
    """
    meeting = any(span.action.op.traits.meets == "replicas" for _, span in _all(done))
    common: dict[int, set[int]] = {}
    for (pipeline, _), spans in done.items():
        begun = {span.action.microbatch for span in spans if span.action.op.traits.begins_graph}
        ended = {span.action.microbatch for span in spans if span.action.op.traits.ends_graph}
        group = 0 if meeting else pipeline
        common[group] = common.get(group, begun) & begun & ended
    last = {group: set(sorted(numbers)[-MAX_MICROBATCHES:]) for group, numbers in common.items()}
    return {
        worker_id: [span for span in spans if span.action.microbatch in last[0 if meeting else worker_id[0]]]
        for worker_id, spans in done.items()
        if last[0 if meeting else worker_id[0]]
    }


def _with_both_ends(done: Mapping[WorkerId, Sequence[Span]]) -> dict[WorkerId, list[Span]]:
    """Drop the messages with a missing end, and the collectives with a missing member."""
    ends: dict[str, set[object]] = {"sends": set(), "receives": set()}
    came: defaultdict[object, set[WorkerId]] = defaultdict(set)
    for worker_id, span in _all(done):
        traits = span.action.op.traits
        if traits.sends or traits.receives:
            ends["sends" if traits.sends else "receives"].add(_message(worker_id, span.action))
        elif traits.meets:
            came[collective_key(worker_id, span.action)].add(worker_id)
    both = ends["sends"] & ends["receives"]

    def is_whole(worker_id: WorkerId, action: Action) -> bool:
        if action.op.traits.meets:
            return came[collective_key(worker_id, action)] == set(participants(worker_id, action, done))
        return not (action.op.traits.sends or action.op.traits.receives) or _message(worker_id, action) in both

    return {
        worker_id: [span for span in spans if is_whole(worker_id, span.action)] for worker_id, spans in done.items()
    }


def _typical_travel(
    done: Mapping[WorkerId, Sequence[Span]], sent: Mapping[tuple[WorkerId, Action], _Awaited]
) -> defaultdict[object, float]:
    """Return each channel's median transfer time, from the messages that the receiver was already waiting for.

    A channel without such messages gets the median over all channels.
    """
    travel_times: defaultdict[object, list[float]] = defaultdict(list)
    for worker_id, span in _all(done):
        if (worker_id, span.action) in sent:
            _, left, channel = sent[worker_id, span.action]
            if span.start < left:
                travel_times[channel].append(max(0.0, span.end - left))
    anywhere = median([time for times in travel_times.values() for time in times] or [0.0])
    return defaultdict(lambda: anywhere, {channel: median(times) for channel, times in travel_times.items()})


class Cause(NamedTuple):
    """A cause of waiting: an activity of `peer`, or of no particular worker if `peer` is None."""

    peer: WorkerId | None
    what: str


def causes_of_waiting(history: History) -> Mapping[Cause, float]:
    """Return the total waiting time of all workers by cause, the largest first."""
    starts = {worker_id: [entry.start for entry in entries] for worker_id, entries in history.items()}

    def of_worker(worker_id: WorkerId, begin: float, end: float, depth: int) -> Iterator[tuple[Cause, float]]:
        """Attribute an interval to the activities of a worker."""
        entries = history[worker_id]
        for place in range(max(0, bisect_right(starts[worker_id], begin) - 1), len(entries)):
            if entries[place].start >= end:
                return
            yield from of_action(worker_id, entries[place], begin, end, depth)

    def of_action(
        worker_id: WorkerId, entry: TimedAction, begin: float, end: float, depth: int
    ) -> Iterator[tuple[Cause, float]]:
        """Split an action's part of an interval into waiting for a peer, the transfer, and its own work."""
        begin = max(begin, entry.start)
        end = min(end, entry.over)
        left = min(end, entry.left)
        until = min(end, entry.until)
        if entry.peer is not None and begin < left and depth:
            yield from of_worker(entry.peer, begin, left, depth - 1)
        if max(begin, left) < until:
            yield Cause(None, _on_the_way(entry.action)), until - max(begin, left)
        stalled_s = sum(max(0.0, min(end, stop) - max(begin, start)) for start, stop in entry.stalls)
        if stalled_s:
            yield Cause(None, STALLED), stalled_s
        if max(begin, until) + stalled_s < end:
            yield Cause(worker_id, _doing(entry.action)), end - max(begin, until) - stalled_s

    by_cause: Counter[Cause] = Counter()
    for worker_id, entries in history.items():
        for entry in entries:
            if entry.waited_s:
                for cause, seconds in of_action(worker_id, entry, entry.start, entry.until, len(history)):
                    by_cause[cause] += seconds  # type: ignore[assignment]  # a Counter of seconds
    return dict(by_cause.most_common())


def _on_the_way(action: Action) -> str:
    """Describe what an action waits for after its peers have done their part."""
    if action.op.traits.receives:
        return "messages between stages are in transit"
    if action.op.traits.meets == "replicas":
        return "gradients are summed over the replicas"
    if action.op is Op.PACE:
        return "the staleness bound holds a pipeline back, or weights are in transit"
    return AVERAGING if action.op in (Op.WAIT, Op.MIX) else "stages compute a global norm"


def _doing(action: Action) -> str:
    traits = action.op.traits
    if traits.computes:
        return "computes"
    if traits.sends:
        return "sends"
    return "loads data" if action.op is Op.LOAD else "receives"
