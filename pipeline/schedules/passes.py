"""Passes: each takes an order and adds one thing to it, wherever that belongs.

an order            F0 F1 B0 B1
with_updates        F0 F1 B0 B1 U1
with_reduce         F0 F1 B0 RO1 B1 R1 U1
with_transfers      RA0 L0 F0 RA1 L1 F1 B0 SG0 RO1 B1 SG1 R1 U1      (on the last stage)

They ask what an operation does, not which one it is: a backward that is split in two parts is none of their business.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import count, repeat

from pipeline.core.actions import Action, Op
from pipeline.schedules.orders import Program
from pipeline.schedules.pipeline_spec import PipelineSpec

ALWAYS = repeat(True)


def with_updates(order: Iterable[Action], ends_update: Callable[[int], bool], *, stages: int = 1) -> Program:
    """Adds an update after the backward of every micro-batch that ends one, and at the end if some are left over.

    stages: that the worker holds; the backward is over when it is over on all of them.
    """
    left = -1
    missing: dict[int, int] = {}  # micro-batch -> its stages here whose backward is still to come
    for action in order:
        yield action
        if action.op.traits.ends_graph:
            microbatch = action.microbatch
            missing[microbatch] = missing.get(microbatch, stages) - 1
            if not missing[microbatch]:
                del missing[microbatch]
                left = microbatch
                if ends_update(left):
                    yield Action(Op.UPDATE, left)
                    left = -1
    if left >= 0:
        yield Action(Op.UPDATE, left)


def with_reduce(order: Iterable[Action]) -> Program:
    """Sums gradients over the replicas before every update; opens the reduction at the backward before it.

    Opening early lets finished buckets travel while the rest of that backward is still computed.
    """
    return _opened(_around_updates(order, before=(Op.REDUCE,)), Op.OPEN_REDUCE)


def with_mixing(order: Iterable[Action], every: int = 1, made: int = 0, *, first_come: bool = False) -> Program:
    """Mixes weights with other replicas after every so many updates, `made` of which were made before.

    first_come: whether partners are those who ask at the same time. They wait for each other from then on, so that
    nobody asks who still has to compute. Where it is known who they are, the answer may come during the backward.

    RG5 B5 SG5 U5  ->  RG5 B5 SG5 J5 U5 W5 X5          first come
                       RG5 J5 B5 SG5 U5 W5 X5          all, or known pairs
    """

    def due() -> Iterator[bool]:
        return (update % every == 0 for update in count(made + 1))

    if first_come:
        return _around_updates(order, before=(Op.JOIN,), after=(Op.WAIT, Op.MIX), due=due())
    return _opened(_around_updates(order, after=(Op.WAIT, Op.MIX), due=due()), Op.JOIN, due=due())


def with_pacing(order: Iterable[Action]) -> Program:
    """Asks before every forward whether it may begin: F5 -> C5 F5."""
    for action in order:
        if action.op.traits.begins_graph:
            yield Action(Op.PACE, action.microbatch)
        yield action


def with_norm(order: Iterable[Action]) -> Program:
    """Agrees on the norm of the whole gradient before every update."""
    return _around_updates(order, before=(Op.NORM,))


def with_owned_weights(order: Iterable[Action], link: int = 0) -> Program:
    """The owner's end of a link: takes in the borrower's gradients, hands out every new version."""
    return _around_updates(order, before=(Op.RECV_TIED_GRADIENT,), after=(Op.SEND_TIED_WEIGHT,), link=link)


def _around_updates(
    order: Iterable[Action],
    *,
    before: Sequence[Op] = (),
    after: Sequence[Op] = (),
    due: Iterator[bool] = ALWAYS,
    link: int = 0,
) -> Program:
    """Adds these before and after every update that is `due`."""
    for action in order:
        if action.op is Op.UPDATE and next(due):
            for op in before:
                yield Action(op, action.microbatch, link or None)
            yield action
            for op in after:
                yield Action(op, action.microbatch, link or None)
        else:
            yield action


def _opened(order: Iterable[Action], opening: Op, due: Iterator[bool] = ALWAYS) -> Program:
    """Adds `opening` before the last backward that leads to an update that is `due`."""
    held: list[Action] = []  # that backward, as far as is known, and what follows it
    for action in order:
        if action.op is Op.UPDATE:
            if next(due):
                yield Action(opening, action.microbatch)
            yield from held
            yield action
            held = []
        elif action.op.traits.ends_graph:
            yield from held
            held = [action]
        elif held:
            held.append(action)
        else:
            yield action
    yield from held


def with_transfers(order: Iterable[Action], worker: int, shape: PipelineSpec) -> Program:
    """Adds loading, receiving and sending around forwards and backwards, where there is somebody to exchange with."""
    stages = shape.stages_of(worker)
    loads = {name for name, stage in stages.items() if stage in (0, shape.stages - 1)}
    after_others = {name for name in stages if shape.partner(Action(Op.RECV_ACTIVATION, 0, name), worker)}
    before_others = {name for name in stages if shape.partner(Action(Op.SEND_ACTIVATION, 0, name), worker)}
    for action in order:
        op, microbatch, stage = action
        if op.traits.begins_graph:
            if stage in after_others:
                yield Action(Op.RECV_ACTIVATION, microbatch, stage)
            if stage in loads:
                yield Action(Op.LOAD, microbatch, stage)
            yield action
            if stage in before_others:
                yield Action(Op.SEND_ACTIVATION, microbatch, stage)
        elif op.traits.makes_input_gradients:
            if stage in before_others:
                yield Action(Op.RECV_GRADIENT, microbatch, stage)
            yield action
            if stage in after_others:
                yield Action(Op.SEND_GRADIENT, microbatch, stage)
        else:
            yield action


def with_borrowed_weights(order: Iterable[Action], owner: Iterable[Action], link: int = 0) -> Program:
    """The borrower: sends its gradient at every update, and forwards with the version the owner forwarded with.

    `owner` is the owner's own order; counting its updates before each of its forwards tells which version that is.
    Where workers hold several stages, the n-th forwards of both may be of different micro-batches, but of one batch.
    """
    forwards = _updates_before_each_forward(owner)
    taken = 0
    updates: list[int] = []
    for action in order:
        if action.op.traits.begins_graph:
            for _ in range(next(forwards) - taken):
                yield Action(Op.RECV_TIED_WEIGHT, updates[taken], link or None)
                taken += 1
        if action.op is Op.UPDATE:
            yield Action(Op.SEND_TIED_GRADIENT, action.microbatch, link or None)
            updates.append(action.microbatch)
        yield action
    for microbatch in updates[taken:]:
        yield Action(Op.RECV_TIED_WEIGHT, microbatch, link or None)


def _updates_before_each_forward(order: Iterable[Action]) -> Iterator[int]:
    updates = 0
    for action in order:
        if action.op is Op.UPDATE:
            updates += 1
        elif action.op.traits.begins_graph:
            yield updates
