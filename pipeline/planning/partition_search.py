"""Search for the best partition by a time that depends on all its stages, which dynamic programming cannot minimise.

All partitions are tried. If there are too many, the search hill-climbs from a first guess.
"""

from collections.abc import Callable, Sequence
from itertools import combinations, permutations
from math import comb

import numpy as np

from pipeline.planning.cost_tables import Floats, Indices

Counts = tuple[int, ...]  # blocks per stage
Scores = Callable[[Indices], Floats]  # (partition, stage) counts -> (partition,); lower is better
Fits = Callable[[Counts], bool]
MAX_TRIED = 10_000  # up to this many partitions, all are tried


def best_partition(counts: Sequence[int], scores: Scores, fits: Fits) -> Counts:
    """Return the best partition that `fits`, or a local optimum if there are many partitions. Ties go to `counts`."""
    blocks = sum(counts)
    cuts = len(counts) - 1
    if comb(blocks - 1, cuts) > MAX_TRIED:
        return improved_partition(counts, scores, fits)
    bounds = np.array([(0, *starts, blocks) for starts in combinations(range(1, blocks), cuts)])
    return _better(counts, np.diff(bounds), scores, fits) or tuple(counts)


def improved_partition(counts: Sequence[int], scores: Scores, fits: Fits) -> Counts:
    """Move one block at a time between any two stages, while that lowers the score and the result `fits`."""
    unit = np.eye(len(counts), dtype=np.int64)
    moves = np.array([unit[to] - unit[source] for source, to in permutations(range(len(counts)), 2)])
    best = tuple(counts)
    while len(counts) > 1:
        candidates = moves + best
        better = _better(best, candidates[candidates.min(1) > 0], scores, fits)
        if better is None:
            break
        best = better
    return best


def _better(counts: Sequence[int], candidates: Indices, scores: Scores, fits: Fits) -> Counts | None:
    """Return the best of the candidates that fit, if it scores lower than `counts`."""
    all_scores = scores(np.vstack([counts, candidates]))
    candidate_scores = all_scores[1:]
    for index in candidate_scores.argsort(kind="stable"):
        if candidate_scores[index] >= all_scores[0]:
            break
        candidate = tuple(candidates[index].tolist())
        if fits(candidate):
            return candidate
    return None
