"""The work of some compressors in one pass over memory, compiled by Numba, for long vectors on a CPU (`fused.py`).

Arrays are (n,) and contiguous, numbers float32. Loops have no branches, so that they become vector instructions, and
let other threads run. But for the sum, each comes to the same bits as the tensor operations that it stands for.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar, cast

import numba
import numpy as np
from numpy import float32, int32, uint8
from numpy.typing import NDArray

Array = NDArray[Any]
Loop = TypeVar("Loop", bound=Callable[..., Any])

_TINY = float(np.finfo(float32).tiny)
_SUMMED = 1024  # numbers that are added up in float32


def _compiled(**options: Any) -> Callable[[Loop], Loop]:
    """At its first call."""
    return cast("Callable[[Loop], Loop]", numba.njit(nogil=True, error_model="numpy", **options))


@_compiled(fastmath={"reassoc"})
def sum_of_sizes(x: Array) -> float:
    """|x|_1; inf where a thousand neighbours are too much for a float32."""
    total = 0.0
    for start in range(0, x.size, _SUMMED):
        some, part = x[start : start + _SUMMED], float32(0)
        for i in range(some.size):
            part += abs(some[i])
        total += float(part)
    return total


@_compiled()
def nearest_levels(x: Array, block: int, most: int, levels: Array, units: Array) -> None:
    """Writes the payload of `int8`."""
    bits, unit_bits = x.view(int32), units.view(int32)  # sizes of floats are in the order of their bits
    for at in range(units.size):
        start, stop, largest = at * block, (at + 1) * block, int32(0)
        some, sizes, place = x[start:stop], bits[start:stop], levels[start:stop]
        for i in range(sizes.size):
            largest = max(largest, int32(sizes[i] & 0x7FFFFFFF))
        unit_bits[at] = largest
        units[at] = max(np.float64(units[at]) / most, _TINY)
        factor = float32(1) / units[at]
        for i in range(some.size):
            place[i] = int32(np.rint(some[i] * factor))


@_compiled()
def drawn_levels(x: Array, unit: float, most: int, drawn: Array, codes: Array) -> None:
    """Writes the codes of `levels`; drawn: 32 random bits for each."""
    u, s = float32(unit), float32(most)
    for i in range(x.size):
        level = np.rint(x[i] / u + float32(drawn[i]) * float32(2.0**-32))
        codes[i] = int32(min(max(level, -s), s) + s)


@_compiled()
def two_bits_with_error(x: Array, error: Array, threshold: float, gather: int, left: Array, packed: Array) -> None:
    """Writes the bytes of `two_bit` for x + error, and what they leave out; `gather` as it is there."""
    t = float32(threshold)
    codes = np.zeros(4096, uint8)  # which stay in the cache
    fours = codes.view(np.uint32)
    for start in range(0, x.size, codes.size):
        some, before, after, place = x[start : start + codes.size], error[start:], left[start:], packed[start // 4 :]
        for i in range(some.size):
            p = some[i] + before[i]
            above, below = p >= t, p <= -t
            after[i] = p - t * (float32(above) - float32(below))
            codes[i] = 3 * above + 2 * below
        for i in range(some.size, codes.size):
            codes[i] = 0
        for i in range((some.size + 3) // 4):
            place[i] = np.uint32(fours[i] * np.uint32(gather)) >> 24
