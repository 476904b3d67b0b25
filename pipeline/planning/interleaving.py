"""Plan for schedules under which a worker holds several stages.

    search as for one stage per worker     A: 0 1 2 3    B: 4 5 6 7              chooses the layout and its devices
    partition again, into more stages      A: 0 1    B: 2 3    A: 4 5    B: 6 7

The search bounds memory as for one stage per worker, which holds fewer activations. The caller therefore checks the
resulting plans' memory.
"""

from collections.abc import Callable
from dataclasses import replace
from math import inf

from pipeline.planning.balance import LayoutCosts
from pipeline.planning.problem import Problem, Proposal


def with_one_stage_per_worker(problem: Problem, stages_per_worker: int) -> Problem:
    """Return the problem to search, whose layouts leave a block for each of the workers' stages."""
    strategies = tuple(replace(strategy, stages_per_worker=1) for strategy in problem.strategies)
    return replace(problem, strategies=strategies, max_workers=problem.num_blocks // stages_per_worker)


def interleaved(
    problem: Problem,
    proposal: Proposal,
    stages_per_worker: int,
    fits: Callable[[Proposal], bool] = lambda proposal: True,
    *,
    roughly: bool = False,
) -> Proposal:
    """Repartition a proposal with one stage per worker into `stages_per_worker` balanced stages for each worker.

    If possible, no stage needs more than an equal share of its worker's memory. In the V placement the workers are
    then balanced instead of the stages, as far as the result `fits`.

    Args:
        roughly: stop at the first guess, which is enough to compare layouts.
    """
    if stages_per_worker == 1:
        return proposal
    strategy = replace(proposal.strategy, stages_per_worker=stages_per_worker)
    for share in (1 / stages_per_worker, inf):
        kinds = tuple(replace(kind, memory_bytes=share * kind.memory_bytes) for kind in problem.kinds)
        limited = replace(problem, kinds=kinds, strategies=(strategy,))
        costs = LayoutCosts(limited, strategy.by_stage(proposal.assignment))
        counts = costs.first_guess()
        if counts is not None:
            break
    assert counts is not None, "memory is unlimited, and there are enough blocks"
    guess = replace(proposal, strategy=strategy, counts=counts)
    if roughly:
        return guess

    def load(candidate: tuple[int, ...]) -> float:
        return 0.0 if fits(replace(guess, counts=candidate)) else inf

    balanced = replace(guess, counts=costs.balanced(load=load))
    return balanced if fits(balanced) or not fits(guess) else guess
