"""Programs: everything that a worker does, in order, made of a schedule's order by passes over it.

    orders      F0 B0 F1 B1                                      which micro-batch when
    passes      RA0 L0 F0 B0 SG0 U0 RA1 L1 F1 B1 SG1 U1          updates, transfers, and what else the job's shape asks

What is read off programs stands here too: who sends to whom, how many micro-batches are in flight, and how many
versions of the weights there are.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace

from pipeline.core.actions import Action, Op
from pipeline.schedules.launch_order import launch_order, most_received_ahead, with_exchanges
from pipeline.schedules.orders import Program, Schedule, one_forward_one_backward
from pipeline.schedules.passes import (
    with_borrowed_weights,
    with_mixing,
    with_norm,
    with_owned_weights,
    with_pacing,
    with_reduce,
    with_transfers,
    with_updates,
)
from pipeline.schedules.pipeline_spec import Partner, PipelineSpec


def updates_of(schedule: Schedule, shape: PipelineSpec, worker: int, feed: Iterable[int]) -> Program:
    """Forwards, backwards and updates of one worker: the schedule before anything is said about communication."""
    return with_updates(schedule.order(worker, shape, feed), shape.ends_update, stages=shape.stages_per_worker)


def program(schedule: Schedule, shape: PipelineSpec, worker: int, feed: Iterable[int]) -> Program:
    """Everything that worker `worker` of a pipeline does for the micro-batches numbered in `feed`, in order.

    `feed` may be endless, or end where nobody knew beforehand; it must be iterable more than once.

    >>> from pipeline.core.actions import render
    >>> from pipeline.schedules.orders import SCHEDULES
    >>> render(program(SCHEDULES["pipedream"], Shape(stages=2), 1, range(2)))
    'RA0 L0 F0 B0 SG0 U0 RA1 L1 F1 B1 SG1 U1'
    """
    return _in_launch_order(lambda each: _unordered(schedule, shape, each, feed), shape, worker)


def programs(schedule: Schedule, shape: PipelineSpec, feed: Sequence[int]) -> list[list[Action]]:
    """`program` of every worker, written out; the shared order is worked out once for all."""
    unordered = [_unordered(schedule, shape, worker, feed) for worker in range(shape.workers)]
    if not shape.ordered:
        return [list(each) for each in unordered]
    found: list[list[Action]] = [[] for _ in unordered]
    for worker, action in launch_order(unordered, shape):
        found[worker].append(action)
    return found


def receive_buffers(schedule: Schedule, shape: PipelineSpec, worker: int, feed: Sequence[int]) -> Mapping[Partner, int]:
    """How many messages of each peer and channel an ordered program holds at most before it uses them."""
    return most_received_ahead(
        [_unordered(schedule, shape, each, feed) for each in range(shape.workers)], worker, shape
    )


def _in_launch_order(program_of: Callable[[int], Program], shape: PipelineSpec, worker: int) -> Program:
    if not shape.ordered or shape.workers == 1:
        return program_of(worker)
    return with_exchanges([program_of(each) for each in range(shape.workers)], worker, shape)


def _unordered(schedule: Schedule, shape: PipelineSpec, worker: int, feed: Iterable[int]) -> Program:
    order = updates_of(schedule, shape, worker, feed)
    for link, (owner, borrower) in enumerate(shape.links):  # sends first: two workers may borrow from each other
        if worker == borrower:
            order = with_borrowed_weights(order, updates_of(schedule, shape, owner, feed), link)
    for link, (owner, _) in enumerate(shape.links):
        if worker == owner:
            order = with_owned_weights(order, link)
    if shape.replicas > 1:
        order = with_reduce(order)
    if shape.norm:
        order = with_norm(order)
    order = with_transfers(order, worker, shape)
    if shape.paced:
        order = with_pacing(order)
    if not shape.mixing:
        return order
    return with_mixing(order, shape.mixing, shape.mixed, first_come=shape.first_come)


def forward_only(shape: PipelineSpec, worker: int, feed: Sequence[int]) -> Program:
    """Evaluation: the same 1F1B order, where a backward is only a receipt, so that no worker runs far ahead."""
    whole = replace(shape, microbatches=len(feed))
    return _in_launch_order(
        lambda each: with_transfers(one_forward_one_backward(each, whole, feed), each, shape), shape, worker
    )


def edges(schedule: Schedule, shape: PipelineSpec) -> frozenset[tuple[int, int, str]]:
    """(source, destination, channel) of every message between the devices of a pipeline, in training and validation.

    Read off the programs of one update and of one micro-batch's validation; longer runs repeat them. Norms and tickets
    are not among them: those go from host to host.
    """
    feed = range(shape.microbatches * shape.accumulate)
    found = set()
    for worker in range(shape.workers):
        for action in (*program(schedule, shape, worker, feed), *forward_only(shape, worker, range(1))):
            partner = shape.partner(action, worker) if action.op.traits.sends else None
            if partner is not None:
                found.add((worker, *partner))
    return frozenset(found)


def max_in_flight(schedule: Schedule, shape: PipelineSpec, worker: int) -> Mapping[int, int]:
    """How many micro-batches stand between their forward and their backward at most, by stage of this worker.

    >>> from pipeline.schedules.orders import SCHEDULES
    >>> max_in_flight(SCHEDULES["1f1b"], Shape(stages=4, microbatches=8), 1)
    {1: 3}
    """
    now, most = Counter[int](), Counter[int]()
    for action in schedule.order(worker, shape, range(shape.microbatches * shape.stages)):
        stage = action.stage_on(worker)
        now[stage] += action.op.traits.begins_graph - action.op.traits.ends_graph
        most[stage] = max(most[stage], now[stage])
    return dict(most)


def recomputed_stages(schedule: Schedule, shape: PipelineSpec, worker: int) -> set[int]:
    """The stages of this worker whose forwards --recompute runs again: those with several micro-batches in flight."""
    return {stage for stage, most in max_in_flight(schedule, shape, worker).items() if most > 1}


def peak_versions(order: Iterable[Action]) -> int:
    """How many versions of the weights a worker holds at most: those of micro-batches in flight and the newest.

    The versions are not declared, they follow from the updates between a forward and its backward.
    """
    current, peak = 0, 1
    version_of: dict[tuple[int, int | None], int] = {}
    for op, microbatch, stage in order:
        if op.traits.begins_graph:
            version_of[microbatch, stage] = current
        elif op.traits.ends_graph:
            del version_of[microbatch, stage]
        elif op is Op.UPDATE:
            current += 1
            peak = max(peak, len({*version_of.values(), current}))
    return peak
