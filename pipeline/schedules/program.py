"""Programs: a worker's complete sequence of actions, built by applying passes to a schedule's order.

    orders      F0 B0 F1 B1                                      the order of forwards and backwards
    passes      RA0 L0 F0 B0 SG0 U0 RA1 L1 F1 B1 SG1 U1          updates, transfers, and whatever else the spec needs

This module also derives facts from programs: who sends to whom, micro-batches in flight, and weight versions.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache, partial

from pipeline.core.actions import Action, Op
from pipeline.schedules.launch_order import launch_order, most_received_ahead, with_exchanges
from pipeline.schedules.orders import (
    Program,
    Schedule,
    gpipe,
    one_forward_one_backward,
    zero_bubble,
    zero_bubble_h2,
)
from pipeline.schedules.passes import (
    with_borrowed_weights,
    with_deferred_norm,
    with_delayed_weights,
    with_lagged_norm,
    with_mixing,
    with_norm,
    with_owned_weights,
    with_pacing,
    with_predicted_weights,
    with_reduce,
    with_transfers,
    with_updates,
)
from pipeline.schedules.periodic_order import periodic_order
from pipeline.schedules.pipedream import pipedream
from pipeline.schedules.pipeline_spec import Partner, PipelineSpec

MAX_KEPT_BY_LAYER = 8  # micro-batches in flight; with more, the inputs of all their layers outweigh one whole forward
# a plug-in's order may not be periodic
_PERIODIC_ORDERS = (gpipe, one_forward_one_backward, pipedream, zero_bubble, zero_bubble_h2)


def updates_of(schedule: Schedule, spec: PipelineSpec, worker: int, feed: Iterable[int]) -> Program:
    """Return one worker's forwards, backwards and updates, without any communication."""
    order = with_updates(schedule.order(worker, spec, feed), spec.ends_update, stages=spec.stages_per_worker)
    if spec.predicts_weights_on(worker):
        return with_predicted_weights(order, spec.ends_update)
    return with_delayed_weights(order, spec.ends_update) if schedule.delayed else order


def program(schedule: Schedule, spec: PipelineSpec, worker: int, feed: Iterable[int]) -> Program:
    """Return all actions of `worker` for the micro-batches numbered in `feed`, lazily and in order.

    `feed` may be endless or of unknown length; it must be iterable more than once.

    >>> from pipeline.core.actions import render
    >>> from pipeline.schedules.orders import SCHEDULES
    >>> render(program(SCHEDULES["pipedream"], PipelineSpec(stages=2), 1, range(2)))
    'RA0 L0 F0 B0 SG0 U0 RA1 L1 F1 B1 SG1 U1'
    """
    if spec.ordered and spec.workers > 1 and schedule.order in _PERIODIC_ORDERS:
        if isinstance(feed, range) and _is_one_step(spec, feed):
            return _one_step(schedule, spec, worker, feed.start)
        return periodic_order(partial(_all_unordered, schedule, spec), feed, worker, spec)
    return _in_launch_order(lambda other: _unordered(schedule, spec, other, feed), spec, worker)


def programs(schedule: Schedule, spec: PipelineSpec, feed: Sequence[int]) -> list[list[Action]]:
    """Return every worker's `program` as a list; the shared launch order is computed only once."""
    unordered = _all_unordered(schedule, spec, feed)
    if not spec.ordered:
        return [list(actions) for actions in unordered]
    by_worker: list[list[Action]] = [[] for _ in unordered]
    for worker, action in launch_order(unordered, spec):
        by_worker[worker].append(action)
    return by_worker


def receive_buffers(schedule: Schedule, spec: PipelineSpec, worker: int, feed: Sequence[int]) -> Mapping[Partner, int]:
    """Return the peak number of received but unused messages in an ordered program, per peer and channel."""
    return _receive_buffers(schedule, spec, tuple(feed))[worker]


@lru_cache(maxsize=256)  # a search asks for every worker of many partitions
def _receive_buffers(schedule: Schedule, spec: PipelineSpec, feed: tuple[int, ...]) -> Sequence[Mapping[Partner, int]]:
    return most_received_ahead(_all_unordered(schedule, spec, feed), spec)


def _is_one_step(spec: PipelineSpec, feed: range) -> bool:
    first = feed.start - feed.start % spec.microbatches
    return spec.accumulate == 1 and feed == range(first, first + spec.microbatches)


def _one_step(schedule: Schedule, spec: PipelineSpec, worker: int, first: int) -> Program:
    """Yield the ordered program of one step from micro-batch `first`; a caller's loop needs a program per step."""
    spec = replace(spec, mixed=spec.mixed % max(1, spec.mixing))
    for action in _first_step(schedule, spec, worker):
        op, microbatch, stage = action
        yield action if op.traits.is_exchange else Action(op, first + microbatch, stage)


@lru_cache(maxsize=256)
def _first_step(schedule: Schedule, spec: PipelineSpec, worker: int) -> tuple[Action, ...]:
    return tuple(with_exchanges(_all_unordered(schedule, spec, range(spec.microbatches)), worker, spec))


def _in_launch_order(program_of: Callable[[int], Program], spec: PipelineSpec, worker: int) -> Program:
    if not spec.ordered or spec.workers == 1:
        return program_of(worker)
    return with_exchanges([program_of(other) for other in range(spec.workers)], worker, spec)


def _all_unordered(schedule: Schedule, spec: PipelineSpec, feed: Iterable[int]) -> list[Program]:
    return [_unordered(schedule, spec, worker, feed) for worker in range(spec.workers)]


def _unordered(schedule: Schedule, spec: PipelineSpec, worker: int, feed: Iterable[int]) -> Program:
    order = updates_of(schedule, spec, worker, feed)
    for link, (owner, borrower) in enumerate(spec.links):  # sends first: links may run in both directions
        if worker == borrower:
            order = with_borrowed_weights(order, updates_of(schedule, spec, owner, feed), link)
    for link, (owner, _) in enumerate(spec.links):
        if worker == owner:
            order = with_owned_weights(order, link)
    if spec.ties_sent_before:
        order = (action for action in order if action.op not in (Op.SEND_TIED_WEIGHT, Op.RECV_TIED_WEIGHT))
    if spec.replicas > 1:
        order = with_reduce(order)
    if spec.defers_norm:
        order = with_deferred_norm(order, spec.workers)
    elif spec.norm:
        order = with_lagged_norm(order, spec.workers) if spec.lagged_norm else with_norm(order)
    order = with_transfers(order, worker, spec)
    if spec.paced:
        order = with_pacing(order)
    if not spec.mixing:
        return order
    return with_mixing(order, spec.mixing, spec.mixed, first_come=spec.first_come)


def forward_only(spec: PipelineSpec, worker: int, feed: Sequence[int]) -> Program:
    """Return the evaluation program: 1F1B with acknowledgements in place of backwards, so no worker runs far ahead."""
    whole = replace(spec, microbatches=len(feed), accumulate=1, extra_in_flight=0, in_flight=0)
    return _in_launch_order(
        lambda other: with_transfers(one_forward_one_backward(other, whole, feed), other, spec), whole, worker
    )


def edges(schedule: Schedule, spec: PipelineSpec) -> frozenset[tuple[int, int, str]]:
    """Return (source, destination, channel) of every device-to-device message, in training and validation.

    The edges are read from the programs of one update and one validation micro-batch, which longer runs repeat.
    Gradient norms and batch indices are not included, since they go from host to host.
    """
    feed = range(spec.microbatches * spec.accumulate)
    routes = set()
    for worker in range(spec.workers):
        for action in (*program(schedule, spec, worker, feed), *forward_only(spec, worker, range(1))):
            partner = spec.partner(action, worker) if action.op.traits.sends else None
            if partner is not None:
                routes.add((worker, *partner))
    return frozenset(routes)


def max_in_flight(schedule: Schedule, spec: PipelineSpec, worker: int) -> Mapping[int, int]:
    """Return the peak number of micro-batches whose backward has yet to begin, for each stage of this worker.

    >>> from pipeline.schedules.orders import SCHEDULES
    >>> max_in_flight(SCHEDULES["1f1b"], PipelineSpec(stages=4, microbatches=8), 1)
    {1: 3}
    """
    now = Counter[int]()
    most = Counter[int]()
    whole_updates = replace(spec, batches_per_epoch=None, first=0)
    batches = max(spec.depth, spec.batches_per_flush)
    for action in schedule.order(worker, whole_updates, range(spec.microbatches * batches)):
        stage = action.stage_on(worker)
        now[stage] += action.op.traits.begins_graph - action.op.traits.makes_input_gradients
        most[stage] = max(most[stage], now[stage])
    return dict(most)


def recomputed_stages(schedule: Schedule, spec: PipelineSpec, worker: int) -> set[int]:
    """Return this worker's stages that, under `--recompute`, repeat whole forwards as well as each layer's."""
    return {stage for stage, most in max_in_flight(schedule, spec, worker).items() if most > MAX_KEPT_BY_LAYER}


def peak_versions(order: Iterable[Action], *, predicts: bool = False) -> int:
    """Return the peak number of weight versions on a worker: the versions in flight, a kept version, and the newest.

    If the worker `predicts` weights, the last step or the copies of a trial step count as one more version.
    """
    current = 0
    peak = 1
    kept_versions: list[float] = []  # holds at most one version
    version_of: dict[tuple[int, int | None], float] = {}
    for op, microbatch, stage in order:
        if op.traits.begins_graph:
            version_of[microbatch, stage] = kept_versions[0] if kept_versions else current
        elif op is Op.KEEP_WEIGHTS:
            kept_versions = [current]
        elif op is Op.PREDICT_WEIGHTS:
            kept_versions = [current + 0.5]
        elif op is Op.DROP_WEIGHTS:
            kept_versions = []
        elif op.traits.ends_graph:
            del version_of[microbatch, stage]
        elif op is Op.UPDATE:
            current += 1
        if op in (Op.UPDATE, Op.KEEP_WEIGHTS, Op.PREDICT_WEIGHTS):
            peak = max(peak, len({*version_of.values(), *kept_versions, current}))
    return peak + 1 if predicts else peak
