"""What a job with --replan has saved, over all its attempts."""

from __future__ import annotations

from heturun.replan.members import Members
from heturun.replan.snapshot_keeper import SnapshotKeeper


class Saves:
    """The job's checkpoints, as the workers report them, and its snapshots, as the keeper sees them."""

    def __init__(self, members: Members, keeper: SnapshotKeeper) -> None:
        self._members = members
        self._keeper = keeper
        self.last_checkpoint: str | None = None  # that the job has written
        self._highest_step = 0

    def record_snapshot(self) -> None:
        """Note in the job's record if a snapshot exists, so that a later launcher waits for its hosts."""
        if self._keeper.newest is not None:
            self._members.mark_saved()

    def highest_snapshot_step(self) -> int:
        """Return how far the job's snapshots have ever got."""
        newest = self._keeper.newest
        if newest is not None:
            self._highest_step = max(self._highest_step, newest.step)
        return self._highest_step

    def describe(self) -> str:
        """Name the last snapshot and checkpoint, for the end of a message."""
        saves = []
        newest = self._keeper.newest
        if newest is not None:
            saves.append(f"last snapshot: step {newest.step}")
        if self.last_checkpoint is not None:
            saves.append(f"last checkpoint: {self.last_checkpoint}")
        if not saves and self._members.has_saved:
            return "run heturun join on the hosts that have its snapshots, or give --start-afresh for a new job"
        return "; ".join(saves) or "nothing is saved"
