"""Choose the number of micro-batches per batch: as few as keep the stages busy, and as many as memory needs.

Nothing here is timed, so equal runs choose the same number, on which dropout masks and BatchNorm depend.
"""

from collections.abc import Callable
from math import ceil

ROOM = 0.5  # larger micro-batches may take this share of the memory that the smallest leave free


def fastest_count(batch: int, counts: range, *, steps: Callable[[int], float], overhead: float) -> int:
    """Return the count in `counts` with which a batch takes the least time; ties go to the smallest count.

    Args:
        steps: count -> a batch's time, bubble included, in units of one micro-batch's time on one stage.
        overhead: the time that every micro-batch takes to read the weights and add up their gradients, in samples.

    >>> fastest_count(64, range(4, 17), steps=lambda count: count + 3, overhead=1.0)
    16
    """
    return min(counts, key=lambda count: steps(count) * (overhead + ceil(batch / count)))


def fitting_count(batch: int, counts: range, *, load: Callable[[int], float]) -> int:
    """Return the smallest of `counts` that leaves memory to spare; if none does, the count that needs the least memory.

    Sizes are tried from the smallest up, and the first that is too large ends the search, since `load` may run them.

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
