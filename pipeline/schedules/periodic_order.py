"""Repeat the steady state of a launch order, instead of simulating all workers again for every micro-batch.

    warm-up      cycle        cycle  cycle  ...  cyc|le, drain
    simulated    simulated    repeated              | simulated again, on a feed without the repeated cycles

The built-in schedules are periodic once the pipeline is full. So when the simulation returns to an earlier state, apart
from the micro-batches' numbers, the actions in between repeat as long as the feed continues as before. The result
equals that of `with_exchanges`, and the feed is read at the same points, where its waits cannot deadlock.
"""

from collections import Counter
from collections.abc import Callable, Generator, Hashable, Iterable, Iterator, Sequence
from itertools import count, islice
from typing import NamedTuple

from pipeline.core.actions import Action, Op
from pipeline.schedules.launch_order import VirtualPipeline, with_exchanges
from pipeline.schedules.orders import Program
from pipeline.schedules.pipeline_spec import PipelineSpec

ProgramsFor = Callable[[Iterable[int]], Sequence[Program]]  # a feed -> all workers' programs, without exchanges
MAX_RECORDED = 200_000  # the search for a cycle stops after this many actions


class _Feed:
    """A feed that is read only once, however often it is iterated.

    Attributes:
        numbers: the micro-batches read so far.
        is_regular: whether the feed has not ended, its numbers are consecutive, and its updates evenly spaced.
    """

    def __init__(self, feed: Iterable[int], spec: PipelineSpec) -> None:
        self._unread = iter(feed)
        self._ends_update = spec.ends_update
        self._per_update = spec.microbatches * spec.accumulate
        self.numbers: list[int] = []
        self.is_regular = True

    def __iter__(self) -> Iterator[int]:
        for index in count():
            if index == len(self.numbers) and not self.read():
                return
            yield self.numbers[index]

    def read(self) -> bool:
        """Read one more micro-batch, and return whether there was one."""
        number = next(self._unread, None)
        if number is None:
            self.is_regular = False
            return False
        if self.numbers:
            self.is_regular &= number == self.numbers[-1] + 1
        if len(self.numbers) >= self._per_update:
            self.is_regular &= self._ends_update(number) == self._ends_update(number - self._per_update)
        self.numbers.append(number)
        return True


class _Cycle(NamedTuple):
    """A worker's actions between two equal states, with None where the feed is read, and how many actions precede."""

    entries: Sequence[Action | None]
    actions_before: int


def periodic_order(programs_for: ProgramsFor, feed: Iterable[int], worker: int, spec: PipelineSpec) -> Program:
    """Yield the program of `worker` with its exchanges, for a schedule whose order is periodic."""
    exchanges = Counter[int]()  # number of exchanges so far, by peer
    for action in _actions(programs_for, _Feed(feed, spec), worker, spec):
        if action.op.traits.is_exchange:  # exchanges are numbered consecutively, whatever is repeated or left out
            yield Action(action.op, exchanges[action.peer], action.peer)
            exchanges[action.peer] += 1
        else:
            yield action


def _actions(programs_for: ProgramsFor, feed: _Feed, worker: int, spec: PipelineSpec) -> Program:
    cycle = yield from _simulate_until_cycle(VirtualPipeline(programs_for(feed), spec), feed, worker, spec)
    if cycle is not None:
        actions_done = yield from _repeat(cycle, feed)
        yield from islice(with_exchanges(programs_for(feed), worker, spec), actions_done, None)


def _simulate_until_cycle(
    pipeline: VirtualPipeline, feed: _Feed, worker: int, spec: PipelineSpec
) -> Generator[Action, None, _Cycle | None]:
    """Yield the worker's actions up to the end of the first cycle and return the cycle; without a cycle, yield all."""
    period = spec.microbatches * spec.accumulate * max(1, spec.mixing)
    entries: list[Action | None] = []
    num_read = 0
    updates = [0] * spec.workers
    last_of_warm_up = 0
    seen: dict[Hashable, int] = {}  # state -> the number of entries up to that state
    events = pipeline.events_and_ticks()
    for event in events:
        entries += [None] * (len(feed.numbers) - num_read)
        num_read = len(feed.numbers)
        if event is not None:
            number, action = event
            updates[number] += action.op is Op.UPDATE
            if number == worker:
                entries.append(action)
                yield action
        elif not feed.is_regular or len(entries) > MAX_RECORDED:
            break
        elif min(updates) <= spec.workers:  # a lagged norm is the last thing to begin
            last_of_warm_up = feed.numbers[-1]
        elif pipeline.is_past(last_of_warm_up):
            state = (num_read % period, pipeline.state(origin=feed.numbers[-1]))
            if state in seen:
                start = seen[state]
                return _Cycle(entries[start:], start - entries[:start].count(None))
            seen[state] = len(entries)
    yield from (action for number, action in filter(None, events) if number == worker)
    return None


def _repeat(cycle: _Cycle, feed: _Feed) -> Generator[Action, None, int]:
    """Repeat the cycle while the feed is regular; return how many actions of the shortened feed's program are done."""
    length = cycle.entries.count(None)
    shift = 0
    while True:
        shift += length
        del feed.numbers[:length]  # a program that began so much later would now begin its first cycle
        actions_done = cycle.actions_before
        for action in cycle.entries:
            if action is None:
                feed.read()
                if not feed.is_regular:
                    return actions_done
            else:
                yield Action(action.op, action.microbatch + shift, action.stage)
                actions_done += 1
