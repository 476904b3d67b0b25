"""The checkpoints of one run: who of a job writes them, and what happens when one cannot be written.

                the first stage of the pipeline that leads             the stages of the pipeline that saves
at the start    takes the folder's lock; a fresh run's is empty
at a stop                                                              the lock is still the job's ─► save
                                                                       it fails ─► a warning, again at the next stop
at the end      gives the lock back                                    the last one failed ─► an error after all else
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from time import monotonic, sleep
from typing import Any

import torch.distributed as dist
from torch import Tensor

from pipeline.errors import UserError, attempt
from pipeline.replicas.collectives import Collectives
from pipeline.settings import Settings
from pipeline.train.checkpointing.directory import Writer, checkpoints, find_latest, replica_folder, run_of
from pipeline.train.checkpointing.lock import DirectoryLock


class CheckpointManager:
    """The folder that --checkpoint names, for one rank; without --checkpoint, nothing."""

    def __init__(self, settings: Settings, others: Collectives) -> None:
        self._settings, self._others = settings, others
        self._directory = None if settings.checkpoint is None else Path(settings.checkpoint)
        self._run = ""
        self._lock: DirectoryLock | None = None
        self.failure = ""  # why the newest checkpoint is missing
        self.export_failure = ""
        self.report_failure = ""  # why summary or pictures are missing
        self.rescued = ""  # where the weights are instead

    @contextmanager
    def open(self) -> Iterator[None]:
        """Keeps the folder for this job; around everything from the reading of a checkpoint to the end.

        Raises:
            UserError: another job writes there; or it has the checkpoints of another run.
        """
        others = self._others
        if self._directory is None:
            yield
            return
        if others.world.stage != 0:
            self._share(None)
            yield
            return
        self._lock = DirectoryLock(
            self._directory,
            others.job,
            shared=others.is_elastic,
            touches=others.may_write,
            clock=monotonic,
            sleep=sleep,
        )
        try:
            self._share(attempt(self._claim) if others.is_lead_pipeline() else None)
            yield
        except BaseException:
            if others.is_elastic:
                self._lock.stop()  # others of the job may go on
            else:
                self._lock.release()
            raise
        self._lock.release()

    def _share(self, wrong: UserError | None) -> None:
        """Raises what is wrong with the folder, on all ranks where they all must live: else they would wait."""
        if not self._others.is_elastic:
            self._others.broadcast_from_zero(wrong)
        elif wrong is not None:
            raise wrong

    def _claim(self) -> None:
        assert self._lock is not None and self._directory is not None
        resumed = self._settings.resume_directory
        found = None if resumed is None else find_latest(resumed)
        before = "" if found is None else run_of(found)
        self._run = self._lock.take(before or self._others.job)
        wrong = directory_conflict(self._directory, resumed, run=before)
        if wrong is not None:
            self._lock.release()
            raise UserError(wrong)

    def save(
        self,
        step: int,
        *,
        tensors: Mapping[str, Tensor],
        values: Mapping[str, Any],
        group: dist.ProcessGroup | None,
        ask: Callable[[], object],
    ) -> Path | None:
        """Writes a checkpoint; None where it failed, which is said loudly. Called by all stages of one pipeline.

        Raises:
            UserError: it failed, and --checkpoint-errors is stop.
            Fenced: `ask` says that this pipeline may not write any more.
        """
        from pipeline.train.checkpointing import dcp  # slow to import

        assert self._directory is not None
        settings, world = self._settings, self._others.world
        try:
            saved = dcp.save(
                self._directory,
                step,
                tensors=tensors,
                values=values,
                keep=settings.keep,
                group=group,
                writer=self.writer,
                ask=ask,
                finite=[name for name in tensors if name.startswith("model.")],
            )
        except UserError as error:
            self.failure = " ".join(str(error).split())
            if settings.checkpoint_errors == "stop":
                raise
            if world.stage == 0:
                sys.stderr.write(
                    f"WARNING: NO CHECKPOINT: {self.failure}; it is tried again at the next stop, if there is one\n"
                )
                sys.stderr.flush()
            return None
        self.failure = ""
        return saved

    def save_own(
        self,
        step: int,
        *,
        tensors: Mapping[str, Tensor],
        values: Mapping[str, Any],
        group: dist.ProcessGroup | None,
        ask: Callable[[], object],
    ) -> None:
        """Writes what this pipeline has for itself; where that fails, which is said, it would go on from the mean.

        Raises:
            Fenced: `ask` says that this pipeline was declared lost.
        """
        from pipeline.train.checkpointing import dcp

        if self._directory is None:
            return
        folder, keep = replica_folder(self._directory, self._others.world.pipeline), self._settings.keep + 1
        try:  # one more than of the common ones, the next of which may fail
            dcp.save(folder, step, tensors=tensors, values=values, keep=keep, group=group, writer=self.writer, ask=ask)
        except UserError as error:
            if self._others.world.stage == 0:
                sys.stderr.write(f"WARNING: nothing was saved of this replica alone: {' '.join(str(error).split())}\n")
                sys.stderr.flush()

    def writer(self) -> Writer:
        """Who writes; raises `UserError` if the folder is another job's."""
        assert self._lock is not None, "the first stage asks"
        self._run = self._lock.take(self._run or self._others.job)
        return self.temporary_writer()._replace(run=self._run)

    def temporary_writer(self) -> Writer:
        """Who writes into a folder that is only there for a moment, and not of a run."""
        generation, generations = self._others.lives()
        return Writer(self._others.job, "", self._others.world.pipeline, generation, generations)

    @property
    def lacks_weights(self) -> bool:
        """Whether the last checkpoint or the exported weights are missing."""
        return bool(self.failure or self.export_failure)

    def complain(self) -> None:
        """At the very end: raises `UserError` if the last checkpoint, exported weights or the summary are missing."""
        missing = [text for text in (self.failure, self.export_failure, self.report_failure) if text]
        if missing:
            rescued = f"; {self.rescued}" if self.rescued else ""
            raise UserError(f"everything else is written, but not what was to stay: {'; '.join(missing)}{rescued}")


def check_empty(directory: Path) -> None:
    """Raises `UserError` if a run that begins may not write into this folder."""
    wrong = directory_conflict(directory, None, run="")
    if wrong is not None:
        raise UserError(wrong)


def directory_conflict(directory: Path, resumed: str | None, *, run: str) -> str | None:
    """Why a run may not write into a folder: it has the checkpoints of another.

    Args:
        resumed: the folder that this run goes on from. run: the one of the checkpoint there.
    """
    found = checkpoints(directory)
    if not found:
        return None
    if resumed is None:
        return (
            f"--checkpoint {directory}: there are checkpoints of an earlier run in it (the last: {found[-1].name}); "
            "give --resume to go on from there, or another folder"
        )
    if Path(resumed).resolve() in (directory.resolve(), *(path.resolve() for path in found)):
        return None
    if all(run_of(path) == run != "" for path in found):
        return None
    return (
        f"--checkpoint {directory}: there are checkpoints in it of another run than that of --resume {resumed} "
        f"(the last one: {found[-1].name}); give another folder"
    )
