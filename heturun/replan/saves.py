"""What a job with --replan has saved, over all its attempts."""

from pathlib import Path

from heturun.replan.members import Members
from heturun.replan.snapshot_keeper import SnapshotKeeper
from pipeline.checkpointing.job_link import step_of


class Saves:
    """The job's checkpoints, as the workers report them, and its snapshots, as the keeper sees them."""

    def __init__(self, members: Members, keeper: SnapshotKeeper) -> None:
        self._members = members
        self._keeper = keeper
        self.last_checkpoint: str | None = None  # path of the last checkpoint that the job has written
        self._highest_step = 0

    def record_snapshot(self) -> None:
        """Note in the job's record if a snapshot exists, so that a later launcher waits for its hosts."""
        newest = self._keeper.newest
        if newest is not None:
            self._members.mark_saved(newest.step)

    def repeated_steps(self) -> range:
        """Return the steps that a continued job had saved, and whose snapshots are lost."""
        resumed_step = 0
        if self._keeper.newest is not None:
            resumed_step = self._keeper.newest.step
        if self.last_checkpoint is not None:
            resumed_step = max(resumed_step, step_of(Path(self.last_checkpoint)))
        return range(resumed_step + 1, self._members.saved_step + 1)

    def highest_snapshot_step(self) -> int:
        """Return the highest step that any snapshot of the job has reached."""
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
            snapshots = "its snapshots"
            if self._members.saved_step:
                snapshots += f" of step {self._members.saved_step}"
            remedy = "run heturun join on" if self._members.admits_hosts else "add"
            return f"{remedy} the hosts that have {snapshots}, or pass --start-afresh for a new job"
        return "; ".join(saves) or "nothing is saved"
