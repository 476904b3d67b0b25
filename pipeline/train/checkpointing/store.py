"""The --checkpoint directory of a run: its lock, writing into it, and what happens when a write fails.

               first stage of the lead pipeline          stages of the writer pipeline
start          takes the lock; refuses another run's
               checkpoints
sync point                                               check the lock, save; on failure warn and retry next time
end            releases the lock                         raise if the last checkpoint failed
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from time import monotonic, sleep
from typing import Any

import torch.distributed as dist
from torch import Tensor

from pipeline.core.config.output import CheckpointConfig
from pipeline.core.log import get_logger
from pipeline.errors import UserError, attempt
from pipeline.replicas.collectives import Collectives
from pipeline.train.checkpointing.directory import Writer, checkpoints, find_latest, replica_folder, run_of
from pipeline.train.checkpointing.lock import DirectoryLock

logger = get_logger(__name__)


class CheckpointStore:
    """One rank's access to the --checkpoint directory.

    Attributes:
        failure: why the newest checkpoint is missing; "" if it is not.
    """

    def __init__(self, settings: CheckpointConfig, collectives: Collectives) -> None:
        self._settings, self._collectives = settings, collectives
        self._directory = None if settings.checkpoint is None else Path(settings.checkpoint)
        self._run = ""
        self._lock: DirectoryLock | None = None
        self.failure = ""

    @contextmanager
    def open(self) -> Iterator[None]:
        """Hold the directory's lock for this job, from before a checkpoint is read to the end of the run.

        Raises:
            UserError: another job writes there, or the directory has the checkpoints of another run.
        """
        collectives = self._collectives
        if self._directory is None:
            yield
            return
        if collectives.world.stage != 0:
            self._raise_everywhere(None)
            yield
            return
        self._lock = DirectoryLock(
            self._directory,
            collectives.job,
            shared=collectives.is_elastic,
            touches=collectives.is_writer_candidate,
            clock=monotonic,
            sleep=sleep,
        )
        try:
            self._raise_everywhere(attempt(self._claim) if collectives.is_lead_pipeline() else None)
            yield
        except BaseException:
            if collectives.is_elastic:
                self._lock.stop()  # the rest of the job may continue, and keeps the lock
            else:
                self._lock.release()
            raise
        self._lock.release()

    def _raise_everywhere(self, error: UserError | None) -> None:
        """Raise the lead's error; in a static job on all ranks, which would otherwise wait for it."""
        if not self._collectives.is_elastic:
            self._collectives.broadcast_from_zero(error)
        elif error is not None:
            raise error

    def _claim(self) -> None:
        assert self._lock is not None and self._directory is not None
        resumed = self._settings.resume_directory
        latest = None if resumed is None else find_latest(resumed)
        resumed_run = "" if latest is None else run_of(latest)
        self._run = self._lock.take(resumed_run or self._collectives.job)
        conflict = directory_conflict(self._directory, resumed, run=resumed_run)
        if conflict is not None:
            self._lock.release()
            raise UserError(conflict)

    def save(
        self,
        step: int,
        *,
        tensors: Mapping[str, Tensor],
        values: Mapping[str, Any],
        group: dist.ProcessGroup | None,
        check_may_write: Callable[[], object],
    ) -> Path | None:
        """Write a checkpoint and return its path, or warn and return None. Called by all stages of one pipeline.

        Raises:
            UserError: writing failed, and --checkpoint-errors is stop.
            Fenced: from `check_may_write`.
        """
        from pipeline.train.checkpointing import dcp  # slow to import

        assert self._directory is not None
        try:
            saved = dcp.save(
                self._directory,
                step,
                tensors=tensors,
                values=values,
                keep=self._settings.keep,
                group=group,
                writer=self.writer,
                ask=check_may_write,
                finite=[name for name in tensors if name.startswith("model.")],
            )
        except UserError as error:
            self.failure = " ".join(str(error).split())
            if self._settings.checkpoint_errors == "stop":
                raise
            if self._collectives.world.stage == 0:
                logger.warning("WARNING: NO CHECKPOINT: %s; retrying at the next checkpoint, if any", self.failure)
            return None
        self.failure = ""
        return saved

    def save_replica(
        self,
        step: int,
        *,
        tensors: Mapping[str, Tensor],
        values: Mapping[str, Any],
        group: dist.ProcessGroup | None,
        check_may_write: Callable[[], object],
    ) -> None:
        """Write this pipeline's per-replica state. A failure only warns: the replica can resume from the mean.

        Raises:
            Fenced: from `check_may_write`.
        """
        from pipeline.train.checkpointing import dcp

        if self._directory is None:
            return
        world = self._collectives.world
        try:
            dcp.save(
                replica_folder(self._directory, world.pipeline),
                step,
                tensors=tensors,
                values=values,
                keep=self._settings.keep + 1,  # the shared checkpoint that follows may fail
                group=group,
                writer=self.writer,
                ask=check_may_write,
            )
        except UserError as error:
            if world.stage == 0:
                logger.warning("WARNING: the per-replica state was not saved: %s", " ".join(str(error).split()))

    def writer(self) -> Writer:
        """Return this pipeline's identity as a writer; raises `UserError` if another job holds the lock."""
        assert self._lock is not None, "only the first stage calls this"
        self._run = self._lock.take(self._run or self._collectives.job)
        return self.temporary_writer()._replace(run=self._run)

    def temporary_writer(self) -> Writer:
        """Return the identity for writing into a temporary directory, which belongs to no run."""
        generation, generations = self._collectives.generations()
        return Writer(self._collectives.job, "", self._collectives.world.pipeline, generation, generations)

    def raise_if_failed(self, *other_failures: str, note: str = "") -> None:
        """Raise one `UserError` for a missing last checkpoint and all non-empty `other_failures`, ending in `note`."""
        failures = [text for text in (self.failure, *other_failures) if text]
        if failures:
            details = "; ".join([*failures, note] if note else failures)
            raise UserError(f"the run finished, but some outputs were not written: {details}")


def check_empty(directory: Path) -> None:
    """Raise `UserError` if a new run may not write its checkpoints into `directory`."""
    conflict = directory_conflict(directory, None, run="")
    if conflict is not None:
        raise UserError(conflict)


def directory_conflict(directory: Path, resumed: str | None, *, run: str) -> str | None:
    """Return an error message if `directory` has the checkpoints of another run, else None.

    Args:
        resumed: the directory that this run resumes from.
        run: the id of the run that wrote the checkpoint there.
    """
    found = checkpoints(directory)
    if not found:
        return None
    if resumed is None:
        return (
            f"--checkpoint {directory}: there are checkpoints of an earlier run in it (the last: {found[-1].name}); "
            "give --resume to continue that run, or another directory"
        )
    if Path(resumed).resolve() in (directory.resolve(), *(path.resolve() for path in found)):
        return None
    if all(run_of(path) == run != "" for path in found):
        return None
    return (
        f"--checkpoint {directory}: there are checkpoints in it of another run than that of --resume {resumed} "
        f"(the last one: {found[-1].name}); give another directory"
    )
