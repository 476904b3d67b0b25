"""Cutting a chain of blocks into stages and giving each its devices, by dynamic programming over partial plans.

    stage 0          stage 1               a partial plan: where its last stage ends, which devices it has used,
    0 ─► 3, AAB      3 ─► 7, ABB           and how long every pipeline takes at least
    0 ─► 4, AAA      4 ─► 7, BBB     ...

Of the devices of a stage, the slowest is best put where the slowest of other stages are: with every other way to pair
them, the n-th slowest pipeline is as slow or slower, for every n. So times are kept in order, and no pairing is tried.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from pipeline.planning.cost_tables import Floats, Indices


class Options(NamedTuple):
    """What one stage could be, one in a row, in the order of `starts`.

    starts, ends: of its blocks. choices: a number of whose devices. taken: (row, kind) devices. times: (row, pipeline)
    seconds of a batch, or (row, 1) where only the slowest pipeline counts.
    """

    starts: Indices
    ends: Indices
    choices: Indices
    taken: Indices
    times: Floats


class StageChain(NamedTuple):
    """A plan: how good it is, and where each stage ends and which choice it is."""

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
    there: Indices,
    *,
    speed: Callable[[Floats], Floats],
    at_most: Callable[[Indices, Indices], Floats],
    above: float,
    max_pairs: int,
) -> StageChain | None:
    """The fastest choice of an option for every stage, if it is faster than `above`.

    max_pairs: of a partial plan and an option that are looked at for a stage. Where there are more, the least
    promising plans are dropped, and what is found may not be the best.

    there: devices of each kind. speed: times of pipelines (row, ...) -> batches a second, of all together. at_most:
    (devices used, end of the last stage) -> a speed that nobody can pass who goes on from there.
    """
    pipelines = stages[0].times.shape[1]
    plans = _PartialPlans(
        np.zeros(1, np.int64),
        np.zeros((1, len(there)), np.int64),
        np.zeros((1, pipelines)),
        np.zeros((1, 0, 2), np.int64),
    )
    for number, options in enumerate(stages):
        plan, option = _pairs(plans.ends, options, max_pairs)
        used, ends = plans.used[plan] + options.taken[option], options.ends[option]
        left = len(stages) - 1 - number
        fits = (used <= there).all(1) & (ends <= num_blocks - left if left else ends == num_blocks)
        plan, option, used, ends = plan[fits], option[fits], used[fits], ends[fits]
        times = np.maximum(plans.times[plan], options.times[option])
        speeds = speed(times)
        promise = np.minimum(speeds, at_most(used, ends)) if left else speeds
        best = np.lexsort((-speeds, -promise))
        best = best[: np.searchsorted(-promise[best], -above * (1 + 1e-9))]
        if not len(best):
            return None
        best = _different(best, ends, used, times)
        steps = np.stack([ends[best], options.choices[option[best]]], axis=1)
        path = np.concatenate([plans.path[plan[best]], steps[:, None]], axis=1)
        plans = _PartialPlans(ends[best], used[best], times[best], path)
    found = plans.path[0]
    return StageChain(float(speed(plans.times[:1])[0]), tuple(map(int, found[:, 0])), tuple(map(int, found[:, 1])))


def _pairs(ends: Indices, options: Options, most: int) -> tuple[Indices, Indices]:
    """Every plan with every option that begins where it ends: the numbers of both."""
    first, last = np.searchsorted(options.starts, ends, "left"), np.searchsorted(options.starts, ends, "right")
    many = last - first
    tried = max(1, int(np.searchsorted(np.cumsum(many), most)))
    first, many = first[:tried], many[:tried]
    plan = np.repeat(np.arange(len(many)), many)
    before = np.cumsum(many) - many
    return plan, np.arange(len(plan)) + np.repeat(first - before, many)


def _different(order: Indices, ends: Indices, used: Indices, times: Floats) -> Indices:
    """Of plans that end alike, with the same devices and times, the first; of those that have one time, the best."""
    same = [ends[order], *used[order].T]
    if times.shape[1] > 1:
        same += [*times[order].T]
    by = np.lexsort((np.arange(len(order)), *same))
    columns = np.stack([column[by] for column in same], axis=1)
    new = np.ones(len(order), bool)
    new[1:] = (columns[1:] != columns[:-1]).any(1)
    return order[np.sort(by[new])]


def balanced_partition(times: Floats) -> tuple[int, ...] | None:
    """Where each stage ends, if the slowest is to be as fast as it can: times (stage, i, j); None if none is finite."""
    best, came = np.full(times.shape[1], np.inf), []
    best[0] = 0.0
    for stage in times:
        through = np.maximum(best[:, None], stage)
        came.append(through.argmin(0))
        best = through.min(0)
    if not np.isfinite(best[-1]):
        return None
    ends = [len(best) - 1]
    for before in came[:0:-1]:
        ends.append(int(before[ends[-1]]))
    return tuple(ends[::-1])
