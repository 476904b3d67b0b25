"""Single-pass Numba kernels for some compressors, for long vectors on a CPU (see `dispatch.py`).

Arrays are (n,), contiguous and float32. The loops are branch-free, so that they vectorise, and release the GIL. Except
for the sums, each kernel is bit-identical to the tensor operations that it replaces.
"""

from collections.abc import Callable
from typing import Any, TypeVar, cast

import numba
import numpy as np
from numpy import float32, int32, uint8
from numpy.typing import NDArray

Array = NDArray[Any]
Loop = TypeVar("Loop", bound=Callable[..., Any])

_TINY = float(np.finfo(float32).tiny)
_SUMMED = 1024  # elements per float32 partial sum


def _compiled(**options: Any) -> Callable[[Loop], Loop]:
    """Return a decorator that compiles a function at its first call."""
    return cast("Callable[[Loop], Loop]", numba.njit(nogil=True, error_model="numpy", **options))


@_compiled(fastmath={"reassoc"})
def l1_norm(x: Array) -> float:
    """Return |x|_1; inf if a partial sum overflows float32."""
    total = 0.0
    for start in range(0, x.size, _SUMMED):
        some = x[start : start + _SUMMED]
        part = float32(0)
        for i in range(some.size):
            part += abs(some[i])
        total += float(part)
    return total


@_compiled()
def nearest_levels(x: Array, block: int, most: int, levels: Array, units: Array) -> None:
    """Write the payload of `Int8`."""
    bits = x.view(int32)  # float magnitudes order like their bit patterns
    unit_bits = units.view(int32)
    for at in range(units.size):
        start = at * block
        stop = (at + 1) * block
        largest = int32(0)
        some = x[start:stop]
        sizes = bits[start:stop]
        place = levels[start:stop]
        for i in range(sizes.size):
            largest = max(largest, int32(sizes[i] & 0x7FFFFFFF))
        unit_bits[at] = largest
        units[at] = max(np.float64(units[at]) / most, _TINY)
        factor = float32(1) / units[at]
        for i in range(some.size):
            place[i] = int32(np.rint(some[i] * factor))


@_compiled()
def add_level_difference(
    levels: Array,
    units: Array,
    other_levels: Array,
    other_units: Array,
    block: int,
    left_out: int,
    weight: float,
    x: Array,
) -> None:
    """Add `weight` times the difference between two payloads of `Int8` to x, unless a level is `left_out`."""
    factor = float32(weight)
    for at in range(units.size):
        start = at * block
        stop = (at + 1) * block
        some = x[start:stop]
        first = levels[start:stop]
        second = other_levels[start:stop]
        first_unit = units[at]
        second_unit = other_units[at]
        for i in range(some.size):
            difference = float32(first[i]) * first_unit - float32(second[i]) * second_unit
            some[i] += float32(0) if min(first[i], second[i]) == left_out else factor * difference


@_compiled()
def drawn_levels(x: Array, unit: float, most: int, drawn: Array, codes: Array) -> None:
    """Write the codes of `encode_levels`; `drawn` has 32 random bits per element."""
    u = float32(unit)
    s = float32(most)
    for i in range(x.size):
        level = np.rint(x[i] / u + float32(drawn[i]) * float32(2.0**-32))
        codes[i] = int32(min(max(level, -s), s) + s)


@_compiled()
def two_bits_with_error(x: Array, error: Array, threshold: float, gather: int, left: Array, packed: Array) -> None:
    """Write `TwoBit`'s bytes for x + error, and the new residual to `left`; `gather` is its packing multiplier."""
    t = float32(threshold)
    codes = np.zeros(4096, uint8)  # small enough to stay in the cache
    fours = codes.view(np.uint32)
    for start in range(0, x.size, codes.size):
        some = x[start : start + codes.size]
        before = error[start:]
        after = left[start:]
        place = packed[start // 4 :]
        for i in range(some.size):
            p = some[i] + before[i]
            above = p >= t
            below = p <= -t
            after[i] = p - t * (float32(above) - float32(below))
            codes[i] = 3 * above + 2 * below
        for i in range(some.size, codes.size):
            codes[i] = 0
        for i in range((some.size + 3) // 4):
            place[i] = np.uint32(fours[i] * np.uint32(gather)) >> 24
