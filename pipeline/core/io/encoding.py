"""Portable output: text that any terminal can encode, and JSON that any parser accepts.

JSON has no NaN or infinity. Python writes them anyway, and few other parsers read them.
"""

import json
import math
from collections.abc import Mapping, Sequence
from typing import Any, TextIO


def write_line(line: str, stream: TextIO) -> None:
    """Write and flush a line. If the stream cannot encode it, all but ASCII becomes backslash escapes."""
    try:
        stream.write(line + "\n")
    except UnicodeEncodeError:
        stream.write(line.encode("ascii", errors="backslashreplace").decode() + "\n")
    stream.flush()


def describe_parse_error(error: Exception) -> str:
    """Describe what is wrong with a file or message, given the exception that parsing it raised.

    >>> describe_parse_error(KeyError("costs")), describe_parse_error(ValueError("not JSON"))
    ("'costs' is missing", 'not JSON')
    >>> describe_parse_error(TypeError("'int' object is not iterable"))
    "TypeError: 'int' object is not iterable"
    """
    if isinstance(error, KeyError):
        return f"{error} is missing"
    return str(error) if isinstance(error, ValueError) else f"{type(error).__name__}: {error}"


def finite(value: Any) -> Any:
    """Return `value` with every NaN and infinity replaced by None; lists and dicts are copied."""
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, Mapping):
        return {key: finite(element) for key, element in value.items()}
    if isinstance(value, Sequence) and not isinstance(value, str | bytes):
        return [finite(element) for element in value]
    return value


def nan_if_null(value: float | None) -> float:
    """Read a number that `finite` has written."""
    return math.nan if value is None else value


def to_json(value: Any, *, indent: int | None = None) -> str:
    """Serialise to strict JSON, with null for NaN and infinity."""
    return json.dumps(finite(value), indent=indent, allow_nan=False)
