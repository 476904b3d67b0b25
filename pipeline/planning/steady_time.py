"""Predict the time per batch of a pipeline that never flushes, for many partitions at once.

    stage s    F ──►              ──► B U      a micro-batch's round trip from stage s to stage t and back
    stage t          ──► F B ──►

Stage s starts a forward only when an earlier micro-batch has come back. So a round trip limits the pipeline, unless
enough micro-batches share it: one more than stage s has in flight beyond those of stage t. Under PipeDream that is one
per stage of the trip, which leaves no time for the transfers. The slowest round trip sets the pace.

A wait for the replicas after every micro-batch is part of the round trips that start at its stage. A rarer and longer
one outlasts the micro-batches in flight, and holds up every trip through its stage.
"""

from __future__ import annotations

import numpy as np

from pipeline.planning.cost_tables import CostTables, Floats, Indices
from pipeline.planning.problem import Assignment


class SteadyTimes:
    """The seconds per batch of the partitions of one layout, with one stage per worker, on its slowest replicas."""

    def __init__(self, tables: CostTables, assignment: Assignment) -> None:
        stages = len(assignment)
        self._microbatches = tables.strategy.microbatches
        self._in_flight = [in_flight for _, in_flight, _ in tables.held(stages)]
        self._passes = np.stack(
            [tables.passes(stage, stages)[tables.kinds_of(row)].max(0) for stage, row in enumerate(assignment)]
        )
        self._updates, self._waits = tables.between_passes(assignment)
        batches_per_exchange = tables.strategy.batches_per_wave(stages) / tables.exchanges
        self._waits_rarely = self._microbatches * batches_per_exchange > 1
        self._messages = tables.message_times(tables.hosts_of(assignment)).max(1)  # (boundary, block behind it)

    def seconds(self, counts: Indices) -> Floats:
        """Return the (partition,) seconds per batch of (partition, stage) numbers of blocks."""
        ends = counts.cumsum(1).T
        starts = ends - counts.T
        stages = np.arange(len(ends))[:, None]
        passes_s = self._passes[stages, starts, ends]  # (stage, partition)
        waits_s = self._waits[stages, starts, ends]
        between_s = self._updates[stages, starts, ends]
        if not self._waits_rarely:
            between_s = between_s + waits_s
        entering_s = self._microbatches * self._messages[stages, starts]

        slowest_s: Floats = entering_s.max(0)
        for first in range(len(ends)):
            trip_s = between_s[first]  # the later stages update while the gradient travels on
            for last in range(first, len(ends)):
                trip_s = trip_s + passes_s[last]
                if last > first:
                    trip_s = trip_s + 2 * entering_s[last]
                sharing = max(1, self._in_flight[first] - self._in_flight[last] + 1)
                batch_s = trip_s / sharing
                if self._waits_rarely:
                    batch_s = batch_s + waits_s[first : last + 1].max(0)
                slowest_s = np.maximum(slowest_s, batch_s)
        return slowest_s
