"""The folder that -c names: checkpoints of the run, log.txt as bearpaw writes it, and the best checkpoint.

checkpoint/step-00000196     the newest epoch: what --resume checkpoint goes on from
checkpoint/best/step-...     that of the highest test accuracy: --resume checkpoint/best --evaluate
checkpoint/log.txt           a row for every epoch
checkpoint/earlier-1/        the same of a run before this one
"""

from __future__ import annotations

import os
import re
import secrets
import shutil
from itertools import count
from pathlib import Path
from time import monotonic, sleep

from pipeline.compat.cifar_zoo.log_format import ZooEpoch, best_accuracy, with_row
from pipeline.compat.cifar_zoo.translate import BEST
from pipeline.train.checkpointing.directory import checkpoints, head_of
from pipeline.train.checkpointing.lock import DirectoryLock

LOG = "log.txt"
_OF_A_RUN = re.compile(rf"step-\d+(-\d+)?|latest|{BEST}|{re.escape(LOG)}|report|tensorboard")


def archive_previous_run(folder: Path) -> Path | None:
    """Makes room for a new run: what an earlier one has left there goes into a folder of its own, which is returned.

    Raises:
        UserError: that one still runs, or the folder cannot be written.
    """
    if not any(_OF_A_RUN.fullmatch(path.name) for path in _inside(folder)):
        return None
    lock = DirectoryLock(folder, secrets.token_hex(8), shared=False, touches=lambda: True, clock=monotonic, sleep=sleep)
    try:
        lock.take("")
        aside = next(path for number in count(1) if not (path := folder / f"earlier-{number}").exists())
        aside.mkdir()
        for path in _inside(folder):
            if _OF_A_RUN.fullmatch(path.name):
                path.rename(aside / path.name)
    finally:
        lock.release()
    return aside


def _inside(folder: Path) -> list[Path]:
    return list(folder.iterdir()) if folder.is_dir() else []


class ZooCheckpointDir:
    """Keeps log.txt, and a copy of the best checkpoint, on the rank that writes checkpoints."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._log = folder, folder / LOG
        self._best: int | None = None  # updates until the best epoch, while its checkpoint is being written

    def tested(self, epoch: ZooEpoch, *, updates: int) -> None:
        """Writes the epoch's row."""
        log = self._log.read_text(encoding="utf-8") if self._log.is_file() else ""
        now = with_row(log, epoch)
        *before, _ = now.splitlines(keepends=True)
        if best_accuracy(now) > best_accuracy("".join(before)):
            self._best = updates
        unfinished = self._log.with_name(f".{LOG}.tmp")
        unfinished.parent.mkdir(parents=True, exist_ok=True)
        unfinished.write_text(now, encoding="utf-8")
        os.replace(unfinished, self._log)

    def settle(self) -> None:
        """Copies the best epoch's checkpoint, if it is new."""
        updates, self._best = self._best, None
        found = [path for path in checkpoints(self._folder) if head_of(path).step == updates] if updates else []
        if found:
            unfinished, best = self._folder / f".{BEST}.tmp", self._folder / BEST
            shutil.rmtree(unfinished, ignore_errors=True)
            shutil.copytree(found[-1], unfinished / found[-1].name)
            shutil.rmtree(best, ignore_errors=True)
            unfinished.rename(best)
