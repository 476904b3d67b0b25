"""Fit JSON values into a size limit by downsampling their long lists, all to the same length.

    {"curve": [100,000 points], "lost": [3]}   ──►   {"curve": [512 points, with the first and last], "lost": [3]}

The rule needs no key names, so it also covers fields that are added to a report later.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from typing import Any

SHORT = 16  # lists are never cut below this length, since rows and pairs are lists too

_encode = json.JSONEncoder(separators=(",", ":")).encode


def fit(values: Any, limit_bytes: int, *, newest: Collection[str] = ()) -> Any:
    """Return `values`, downsampled as far as needed for their JSON text to have at most `limit_bytes`.

    Args:
        newest: keys of the lists that keep their last entries instead of evenly spaced ones.

    Raises:
        ValueError: they do not fit even with short lists.
    """
    length = min(_longest(values), limit_bytes)
    while (size := len(_encode(values))) > limit_bytes:
        if length <= SHORT:
            raise ValueError(f"{size} bytes without a list of more than {SHORT} entries; {limit_bytes} are taken")
        length = max(SHORT, length // 2)
        values = thinned(values, length, newest)
    return values


def thinned(values: Any, length: int, newest: Collection[str] = (), *, end: bool = False) -> Any:
    """Cut every list in `values` to at most `length` evenly spaced entries, including the first and the last.

    >>> thinned({"curve": [0, 1, 2, 3, 4, 5, 6, 7, 8], "spans": [1, 2, 3, 4]}, 3, ["spans"])
    {'curve': [0, 4, 8], 'spans': [2, 3, 4]}
    """
    if isinstance(values, dict):
        return {key: thinned(value, length, newest, end=key in newest) for key, value in values.items()}
    if not isinstance(values, list | tuple):
        return values
    count = len(values)
    if count > length:
        last = max(1, length - 1)
        values = values[-length:] if end else [values[number * (count - 1) // last] for number in range(length)]
    return [thinned(value, length, newest) for value in values]


def _longest(values: Any) -> int:
    """Return the length of the longest list in `values`."""
    if isinstance(values, dict):
        return max(map(_longest, values.values()), default=0)
    if isinstance(values, list | tuple):
        return max(len(values), max(map(_longest, values), default=0))
    return 0
