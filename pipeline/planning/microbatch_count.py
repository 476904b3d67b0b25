"""Choose the number of micro-batches per batch: as few as keep the stages busy, and as many as memory needs.

Nothing here is timed, so equal runs choose the same number, on which dropout masks and BatchNorm depend.
"""

from __future__ import annotations

from collections.abc import Callable
from math import ceil

ROOM = 0.5  # of the memory that the smallest micro-batches leave free, larger ones may take this share


def fastest_count(batch: int, counts: range, *, steps: Callable[[int], float], overhead: float) -> int:
    """Return the one of `counts` with which a batch takes the least time; the smallest, if several do.

    Args:
        steps: count -> a batch's time in units of one micro-batch's on one stage, bubble included.
        overhead: the time that every micro-batch takes to read the weights and add up their gradients, in samples.

    >>> fastest_count(64, range(4, 17), steps=lambda count: count + 3, overhead=1.0)
    13
    """
    return min(counts, key=lambda count: steps(count) * (overhead + ceil(batch / count)))


def fitting_count(batch: int, counts: range, *, load: Callable[[int], float]) -> int:
    """Return the smallest of `counts` that leaves room to spare; if none does, the one that needs the least.

    Micro-batches are tried from the smallest on, and none after the first that is too large, since `load` may run them.

    Args:
        load: count -> the share of a device's memory that the job needs.

    >>> fitting_count(8, range(1, 9), load=lambda count: 0.2 + 0.8 / count)
    2
    """
    by_size = {ceil(batch / count): count for count in reversed(counts)}  # the fewest micro-batches of each size
    loads: dict[int, float] = {}
    for count in by_size.values():
        loads[count] = load(count)
        least = min(loads.values())
        limit = max(least, least + ROOM * (1 - least))
        if loads[count] > limit:
            break
    return min(count for count, needed in loads.items() if needed <= limit)
