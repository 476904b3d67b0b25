"""Status of a worker, as shown in hang reports."""

from __future__ import annotations

from typing import NamedTuple

RECENT_ACTIONS = 10  # number of earlier actions in a status


class WorkerStatus(NamedTuple):
    """A worker's current action, its duration so far, whom it waits for, and its recent actions (newest last)."""

    doing: str
    seconds: float
    waits_for: str
    before: tuple[str, ...]
