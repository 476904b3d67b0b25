"""Schedules: the order of a worker's forwards and backwards, and the registry of `--pipeline`.

All are one pattern with one parameter: at most `window` micro-batches are in flight between forward and backward.

    window 4 (GPipe, 4 micro-batches)   F0 F1 F2 F3 B0 B1 B2 B3
    window 2 (1F1B, worker 2 of 4)      F0 F1 B0 F2 B1 F3 B2 B3
    window 1 (the last worker)          F0 B0 F1 B1 F2 B2 F3 B3

GPipe (Huang et al., 2019) is `window = M`; 1F1B is `window = workers - worker`. PipeDream (`pipedream.py`)
is 1F1B without a flush, with an update after every backward. In interleaved 1F1B (Narayanan et al., SC 2021, section
2.2) a worker holds several stages, and runs as many micro-batches as there are workers through each in turn:

    worker 1 of 2, stages 1 and 3       1F0 1F1 3F0 3B0 3F1 3B1 1F2 1B0 1F3 1B1 3F2 3B2 3F3 3B3 1B2 1B3

Zero-bubble schedules (Qi et al., ICLR 2024) split the backward, and postpone the weight gradients, which no other stage
waits for. They then fill the time in which the last input gradients travel to the first stage:

    ZB-H1, worker 2 of 4                F0 F1 BI0 F2 BI1 F3 BI2 BW0 BI3 BW1 BW2 BW3

The V schedules (section 6 there) give a worker one stage on the way down the workers, and one on the way back up:

    worker 0 of 2, stages 0 and 3       0F0 0F1 0F2 3F0 3B0 3F1 3B1 0F3 0B0 3F2 3B2 0B1 3F3 3B3 0B2 0B3

Under accumulation, these orders run over the micro-batches of a whole update, so the pipeline drains only once for it.
GPipe drains after every batch, since it stores all that it runs between two flushes.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import accumulate, chain, islice, pairwise, tee

from pipeline.core.actions import Action, Op
from pipeline.core.io.formatting import plural
from pipeline.core.plugins import is_plugin, load_object
from pipeline.errors import UserError
from pipeline.schedules.order_check import fault_in
from pipeline.schedules.pipedream import pipedream
from pipeline.schedules.pipedream import pipedream_window as pipedream_window
from pipeline.schedules.pipeline_spec import PipelineSpec

Program = Iterator[Action]
CHECKED_DEPTHS = 4  # a user's order without a flush is checked on this many times the batches that fill the pipeline


@dataclass(frozen=True)
class Schedule:
    """A named pipeline schedule.

    Attributes:
        order: (worker, `PipelineSpec`, micro-batch numbers) -> that worker's forwards and backwards.
        splits_batches: whether it splits each batch into micro-batches, with one update for all of them.
        doc: a one-line description.
        interleaves: whether a worker may hold several stages.
        splits_backward: whether it computes the gradients of inputs and weights in separate actions.
        delayed: whether a batch uses the weights from before the previous update, in place of a flush.
        v_shaped: whether each worker holds two stages, in the V placement.
    """

    name: str
    order: Callable[[int, PipelineSpec, Iterable[int]], Program]
    splits_batches: bool
    doc: str
    interleaves: bool = False
    splits_backward: bool = False
    delayed: bool = False
    v_shaped: bool = False

    @property
    def flushes(self) -> bool:
        """Whether the pipeline runs empty before every update, so that no gradient is stale."""
        return self.splits_batches and not self.delayed

    @property
    def spans_updates(self) -> bool:
        """Whether the schedule flushes once per update, and not after each accumulated batch."""
        is_own = isinstance(self.order, _CheckedOrder) and self.order.spans_updates
        return is_own or self.order in (one_forward_one_backward, zero_bubble, zero_bubble_h2)

    def stays_ahead(self, spec: PipelineSpec) -> bool:
        """Return whether the first stage's program always reads a batch before a later stage's program needs it.

        The transfers of tied weights lengthen the first stage's steps, so it then reads fewer batches ahead.
        """
        return self.order is pipedream and not spec.ordered and not spec.links

    def check_microbatches(self, microbatches: int, *, workers: int) -> None:
        """Raise `UserError` if delayed weights cannot keep `workers` busy with this many micro-batches per batch."""
        if self.delayed and microbatches < workers:
            raise UserError(
                f"--pipeline {self.name} with {microbatches} micro-batches on {workers} stages: "
                f"this schedule needs at least one micro-batch per stage; use --microbatches {workers} or more"
            )


def gpipe(worker: int, spec: PipelineSpec, feed: Iterable[int]) -> Program:
    """Yield all forwards of a batch, then all its backwards."""
    for batch in _batches(feed, spec):
        yield from compute_order(batch, len(batch))


def one_forward_one_backward(worker: int, spec: PipelineSpec, feed: Iterable[int]) -> Program:
    """Yield the 1F1B order, interleaved or V-shaped if a worker holds several stages."""
    for microbatches in _between_flushes(feed, spec):
        yield from (v_order if spec.v_shaped else interleaved_order)(worker, spec, microbatches)


def zero_bubble(worker: int, spec: PipelineSpec, feed: Iterable[int]) -> Program:
    """Yield the ZB-H1 order, interleaved if a worker holds several stages; in the V placement, the ZB-V order.

    Worker w runs its weight gradients w backwards late, so every worker has as many micro-batches in flight as the
    first. If a forward and both halves of a backward take equally long, the bubble is a third of 1F1B's.
    """
    for microbatches in _between_flushes(feed, spec):
        if spec.v_shaped:
            yield from v_order(worker, spec, microbatches, split=True)
        else:
            yield from _split_backwards(interleaved_order(worker, spec, microbatches, stride=1), worker, lag=worker)


def zero_bubble_h2(worker: int, spec: PipelineSpec, feed: Iterable[int]) -> Program:
    """Yield the ZB-H2 order: workers run twice as far ahead as in ZB-H1, and postpone twice as many weight gradients.

    No worker then waits within an update, and the first worker begins the next update while the others finish theirs.
    """
    for microbatches in _between_flushes(feed, spec):
        yield from _split_backwards(interleaved_order(worker, spec, microbatches, stride=2), worker, lag=2 * worker)


def whole_model(worker: int, spec: PipelineSpec, feed: Iterable[int]) -> Program:
    """Return the order without pipelining: each forward is followed by its backward."""
    return compute_order(feed, 1)


SCHEDULES: dict[str, Schedule] = {
    schedule.name: schedule
    for schedule in (
        Schedule(
            "gpipe", gpipe, True, "GPipe (Huang et al., 2019): all forward passes of a batch, then all backward passes"
        ),
        Schedule(
            "1f1b",
            one_forward_one_backward,
            True,
            "1F1B, or PipeDream-Flush (Narayanan et al., 2021): GPipe's result with fewer stored activations",
        ),
        Schedule(
            "interleaved",
            one_forward_one_backward,
            True,
            "interleaved 1F1B (Narayanan et al., 2021): several stages per worker, for a smaller bubble",
            interleaves=True,
        ),
        Schedule(
            "zb-h1",
            zero_bubble,
            True,
            "ZB-H1 (Qi et al., 2024): 1F1B whose weight gradients are postponed to fill most of the bubble",
            splits_backward=True,
        ),
        Schedule(
            "zb-h2",
            zero_bubble_h2,
            True,
            "ZB-H2 (Qi et al., 2024): stores twice the activations of ZB-H1, so that batches overlap without a bubble",
            splits_backward=True,
        ),
        Schedule(
            "zb-interleaved",
            zero_bubble,
            True,
            "interleaved ZB-H1: several stages per worker and postponed weight gradients, for a smaller bubble",
            interleaves=True,
            splits_backward=True,
        ),
        Schedule(
            "1f1b-v",
            one_forward_one_backward,
            True,
            "1F1B in the V placement: worker 0 holds the first and the last stage, so tied embeddings stay there",
            v_shaped=True,
        ),
        Schedule(
            "zb-v",
            zero_bubble,
            True,
            "ZB-V (Qi et al., 2024): the V placement with postponed weight gradients, for almost no bubble",
            splits_backward=True,
            v_shaped=True,
        ),
        Schedule(
            "pipedream",
            pipedream,
            False,
            "PipeDream (Narayanan et al., 2019): asynchronous 1F1B with weight stashing; no bubble, stale gradients",
        ),
        Schedule(
            "2bw",
            pipedream,
            True,
            "PipeDream-2BW (Narayanan et al., 2021): no bubble, two weight versions, gradients one update late",
            delayed=True,
        ),
        Schedule(
            "hetpipe",
            pipedream,
            False,
            "HetPipe (Park et al., 2020): PipeDream, with pipelines synchronised through parameter servers",
        ),
        Schedule("dp", whole_model, False, "data parallelism only: every worker holds the whole model"),
    )
}
V_VERSIONS = {"1f1b": "1f1b-v", "zb-h1": "zb-v"}  # a schedule -> its counterpart in the V placement


def find_schedule(name: str) -> Schedule:
    """Return the registered schedule called `name`.

    Raises:
        UserError: an unknown name.
    """
    if name not in SCHEDULES:
        raise UserError(f"unknown schedule {name!r}; choose from {list(SCHEDULES)}")
    return SCHEDULES[name]


def _batches(feed: Iterable[int], spec: PipelineSpec) -> Iterator[list[int]]:
    """Group the feed's micro-batches by batch."""
    numbers = iter(feed)
    while batch := list(islice(numbers, spec.microbatches)):
        yield batch


def _between_flushes(feed: Iterable[int], spec: PipelineSpec) -> Iterator[Iterable[int]]:
    """Group the feed's micro-batches by flush. Each group must be read to its end before the next.

    An update's batches are read only when they are due, since reading a batch takes it from the other pipelines.
    """
    batches = _batches(feed, spec)
    if spec.batches_per_flush == 1:
        yield from batches
        return

    def update_from(first: list[int]) -> Iterator[int]:
        for batch in chain([first], batches):
            yield from batch
            if spec.ends_update(batch[-1]):
                return

    yield from map(update_from, batches)


def compute_order(feed: Iterable[int], window: int) -> Program:
    """Return forwards and backwards with at most `window` micro-batches in flight; backwards run in FIFO order."""
    forwards, backwards = tee(feed)
    return _overlapped(
        (Action(Op.FORWARD, number) for number in forwards),
        (Action(Op.BACKWARD, number) for number in backwards),
        window,
    )


def interleaved_order(worker: int, spec: PipelineSpec, batch: Iterable[int], *, stride: int | None = None) -> Program:
    """Return the order up to a flush: the worker's stages take turns, each on a group of at least W micro-batches.

    With W workers, a group's first micro-batch has then passed all workers when its next stage here is due. With equal
    groups the bubble is (W - 1) / (V M) of the time that M micro-batches take on V stages per worker, for any M >= W.

    Several stages per worker mean more messages to wait for. To hide them, workers run twice as far ahead of the last
    one as in plain 1F1B, which stores more activations (as in the paper, and Megatron-LM). A `stride` sets by how many
    forwards each worker is ahead of the next.
    """
    stages = list(spec.stages_of(worker))
    later_workers = spec.workers - 1 - worker
    if len(stages) == 1:
        return compute_order(batch, (stride or 1) * later_workers + 1)
    numbers = list(batch)
    groups = _equal_parts(numbers, max(1, len(numbers) // spec.workers))
    forwards = (Action(Op.FORWARD, number, stage) for group in groups for stage in stages for number in group)
    backwards = (Action(Op.BACKWARD, number, stage) for group in groups for stage in stages[::-1] for number in group)
    window = (len(stages) - 1) * len(groups[0]) + (stride or 2) * later_workers + 1
    return _overlapped(forwards, backwards, window)


def v_order(worker: int, spec: PipelineSpec, batch: Iterable[int], *, split: bool = False) -> Program:
    """Yield the ZB-V order up to a flush in the V placement, with whole backwards unless `split`.

    With W workers, each holds at most 2 W forwards of its two stages, as much as the first worker does under 1F1B.
    """
    numbers = list(batch)
    down = worker
    up = spec.stages - 1 - worker
    rest = spec.workers - worker
    # f, b, w: the next forward, backward and weight gradients of the earlier stage; F, B, W: the later stage's
    warm_up = "f" * (2 * rest - 1) + "Ff" * worker + "FBW" * rest
    steady = "fbwFBW" * max(spec.workers - 1, len(numbers) - spec.workers)
    cool_down = "bB" * worker + "bw" * rest + "W" * worker + "w" * worker
    queues: dict[str, Program] = {}
    for letters, stage in (("fbw", down), ("FBW", up)):
        halves = (Op.BACKWARD_INPUTS, Op.BACKWARD_WEIGHTS) if split and stage else (Op.BACKWARD,)
        for letter, op in zip(letters, (Op.FORWARD, *halves), strict=False):
            queues[letter] = iter([Action(op, number, stage) for number in numbers])
    for letter in warm_up + steady + cool_down:
        yield from islice(queues.get(letter, ()), 1)


def _split_backwards(order: Iterable[Action], worker: int, *, lag: int) -> Program:
    """Split each backward, and postpone its second half by `lag` backwards; stage 0 has only that half."""
    postponed: deque[Action] = deque()
    for action in order:
        if action.op is not Op.BACKWARD or action.stage_on(worker) == 0:
            yield action
            continue
        yield action._replace(op=Op.BACKWARD_INPUTS)
        postponed.append(action._replace(op=Op.BACKWARD_WEIGHTS))
        if len(postponed) > lag:
            yield postponed.popleft()
    yield from postponed


def _equal_parts(batch: list[int], count: int) -> list[list[int]]:
    """Split `batch` into `count` parts; if it does not divide evenly, the first ones are longer by one.

    >>> _equal_parts([0, 1, 2, 3, 4], 2)
    [[0, 1, 2], [3, 4]]
    """
    sizes = [len(batch) // count + (part < len(batch) % count) for part in range(count)]
    return [batch[start:stop] for start, stop in pairwise(accumulate(sizes, initial=0))]


def _overlapped(forwards: Iterable[Action], backwards: Iterator[Action], window: int) -> Program:
    """Merge the two sequences, with the forwards at most `window` ahead of the backwards."""
    ahead = 0
    for forward in forwards:
        yield forward
        ahead += 1
        if ahead == window:
            yield next(backwards)
            ahead -= 1
    yield from backwards


def schedule_of(name: str) -> Schedule:
    """Return the schedule for a `--pipeline` value: a registered name, or FILE.py:NAME.

    Raises:
        UserError: the name is unknown, or the plug-in is missing or is not a `Schedule`.
    """
    if not is_plugin(name):
        return find_schedule(name)
    plugin = load_object(name, option="--pipeline")
    if not isinstance(plugin, Schedule):
        raise UserError(f"--pipeline {name}: expected a Schedule (see schedules/orders.py), but got {plugin!r:.60}")
    if any((known.order, known.flushes) == (plugin.order, plugin.flushes) for known in SCHEDULES.values()):
        return replace(plugin, name=name)
    return replace(plugin, name=name, order=_checked_order(name, plugin))


class _CheckedOrder:
    """A user's order, which is checked for each spec. If it promises a flush, it gets the micro-batches up to one.

    Attributes:
        spans_updates: whether those are a whole update's, since more of them keep no more in flight. Otherwise, and
            for a spec under which the order fails on them, they are one batch's.
    """

    def __init__(self, name: str, plugin: Schedule) -> None:
        self._name = name
        self._plugin = plugin
        self._fault = lru_cache(self._fault_for)
        self._takes = lru_cache(self._takes_feed_of)
        per_worker = 2 if plugin.v_shaped or plugin.interleaves else 1
        trial = PipelineSpec(
            stages=4 * per_worker, microbatches=4, stages_per_worker=per_worker, v_shaped=plugin.v_shaped
        )
        self.spans_updates = plugin.flushes and self._takes(trial, 16) and self._takes(trial, 32)
        self.spans_updates = self.spans_updates and self._most_in_flight(trial, 32) == self._most_in_flight(trial, 16)

    def _fault_for(self, spec: PipelineSpec, microbatches: int) -> str:
        feed = range(microbatches)
        return fault_in([list(self._plugin.order(worker, spec, feed)) for worker in range(spec.workers)], spec, feed)

    def _takes_feed_of(self, spec: PipelineSpec, microbatches: int) -> bool:
        try:
            return not self._fault(spec, microbatches)
        except Exception:  # it was written for one batch, or for another layout
            return False

    def _most_in_flight(self, spec: PipelineSpec, microbatches: int) -> list[int]:
        orders = (self._plugin.order(worker, spec, range(microbatches)) for worker in range(spec.workers))
        changes = ((one.op.traits.begins_graph - one.op.traits.ends_graph for one in order) for order in orders)
        return [max(accumulate(of_worker)) for of_worker in changes]

    def __call__(self, worker: int, spec: PipelineSpec, feed: Iterable[int]) -> Program:
        plugin = self._plugin
        if fault := self._fault(spec, (1 if plugin.flushes else CHECKED_DEPTHS * spec.depth) * spec.microbatches):
            raise UserError(f"--pipeline {self._name} on {plural(spec.workers, 'worker')}: {fault}")
        if not plugin.flushes:
            yield from plugin.order(worker, spec, feed)
            return
        for numbers in map(list, _between_flushes(feed, spec) if self.spans_updates else _batches(feed, spec)):
            for part in [numbers] if self._takes(spec, len(numbers)) else _batches(numbers, spec):
                yield from plugin.order(worker, spec, part)


_checked_order = lru_cache(_CheckedOrder)
