"""Choose the pipeline that saves when an elastic job has no coordinator to ask, by lock files in the directory.

    the job's lock is gone, or another job's ──► none: the run has finished, or has been resumed or rolled back
    the lock is still being touched ───────────► none: this host is merely cut off
    else the complete pipelines take turns ────► the first saves; the next saves only if that has failed

The other pipelines wait for their turns, since the launcher may end the job once one of them exits.
"""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from pipeline.checkpointing.directory import VALUES_FILE, find_latest, head_of
from pipeline.checkpointing.lock import DirectoryLock
from pipeline.checkpointing.manifest import from_text

TURN = ".lock-saver"
SAVED_BY = "saved_by"  # key in an emergency checkpoint's values: the pipeline whose own weights it has


class SaverElection:
    """A first stage's part in the election. `lock` is the job's lock; `clock` and `sleep` are as in `DirectoryLock`."""

    def __init__(
        self, lock: DirectoryLock, pipeline: int, *, clock: Callable[[], float], sleep: Callable[[float], None]
    ) -> None:
        self._lock = lock
        self._directory = lock.path.parent
        self._turn = DirectoryLock(
            self._directory,
            f"{lock.job}.p{pipeline}",
            shared=False,
            touches=lambda: True,
            clock=clock,
            sleep=sleep,
            name=TURN,
        )

    def wins(self, step: int, *, may_be_cut_off: bool) -> bool:
        """Wait for this pipeline's turn, and return whether it is to save its state as the checkpoint of `step`."""
        if may_be_cut_off and not self._lock.falls_silent():
            return False
        with suppress(OSError):  # on a full disk the save may still make room, and two savers share no file
            self._turn.wait_and_take()
        touched = self._lock.last_touched()
        return touched is not None and not self._is_saved(step, since=touched)

    def _is_saved(self, step: int, *, since: float) -> bool:
        """Return whether the job has a checkpoint as late as `step`, or an emergency one from after `since`."""
        latest = find_latest(self._directory)
        if latest is None or head_of(latest).job != self._lock.job:
            return False
        path = Path(latest, VALUES_FILE)
        try:
            manifest = from_text(path.read_bytes())
        except ValueError:  # the manifest is damaged
            return False
        return manifest.step >= step or (SAVED_BY in manifest.values and path.stat().st_mtime >= since)

    def close(self) -> None:
        """Give the next pipeline its turn."""
        self._turn.release()
