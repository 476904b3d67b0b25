"""The format number of the JSON files that one release writes and a later one reads."""

from collections.abc import Mapping
from typing import Any

from pipeline.errors import UserError

# Format of summary.json, which the worker writes and the launcher reads. In format 1, "mixing" may lack "replicas_s".
SUMMARY_FORMAT = 2
METRICS_FILE = "metrics.jsonl"  # written to --out, unless --metrics names another file


class FormatError(UserError):
    """A file has a format number that this version cannot read."""


def check_format(values: Any, *, newest: int, file: object) -> int:
    """Return the format number of a parsed file; a file without one has format 1.

    Args:
        values: the file's content. newest: the format that this version writes. file: its name, for the error.

    Raises:
        FormatError: the number is invalid, or belongs to a later release.
    """
    number = values.get("format", 1) if isinstance(values, dict) else 1
    if type(number) is not int or number < 1:
        raise FormatError(f"{file}: format version is {number!r:.40}, expected a whole number from 1 to {newest}")
    if number > newest:
        raise FormatError(
            f"{file}: format version {number!r:.40} is too new (the newest supported version is {newest}); "
            "upgrade heturun"
        )
    return number


def replica_seconds(mixing: Mapping[str, Any]) -> float:
    """Return the seconds that a rank spent waiting for replicas and mixing, from its "mixing" in any summary format."""
    return float(mixing["replicas_s"] if "replicas_s" in mixing else mixing["waited_s"] + mixing.get("mixed_s", 0.0))
