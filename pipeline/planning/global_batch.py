"""Fit a plan's batches to the command's global batch, so that all plans train the same recipe.

    global batch 2,048, --batch-size 64     batch sizes          accumulation
    16 equal replicas                       64                   2
    15 equal replicas                       69 or 68             2
    15, and one at a third of their speed   67, and 19           2
    3 flushed pipelines                     704, 704, 640        1, with 11, 11 and 10 micro-batches of 64

A synchroniser that allows no shares may miss the global batch. Its plan is then dropped, unless it comes very close.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from math import ceil, inf, log

from pipeline.core.shares import proportional_shares
from pipeline.planning.balance import MAX_LOAD
from pipeline.planning.device_types import resized
from pipeline.planning.layout_time import LayoutTimes, with_predicted_speed
from pipeline.planning.problem import DeviceKind, GlobalBatch, Problem, Proposal, Strategy
from pipeline.planning.shares import PipelineTime, batch_sizes_by_speed

TOLERANCE = 0.02  # relative error allowed if a layout cannot meet the global batch exactly
MOST_GROWTH = 1.5  # largest factor by which a micro-batch may grow, where memory is known to allow that
MOST_SHRINKING = 4  # largest factor by which batches may shrink to meet the global batch exactly


def searched_share(problem: Problem, pipelines: int) -> float:
    """Return the share of the command's batch size that the search assumes: 1, or less to fit the global batch."""
    wanted = problem.global_batch
    if wanted is None or wanted.keeps_batch_size:
        return 1.0
    return min(1.0, wanted.samples / (pipelines * wanted.batch_size))


def searched_problem(problem: Problem, pipelines: int) -> Problem:
    """Return the problem with batches of `searched_share`, and with the nearest accumulation."""
    wanted = problem.global_batch
    if wanted is None:
        return problem
    accumulate = wanted.accumulate(wanted.batch_size * pipelines)
    return _resized(problem, searched_share(problem, pipelines), accumulate=accumulate)


def can_divide(problem: Problem, strategy: Strategy, pipelines: int) -> bool:
    """Return whether this many equal pipelines can keep the global batch."""
    wanted = problem.global_batch
    if wanted is None:
        return True
    totals = _totals(problem, wanted, strategy, pipelines, ideal=wanted.batch_size * pipelines)
    return any(total >= pipelines * strategy.microbatches * _least_pass(problem, wanted, strategy) for total in totals)


def problem_of(problem: Problem, proposal: Proposal) -> Problem:
    """Return the problem with a proposal's accumulation, and the costs of its largest batch's micro-batches."""
    wanted = problem.global_batch
    if wanted is None or not proposal.batch_sizes:
        return searched_problem(problem, proposal.num_pipelines)
    return _resized(problem, _growth(wanted, proposal), accumulate=wanted.accumulate(sum(proposal.batch_sizes)))


def update_microbatches(problem: Problem, strategy: Strategy) -> int | None:
    """Return the micro-batches of a global batch, if each pipeline may run its share of them as one batch.

    One such batch needs no more activations than accumulating its micro-batches, and gives finer shares.
    """
    wanted = problem.global_batch
    if wanted is None or wanted.keeps_microbatches or not strategy.allows_shares:
        return None
    if not strategy.definition.spans_updates or strategy.stages_per_worker > 1:
        return None
    return ceil(wanted.samples / wanted.microbatch_size(strategy))


def with_batches(problem: Problem, layout: Proposal) -> Proposal | None:
    """Return a layout with its best batch sizes and its predicted speed; None if it cannot keep the global batch."""
    wanted = problem.global_batch
    if wanted is None:
        return with_predicted_speed(problem, layout)
    strategy = layout.strategy
    pipelines = tuple(plan._replace(microbatches=strategy.microbatches) for plan in layout.pipelines)
    layout = Proposal.of(strategy, pipelines, 0.0)

    divisions = [_by_samples(problem, wanted, layout, [PipelineTime(1.0, 0.0)] * len(pipelines))]
    if strategy.allows_shares:
        divisions.append(_by_microbatches(problem, wanted, layout))
        divisions.append(_by_samples(problem, wanted, layout, _times_per_sample(problem, wanted, layout)))
    timed = [_with_speed(problem, wanted, divided) for divided in dict.fromkeys(divisions) if divided is not None]
    exact = [proposal for proposal in timed if wanted.samples % sum(proposal.batch_sizes) == 0]
    return max(exact or timed, key=lambda proposal: proposal.batches_per_s / proposal.needed_gain, default=None)


def _totals(
    problem: Problem, wanted: GlobalBatch, strategy: Strategy, pipelines: int, *, ideal: float
) -> Iterator[int]:
    """Yield the possible sums of the pipelines' batch sizes: the exact ones first, then by nearness to `ideal`."""
    if wanted.keeps_batch_size:
        yield wanted.batch_size * pipelines
        return
    step = 1 if strategy.allows_shares else pipelines
    totals = set()
    for accumulate in range(1, ceil(MOST_SHRINKING * wanted.samples / ideal) + 1):
        totals.add(step * max(1, round(wanted.samples / accumulate / step)))

    def error(total: int) -> float:
        return abs(total * wanted.accumulate(total) / wanted.samples - 1)

    close = [total for total in totals if error(total) <= TOLERANCE]
    yield from sorted(close, key=lambda total: (error(total) > 0, abs(log(total / ideal))))
    if pipelines == problem.min_pipelines:  # some plan must remain, so this plan rounds as a job would
        yield from sorted({*totals, wanted.batch_size * pipelines}.difference(close), key=error)


def _least_pass(problem: Problem, wanted: GlobalBatch, strategy: Strategy) -> int:
    return min(problem.least_samples, wanted.microbatch_size(strategy))


def _times_per_sample(problem: Problem, wanted: GlobalBatch, layout: Proposal) -> list[PipelineTime]:
    times = LayoutTimes(searched_problem(problem, layout.num_pipelines), layout.strategy)
    samples = wanted.batch_size * searched_share(problem, layout.num_pipelines)
    per_microbatch = [times.time_of(plan, layout.num_pipelines) for plan in layout.pipelines]
    return [time._replace(period_s=time.period_s * layout.strategy.microbatches / samples) for time in per_microbatch]


def _by_samples(
    problem: Problem, wanted: GlobalBatch, layout: Proposal, times: Sequence[PipelineTime]
) -> Proposal | None:
    """Return the layout with batch sizes that take about equally long, the largest near the command's batch size."""
    strategy = layout.strategy
    if strategy.definition.delayed and strategy.microbatches < layout.num_stages:
        return None
    shortest_s = min(time.period_s for time in times)
    ideal = wanted.batch_size * sum(shortest_s / time.period_s for time in times)
    for total in _totals(problem, wanted, strategy, len(times), ideal=ideal):
        sizes = batch_sizes_by_speed(total, times, least=strategy.microbatches * _least_pass(problem, wanted, strategy))
        if sizes is None:
            continue
        divided = replace(layout, batch_sizes=tuple(sizes))
        if max(sizes) <= wanted.batch_size or _may_grow(problem, wanted, divided):
            return divided
    return None


def _may_grow(problem: Problem, wanted: GlobalBatch, proposal: Proposal) -> bool:
    """Return whether micro-batches above the command's size are known to fit."""
    is_known = all(problem.kind_of(device).memory_bytes < inf for device in proposal.devices)
    if not is_known or _growth(wanted, proposal) > MOST_GROWTH:
        return False
    return LayoutTimes(problem_of(problem, proposal), proposal.strategy).load(proposal.pipelines) <= MAX_LOAD


def _by_microbatches(problem: Problem, wanted: GlobalBatch, layout: Proposal) -> Proposal | None:
    """Return the layout with unequal shares of `update_microbatches`; None if they would be equal, or do not fit."""
    strategy = layout.strategy
    total = update_microbatches(problem, strategy)
    if total is None or wanted.samples // total < _least_pass(problem, wanted, strategy):
        return None
    times = LayoutTimes(replace(problem, accumulate=1), strategy, total=total)
    pipelines = times.with_shares(layout.pipelines)
    if pipelines is None or times.load(pipelines) > 1:
        return None
    counts = [plan.microbatches for plan in pipelines]
    if len(set(counts)) == 1:
        return None
    return replace(Proposal.of(strategy, pipelines, 0.0), batch_sizes=proportional_shares(wanted.samples, counts))


def _with_speed(problem: Problem, wanted: GlobalBatch, proposal: Proposal) -> Proposal:
    """Return a proposal with its speed, in batches of the command's size."""
    strategy = proposal.strategy
    own = problem_of(problem, proposal)

    # To the time model, a device with smaller micro-batches is a faster kind.
    kinds = list(own.kinds)
    devices = list(own.devices)
    for plan, size in zip(proposal.pipelines, proposal.batch_sizes, strict=True):
        share = size / plan.microbatches / wanted.microbatch_size(strategy)
        for number in plan.devices:
            kind = _resized_kind(problem.kind_of(number), share)
            if kind not in kinds:
                kinds.append(kind)
            devices[number] = (devices[number][0], kinds.index(kind))

    microbatches = sum(plan.microbatches for plan in proposal.pipelines)
    times = LayoutTimes(replace(own, kinds=tuple(kinds), devices=tuple(devices)), strategy, total=microbatches)
    samples_per_s = times.speed(proposal.pipelines) * sum(proposal.batch_sizes) / microbatches
    return replace(proposal, batches_per_s=samples_per_s / wanted.batch_size)


def _growth(wanted: GlobalBatch, proposal: Proposal) -> float:
    """Return the size of the micro-batches of a proposal's largest batch, relative to the command's micro-batches."""
    microbatches = max(plan.microbatches for plan in proposal.pipelines)
    return max(proposal.batch_sizes) / microbatches / wanted.microbatch_size(proposal.strategy)


def _resized(problem: Problem, share: float, *, accumulate: int) -> Problem:
    kinds = tuple(_resized_kind(kind, share) for kind in problem.kinds)
    return replace(problem, kinds=kinds, input_bytes=round(share * problem.input_bytes), accumulate=accumulate)


def _resized_kind(kind: DeviceKind, share: float) -> DeviceKind:
    return replace(kind, costs={count: resized(costs, share) for count, costs in kind.costs.items()})
