r"""Portable output: text that any terminal can encode, and JSON that any parser accepts.

A character that a terminal, pipe or log cannot encode must not crash a job:

    ┏━━━┳━━━┓                    +---+---+
    ┃ a ┃ é ┃   in ASCII becomes | a | \xe9 |
    └───┴───┘                    +---+---+

JSON has no NaN or infinity. Python writes them anyway, and few other parsers read them.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from typing import Any, TextIO

_LINES = dict.fromkeys(map(ord, "─━═╌╍"), "-") | dict.fromkeys(map(ord, "│┃║╎╏"), "|")
_BOXES = dict.fromkeys(range(0x2500, 0x2580), "+") | _LINES  # Unicode's box-drawing block


def to_ascii(text: str) -> str:
    """Convert text to ASCII: box-drawing characters become - | +, and others backslash escapes.

    >>> to_ascii("┃ é ┃")
    '| \\\\xe9 |'
    """
    return text.translate(_BOXES).encode("ascii", errors="backslashreplace").decode("ascii")


def write_line(line: str, stream: TextIO) -> None:
    """Write and flush a line, falling back to ASCII if the stream cannot encode it."""
    try:
        stream.write(line + "\n")
    except UnicodeEncodeError:
        stream.write(to_ascii(line) + "\n")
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


def to_json(value: Any, *, indent: int | None = None) -> str:
    """Serialise to strict JSON, with null for NaN and infinity."""
    return json.dumps(finite(value), indent=indent, allow_nan=False)
