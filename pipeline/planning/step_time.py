"""Predict the time of a flushed batch for many partitions at once, and improve a partition by that time.

Under a V schedule the stages need not be equal, only the workers: worker 0 may hold a cheap embedding and an expensive
head. The slowest stage (`cost_tables.py`) then says little, so the workers' programs are run on the blocks' costs.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from itertools import permutations

import numpy as np

from pipeline.core.actions import BACKWARD_SHARES, Op
from pipeline.planning.cost_tables import CostTables, Floats, Indices
from pipeline.planning.problem import Assignment, Problem, Strategy
from pipeline.schedules.program import programs
from pipeline.schedules.validator import MessageKey, message_key, simulate

Counts = tuple[int, ...]  # blocks per stage
SPREAD_WEIGHT = 1e-3  # of the workers' unequal loads, which decide between partitions of the same time


class StepTimes:
    """The seconds per batch of the partitions of one layout; each worker is as slow as its slowest replica.

    Args:
        rows: the devices of each worker.
    """

    def __init__(self, problem: Problem, strategy: Strategy, rows: Assignment) -> None:
        self._problem, self._rows = problem, rows
        self._spec = spec = strategy.spec(len(rows))
        found = programs(strategy.definition, spec, range(spec.microbatches))
        self._spans = simulate({(0, worker): iter(actions) for worker, actions in enumerate(found)})  # in causal order
        tables = CostTables(problem, strategy)
        kinds = [
            max((problem.devices[each][1] for each in row), key=lambda k: problem.kinds[k].batch_s) for row in rows
        ]
        self._blocks = [problem.kinds[kind].costs[spec.microbatches] for kind in kinds]
        self._forwards = [np.cumsum([0.0, *(block.forward_s for block in each)]) for each in self._blocks]
        self._backwards = [np.cumsum([0.0, *(block.backward_s for block in each)]) for each in self._blocks]
        self._updates = (tables.updates + tables.averaging(len(rows[0])))[kinds]
        self._messages = {pair: self._message_times(*pair) for pair in permutations(range(len(rows)), 2)}

    def seconds(self, counts: Sequence[int]) -> float:
        """Return the time per batch of one partition."""
        return float(self._run(np.array([counts]))[0][0])

    def separates_ties(self, counts: Sequence[int]) -> bool:
        """Return whether a partition puts a tied parameter on two workers."""
        ends = np.cumsum([counts], axis=1).T
        return any(
            self._workers_of(each.owner, ends) != self._workers_of(each.borrower, ends) for each in self._problem.tied
        )

    def improved(self, counts: Sequence[int], fits: Callable[[Counts], bool] = lambda counts: True) -> Counts:
        """Move one block at a time between any two stages, while that saves time and the result `fits` into memory."""
        best, unit = tuple(counts), np.eye(len(counts), dtype=np.int64)
        moves = np.array([0 * unit[0], *(unit[to] - unit[source] for source, to in permutations(range(len(best)), 2))])
        while True:
            candidates = moves + best
            candidates = candidates[candidates.min(1) > 0]
            seconds, loads = self._run(candidates)
            scores = seconds + SPREAD_WEIGHT * loads.std(0)
            better = (tuple(candidates[at].tolist()) for at in scores.argsort(kind="stable") if scores[at] < scores[0])
            if (found := next(filter(fits, better), None)) is None:
                return best
            best = found

    def _run(self, counts: Indices) -> tuple[Floats, Floats]:
        """Return the (partition,) seconds and the (worker, partition) busy seconds of (partition, stage) counts."""
        spec, ends = self._spec, counts.cumsum(1).T
        starts = ends - counts.T
        clocks, loads = np.zeros((2, spec.workers, len(counts)))
        durations = [self._durations(spec.worker_of(stage), starts[stage], ends[stage]) for stage in range(spec.stages)]
        link_free = defaultdict[tuple[int, int], Floats](lambda: np.zeros(len(counts)))
        arrivals: dict[tuple[MessageKey, int], Floats] = {}
        for _, worker, action, _, _ in self._spans:
            traits, stage = action.op.traits, action.stage_on(worker)
            if action.op in durations[stage]:
                clocks[worker] += durations[stage][action.op]
                loads[worker] += durations[stage][action.op]
            elif traits.hop:
                key, link = message_key((0, worker), action), (worker, spec.worker_of(stage + traits.hop))
                if traits.sends:
                    link_free[link] = np.maximum(link_free[link], clocks[worker]) + self._messages[link][starts[key[2]]]
                    arrivals[key, action.microbatch] = link_free[link]
                else:
                    clocks[worker] = np.maximum(clocks[worker], arrivals.pop((key, action.microbatch)))
        for stage in range(spec.stages):
            clocks[spec.worker_of(stage)] += self._updates[spec.worker_of(stage), starts[stage], ends[stage]]
        return clocks.max(0) + self._tied_seconds(ends), loads

    def _durations(self, worker: int, starts: Indices, ends: Indices) -> dict[Op, Floats]:
        forward, backward = (sums[worker][ends] - sums[worker][starts] for sums in (self._forwards, self._backwards))
        again = self._problem.recompute * forward
        found = {Op.FORWARD: forward, Op.BACKWARD: backward + again}
        found |= {
            op: share * backward + op.traits.makes_input_gradients * again for op, share in BACKWARD_SHARES.items()
        }
        return found

    def _tied_seconds(self, ends: Indices) -> Floats:
        """Return the seconds per batch in which tied gradients travel to their owner, and the new weights back."""
        seconds = np.zeros(ends.shape[1])
        for tied in (each for each in self._problem.tied if not each.frozen):
            owners, borrowers = self._workers_of(tied.owner, ends), self._workers_of(tied.borrower, ends)
            for owner, borrower in {(a, b) for a, b in zip(owners.tolist(), borrowers.tolist(), strict=True) if a != b}:
                both_ways = 2 * max(self._sent(*hosts, tied.nbytes) for hosts in self._hosts(owner, borrower))
                seconds += both_ways * ((owners == owner) & (borrowers == borrower))
        return seconds / self._problem.accumulate

    def _workers_of(self, block: str, ends: Indices) -> Indices:
        """Return the (partition,) workers that hold a block, given the (stage, partition) ends of the stages."""
        index = next(number for number, each in enumerate(self._blocks[0]) if each.name == block)
        return np.array([self._spec.worker_of(stage) for stage in (ends <= index).sum(0).tolist()])

    def _message_times(self, source: int, to: int) -> Floats:
        """Return the (block,) seconds in which a block's input travels between two workers; only neighbours send."""
        times = np.zeros(len(self._blocks[0]))
        for one, other in self._hosts(source, to) if abs(source - to) in (1, len(self._rows) - 1) else ():
            compression = None if one == other else self._problem.activation_compression
            sent = [self._sent(one, other, block.sent_bytes(compression)) for block in self._blocks[0][:-1]]
            times = np.maximum(times, [0.0, *sent])
        return times

    def _hosts(self, source: int, to: int) -> set[tuple[str, str]]:
        devices, pairs = self._problem.devices, zip(self._rows[source], self._rows[to], strict=True)
        return {(devices[one][0].host, devices[other][0].host) for one, other in pairs}

    def _sent(self, source: str, to: str, num_bytes: float) -> float:
        return max(self._problem.message_s(source, to, num_bytes), num_bytes / self._problem.stage_bytes_per_s)
