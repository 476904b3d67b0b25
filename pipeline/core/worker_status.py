"""Where a worker stands: what it does, for how long, whom it waits for, and what it did before."""

from __future__ import annotations

from typing import NamedTuple

RECENT_ACTIONS = 10  # actions that are told


class WorkerStatus(NamedTuple):
    """One worker; `before`: its last actions, the newest last."""

    doing: str
    seconds: float
    waits_for: str
    before: tuple[str, ...]
