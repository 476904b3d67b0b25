"""Partition a chain of blocks into stages and assign devices to them, by dynamic programming over partial plans.

    stage 0          stage 1               a partial plan: where its last stage ends, which devices it has used,
    0 ─► 3, AAB      3 ─► 7, ABB           and a lower bound of each pipeline's time
    0 ─► 4, AAA      4 ─► 7, BBB     ...   (numbers are block boundaries; a letter is one replica's kind of device)

It is optimal to put the slowest devices of all stages into the same pipeline: any other pairing makes the n-th slowest
pipeline no faster, for every n. So times are kept sorted, and pairings are not enumerated.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from pipeline.planning.cost_tables import Floats, Indices


class Options(NamedTuple):
    """The candidates for one stage, one per row, sorted by `starts`.

    Attributes:
        starts, ends: the range of blocks.
        choices: the index of the choice of devices.
        taken: (row, kind) devices used.
        times: (row, pipeline) seconds per batch, or (row, 1) if only the slowest pipeline counts.
    """

    starts: Indices
    ends: Indices
    choices: Indices
    taken: Indices
    times: Floats


class StageChain(NamedTuple):
    """A complete plan: its speed, and each stage's end and choice of devices."""

    speed: float
    ends: tuple[int, ...]
    choices: tuple[int, ...]


class _PartialPlans(NamedTuple):
    """Partial plans, the most promising first."""

    ends: Indices
    used: Indices
    times: Floats
    path: Indices  # (plan, stage, 2): end and choice


def best_chain(
    stages: Sequence[Options],
    num_blocks: int,
    available: Indices,
    *,
    speed: Callable[[Floats], Floats],
    at_most: Callable[[Indices, Indices], Floats],
    above: float,
    max_pairs: int,
) -> StageChain | None:
    """Return the fastest choice of one option per stage, or None if it is not faster than `above`.

    Args:
        available: the available devices of each kind.
        speed: (row, ...) times of the pipelines -> the job's batches per second.
        at_most: (devices used, end of the last stage) -> an upper bound of the speed of any completion.
        max_pairs: most (partial plan, option) pairs tried per stage; if more exist, the result may not be optimal.
    """
    pipelines = stages[0].times.shape[1]
    plans = _PartialPlans(
        np.zeros(1, np.int64),
        np.zeros((1, len(available)), np.int64),
        np.zeros((1, pipelines)),
        np.zeros((1, 0, 2), np.int64),
    )
    for number, options in enumerate(stages):
        plan, option = _pairs(plans.ends, options, max_pairs)
        used = plans.used[plan] + options.taken[option]
        ends = options.ends[option]
        left = len(stages) - 1 - number
        fits = (used <= available).all(1) & (ends <= num_blocks - left if left else ends == num_blocks)
        plan = plan[fits]
        option = option[fits]
        used = used[fits]
        ends = ends[fits]
        times = np.maximum(plans.times[plan], options.times[option])
        speeds = speed(times)
        promise = np.minimum(speeds, at_most(used, ends)) if left else speeds
        best = np.lexsort((-speeds, -promise))
        best = best[: np.searchsorted(-promise[best], -above * (1 + 1e-9))]
        if not len(best):
            return None
        best = _deduplicate(best, ends, used, times)
        steps = np.stack([ends[best], options.choices[option[best]]], axis=1)
        path = np.concatenate([plans.path[plan[best]], steps[:, None]], axis=1)
        plans = _PartialPlans(ends[best], used[best], times[best], path)
    stage_ends, choices = plans.path[0].T.tolist()
    return StageChain(float(speed(plans.times[:1])[0]), tuple(stage_ends), tuple(choices))


def _pairs(ends: Indices, options: Options, most: int) -> tuple[Indices, Indices]:
    """Return the (plan, option) index pairs whose option starts where the plan ends; `most` limits the plans tried."""
    first = np.searchsorted(options.starts, ends, "left")
    last = np.searchsorted(options.starts, ends, "right")
    many = last - first
    tried = max(1, int(np.searchsorted(np.cumsum(many), most)))
    first = first[:tried]
    many = many[:tried]
    plan = np.repeat(np.arange(len(many)), many)
    before = np.cumsum(many) - many
    return plan, np.arange(len(plan)) + np.repeat(first - before, many)


def _deduplicate(order: Indices, ends: Indices, used: Indices, times: Floats) -> Indices:
    """Drop duplicate plans (same end, devices and times); with one time per plan, keep the best per end and devices."""
    same = [ends[order], *used[order].T]
    if times.shape[1] > 1:
        same += [*times[order].T]
    by = np.lexsort((np.arange(len(order)), *same))
    columns = np.stack([column[by] for column in same], axis=1)
    new = np.ones(len(order), bool)
    new[1:] = (columns[1:] != columns[:-1]).any(1)
    return order[np.sort(by[new])]


def balanced_partition(times: Floats) -> tuple[int, ...] | None:
    """Return the stage ends that minimise the slowest stage's time; None if no partition has a finite time.

    `times[stage, i, j]` is a stage's time for the blocks i:j. Ties go to the least sum of squared stage times.
    """
    slowest, _ = _best_partition(times, np.maximum)
    if not np.isfinite(slowest):
        return None
    return _best_partition(np.where(times <= slowest, times**2, np.inf), np.add)[1]


def _best_partition(costs: Floats, join: Callable[[Floats, Floats], Floats]) -> tuple[float, tuple[int, ...]]:
    """Minimise the `join` (maximum or sum) of `costs[stage, start, end]`; return the minimum and the stage ends."""
    best = np.full(costs.shape[1], np.inf)
    came = []
    best[0] = 0.0
    for stage in costs:
        through = join(best[:, None], stage)
        came.append(through.argmin(0))
        best = through.min(0)
    ends = [len(best) - 1]
    for before in came[:0:-1]:
        ends.append(int(before[ends[-1]]))
    return float(best[-1]), tuple(ends[::-1])
