"""Plan for schedules under which a worker holds several stages.

    search as for one stage per worker     A: 0 1 2 3    B: 4 5 6 7              chooses the layout and its devices
    partition again, into more stages      A: 0 1    B: 2 3    A: 4 5    B: 6 7

The search's memory bounds are those of one stage per worker, which holds fewer activations. The caller therefore checks
the resulting plans' memory.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from math import inf

from pipeline.planning.cost_tables import CostTables
from pipeline.planning.problem import Problem, Proposal
from pipeline.planning.search import even
from pipeline.planning.step_time import StepTimes


def with_one_stage_per_worker(problem: Problem, stages_per_worker: int) -> Problem:
    """Return the problem to search, whose layouts leave a block for each of the workers' stages."""
    strategies = tuple(replace(strategy, stages_per_worker=1) for strategy in problem.strategies)
    return replace(problem, strategies=strategies, max_workers=problem.num_blocks // stages_per_worker)


def interleaved(
    problem: Problem,
    proposal: Proposal,
    stages_per_worker: int,
    fits: Callable[[Proposal], bool] = lambda proposal: True,
) -> Proposal:
    """Return a proposal of that search with a balanced partition into `stages_per_worker` stages for each worker.

    If possible, no stage needs more than an equal share of its worker's memory. In the V placement the workers are
    then balanced instead of the stages, as far as the result `fits`.
    """
    if stages_per_worker == 1:
        return proposal
    strategy = replace(proposal.strategy, stages_per_worker=stages_per_worker)
    rows = proposal.assignment
    spec = strategy.spec(len(rows))
    by_stage = tuple(rows[spec.worker_of(stage)] for stage in range(spec.stages))

    def balanced(share: float) -> Proposal | None:
        kinds = tuple(replace(kind, memory_bytes=share * kind.memory_bytes) for kind in problem.kinds)
        return even(CostTables(replace(problem, kinds=kinds), strategy), by_stage)

    split = balanced(1 / stages_per_worker) or balanced(inf)
    assert split is not None, "memory is unlimited, and there are enough blocks"
    start = replace(proposal, strategy=strategy, counts=split.counts)
    if not spec.v_shaped:
        return start
    times = StepTimes(problem, strategy, rows)
    is_bound = fits(start)
    counts = times.improved(start.counts, lambda candidate: not is_bound or fits(replace(start, counts=candidate)))
    return replace(start, counts=counts)
