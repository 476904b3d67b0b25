"""When a job writes a recovery checkpoint, which bounds the work that it can lose.

Without --replan it is written after 30 minutes without a checkpoint (`train/loop/session.py`), and into --out if there
is no --checkpoint (`train/saving/out_recovery.py`). Under --replan it holds a snapshot's state, so that this survives
the loss of all hosts' disks, and `RecoveryClock` times it.

A recovery checkpoint gets no sync point of its own where that would change the weights, as under PipeDream and the
relaxed synchronisers. `directory.py` removes it when the run has a later checkpoint.
"""

import time
from collections.abc import Callable
from math import inf
from pathlib import Path

RECOVERY_INTERVAL_S = 1800.0


class RecoveryClock:
    """Says whether the next snapshot needs a recovery checkpoint. None is due until the clock is started."""

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._interval_s = inf
        self._due_at = inf

    def start(self, last_saved: Path | None, *, repeats: bool) -> None:
        """Begin an attempt.

        Args:
            last_saved: the last checkpoint that an earlier attempt of this command has written.
            repeats: whether more recovery checkpoints follow the command's first.
        """
        self._interval_s = RECOVERY_INTERVAL_S if repeats else inf
        self._due_at = self._now()
        if last_saved is None:
            return
        try:
            age_s = max(0.0, time.time() - last_saved.stat().st_mtime)
        except OSError:  # it has been removed
            return
        self._due_at += self._interval_s - age_s

    @property
    def is_due(self) -> bool:
        return self._now() >= self._due_at

    def restart(self) -> None:
        """Count from now, after a recovery checkpoint."""
        self._due_at = self._now() + self._interval_s

    def postpone(self) -> None:
        """Count from now, after an ordinary checkpoint; a recovery checkpoint that is already due stays due."""
        if not self.is_due:
            self.restart()
