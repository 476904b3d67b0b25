"""Search over arbitrary assignments of devices to stages, beyond the regular layouts."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import numpy as np

from pipeline.planning.cost_tables import CostTables, Floats, Indices, relative_speeds, remaining_seconds, speeds_of
from pipeline.planning.dp_partition import Options, StageChain, best_chain
from pipeline.planning.layouts import groups_of, multisets
from pipeline.planning.problem import Assignment

MAX_CHOICES = 200  # choices of devices per stage


class FreeAssignment:
    """All choices of devices for each stage of a stages x pipelines layout, ignoring link costs.

    With `shared`, all pipelines run at the speed of the slowest.
    """

    def __init__(self, tables: CostTables, stages: int, pipelines: int, *, shared: bool) -> None:
        self._tables, self._stages, self._pipelines, self._shared = tables, stages, pipelines, shared
        self._speed = speeds_of(pipelines, shared=shared)
        problem = self._problem = tables.problem
        self._groups = groups_of(problem, pipelines, most=MAX_CHOICES)
        kinds = Counter(kind for _, kind in problem.devices)
        self._available = np.array([sum(kinds[kind] for kind in group) for group in self._groups])
        self._choices = np.array(list(multisets(pipelines, self._available.tolist())), np.int64)
        seconds = tables.busy(stages - 1, stages, replicas=pipelines)  # no stage recomputes less than the last
        self._times = np.stack([seconds[group].max(0) for group in self._groups])  # (group, i, j)

    def best(self, *, above: float, max_pairs: int) -> StageChain | None:
        """Return the fastest choice for every stage, or None if it is not faster than `above`."""
        every = self._options(above)
        pace = np.array([relative_speeds(self._tables)[group].max() for group in self._groups])
        least = remaining_seconds(self._tables) * self._tables.strategy.steps(self._stages)

        def at_most(used: Indices, ends: Indices) -> Floats:
            left: Floats = (self._available - used) @ pace / least[ends]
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
        """Pick the devices for a plan: each stage's fastest go to the same pipeline, on one host if possible."""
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
        """Take one device per group from `pools`: on its pipeline's previous host, else on the host with most left."""
        row = []
        for pipeline, group in enumerate(groups):
            left = Counter(self._host(number) for pool in pools for number in pool)
            beside = None if before is None else self._host(before[pipeline])
            number = max(pools[group], key=lambda each: (self._host(each) == beside, left[self._host(each)]))
            pools[group].remove(number)
            row.append(number)
        return tuple(row)

    def _host(self, number: int) -> str:
        return self._problem.devices[number][0].host
