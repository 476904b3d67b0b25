"""How many parts a background round of partial reduce has. Does not import torch.

    updates      U         U         U         U
    parts        0 1 2 3 4 5 6 7 8 9 ...       each is read when its turn comes, and two or three travel at once
    corrections            0-3       4-8 ...   added after the first update that follows their return

A part that is in transit during an update becomes two updates stale, any other part one. So a round gets many parts for
each update that it spans. Every replica proposes a number from its last round, and the group takes the largest.
"""

from math import ceil, log2

PARTS_PER_UPDATE = 16
MAX_PARTS = 64
MIN_PART_S = 0.005  # shorter parts would cost more in messages and Python's time than their staleness does


def propose_parts(round_s: float, update_s: float) -> int:
    """Return the number of parts for a round that takes `round_s`: a power of two, so that buffers can be reused.

    >>> propose_parts(0.25, 1.0), propose_parts(1.0, 1.0), propose_parts(3.0, 1.0), propose_parts(0.003, 0.001)
    (4, 16, 64, 1)
    """
    part_s = max(update_s / PARTS_PER_UPDATE, MIN_PART_S)
    parts = min(max(round_s / part_s, 1), MAX_PARTS)
    return 1 << ceil(log2(parts))


def is_long(parts: int) -> bool:
    """Return whether a round with this many proposed parts takes longer than an update of its fastest member."""
    return parts > PARTS_PER_UPDATE
