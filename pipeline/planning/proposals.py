"""The plans that `heturun plan` considers, with their predicted speeds.

search ─► partitions, shares, V placements ─┐
packing, as under --replan ─────────────────┴─► batches that keep the global batch ─► ranking
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import cache, partial

from pipeline.core.all_reduce_codecs import BF16, INT8
from pipeline.planning.balance import LayoutCosts
from pipeline.planning.batch_sizes import proposals_with_batch_sizes
from pipeline.planning.global_batch import problem_of, searched_problem, update_microbatches, with_batches
from pipeline.planning.interleaving import interleaved, with_one_stage_per_worker
from pipeline.planning.layout_time import predicted_efficiency, predicted_score, spread_of
from pipeline.planning.packing import MAX_PACKED, packed_proposal
from pipeline.planning.problem import MIN_GAIN, Problem, Proposal, Strategy
from pipeline.planning.sample_efficiency import ONE_HOST, Efficiency, estimate_efficiency
from pipeline.planning.search import FEW, KEPT, search
from pipeline.schedules.orders import V_VERSIONS

PER_FAMILY = 4  # layouts kept per family of strategies, if the search has several families
Fits = Callable[[Proposal], bool]  # whether a plan with several stages per worker fits into memory


def is_synchronous(strategy: Strategy) -> bool:
    """Return whether a strategy is exact on any layout, apart from its codec."""
    has_fresh_gradients = strategy.definition.flushes or strategy.schedule == "dp"
    return has_fresh_gradients and strategy.synchroniser == "allreduce"


def proposals_for(problem: Problem, fits: Fits, *, batch_size: int) -> list[Proposal]:
    """Return the plans that are worth simulating, the highest score first.

    Args:
        batch_size: the command's batch size for one pipeline.
    """
    families = _families(problem)
    most = KEPT if len(families) == 1 else PER_FAMILY

    def plans_of(layouts: Sequence[Proposal]) -> list[Proposal]:
        versions = _with_other_codecs(problem, _with_v_versions(problem, layouts, fits))
        return sorted(with_speeds(problem, versions, fits), key=partial(score, problem), reverse=True)

    proposals = []
    for strategies in families:
        family = replace(problem, strategies=strategies)
        if _is_alternative(problem, strategies[0]):
            family = replace(family, min_pipelines=max(2, problem.min_pipelines))
        rectangles = plans_of(_rectangles(family, fits, most=most, batch_size=batch_size))
        proposals += rectangles
        to_beat = MIN_GAIN * score(problem, rectangles[0]) if rectangles else 0.0
        for packed in plans_of(_packed(family, rectangles)):
            if packed.unequal or score(problem, packed) > to_beat:
                proposals.append(packed)
    useful = [proposal for proposal in dict.fromkeys(proposals) if not _has_idle_codec(problem, proposal)]
    return sorted(_preferring_dp(useful), key=partial(score, problem), reverse=True)


def _families(problem: Problem) -> list[tuple[Strategy, ...]]:
    """Divide the strategies by staleness, synchroniser and codec, so that the search keeps the best of each family.

    Strategies that reuse another strategy's layouts are left out: the V placements, and bf16 if int8 is tried.
    """
    stages_per_worker = min((strategy.stages_per_worker for strategy in problem.strategies), default=1)
    has_int8 = any(strategy.codec == INT8 for strategy in problem.strategies)
    families = defaultdict[tuple[bool, str, str], list[Strategy]](list)
    for strategy in problem.strategies:
        if strategy.stages_per_worker == stages_per_worker and not (has_int8 and strategy.codec == BF16):
            families[is_synchronous(strategy), strategy.synchroniser, strategy.codec].append(strategy)
    return list(map(tuple, families.values()))


def with_speeds(problem: Problem, layouts: Iterable[Proposal], fits: Fits) -> list[Proposal]:
    """Return the layouts that fit and can keep the global batch, with their batch sizes and predicted speeds."""
    proposals = (with_batches(problem, layout) for layout in layouts)
    return [proposal for proposal in proposals if proposal is not None and fits(proposal)]


def score(problem: Problem, proposal: Proposal) -> float:
    """Return `predicted_score` for a proposal's own batches."""
    return predicted_score(problem_of(problem, proposal), proposal)


def efficiency(problem: Problem, proposal: Proposal) -> Efficiency:
    """Return `predicted_efficiency` for a proposal's own batches."""
    return predicted_efficiency(problem_of(problem, proposal), proposal)


def _is_alternative(problem: Problem, strategy: Strategy) -> bool:
    """Return whether a strategy competes with plain all-reduce, by a codec or another synchroniser."""
    plain = [other for other in problem.strategies if other.synchroniser == "allreduce" and not other.codec]
    return bool(plain) and strategy not in plain


def _has_idle_codec(problem: Problem, proposal: Proposal) -> bool:
    """Return whether the planner has added a codec to replicas that share a host."""
    strategy = proposal.strategy
    is_added = bool(strategy.codec) and any(not other.codec for other in problem.strategies)
    return is_added and spread_of(problem, proposal.pipelines).replica_hosts == 1


def _preferring_dp(proposals: Sequence[Proposal]) -> Iterator[Proposal]:
    """Yield the plans, except single-stage plans whose micro-batches gain nothing over plain data parallelism."""

    def replicas(plan: Proposal) -> tuple[int, int, str, str]:
        return plan.num_stages, plan.num_pipelines, plan.strategy.synchroniser, plan.strategy.codec

    of_dp = {replicas(plan): plan.batches_per_s for plan in proposals if plan.strategy.schedule == "dp"}
    for plan in proposals:
        if plan.strategy.schedule == "dp" or plan.batches_per_s > MIN_GAIN * of_dp.get(replicas(plan), 0.0):
            yield plan


def _rectangles(problem: Problem, fits: Fits, *, most: int, batch_size: int) -> list[Proposal]:
    """Return the search's layouts, whose pipelines have one depth and partition."""
    stages_per_worker = problem.strategies[0].stages_per_worker
    searched = with_one_stage_per_worker(problem, stages_per_worker)
    on_pipelines = cache(partial(searched_problem, problem))

    @cache
    def worth(strategy: Strategy, stages: int, pipelines: int) -> float:
        accumulate = on_pipelines(pipelines).accumulate
        return estimate_efficiency(strategy, [stages] * pipelines, accumulate=accumulate, spread=ONE_HOST).worth

    layouts = search(searched, most=most, worth=worth)
    if stages_per_worker == 1:
        layouts = [_refined(on_pipelines(layout.num_pipelines), layout) for layout in layouts]
    if layouts:
        sharing = tuple(strategy for strategy in searched.strategies if strategy.allows_shares)
        layouts += proposals_with_batch_sizes(replace(searched, strategies=sharing), batch_size)
    return [interleaved(on_pipelines(layout.num_pipelines), layout, stages_per_worker, fits) for layout in layouts]


def _refined(problem: Problem, proposal: Proposal) -> Proposal:
    """Return a proposal with the partition that training would choose, if its pipelines have equal devices."""
    if any(len({problem.devices[number][1] for number in row}) > 1 for row in proposal.assignment):
        return proposal
    costs = LayoutCosts(replace(problem, strategies=(proposal.strategy,)), proposal.assignment)
    return replace(proposal, counts=costs.balanced())


def _packed(problem: Problem, rectangles: Sequence[Proposal]) -> list[Proposal]:
    """Return the best layouts by the packing that --replan uses, whose pipelines may be unequal.

    Args:
        rectangles: the search's plans, the best first, which show the promising strategies.
    """
    if not 1 < len(problem.devices) <= MAX_PACKED:
        return []
    strategies = []
    for strategy in problem.strategies:
        may_differ = strategy.packs or (strategy.allows_shares and strategy.parts)
        if may_differ and strategy.stages_per_worker == 1:
            strategies.append(strategy)
    if len(problem.devices) > FEW:  # each strategy then takes seconds
        promising = [plan.strategy for plan in rectangles if plan.num_stages > 1 and plan.strategy in strategies]
        strategies = (promising or strategies)[:1]

    layouts = []
    for strategy in strategies:
        total = update_microbatches(problem, strategy)
        packed = problem if total is None else replace(problem, accumulate=1)
        layouts.append(packed_proposal(packed, strategy, total=total))
    return list(filter(None, layouts))


def _with_other_codecs(problem: Problem, layouts: Iterable[Proposal]) -> Iterator[Proposal]:
    """Yield the layouts, and a bf16 version of each int8 layout if bf16 is among the strategies."""
    with_bf16 = {}
    for each in problem.strategies:
        if each.codec == BF16:
            with_bf16[each.schedule, each.microbatches, each.synchroniser] = each
    for layout in layouts:
        yield layout
        key = layout.strategy.schedule, layout.strategy.microbatches, layout.strategy.synchroniser
        if layout.strategy.codec == INT8 and key in with_bf16:
            yield replace(layout, strategy=with_bf16[key])


def _with_v_versions(problem: Problem, layouts: Sequence[Proposal], fits: Fits) -> Iterator[Proposal]:
    """Yield the layouts, and after each strategy's first layout with several stages, its version in the V placement."""
    left = {(each.schedule, each.microbatches, each.synchroniser, each.codec): each for each in problem.strategies}
    for layout in layouts:
        yield layout
        strategy = layout.strategy
        key = V_VERSIONS.get(strategy.schedule, ""), strategy.microbatches, strategy.synchroniser, strategy.codec
        if key in left and not layout.unequal and 1 < layout.num_stages <= problem.num_blocks // 2:
            searched = searched_problem(problem, layout.num_pipelines)
            yield interleaved(searched, replace(layout, strategy=left.pop(key)), 2, fits)
