"""Search for the fastest way to train on heterogeneous devices.

    for every strategy x stages x pipelines:
        1  regular layouts ─► balanced partition ─► a speed, which orders step 2
        2  any devices for any stage ─► dp_partition.py ─► assignment by host ─► best partition, with link costs

A slow device that would hold up others is left out. For up to FEW devices and free links the result is optimal. In
large clusters the least promising partial plans are dropped and similar devices are treated as equal; with slow links
the assignment is heuristic.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from pipeline.planning.cost_tables import CostTables, Floats, relative_speeds, remaining_seconds, speeds_of
from pipeline.planning.dp_partition import Options, balanced_partition, best_chain
from pipeline.planning.free_assignment import FreeAssignment
from pipeline.planning.layouts import regular_layouts
from pipeline.planning.problem import Assignment, Problem, Proposal, Strategy

KEPT = 8  # proposals
FEW = 8  # up to this many devices, the search is exhaustive
MAX_PAIRS = 1 << 12  # the beam width for more devices
MAX_TASKS = 60  # layout sizes searched in step 2 for more devices


class _LayoutSize(NamedTuple):
    """The layouts of one strategy and size; `limit` bounds their speed."""

    limit: float
    tables: CostTables
    stages: int
    pipelines: int

    @property
    def group(self) -> tuple[Strategy, int]:
        """The key under which one proposal is kept."""
        return self.tables.strategy, self.stages


class _Best:
    """The fastest proposal for each strategy and number of stages."""

    def __init__(self, kept: int) -> None:
        self._found: dict[tuple[Strategy, int], Proposal] = {}
        self._kept = kept

    def take(self, proposal: Proposal | None) -> None:
        if proposal is not None and proposal.batches_per_s > self._speed_of((proposal.strategy, proposal.num_stages)):
            self._found[proposal.strategy, proposal.num_stages] = proposal

    def to_beat(self, task: _LayoutSize) -> float:
        """Return the speed that a proposal must exceed to be kept."""
        speeds = [each.batches_per_s for each in self.sorted()]
        return max(self._speed_of(task.group), speeds[-1] if len(speeds) == self._kept else 0.0)

    def sorted(self) -> list[Proposal]:
        """Return the kept proposals, the fastest first; ties go to fewer stages."""
        return sorted(self._found.values(), key=lambda each: (-each.batches_per_s, each.num_stages))[: self._kept]

    def _speed_of(self, group: tuple[Strategy, int]) -> float:
        return self._found[group].batches_per_s if group in self._found else 0.0


def search(problem: Problem, *, kept: int = KEPT) -> list[Proposal]:
    """Return the best proposals, the fastest first, at most one per strategy and number of stages.

    The list is empty if the model does not fit into the devices' memory.
    """
    best, promising = _Best(kept), list[tuple[float, _LayoutSize]]()
    for task in _tasks(problem):
        if task.limit > best.to_beat(task):
            found = [
                even(task.tables, assignment)
                for assignment in set(regular_layouts(problem, task.stages, task.pipelines))
            ]
            for proposal in found:
                best.take(proposal)
            promising.append((max((each.batches_per_s for each in found if each), default=0.0), task))
    promising.sort(key=lambda each: (-each[0], -each[1].limit))
    few = len(problem.devices) <= FEW
    for _, task in promising if few else promising[:MAX_TASKS]:
        for assignment in _free_assignments(task, best, max_pairs=1 << 20 if few else MAX_PAIRS):
            best.take(even(task.tables, assignment))
            best.take(_best_partition(task.tables, assignment, above=best.to_beat(task), max_pairs=MAX_PAIRS * 4))
    return best.sorted()


def best_partition(problem: Problem, strategy: Strategy, assignment: Assignment) -> Proposal | None:
    """Return the fastest partition for a given assignment of devices, or None if the model does not fit."""
    return _best_partition(CostTables(problem, strategy), assignment, above=0.0, max_pairs=1 << 20)


def _tasks(problem: Problem) -> list[_LayoutSize]:
    """Return all layout sizes, the highest bounds and the fewest stages first."""
    number, tasks = len(problem.devices), []
    alone = {
        (strategy.schedule, strategy.microbatches): strategy for strategy in reversed(problem.strategies)
    }.values()  # with one pipeline, synchronisers do not differ
    for strategy in problem.strategies:
        tables = CostTables(problem, strategy)
        pace = sorted(relative_speeds(tables)[[kind for _, kind in problem.devices]], reverse=True)
        whole_s = float(remaining_seconds(tables)[0])
        most = strategy.most_stages(min(number, problem.max_workers or problem.num_blocks))
        for stages in range(1, most + 1):
            for pipelines in range(number // stages, 0 if strategy in alone else 1, -1):
                limit = float(sum(pace[: stages * pipelines])) / (strategy.steps(stages) * whole_s)
                tasks.append(_LayoutSize(limit, tables, stages, pipelines))
    return sorted(tasks, key=lambda task: (-task.limit, task.stages))


def _free_assignments(task: _LayoutSize, best: _Best, *, max_pairs: int) -> Iterator[Assignment]:
    """Yield free assignments that may beat the best proposal so far.

    Assignments with equally fast pipelines come first: they are quicker to find, and suit the other strategies too.
    """
    for shared in dict.fromkeys([True, task.tables.strategy.shared]):
        above = best.to_beat(task)
        if task.limit > above:
            free = FreeAssignment(task.tables, task.stages, task.pipelines, shared=shared)
            chain = free.best(above=above, max_pairs=max_pairs)
            if chain is not None:
                yield free.assignment(chain)


def even(tables: CostTables, assignment: Assignment) -> Proposal | None:
    """Return the proposal that minimises the slowest stage of all pipelines, or None if the model does not fit."""
    times = tables.stage_times(assignment)
    ends = balanced_partition(times.max(3))
    return None if ends is None else _proposal(tables.strategy, assignment, ends, times)


def _best_partition(tables: CostTables, assignment: Assignment, *, above: float, max_pairs: int) -> Proposal | None:
    """Return the fastest partition if it beats `above`. It may be unbalanced if pipelines run independently."""
    times, speed = tables.stage_times(assignment), speeds_of(len(assignment[0]), shared=tables.strategy.shared)
    compared = times.max(3, keepdims=True) if tables.strategy.shared else times
    found = best_chain(
        [_rows_of(stage, speed(stage) > above) for stage in compared], tables.problem.num_blocks,
        np.zeros(0, np.int64), speed=speed, at_most=lambda used, ends: np.full(len(ends), np.inf), above=above,
        max_pairs=max_pairs,
    )  # fmt: skip
    return None if found is None else _proposal(tables.strategy, assignment, found.ends, times)


def _rows_of(times: Floats, wanted: NDArray[np.bool_]) -> Options:
    """Convert (i, j, pipeline) times to options without a choice of devices."""
    starts, ends = np.nonzero(wanted)
    nothing = np.zeros(len(starts), np.int64)
    return Options(starts, ends, nothing, np.zeros((len(starts), 0), np.int64), times[starts, ends])


def _proposal(strategy: Strategy, assignment: Assignment, ends: tuple[int, ...], times: Floats) -> Proposal:
    """Build the proposal of a partition from (stage, i, j, pipeline) times."""
    starts = (0, *ends[:-1])
    slowest = times[np.arange(len(ends)), starts, ends].max(0)
    speed = len(slowest) / slowest.max() if strategy.shared else (1 / slowest).sum()
    return Proposal(
        strategy, assignment, tuple(end - start for start, end in zip(starts, ends, strict=True)), float(speed)
    )
