"""A job's progress in checkpoints, as its workers report it. The module is pure."""

from collections.abc import Mapping
from pathlib import PurePath
from typing import NamedTuple

from pipeline.core.resume_rule import Save


class SavedProgress(NamedTuple):
    """The checkpoints of all attempts.

    Attributes:
        last: the checkpoint that was last written or resumed.
        advances: how often a checkpoint had a later step than all earlier checkpoints in its directory.
        steps: the latest step in each directory, since a script may train several times.
    """

    last: Save | None = None
    advances: int = 0
    steps: Mapping[str, int] = {}

    def after(self, save: Save, *, is_restart: bool) -> SavedProgress:
        """Return the state after a worker has reported `save`.

        A resume is no progress, unless a restart finds a later checkpoint than the job has reported in that directory:
        the job has then saved, and failed before its report.
        """
        directory = str(PurePath(save.path).parent)
        if save.step <= self.steps.get(directory, 0):
            return self._replace(last=save)
        advances = self.advances
        if not save.is_resumed or (is_restart and directory in self.steps):
            advances += 1
        return SavedProgress(save, advances, {**self.steps, directory: save.step})
