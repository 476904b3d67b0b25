"""Parse untrusted JSON and YAML from files or the network; every failure is a one-line `ValueError`.

>>> parse_json("[" * 100_000)
Traceback (most recent call last):
ValueError: not JSON: nested too deeply
"""

import json
from collections import Counter
from typing import Any

from pipeline.core.limits import quoted
from pipeline.errors import one_line


def parse_json(text: str | bytes | bytearray, *, unique_keys: bool = False) -> Any:
    """Parse JSON. With `unique_keys`, meant for hand-edited files, a duplicate key is an error.

    Raises:
        ValueError: the text is not JSON or not UTF-8, is nested too deeply, or has a number with thousands of digits.
    """
    try:
        return json.loads(text, object_pairs_hook=_without_duplicates if unique_keys else None)
    except RecursionError:
        raise ValueError("not JSON: nested too deeply") from None
    except ValueError as error:
        raise ValueError(f"not JSON: {one_line(error)}") from None


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    mapping = dict(pairs)
    if len(mapping) < len(pairs):
        ((key, _),) = Counter(key for key, _ in pairs).most_common(1)
        raise ValueError(f"key {quoted(key)} appears twice in one object")
    return mapping


def parse_yaml(text: str, *, as_text: bool = False) -> Any:
    """Parse YAML with `pipeline.core.io.yaml_loader.load_yaml`.

    Raises:
        ValueError: the text is not YAML, has a duplicate key, or exceeds a limit; the message gives the line if known.
    """
    from pipeline.core.io.yaml_loader import load_yaml  # PyYAML takes a moment to import, and few commands need it

    return load_yaml(text, as_text=as_text)
