"""Schedules: the order in which a worker goes forward and back with its micro-batches.

There is one schedule with one dial. At most `window` micro-batches stand between their forward and their backward:

    window 4 (GPipe, 4 micro-batches)   F0 F1 F2 F3 B0 B1 B2 B3
    window 2 (1F1B, worker 2 of 4)      F0 F1 B0 F2 B1 F3 B2 B3
    window 1 (the last worker)          F0 B0 F1 B1 F2 B2 F3 B3

GPipe (Huang et al., 2019) is `window = M`; 1F1B is `window = workers - worker`; PipeDream (Narayanan et al., SOSP 2019)
is 1F1B over a feed that does not end at a batch, with an update after every backward. Interleaved 1F1B (Narayanan et
al., SC 2021, section 2.2) is 1F1B where a worker holds several stages, and takes as many micro-batches through one as
there are workers before it turns to the next:

    worker 1 of 2, stages 1 and 3       1F0 1F1 3F0 3B0 3F1 3B1 1F2 1B0 1F3 1B1 3F2 3B2 3F3 3B3 1B2 1B3

The schedule that `--pipeline` names: one of the table, or one in a file of the user's own (FILE.py:NAME).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import accumulate, islice, pairwise, tee

from pipeline.core.actions import Action, Op
from pipeline.core.plugins import is_plugin, load_object
from pipeline.errors import UserError
from pipeline.schedules.pipeline_spec import PipelineSpec

Program = Iterator[Action]


@dataclass(frozen=True)
class Schedule:
    """A named order, and whether it splits a batch into micro-batches, after which the pipe runs empty.

    order: (worker, shape, feed of micro-batches) -> its forwards and backwards.
    """

    name: str
    order: Callable[[int, PipelineSpec, Iterable[int]], Program]
    splits_batches: bool
    doc: str


def gpipe(worker: int, shape: PipelineSpec, feed: Iterable[int]) -> Program:
    """All forwards of a batch, then all its backwards."""
    for batch in _batches(feed, shape):
        yield from compute_order(batch, len(batch))


def one_forward_one_backward(worker: int, shape: PipelineSpec, feed: Iterable[int]) -> Program:
    """1F1B, interleaved where a worker holds several stages."""
    for batch in _batches(feed, shape):
        yield from interleaved_order(worker, shape, batch)


def pipedream(worker: int, shape: PipelineSpec, feed: Iterable[int]) -> Program:
    """1F1B without an end of a batch."""
    return compute_order(feed, shape.workers - worker)


def whole_model(worker: int, shape: PipelineSpec, feed: Iterable[int]) -> Program:
    """Without a pipeline nothing is gained by waiting."""
    return compute_order(feed, 1)


SCHEDULES: dict[str, Schedule] = {
    schedule.name: schedule
    for schedule in (
        Schedule("gpipe", gpipe, True, "all forwards of a batch, then all backwards"),
        Schedule("1f1b", one_forward_one_backward, True, "backwards start early"),
        Schedule("interleaved", one_forward_one_backward, True, "1f1b with several stages per worker: less waiting"),
        Schedule("pipedream", pipedream, False, "never empty: stale weights, stashed"),
        Schedule("hetpipe", pipedream, False, "pipedream, whose pipelines meet on servers after waves of updates"),
        Schedule("dp", whole_model, False, "no pipeline: replicas of the whole model"),
    )
}


def find_schedule(name: str) -> Schedule:
    """The schedule called `name`.

    Raises:
        UserError: an unknown name.
    """
    if name not in SCHEDULES:
        raise UserError(f"unknown schedule {name!r}; choose from {list(SCHEDULES)}")
    return SCHEDULES[name]


def _batches(feed: Iterable[int], shape: PipelineSpec) -> Iterator[list[int]]:
    """The micro-batches of one batch after the other."""
    numbers = iter(feed)
    while batch := list(islice(numbers, shape.microbatches)):
        yield batch


def compute_order(feed: Iterable[int], window: int) -> Program:
    """Forwards and backwards with at most `window` micro-batches between them; backwards first in, first out."""
    forwards, backwards = tee(feed)
    return _overlapped(
        (Action(Op.FORWARD, number) for number in forwards),
        (Action(Op.BACKWARD, number) for number in backwards),
        window,
    )


def interleaved_order(worker: int, shape: PipelineSpec, batch: list[int]) -> Program:
    """The stages of a worker in turn, each with a group of at least as many micro-batches as there are workers.

    The first of a group has then gone round the others when its next stage is due. With equal groups the bubble is
    (W - 1) / (V M) of the time that M micro-batches take on V stages per worker, for any M from W on.

    Several stages have several times as many messages to wait for. To have something to do meanwhile, workers go twice
    as far ahead of the last one as in plain 1F1B; that holds more activations (the same paper, and Megatron-LM).
    """
    stages = list(shape.stages_of(worker))
    groups = _equal_parts(batch, max(1, len(batch) // shape.workers))
    forwards = (Action(Op.FORWARD, number, stage) for group in groups for stage in stages for number in group)
    backwards = (Action(Op.BACKWARD, number, stage) for group in groups for stage in stages[::-1] for number in group)
    stride = 1 if len(stages) == 1 else 2
    window = (len(stages) - 1) * len(groups[0]) + stride * (shape.workers - 1 - worker) + 1
    return _overlapped(forwards, backwards, window)


def _equal_parts(batch: list[int], count: int) -> list[list[int]]:
    """`batch` in so many parts, the first ones longer by one where it cannot be divided.

    >>> _equal_parts([0, 1, 2, 3, 4], 2)
    [[0, 1, 2], [3, 4]]
    """
    sizes = [len(batch) // count + (part < len(batch) % count) for part in range(count)]
    return [batch[start:stop] for start, stop in pairwise(accumulate(sizes, initial=0))]


def _overlapped(forwards: Iterable[Action], backwards: Iterator[Action], window: int) -> Program:
    """Both in their orders, at most `window` forwards ahead of the backwards."""
    ahead = 0
    for forward in forwards:
        yield forward
        ahead += 1
        if ahead == window:
            yield next(backwards)
            ahead -= 1
    yield from backwards


def schedule_of(given: str) -> Schedule:
    """That schedule; programs made of it are proved like all others before a run begins.

    Raises:
        UserError: an unknown name; no such file or name in it; something that is no schedule.
    """
    if not is_plugin(given):
        return find_schedule(given)
    found = load_object(given, option="--pipeline")
    if not isinstance(found, Schedule):
        raise UserError(f"--pipeline {given} is {found!r:.60}; write a Schedule, as pipeline/schedules/orders.py does")
    return found
