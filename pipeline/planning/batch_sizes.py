"""Propose a batch size per pipeline, so that under all-reduce no pipeline waits for a slower one.

    speed         2    2    0.5
    batch size    64   64   16       the fastest keep --batch-size, which is known to fit into memory

The speeds of such pipelines add up, as they do under an asynchronous synchroniser, so the same search finds layouts.
"""

from dataclasses import replace

from pipeline.models.partition import stage_ranges
from pipeline.planning.problem import Problem, Proposal
from pipeline.planning.search import search

KEPT = 4  # number of proposals that the search returns


def proposals_with_batch_sizes(problem: Problem, batch_size: int) -> list[Proposal]:
    """Return the best all-reduce plans whose pipelines have different batch sizes."""
    strategies = tuple(
        replace(strategy, shared=False) for strategy in problem.strategies if strategy.synchroniser == "allreduce"
    )
    if not strategies or len(problem.kinds) == 1:
        return []
    proposals = search(replace(problem, strategies=strategies), most=KEPT)
    sized = (_with_batch_sizes(problem, proposal, batch_size) for proposal in proposals)
    return list(filter(None, sized))


def _with_batch_sizes(problem: Problem, proposal: Proposal, batch_size: int) -> Proposal | None:
    """Size the batches by speed, dropping pipelines too slow for the smallest batch; None if the sizes are equal."""
    parts = proposal.strategy.microbatches
    seconds = [_slowest_stage_s(problem, proposal, pipeline) for pipeline in range(proposal.num_pipelines)]
    if not min(seconds):
        return None
    ideal = [round(batch_size * min(seconds) / batch_s, 6) for batch_s in seconds]
    sizes = [batch_size if samples == batch_size else int(samples // parts) * parts for samples in ideal]
    used_pipelines = [pipeline for pipeline, size in enumerate(sizes) if size >= parts * problem.least_samples]
    if len({sizes[pipeline] for pipeline in used_pipelines}) < 2 or len(used_pipelines) < problem.min_pipelines:
        return None
    return replace(
        proposal,
        strategy=replace(proposal.strategy, shared=True),
        assignment=tuple(tuple(row[pipeline] for pipeline in used_pipelines) for row in proposal.assignment),
        batches_per_s=proposal.batches_per_s * sum(sizes[pipeline] for pipeline in used_pipelines) / sum(ideal),
        batch_sizes=tuple(sizes[pipeline] for pipeline in used_pipelines),
    )


def _slowest_stage_s(problem: Problem, proposal: Proposal, pipeline: int) -> float:
    costs = [problem.kind_of(row[pipeline]).costs[proposal.strategy.microbatches] for row in proposal.assignment]
    return max(
        sum(block.forward_s + block.backward_s for block in blocks[first:end])
        for blocks, (first, end) in zip(costs, stage_ranges(proposal.counts), strict=True)
    )
