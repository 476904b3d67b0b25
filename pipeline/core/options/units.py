"""Parse data rates such as 12.3GB, 10Gbit, 500MB/s, 100Mb/s, 100Mbps, 2GiB/s and 1e9."""

import re
from functools import cache

from pipeline.core.limits import quoted
from pipeline.core.log import get_logger

logger = get_logger(__name__, rank_zero_only=True)
_RATE = re.compile(r"([-+.\d_e]+|inf|nan) *(?:(?:([kmgt])(i?))?(bits?|bytes?|b))?(/s(?:ec)?|ps)?", re.IGNORECASE)


class AmbiguousUnit(ValueError):
    """A unit such as mbps or MBPS, whose letter case does not tell bits from bytes."""


def bytes_per_second(text: str) -> float:
    """Parse a rate. B and no unit mean bytes; bit, and b after an upper-case prefix, mean bits.

    An all lower-case unit such as mb or mb/s means bytes, as in earlier releases, and logs one warning.

    >>> bytes_per_second("100Mbit"), bytes_per_second("100Mb/s"), bytes_per_second("100MB/s")
    (12500000.0, 12500000.0, 100000000.0)

    Raises:
        ValueError: there is no number, or the unit is unknown; `AmbiguousUnit` for mbps and MBPS.
    """
    match = _RATE.fullmatch(text.strip())
    if match is None:
        raise ValueError(f"{quoted(text)} is not a data rate")
    number, prefix, binary, unit, per = (part or "" for part in match.groups())
    value = float(number) * ((1024.0 if binary else 1000.0) ** ("KMGT".index(prefix.upper()) + 1) if prefix else 1.0)
    name = prefix.upper() + binary.lower()
    ends_in_ps = per.lower() == "ps"
    if (unit == "b" and prefix.islower() and ends_in_ps) or (unit == "B" and per == "PS"):
        raise AmbiguousUnit(f"{quoted(text)} may be bits or bytes; write {name}bit or {name}B")
    if unit == "b" and not prefix.isupper() and not ends_in_ps:
        _warn_once(text.strip(), number + name)
        return value
    return value / 8 if unit == "b" or unit.lower().startswith("bit") else value


@cache
def _warn_once(text: str, amount: str) -> None:
    logger.warning(
        "warning: the rate %s is read as bytes per second; write %sbit for bits, or %sB", quoted(text), amount, amount
    )
