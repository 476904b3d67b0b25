"""The directory named by -c: the run's checkpoints, log.txt in bearpaw's format, and the best checkpoint.

checkpoint/step-00000196     the latest epoch, from which --resume checkpoint continues
checkpoint/best/step-...     the epoch with the best test accuracy: --resume checkpoint/best --evaluate
checkpoint/log.txt           one row per epoch
checkpoint/earlier-1/        the same files of a previous run
"""

import re
import secrets
import shutil
from itertools import count
from pathlib import Path
from time import monotonic, sleep

from pipeline.checkpointing.directory import checkpoints, head_of
from pipeline.checkpointing.lock import DirectoryLock
from pipeline.compat.cifar_zoo.log_format import ZooEpoch, best_accuracy, with_row
from pipeline.compat.cifar_zoo.translate import BEST
from pipeline.core.io.atomic_write import atomic_replace

LOG = "log.txt"
_RUN_FILE = re.compile(rf"step-\d+(-\d+)?|latest|{BEST}|{re.escape(LOG)}|report|tensorboard")


def archive_previous_run(folder: Path) -> Path | None:
    """Move a previous run's files into a new subdirectory and return it; return None if there are none.

    Raises:
        UserError: that run is still active, or the directory cannot be written.
    """
    if not any(_RUN_FILE.fullmatch(path.name) for path in _entries(folder)):
        return None
    lock = DirectoryLock(folder, secrets.token_hex(8), shared=False, touches=lambda: True, clock=monotonic, sleep=sleep)
    try:
        lock.take("")
        archive = next(path for number in count(1) if not (path := folder / f"earlier-{number}").exists())
        archive.mkdir()
        for path in _entries(folder):
            if _RUN_FILE.fullmatch(path.name):
                path.rename(archive / path.name)
    finally:
        lock.release()
    return archive


def _entries(directory: Path) -> list[Path]:
    return list(directory.iterdir()) if directory.is_dir() else []


class ZooCheckpointDir:
    """Maintains log.txt and a copy of the best checkpoint, on the rank that writes checkpoints."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._log = folder / LOG
        self._best: int | None = None  # step of a new best epoch whose checkpoint is not yet copied

    def tested(self, epoch: ZooEpoch, *, updates: int) -> None:
        """Add an epoch's row to log.txt, and note whether it is the best so far."""
        log = self._log.read_text(encoding="utf-8") if self._log.is_file() else ""
        now = with_row(log, epoch)
        *before, _ = now.splitlines(keepends=True)
        if best_accuracy(now) > best_accuracy("".join(before)):
            self._best = updates
        with atomic_replace(str(self._log), self._log) as temporary:
            temporary.write_text(now, encoding="utf-8")

    def settle(self) -> None:
        """Copy the checkpoint of a new best epoch to best/."""
        updates = self._best
        self._best = None
        matching = [path for path in checkpoints(self._folder) if head_of(path).step == updates] if updates else []
        if matching:
            temporary = self._folder / f".{BEST}.tmp"
            best = self._folder / BEST
            shutil.rmtree(temporary, ignore_errors=True)
            shutil.copytree(matching[-1], temporary / matching[-1].name)
            shutil.rmtree(best, ignore_errors=True)
            temporary.rename(best)
