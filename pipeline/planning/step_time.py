"""Predict the time of a flushed batch for many partitions at once, and improve a partition by that time.

The slowest stage's time omits the waits for transfers. Under a V schedule it says even less, since only the workers
need equal work: worker 0 may hold a cheap embedding and an expensive head. So the workers' programs are simulated with
the terms of `cost_tables.py`. That compares the partitions and schedules of one layout; it does not rank layouts.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache
from math import ceil

import numpy as np

from pipeline.core.actions import BACKWARD_SHARES, Op
from pipeline.core.trace import Span
from pipeline.planning.cost_tables import CostTables, Floats, Indices
from pipeline.planning.partition_search import Counts, improved_partition
from pipeline.planning.problem import Assignment, Problem, Strategy
from pipeline.schedules.program import programs
from pipeline.schedules.validator import MessageKey, message_key, simulate

SPREAD_WEIGHT = 1e-3  # weight of the spread of the workers' loads, which breaks ties between partitions
Message = tuple[MessageKey, int]  # (message key, micro-batch)


class _Transfers:
    """The links between workers, whose (worker, partition) `clocks` a receive advances.

    Args:
        is_ordered: whether messages wait for an exchange, which begins once both workers have reached that point.
    """

    def __init__(self, clocks: Floats, *, is_ordered: bool) -> None:
        self._clocks = clocks
        self._is_ordered = is_ordered
        self._free_at = defaultdict[tuple[int, int], Floats](lambda: np.zeros(clocks.shape[1]))
        self._queued = defaultdict[tuple[int, int], dict[Message, Floats]](dict)
        self._arrivals: dict[Message, Floats] = {}
        self._half_done: set[tuple[int, int]] = set()  # (worker, peer) of exchanges that the peer has already run

    def send(self, worker: int, to: int, message: Message, seconds: Floats) -> None:
        if self._is_ordered:
            self._queued[worker, to][message] = seconds
            return
        self._free_at[worker, to] = np.maximum(self._free_at[worker, to], self._clocks[worker]) + seconds
        self._arrivals[message] = self._free_at[worker, to]

    def exchange(self, worker: int, peer: int) -> None:
        """Transfer the queued messages of both directions at once; they all arrive when the last one does."""
        if (worker, peer) in self._half_done:
            self._half_done.remove((worker, peer))
            return
        self._half_done.add((peer, worker))
        there = self._queued.pop((worker, peer), {})
        back = self._queued.pop((peer, worker), {})
        pair = min(worker, peer), max(worker, peer)
        start = np.max([self._free_at[pair], self._clocks[worker], self._clocks[peer]], axis=0)
        self._free_at[pair] = start + np.maximum(sum(there.values()), sum(back.values()))
        self._arrivals |= dict.fromkeys((*there, *back), self._free_at[pair])

    def receive(self, worker: int, message: Message) -> None:
        self._clocks[worker] = np.maximum(self._clocks[worker], self._arrivals.pop(message))


class StepTimes:
    """The seconds per batch of the partitions of one layout; each worker is as slow as its slowest replica.

    Args:
        rows: the devices of each worker.
        replicas: as in `LayoutCosts`.
    """

    def __init__(self, problem: Problem, strategy: Strategy, rows: Assignment, *, replicas: int = 0) -> None:
        self._problem = problem
        self._rows = rows
        tables = CostTables(problem, strategy)
        self._tables = tables
        spec = replace(strategy.spec(len(rows)), ordered=problem.ordered and not strategy.nccl_duplex)
        self._spec = spec
        self._spans = cache(self._spans_of)
        kinds = [
            max((problem.devices[device][1] for device in row), key=lambda k: problem.kinds[k].batch_s) for row in rows
        ]
        self._kinds = kinds
        self._forwards = tables.forwards[kinds]
        self._backwards = tables.backwards[kinds]
        updates, waits = tables.between_passes(strategy.by_stage(rows), replicas=replicas)
        self._updates = updates + waits
        self._messages = cache(self._message_times)

    def seconds(self, counts: Sequence[int]) -> float:
        """Return the time per batch of one partition."""
        return float(self._run(np.array([counts]))[0][0])

    def separates_ties(self, counts: Sequence[int]) -> bool:
        """Return whether a partition puts a tied parameter on two workers."""
        ends = np.cumsum([counts], axis=1).T
        return any(
            self._workers_of(tie.owner, ends) != self._workers_of(tie.borrower, ends) for tie in self._tables.ties
        )

    def scores(self, counts: Indices) -> Floats:
        """Return the (partition,) times of (partition, stage) counts; among equal times, even loads score lower."""
        seconds, loads = self._run(counts)
        scores: Floats = seconds + SPREAD_WEIGHT * loads.std(0)
        return scores

    def improved(self, counts: Sequence[int], fits: Callable[[Counts], bool] = lambda counts: True) -> Counts:
        """Return `improved_partition` by the time of a batch."""
        return improved_partition(counts, self.scores, fits)

    def _run(self, counts: Indices) -> tuple[Floats, Floats]:
        """Return the (partition,) seconds and the (worker, partition) busy seconds of (partition, stage) counts."""
        spec = self._spec
        ends = counts.cumsum(1).T
        starts = ends - counts.T
        batches = self._tables.batches_per_flush
        filling = ceil(spec.stages / spec.microbatches)  # batches that fill the pipeline
        if batches <= 3 * filling:
            clocks, loads = self._run_to_flush(batches, starts, ends)
            loads /= batches
        else:  # in a full pipeline, every further batch takes equally long
            earlier_clocks, _ = self._run_to_flush(filling, starts, ends)
            clocks, loads = self._run_to_flush(2 * filling, starts, ends)
            loads /= 2 * filling
            further_batch_s = np.maximum((clocks - earlier_clocks) / filling, loads).max(0)
            clocks += (batches - 2 * filling) * further_batch_s
        clocks /= batches
        for stage in range(spec.stages):
            clocks[spec.worker_of(stage)] += self._updates[stage, starts[stage], ends[stage]]
        return clocks.max(0) + self._tied_seconds(ends), loads

    def _spans_of(self, batches: int) -> Sequence[Span]:
        """Return all workers' actions for one flush of this many batches, in causal order."""
        spec = replace(self._spec, accumulate=batches)
        by_worker = programs(self._tables.strategy.definition, spec, range(spec.microbatches * batches))
        by_place = {(0, worker): iter(actions) for worker, actions in enumerate(by_worker)}
        return simulate(by_place, blocking=spec if spec.ordered else None)

    def _run_to_flush(self, batches: int, starts: Indices, ends: Indices) -> tuple[Floats, Floats]:
        """Return the (worker, partition) end times of the last backwards of this many batches, and the busy seconds."""
        spec = self._spec
        clocks, loads = np.zeros((2, spec.workers, ends.shape[1]))
        durations = [self._durations(stage, starts[stage], ends[stage]) for stage in range(spec.stages)]
        transfers = _Transfers(clocks, is_ordered=spec.ordered)
        for _, worker, action, _, _ in self._spans(batches):
            traits = action.op.traits
            stage = action.stage_on(worker)
            if action.op in durations[stage]:
                clocks[worker] += durations[stage][action.op]
                loads[worker] += durations[stage][action.op]
            elif traits.is_exchange:
                transfers.exchange(worker, action.peer)
            elif traits.hop:
                key = message_key((0, worker), action)
                if traits.sends:
                    to = spec.worker_of(stage + traits.hop)
                    transfers.send(worker, to, (key, action.microbatch), self._messages(worker, to)[starts[key[2]]])
                else:
                    transfers.receive(worker, (key, action.microbatch))
        return clocks, loads

    def _durations(self, stage: int, starts: Indices, ends: Indices) -> dict[Op, Floats]:
        worker = self._spec.worker_of(stage)
        forward = self._forwards[worker, starts, ends]
        backward = self._backwards[worker, starts, ends]
        again = self._problem.recompute * forward
        backward = backward + self._tables.copies(stage, self._spec.stages)[self._kinds[worker], starts, ends]
        launch_s = self._tables.launches(stage, self._spec.stages)[self._kinds[worker], starts, ends]
        waiting_s = np.maximum(0.0, launch_s - forward - backward - again)  # the GPU's wait for its host to launch
        forward = forward + waiting_s / 2
        backward = backward + waiting_s / 2
        durations = {Op.FORWARD: forward, Op.BACKWARD: backward + again}
        durations |= {
            op: share * backward + op.traits.makes_input_gradients * again for op, share in BACKWARD_SHARES.items()
        }
        return durations

    def _tied_seconds(self, ends: Indices) -> Floats:
        """Return the (partition,) seconds per batch that tied parameters add, given the (stage, partition) ends."""
        seconds = np.zeros(ends.shape[1])
        for tie in self._tables.ties:
            owners = self._workers_of(tie.owner, ends)
            borrowers = self._workers_of(tie.borrower, ends)
            for owner, borrower in set(zip(owners.tolist(), borrowers.tolist(), strict=True)):
                pairs = zip(self._rows[owner], self._rows[borrower], strict=True)
                slowest_s = max(self._tables.tie_seconds(tie, *devices) for devices in pairs)
                seconds[(owners == owner) & (borrowers == borrower)] += slowest_s
        return seconds

    def _workers_of(self, block: int, ends: Indices) -> Indices:
        """Return the (partition,) workers that hold a block, given the (stage, partition) ends of the stages."""
        return np.array([self._spec.worker_of(stage) for stage in (ends <= block).sum(0).tolist()])

    def _message_times(self, source: int, to: int) -> Floats:
        """Return the (block,) seconds in which a block's input travels between two workers, in the slowest pipeline."""
        source_hosts = map(self._problem.host_of, self._rows[source])
        target_hosts = map(self._problem.host_of, self._rows[to])
        links = set(zip(source_hosts, target_hosts, strict=True))
        times: Floats = np.stack([self._tables.message_seconds(link, users=1) for link in links]).max(axis=0)
        return np.maximum(times, self._tables.limited_seconds(source, to))
