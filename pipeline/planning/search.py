"""Search for the fastest way to train on heterogeneous devices.

    for every strategy x stages x pipelines:
        1  regular layouts ─► balanced partition ─► a speed, which orders step 2
        2  any devices for any stage ─► dp_partition.py ─► assignment by host ─► best partition, with link costs

A slow device that would hold up others is left out. For up to FEW devices and free links the result is optimal. In
large clusters the least promising partial plans are dropped and similar devices are treated as equal; with slow links
the assignment is heuristic.

Speeds here follow from each pipeline's slowest stage, and only select the candidates that `layout_time.py` ranks. They
leave out tied weights, which cost nothing if a candidate is later given the V placement.
"""

from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Sequence
from functools import cache, partial
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from pipeline.planning.cost_tables import CostTables, Floats, Indices, relative_speeds, remaining_seconds, speeds_of
from pipeline.planning.dp_partition import Options, StageChain, balanced_partition, best_chain
from pipeline.planning.global_batch import can_divide, searched_problem, searched_share
from pipeline.planning.layouts import groups_of, multisets, regular_layouts
from pipeline.planning.problem import Assignment, Problem, Proposal, Strategy

KEPT = 8  # number of proposals that the search returns
FEW = 8  # up to this many devices, the search is exhaustive
MAX_PAIRS = 1 << 12  # beam width for more than FEW devices
MAX_TASKS = 60  # layout sizes searched in step 2 for more than FEW devices


MAX_CHOICES = 200  # choices of devices per stage
Worth = Callable[[Strategy, int, int], float]  # (strategy, stages, pipelines) -> factor on the speed in a ranking


class _LayoutSize(NamedTuple):
    """The layouts of one strategy and size; `limit` bounds their speed."""

    limit: float
    tables: CostTables
    stages: int
    pipelines: int


class _Best:
    """The best proposal of each group of layouts. A proposal's score is its speed times its worth."""

    def __init__(self, most: int, worth: Worth, *, devices: int) -> None:
        self._found: dict[Hashable, Proposal] = {}
        self._scores: dict[Hashable, float] = {}
        self._most = most
        self._worth = worth
        self._devices = devices

    def _group(self, strategy: Strategy, stages: int) -> Hashable:
        """Return the key under which one proposal is kept. On many devices, similar proposals crowd out the rest."""
        if self._devices <= FEW or stages == 1:
            return strategy, stages
        most_pipelines = self._devices // stages
        return strategy.synchroniser, strategy.definition.flushes, most_pipelines

    def take(self, proposal: Proposal | None) -> None:
        if proposal is None:
            return
        group = self._group(proposal.strategy, proposal.num_stages)
        score = proposal.batches_per_s * self._worth(proposal.strategy, proposal.num_stages, proposal.num_pipelines)
        if score > self._scores.get(group, 0.0):
            self._found[group] = proposal
            self._scores[group] = score

    def to_beat(self, task: _LayoutSize) -> float:
        """Return the speed that a proposal must exceed to be kept."""
        strategy = task.tables.strategy
        score = self._scores.get(self._group(strategy, task.stages), 0.0)
        if len(self._scores) >= self._most:
            score = max(score, sorted(self._scores.values())[-self._most])
        return score / self._worth(strategy, task.stages, task.pipelines)

    def sorted(self) -> list[Proposal]:
        """Return the kept proposals, the best first; ties go to fewer stages."""
        groups = sorted(self._found, key=lambda group: (-self._scores[group], self._found[group].num_stages))
        return [self._found[group] for group in groups[: self._most]]


def search(problem: Problem, *, most: int = KEPT, worth: Worth = lambda *_: 1.0) -> list[Proposal]:
    """Return the best proposals by speed times `worth`, at most one per strategy and number of stages.

    The list is empty if the model does not fit into the devices' memory.
    """

    def worth_of_batch(strategy: Strategy, stages: int, pipelines: int) -> float:
        return worth(strategy, stages, pipelines) * searched_share(problem, pipelines)

    best = _Best(most, worth_of_batch, devices=len(problem.devices))
    promising = list[tuple[float, _LayoutSize]]()
    for task in _tasks(problem):
        if task.limit > best.to_beat(task):
            proposals = [
                even(task.tables, assignment)
                for assignment in set(regular_layouts(problem, task.stages, task.pipelines))
            ]
            for proposal in proposals:
                best.take(proposal)
            speed = max((proposal.batches_per_s for proposal in proposals if proposal), default=0.0)
            promising.append((speed * worth_of_batch(task.tables.strategy, task.stages, task.pipelines), task))
    promising.sort(key=lambda pair: (-pair[0], -pair[1].limit))
    few = len(problem.devices) <= FEW
    if not few:
        promising = promising[:MAX_TASKS]
    for _, task in promising:
        for assignment in _free_assignments(task, best, max_pairs=1 << 20 if few else MAX_PAIRS):
            best.take(even(task.tables, assignment))
            best.take(best_partition(task.tables, assignment, above=best.to_beat(task), max_pairs=MAX_PAIRS * 4))
    return best.sorted()


def _tasks(problem: Problem) -> list[_LayoutSize]:
    """Return all layout sizes, the highest bounds and the fewest stages first."""
    number = len(problem.devices)
    kinds = [kind for _, kind in problem.devices]
    tasks = []
    alone = {
        (strategy.schedule, strategy.microbatches): strategy for strategy in reversed(problem.strategies)
    }.values()  # with one pipeline, synchronisers do not differ
    on_pipelines = cache(partial(searched_problem, problem))
    for strategy in problem.strategies:
        known_tables: dict[tuple[float, int], CostTables] = {}  # keyed by batch share and accumulation
        most = strategy.most_stages(min(number, problem.max_workers or problem.num_blocks))
        fewest = max(problem.min_pipelines, 1 if strategy in alone else 2)
        for pipelines in range(number // strategy.min_stages, fewest - 1, -1):
            if not can_divide(problem, strategy, pipelines):
                continue
            key = searched_share(problem, pipelines), on_pipelines(pipelines).accumulate
            if key not in known_tables:
                known_tables[key] = CostTables(on_pipelines(pipelines), strategy)
            tables = known_tables[key]
            factors = np.sort(relative_speeds(tables)[kinds])[::-1]
            whole_s = float(remaining_seconds(tables)[0])
            for stages in range(strategy.min_stages, min(most, number // pipelines) + 1):
                limit = float(factors[: stages * pipelines].sum()) / (tables.steps(stages) * whole_s)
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


def best_partition(
    tables: CostTables, assignment: Assignment, *, above: float = 0.0, max_pairs: int = 1 << 20
) -> Proposal | None:
    """Return the fastest partition if it beats `above`. It may be unbalanced if pipelines run independently."""
    times = tables.stage_times(assignment)
    speed = speeds_of(len(assignment[0]), shared=tables.strategy.shared)
    compared = times.max(3, keepdims=True) if tables.strategy.shared else times
    chain = best_chain(
        [_rows_of(stage, speed(stage) > above) for stage in compared], tables.problem.num_blocks,
        np.zeros(0, np.int64), speed=speed, at_most=lambda used, ends: np.full(len(ends), np.inf), above=above,
        max_pairs=max_pairs,
    )  # fmt: skip
    return None if chain is None else _proposal(tables.strategy, assignment, chain.ends, times)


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


class FreeAssignment:
    """All choices of devices for each stage of a stages x pipelines layout, ignoring link costs.

    With `shared`, all pipelines run at the speed of the slowest.
    """

    def __init__(self, tables: CostTables, stages: int, pipelines: int, *, shared: bool) -> None:
        self._tables = tables
        self._stages = stages
        self._pipelines = pipelines
        self._shared = shared
        self._speed = speeds_of(pipelines, shared=shared)
        problem = tables.problem
        self._problem = problem
        self._groups = groups_of(problem, pipelines, most=MAX_CHOICES)
        kinds = Counter(kind for _, kind in problem.devices)
        self._available = np.array([sum(kinds[kind] for kind in group) for group in self._groups])
        self._choices = np.array(list(multisets(pipelines, self._available.tolist())), np.int64)
        seconds = tables.busy(stages - 1, stages, replicas=pipelines)  # no stage recomputes less than the last
        self._times = np.stack([seconds[group].max(0) for group in self._groups])  # (group, i, j)

    def best(self, *, above: float, max_pairs: int) -> StageChain | None:
        """Return the fastest choice for every stage, or None if it is not faster than `above`."""
        every = self._options(above)
        factors = np.array([relative_speeds(self._tables)[group].max() for group in self._groups])
        least = remaining_seconds(self._tables) * self._tables.steps(self._stages)

        def at_most(used: Indices, ends: Indices) -> Floats:
            left: Floats = (self._available - used) @ factors / least[ends]
            return left

        return best_chain(
            self._that_fit(every), self._problem.num_blocks, self._available, speed=self._speed, at_most=at_most,
            above=above, max_pairs=max_pairs,
        )  # fmt: skip

    def _options(self, above: float) -> Options:
        """Return the options of a stage, ignoring memory."""
        with np.errstate(divide="ignore"):
            starts, ends = np.nonzero(self._pipelines / self._times.min(0) > above)
        times = self._times[:, starts, ends]  # (group, stage)
        if self._shared:
            of_pipelines = np.where(self._choices[:, :, None] > 0, times, 0.0).max(1)[:, None]  # (choice, 1, stage)
        else:
            who = np.stack([np.repeat(np.arange(len(self._groups)), choice) for choice in self._choices])
            of_pipelines = np.sort(times[who], axis=1)  # (choice, pipeline, stage)
        of_pipelines = np.moveaxis(of_pipelines, 2, 0)  # (stage, choice, pipeline)
        stage, choice = np.nonzero(self._speed(of_pipelines) > above)
        return Options(starts[stage], ends[stage], choice, self._choices[choice], of_pipelines[stage, choice])

    def _that_fit(self, every: Options) -> list[Options]:
        """Return, for each stage, the options that fit into memory."""
        memory_limit = np.array([self._tables.memory_limit[group].min() for group in self._groups])
        if not np.isfinite(memory_limit).any():
            return [every] * self._stages
        needs = self._tables.needs(self._stages, replicas=self._pipelines)[:, every.starts, every.ends]
        room_of_choice = np.where(self._choices > 0, memory_limit, np.inf).min(1)
        fits = needs <= room_of_choice[every.choices]
        return [Options(*(column[mine] for column in every)) for mine in fits]

    def assignment(self, chain: StageChain) -> Assignment:
        """Pick the devices for a plan: each stage's fastest device joins the same pipeline, on one host if possible."""
        pools = [
            [number for number, (_, kind) in enumerate(self._problem.devices) if kind in group]
            for group in self._groups
        ]
        rows: list[tuple[int, ...]] = []
        for start, end, choice in zip((0, *chain.ends), chain.ends, chain.choices, strict=False):
            groups = np.repeat(np.arange(len(self._groups)), self._choices[choice])
            groups = groups[np.argsort(self._times[groups, start, end], kind="stable")]
            rows.append(self._row(groups.tolist(), pools, rows[-1] if rows else None))
        return tuple(rows)

    def _row(self, groups: Sequence[int], pools: list[list[int]], before: Sequence[int] | None) -> tuple[int, ...]:
        """Take one device per group from `pools`: on its pipeline's previous host, else where most devices remain."""
        row = []
        host_of = self._problem.host_of
        for pipeline, group in enumerate(groups):
            left = Counter(host_of(number) for pool in pools for number in pool)
            beside = None if before is None else host_of(before[pipeline])
            number = max(pools[group], key=lambda device: (host_of(device) == beside, left[host_of(device)]))
            pools[group].remove(number)
            row.append(number)
        return tuple(row)
