"""Keep a run's final weights on a disk until the program has saved them."""

import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path

from pipeline.checkpointing.rescue import Rescued, rescue
from pipeline.train.script_exit import at_successful_exit


class KeptWeights:
    """What has become of the weights in the main process.

    Args:
        recovery: the directory of the run's recovery checkpoint in --out, if it may have one.
    """

    def __init__(self, *, recovery: Path | None = None, are_saved: bool = False) -> None:
        self.are_saved = are_saved
        self._recovery = recovery
        self._rescued: Rescued | None = None

    def note_export(self) -> None:
        self.are_saved = True
        if self._recovery is not None:
            shutil.rmtree(self._recovery, ignore_errors=True)

    def note_taken(self) -> None:
        """Note that the program has the weights, and may save them in its own way."""
        if self._recovery is not None and self._recovery.exists():
            at_successful_exit(partial(shutil.rmtree, self._recovery, ignore_errors=True))

    def rescue(self, write: Callable[[Path], Path]) -> str:
        """Write a copy into a temporary directory, in place of an earlier copy; return a clause that says where."""
        rescued = rescue(write, "trained weights")
        if rescued.folder is not None:
            if self._rescued is not None and self._rescued.folder is not None:
                shutil.rmtree(self._rescued.folder, ignore_errors=True)
            self._rescued = rescued
        self.are_saved = True  # a second try would fail as well
        return rescued.note
