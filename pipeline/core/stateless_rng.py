"""Counter-based pseudo-random numbers: each result depends only on the arguments, with no global state."""

from collections.abc import Iterable

_MASK = (1 << 64) - 1
_GAMMA = 0x9E3779B97F4A7C15


def draw(*numbers: int) -> int:
    """Return a pseudo-random 63-bit integer determined by `numbers` (SplitMix64; Steele et al., OOPSLA 2014)."""
    state = 0
    for number in numbers:
        state = (state + number + _GAMMA) & _MASK
        state = ((state ^ (state >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
        state = ((state ^ (state >> 27)) * 0x94D049BB133111EB) & _MASK
        state ^= state >> 31
    return state >> 1


def shuffled[T](items: Iterable[T], *seed: int) -> list[T]:
    """Return the items in a pseudo-random order that depends only on `seed` and their count (Fisher-Yates)."""
    result = list(items)
    for last in range(len(result) - 1, 0, -1):
        other = draw(*seed, last) % (last + 1)
        result[last], result[other] = result[other], result[last]
    return result
