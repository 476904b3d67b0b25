"""Divide a global batch among pipelines of unequal speed, so that the last of them finishes soonest."""

import heapq
from collections.abc import Sequence
from typing import NamedTuple

BATCH_NORM_SAMPLES = 16  # fewer samples in a pass make BatchNorm's statistics noisy enough to cost accuracy
CLEARLY_SLOWER = 1.25


class PipelineTime(NamedTuple):
    """A pipeline's seconds for each micro-batch or sample, and the fixed seconds that every batch adds."""

    period_s: float
    fixed_s: float

    def seconds(self, share: int) -> float:
        return self.fixed_s + share * self.period_s


def fastest_shares(
    total: int, times: Sequence[PipelineTime], *, least: int = 1, most: Sequence[int] | None = None
) -> list[int] | None:
    """Divide `total` micro-batches or samples; None if the limits of each pipeline's share do not allow that.

    >>> times = [PipelineTime(1.0, 0.0), PipelineTime(3.0, 0.0)]
    >>> fastest_shares(32, times), fastest_shares(32, times, least=10), fastest_shares(32, times, most=[20, 20])
    ([24, 8], [22, 10], [20, 12])
    """
    most = most or [total] * len(times)
    if min(most) < least or not least * len(times) <= total <= sum(most):
        return None
    end_s = (total + sum(time.fixed_s / time.period_s for time in times)) / sum(1 / time.period_s for time in times)
    shares = []
    for time, limit in zip(times, most, strict=True):
        ideal = int((end_s - time.fixed_s) / time.period_s)
        shares.append(min(max(least, ideal), limit))
    if sum(shares) > total:
        shares = [least] * len(times)

    queue = [(time.seconds(shares[number] + 1), number) for number, time in enumerate(times)]
    heapq.heapify(queue)
    left = total - sum(shares)
    while left:
        _, number = heapq.heappop(queue)
        if shares[number] < most[number]:
            shares[number] += 1
            left -= 1
            heapq.heappush(queue, (times[number].seconds(shares[number] + 1), number))
    return shares


def batch_sizes_by_speed(
    total: int, times: Sequence[PipelineTime], *, least: int = 1, most: Sequence[int] | None = None
) -> list[int] | None:
    """Return `fastest_shares` of samples, but leave the time that rounding frees to the slow pipelines.

    A small batch takes longer per sample than a linear model predicts, and all other pipelines would wait for it.

    >>> batch_sizes_by_speed(1024, [PipelineTime(3.0, 0.0)] + [PipelineTime(1.0, 0.0)] * 15)[:3]
    [19, 67, 67]
    """
    most = most or [total] * len(times)
    sizes = fastest_shares(total, times, least=least, most=most)
    if sizes is None:
        return None
    end_s = max(time.seconds(size) for time, size in zip(times, sizes, strict=True))
    for number, time in enumerate(times):
        if sizes[number] == most[number] or time.seconds(sizes[number] + 1) > end_s:
            continue
        slower = [
            (other_time.seconds(sizes[other]), other)
            for other, other_time in enumerate(times)
            if other_time.period_s >= CLEARLY_SLOWER * time.period_s and sizes[other] > least
        ]
        if slower:
            _, busiest = max(slower)
            sizes[busiest] -= 1
            sizes[number] += 1
    return sizes
