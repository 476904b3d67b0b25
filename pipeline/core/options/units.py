"""Rates as people write them: 12.3GB, 10Gbit, 500MB/s, 100Mb/s, 100Mbps, 2GiB/s, 1e9."""

from __future__ import annotations

import re

from pipeline.core.limits import quoted

_RATE = re.compile(r"([-+.\d_e]+|inf|nan) *(?:(?:([kmgt])(i?))?(bits?|bytes?|b))?(/s(?:ec)?|ps)?", re.IGNORECASE)


class AmbiguousUnit(ValueError):
    """A unit such as mb/s, whose letter case does not tell bits from bytes."""


def bytes_per_second(text: str) -> float:
    """Parse a rate. B means bytes and b bits; without a unit it is bytes.

    >>> bytes_per_second("100Mbit"), bytes_per_second("100Mb/s"), bytes_per_second("100MB/s")
    (12500000.0, 12500000.0, 100000000.0)

    Raises:
        ValueError: no number, or no unit that is known; `AmbiguousUnit` for one that may be bits or bytes.
    """
    match = _RATE.fullmatch(text.strip())
    if match is None:
        raise ValueError(f"{quoted(text)} is no rate")
    number, prefix, binary, unit, per = (part or "" for part in match.groups())
    if (unit == "b" and prefix.islower()) or (unit == "B" and per == "PS"):
        name = prefix.upper() + binary.lower()
        raise AmbiguousUnit(f"{quoted(text)} may be bits or bytes; write {name}bit or {name}B")
    scale = (1024.0 if binary else 1000.0) ** ("KMGT".index(prefix.upper()) + 1) if prefix else 1.0
    return float(number) * scale / (8 if unit == "b" or unit.lower().startswith("bit") else 1)
