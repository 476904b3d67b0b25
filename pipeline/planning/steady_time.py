"""Predict the time per batch of a pipeline that never flushes, for many partitions at once.

    stage s    F ──►              ──► B U      a micro-batch's round trip from stage s to stage t and back
    stage t          ──► F B ──►

Stage s starts a forward only when an earlier micro-batch has come back. So a round trip limits the pipeline, unless
enough micro-batches share the trip: their count is the number in flight at stage s, minus that at t, plus one. Under
PipeDream that is one per stage of the trip, which leaves no time for the transfers. The slowest trip sets the speed.

A wait for the replicas after every micro-batch is part of the round trips that start at its stage. A rarer and longer
wait outlasts the micro-batches in flight, and holds up every trip through its stage.

Over NCCL, a transfer also waits for what both ends have launched before it (`paces_over_nccl`).
"""

from collections.abc import Iterator, Sequence

import numpy as np

from pipeline.planning.cost_tables import CostTables, Floats, Indices
from pipeline.planning.problem import Assignment, Strategy


def sharing_a_trip(first_in_flight: int, last_in_flight: int) -> int:
    """Return the micro-batches that share the round trip between two stages with these numbers in flight."""
    return max(1, first_in_flight - last_in_flight + 1)


def paces_over_nccl[Seconds: (float, Floats)](
    in_flight: Sequence[int],
    passes_s: Sequence[Seconds],
    forwards_s: Sequence[Seconds],
    messages_s: Sequence[Seconds],
    strategy: Strategy,
) -> Iterator[tuple[int | None, Seconds]]:
    """Yield lower bounds of the time per batch in the order of `schedules/launch_order.py`.

    Without an extra batch in flight across a boundary, both stages wait for every exchange, unless under --nccl-duplex.
    With one extra batch, the gradient's transfer overlaps a forward, and then the activation's overlaps a backward.
    More batches hide only the activation for longer; under --nccl-duplex, they hide both transfers.

    Args:
        messages_s: the message time at the boundary after each stage but the last.

    Yields:
        The stage whose updates add to the bound, if any, and the bound.
    """
    with_waits_s = list(passes_s)
    for first, message_s in enumerate(messages_s):
        second = first + 1
        extra = in_flight[first] - in_flight[second] - 1
        if strategy.waits_for_transfers or (extra <= 0 and not strategy.nccl_duplex):
            with_waits_s[first] = with_waits_s[first] + message_s
            with_waits_s[second] = with_waits_s[second] + message_s
        elif extra == 1 or (extra > 1 and not strategy.nccl_duplex):
            yield None, 2 * message_s
            yield None, message_s + with_waits_s[first] - forwards_s[first]
            if extra == 1:
                yield None, message_s + forwards_s[second]
    yield from enumerate(with_waits_s)


class SteadyTimes:
    """The seconds per batch of the partitions of one layout, with one stage per worker, on its slowest replicas."""

    def __init__(self, tables: CostTables, assignment: Assignment, *, replicas: int = 0) -> None:
        stages = len(assignment)
        self._microbatches = tables.strategy.microbatches
        self._in_flight = [in_flight for _, in_flight, _ in tables.held(stages)]
        self._passes = np.stack(
            [tables.passes(stage, stages)[tables.kinds_of(row)].max(0) for stage, row in enumerate(assignment)]
        )
        self._forwards = np.stack([tables.forwards[tables.kinds_of(row)].max(0) for row in assignment])
        self._is_ordered = tables.problem.ordered
        self._strategy = tables.strategy
        self._updates, self._waits = tables.between_passes(assignment, replicas=replicas)
        batches_per_exchange = tables.strategy.updates_per_wave(stages, tables.problem.accumulate) / tables.exchanges
        self._waits_rarely = self._microbatches * batches_per_exchange > 1
        self._messages = tables.message_times(tables.hosts_of(assignment)).max(1)  # (boundary, block after it)

    def seconds(self, counts: Indices) -> Floats:
        """Return the (partition,) seconds per batch of (partition, stage) numbers of blocks."""
        ends = counts.cumsum(1).T
        starts = ends - counts.T
        stages = np.arange(len(ends))[:, None]
        passes_s = self._passes[stages, starts, ends]  # (stage, partition)
        waits_s = self._waits[stages, starts, ends]
        updates_s = self._updates[stages, starts, ends]
        between_s = updates_s if self._waits_rarely else updates_s + waits_s
        entering_s = self._microbatches * self._messages[stages, starts]

        slowest_s: Floats = entering_s.max(0)
        if self._is_ordered:
            forwards_s = self._microbatches * self._forwards[stages, starts, ends]
            paces = paces_over_nccl(self._in_flight, [*passes_s], [*forwards_s], [*entering_s[1:]], self._strategy)
            for stage, pace_s in paces:  # without the wait for replicas, which overlaps the wait for neighbours
                update_s = 0.0 if stage is None else updates_s[stage]
                slowest_s = np.maximum(slowest_s, pace_s + update_s)
        for first in range(len(ends)):
            trip_s = between_s[first]  # the later stages update while the gradient travels to earlier stages
            for last in range(first, len(ends)):
                trip_s = trip_s + passes_s[last]
                if last > first:
                    trip_s = trip_s + 2 * entering_s[last]
                batch_s = trip_s / sharing_a_trip(self._in_flight[first], self._in_flight[last])
                if self._waits_rarely:
                    batch_s = batch_s + waits_s[first : last + 1].max(0)
                slowest_s = np.maximum(slowest_s, batch_s)
        return slowest_s
