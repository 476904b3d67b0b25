"""Limits on what users give, far above real use; docs/limits.md lists them. Data, weights and checkpoints have none."""

from __future__ import annotations

MAX_CONFIG_BYTES = 16 * 10**6  # a profile, a trace of speeds, an edge list, a model's configuration
MAX_YAML_BYTES = 10**6  # a YAML file or a hostfile
MAX_YAML_VALUES = 100_000  # with every alias written out
MAX_YAML_DEPTH = 50
MAX_PROCESSES_PER_HOST = 1024  # workers, and as many servers
MAX_WORKERS = 65_536  # in a job, real or simulated
MAX_SHOWN = 60  # characters of a user's value in an error message


def shorten(text: str, limit: int = MAX_SHOWN) -> str:
    """Cut the middle out of a text that is too long for an error message.

    >>> shorten("abcdefghijklmnopqrstuvwxyz", 12)
    'abcdef...xyz'
    """
    if len(text) <= limit:
        return text
    tail = (limit - 3) // 3
    return f"{text[: limit - 3 - tail]}...{text[len(text) - tail :]}"


def quoted(value: object) -> str:
    """Return the `repr` of a user's value, short enough for an error message."""
    return shorten(repr(value))
