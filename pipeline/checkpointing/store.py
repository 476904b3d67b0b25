"""The --checkpoint directory of a run: its lock, writing into it, and what happens when a write fails.

               first stage of the lead pipeline          stages of the writer pipeline
start          takes the lock; refuses another run's
               checkpoints; sets damaged ones aside
sync point                                               check the lock, save (`background.py`, or at once);
                                                         on failure or a hang, warn and retry next time
end            releases the lock                         raise if the last checkpoint failed
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from pathlib import Path
from time import monotonic, sleep
from typing import TYPE_CHECKING, Any

import torch.distributed as dist
from torch import Tensor

from pipeline.checkpointing.directory import (
    Writer,
    checkpoints,
    find_latest,
    is_recovery,
    replica_folder,
    run_of,
    set_aside,
)
from pipeline.checkpointing.disk import TIMEOUT_SHARE, Disk, DiskTask
from pipeline.checkpointing.emergency import SaverElection
from pipeline.checkpointing.last_save import report_emergency_save, report_save
from pipeline.checkpointing.lock import DEAD_S, SILENT_S, DirectoryLock
from pipeline.checkpointing.resume import ResumeState
from pipeline.cluster.signals import current_watch
from pipeline.cluster.snapshots.store import local_snapshot
from pipeline.core.config.output import GRACE_VARIABLE, CheckpointConfig
from pipeline.core.extra_arguments import START_AFRESH, is_switched_on
from pipeline.core.io.atomic_write import OVER_QUOTA
from pipeline.core.log import get_logger
from pipeline.core.resume_rule import CHECKPOINT_DIRECTORY, Save
from pipeline.errors import Preempted, UserError, attempt, one_line
from pipeline.replicas.collectives import Collectives

if TYPE_CHECKING:
    from pipeline.checkpointing.background import BackgroundWrite, CheckpointRequest, StagingBuffers

logger = get_logger(__name__)

# The kinds of checkpoint.
SHARED = "shared"
REPLICA = "replica"
RECOVERY = "recovery"

EXIT_S = 2.0  # part of the grace period that a per-replica save leaves for an orderly exit
QUOTA_SAVES = 20  # saves that make room after a quota error; the next save tests whether the quota was raised
AFTER_FAILURE_S = 2.0  # time that a background write gets to finish when training has failed


class CheckpointStore:
    """One rank's access to the --checkpoint directory.

    Args:
        resume: the checkpoint that the run resumes; by default the newest checkpoint in --resume.

    Attributes:
        run: the id of the run, once this rank has taken the lock; else "".
        failure: why the newest checkpoint was not written; "" if it was.
        save_s: how long this rank's last shared checkpoint took.
    """

    def __init__(self, settings: CheckpointConfig, collectives: Collectives, resume: ResumeState | None = None) -> None:
        self._settings = settings
        self._collectives = collectives
        self._resume = resume
        self._directory = None if settings.checkpoint is None else Path(settings.checkpoint)
        self.run = ""
        self._lock: DirectoryLock | None = None
        self.disk = Disk(collectives.world.timeout_s)
        self._writes: list[tuple[str, BackgroundWrite]] = []  # one sync point's writes, in order, with their kinds
        self._has_warned_of_delay = False  # whether the delay of `_writes` has been reported
        self._buffers: dict[str, StagingBuffers] = {}
        self._saves_alone = False
        self._reported: Path | None = None  # the last checkpoint that the launcher was told of
        # step of the directory's newest checkpoint, if this job saved or resumed it
        self._saved_step: int | None = None
        if resume is not None and Path(resume.folder).parent == self._directory:
            self._saved_step = resume.updates
        self._snapshot_step: int | None = None  # step of the snapshot that this job has resumed
        if resume is not None and local_snapshot(resume.folder):
            self._snapshot_step = resume.updates
        self._has_warned_of_grace = False
        self.save_s = 0.0
        self._quota_saves_left = 0  # a quota shows only when a write fails
        self._has_deleted_in_vain = False  # whether deleting has failed to satisfy the quota since the last save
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
        import_module("pipeline.checkpointing.background")  # takes a second, which no checkpoint should wait for
        if collectives.world.stage != 0:
            self._raise_everywhere(None)
            with self._finishing_writes():
                yield
            return
        self._lock = DirectoryLock(
            self._directory,
            collectives.job,
            shared=collectives.is_elastic,
            touches=lambda: collectives.is_writer_candidate() and collectives.is_in_contact(),
            clock=monotonic,
            sleep=sleep,
            is_ending=self._is_ending,
        )
        try:
            claim_error = None
            if collectives.is_lead_pipeline():
                timeout_s = collectives.world.timeout_s + 2 * (DEAD_S + SILENT_S)  # a lock may have to expire
                patient_disk = Disk(timeout_s, name=f"the disk of {self._directory}")
                claim_error = attempt(lambda: patient_disk.call(self._claim))
            self._raise_everywhere(claim_error)
            with self._finishing_writes():
                yield
        except BaseException as error:
            is_job_preempted = isinstance(error, Preempted) and error.whole_job
            if collectives.is_elastic and not is_job_preempted:
                self._lock.stop()  # the rest of the job may continue, and keeps the lock
            else:
                self.disk.clean_up(self._lock.release)
            raise
        self.disk.clean_up(self._lock.release)

    def _is_ending(self) -> bool:
        is_signalled = bool(current_watch().number) and self._collectives.is_writer_candidate()
        return is_signalled or not self._collectives.is_in_contact()

    @contextmanager
    def turn_to_save_alone(self, step: int, *, may_be_cut_off: bool, size_bytes: int = 0) -> Iterator[bool]:
        """Yield whether this pipeline writes the emergency checkpoint, in the body; called by all its stages.

        Args:
            size_bytes: size of this stage's state. The wait for another pipeline's save grows with it, like the save.

        Raises:
            UserError: the disk fails or hangs.
        """
        from pipeline.checkpointing.dcp import WriterGroup

        world = self._collectives.world
        self._saves_alone = True
        election = None
        if self._lock is not None:
            election = SaverElection(self._lock, world.pipeline, clock=monotonic, sleep=sleep)

        stages = WriterGroup(world.pipeline_group())
        try:
            with stages.reporting(f"checkpoint {self._directory}, step {step}"):
                # The saver gets the time for the whole state twice: to make room, and to write.
                saver_bytes = 2 * sum(stages.each(lambda: size_bytes))
                waiting = None
                if election is not None:
                    wins = partial(election.wins, step, may_be_cut_off=may_be_cut_off)
                    waiting = DiskTask.start(lambda: self.disk.call(wins, size_bytes=saver_bytes))
                # The other stages wait only for --timeout at a time, so the first stage tells them it still waits.
                has_won = None
                while has_won is None:
                    has_won = stages.from_first(lambda: _result_within(waiting, TIMEOUT_SHARE * world.timeout_s))
            if has_won:
                report_emergency_save(world, self.disk.patience_s(is_optional=False, size_bytes=saver_bytes))
            yield has_won
        finally:
            if election is not None:
                self.disk.clean_up(election.close)

    def _raise_everywhere(self, error: UserError | None) -> None:
        """Raise the lead pipeline's error; in a static job on all ranks, which would otherwise wait for the lead."""
        if not self._collectives.is_elastic:
            self._collectives.broadcast_from_zero(error)
        elif error is not None:
            raise error

    def _claim(self) -> None:
        """Take the lock, refuse a directory of another run, and set damaged or abandoned checkpoints aside."""
        assert self._lock is not None and self._directory is not None
        resumed = self._settings.resume_directory if self._resume is None else self._resume.folder
        latest = None if resumed is None else find_latest(resumed)
        resumed_run = "" if latest is None else run_of(latest)
        self.run = self._lock.take(resumed_run or self._collectives.job)
        conflict = directory_conflict(self._directory, resumed, run=resumed_run)
        if conflict is not None:
            self._lock.release()
            raise UserError(conflict)
        if self._resume is not None:
            _set_all_aside(map(Path, self._resume.damaged), "damaged")
        elif resumed is None:  # `directory_conflict` has found nothing else there
            _set_all_aside(checkpoints(self._directory), "abandoned")
        control = self._collectives.world.control
        if control is not None:
            control.publish(CHECKPOINT_DIRECTORY, str(self._settings.checkpoint))

    def save(
        self,
        step: int,
        *,
        tensors: Mapping[str, Tensor],
        values: Mapping[str, Any],
        group: dist.ProcessGroup | None,
        check_may_write: Callable[[], object],
        background: bool = False,
        finite: Collection[str] | None = None,
        best: tuple[int, ...] = (),
        kind: str = SHARED,
    ) -> Path | None:
        """Write a checkpoint and return its path, or warn and return None. Called by all stages of one pipeline.

        With `background` it returns None once the state is copied, if memory allows; `collect` gives the outcome.
        Nothing is written unless the tensors named in `finite`, by default all of the model's, are finite.
        If `kind` is `RECOVERY`, a failure only warns.

        Raises:
            UserError: writing failed, and --checkpoint-errors is stop.
            Fenced: from `check_may_write`.
        """
        from pipeline.checkpointing.background import CheckpointRequest  # slow to import

        assert self._directory is not None
        if finite is None:
            finite = [name for name in tensors if name.startswith("model.")]
        recovers = kind == RECOVERY
        keep_every = self._settings.keep_every
        request = CheckpointRequest(
            directory=self._directory,
            step=step,
            tensors=tensors,
            values=values,
            keep=self._settings.keep,
            group=group,
            writer=lambda: self.writer()._replace(keep_every=keep_every, best=best, is_recovery=recovers),
            ask=check_may_write,
            disk=self.disk,
            is_optional=recovers or self._is_optional(background),
            finite=finite,
        )
        began = monotonic()
        try:
            saved = self._write(kind, request, background=background)
        except UserError as error:
            self._failed(kind, error, step)
            return None
        if saved is not None:
            self._saved(kind, saved, step)
            self._note_duration(monotonic() - began, is_periodic=background)
        return saved

    def _note_duration(self, save_s: float, *, is_periodic: bool) -> None:
        self.save_s = save_s
        if self._settings.grace is None and not os.environ.get(GRACE_VARIABLE):
            current_watch().allow_save(save_s)
        grace_s = self._settings.grace_s
        if is_periodic and save_s > grace_s and self._collectives.world.stage == 0 and not self._has_warned_of_grace:
            self._has_warned_of_grace = True
            logger.warning(
                f"warning: a checkpoint took {save_s:.1f} s, but --grace is {grace_s:g}, so a pre-empted job may be "
                "killed before it saves; raise --grace and your scheduler's grace period, or use a faster disk"
            )

    def _saved(self, kind: str, checkpoint: Path, step: int) -> None:
        if kind == SHARED:
            self.failure = ""
            self._saved_step = step
            self._quota_saves_left = max(0, self._quota_saves_left - 1)
            self._has_deleted_in_vain = False
        world = self._collectives.world
        # A checkpoint that replaces an unvalidated one has the same path, which has been reported already.
        if world.stage == 0 and checkpoint != self._reported:
            self._reported = checkpoint
            report_save(world, Save(str(checkpoint), step, self.run))

    def save_replica(
        self,
        step: int,
        *,
        tensors: Mapping[str, Tensor],
        values: Mapping[str, Any],
        group: dist.ProcessGroup | None,
        check_may_write: Callable[[], object],
        background: bool = False,
    ) -> None:
        """Write this pipeline's per-replica state. A failure only warns: the replica can resume from the mean.

        Raises:
            Fenced: from `check_may_write`.
        """
        from pipeline.checkpointing.background import CheckpointRequest

        if self._directory is None:
            return
        disk = self.disk
        watch = current_watch()
        if watch.number and not background:
            disk = Disk(self._collectives.world.timeout_s, grace_s=watch.left_s - EXIT_S)
        request = CheckpointRequest(
            directory=replica_folder(self._directory, self._collectives.world.pipeline),
            step=step,
            tensors=tensors,
            values=values,
            keep=self._settings.keep + 1,  # the shared checkpoint that follows may fail
            group=group,
            writer=lambda: self.writer()._replace(is_per_replica=True),
            ask=check_may_write,
            disk=disk,
            is_optional=self._is_optional(background),
        )
        try:
            self._write(REPLICA, request, background=background)
        except UserError as error:
            self._failed(REPLICA, error, step)

    def _is_optional(self, background: bool) -> bool:
        """Return whether a checkpoint is better left out than waited for."""
        return background and self._settings.checkpoint_errors != "stop"

    def _write(self, kind: str, request: CheckpointRequest, *, background: bool) -> Path | None:
        """Start a background write and return None, or else write now and return the checkpoint."""
        from pipeline.checkpointing.background import BackgroundWrite, StagingBuffers

        if background:
            is_per_replica = kind == REPLICA
            # the buffers may still be in use
            if any(is_per_replica == (earlier_kind == REPLICA) for earlier_kind, _ in self._writes):
                self.wait_for_writes(background=True)
            world = self._collectives.world
            generation, _ = self._collectives.generations()
            write = BackgroundWrite.start(
                request,
                self._buffers.setdefault(REPLICA if is_per_replica else SHARED, StagingBuffers()),
                after=self._writes[-1][1] if self._writes else None,
                generation=generation,
                workers=world.local_size,
                timeout_s=world.timeout_s,
            )
            if write is not None:
                self._writes.append((kind, write))
                self._has_warned_of_delay = False
                return None
        self.wait_for_writes(background=background)
        try:
            return request.save()
        except UserError as error:  # the same on all stages
            if kind != SHARED or OVER_QUOTA not in str(error):
                raise
        self._note_quota_failure()
        return request.save()

    def _note_quota_failure(self) -> None:
        self._has_deleted_in_vain = self._quota_saves_left > 0
        self._quota_saves_left = QUOTA_SAVES

    def wait_for_writes(self, *, background: bool) -> None:
        """Wait for the background writes before another save. If they take too long, saves fail until they end."""
        if not self._writes:
            return
        _, last_write = self._writes[-1]
        if not last_write.task.finishes_by(self._patience_s(last_write, is_optional=self._is_optional(background))):
            self.disk.give_up_on(last_write.task)

    def _patience_s(self, write: BackgroundWrite, *, is_optional: bool) -> float:
        from pipeline.checkpointing.background import REPLICAS_S

        writing_s = self.disk.patience_s(is_optional=is_optional, size_bytes=write.size_bytes)
        if is_optional and self._collectives.is_elastic:  # the write may also wait for another pipeline
            return min(writing_s + REPLICAS_S, self.disk.patience_s(is_optional=False))
        return writing_s

    def _warn_if_delayed(self, write: BackgroundWrite) -> None:
        if self._has_warned_of_delay or self._collectives.world.stage != 0:
            return
        age_s = write.task.age_s
        if age_s > self._patience_s(write, is_optional=True):
            self._has_warned_of_delay = True
            logger.warning(
                f"WARNING: checkpoint {self._directory}, step {write.step}, is still being written after {age_s:.0f} "
                "s; is the disk hanging? No other checkpoint can start until it finishes"
            )

    def collect(self) -> Path | None:
        """Handle the background writes that have finished; return a new shared checkpoint.

        Raises:
            UserError: on the first stage: writing failed, and --checkpoint-errors is stop.
        """
        saved = None
        for kind, write in list(self._writes):
            if not write.task.future.done():
                self._warn_if_delayed(write)
                break
            del self._writes[0]
            if isinstance(write.error, UserError):
                self._failed(kind, write.error, write.step)
            elif write.error is not None:
                raise write.error
            elif kind != REPLICA and write.saved is not None:
                saved = write.saved
                self._saved(kind, saved, write.step)
                self._note_duration(write.duration_s, is_periodic=True)
        return saved

    def _failed(self, kind: str, error: UserError, step: int) -> None:
        reason = one_line(error)
        if kind == SHARED and OVER_QUOTA in reason:
            self._note_quota_failure()
        is_first_stage = self._collectives.world.stage == 0
        if kind == REPLICA:
            if is_first_stage:
                logger.warning("WARNING: the per-replica state was not saved: %s", reason)
            return
        if kind == RECOVERY:
            if is_first_stage:
                logger.warning("WARNING: recovery checkpoint failed: %s; retrying at the next one", reason)
            return
        if step == self._saved_step:  # the disk may have room for only one checkpoint
            if is_first_stage:
                logger.warning("warning: validation results were not added to the step %d checkpoint: %s", step, reason)
            return
        self.failure = reason
        if self._settings.checkpoint_errors == "stop":
            raise error
        if is_first_stage:
            logger.warning("WARNING: NO CHECKPOINT: %s; retrying at the next checkpoint, if any", reason)

    @contextmanager
    def _finishing_writes(self) -> Iterator[None]:
        """After the body, give the background writes a moment to finish, and cancel the unfinished ones."""
        grace_s = AFTER_FAILURE_S
        try:
            yield
        except KeyboardInterrupt:
            grace_s = 0.0
            raise
        finally:
            deadline = monotonic() + grace_s
            for _, write in self._writes:
                write.task.finishes_by(deadline - write.task.began)
                write.cancel()
            self._buffers.clear()

    def writer(self) -> Writer:
        """Return this pipeline's identity as a writer; raises `UserError` if another job holds the lock."""
        assert self._lock is not None, "only the first stage calls this"
        if self._saves_alone and self._lock.last_touched() is None:
            raise UserError(f"--checkpoint {self._directory}: another job has taken over this directory")
        self.run = self._lock.take(self.run or self._collectives.job)
        generation, generations = self._collectives.generations()
        world = self._collectives.world
        return Writer(
            self._collectives.job,
            self.run,
            world.pipeline,
            generation,
            generations,
            pipelines=world.num_pipelines,
            resumed="" if self._resume is None else Path(self._resume.folder).name,
            snapshot_step=self._snapshot_step,
            is_over_quota=self._quota_saves_left > 0 and not self._has_deleted_in_vain,
        )

    def raise_if_failed(self, export_failure: str = "", *, note: str = "") -> None:
        """Raise one `UserError` for a missing last checkpoint and a failed export, ending in `note`."""
        failures = [text for text in (self.failure, export_failure) if text]
        if failures:
            details = "; ".join(failures)
            if note:
                details += f"; {note}"
            raise UserError(f"the run finished, but some outputs were not written: {details}")


def _result_within(task: DiskTask | None, seconds: float) -> Any:
    """Return a task's result, or None if it needs longer."""
    assert task is not None, "only the first stage calls this"
    if not task.finishes_by(task.age_s + seconds):
        return None
    return task.future.result()


def _set_all_aside(paths: Iterable[Path], why: str) -> None:
    for path in paths:
        try:
            new_path = set_aside(path, why)
        except OSError as error:
            raise UserError(f"{path} is {why}, and cannot be renamed ({error.strerror}); move it elsewhere") from None
        logger.warning(f"warning: {path} was renamed to {new_path}")


def check_empty(directory: Path) -> None:
    """Raise `UserError` if a new run may not write its checkpoints into `directory`."""
    conflict = directory_conflict(directory, None, run="")
    if conflict is not None:
        raise UserError(conflict)


def directory_conflict(directory: Path, resumed: str | None, *, run: str) -> str | None:
    """Return an error message if `directory` has the checkpoints of another run, else None.

    Under --start-afresh, recovery checkpoints do not count, as snapshots do not.

    Args:
        resumed: the directory that this run resumes from.
        run: the id of the run that wrote the checkpoint there.
    """
    existing = checkpoints(directory)
    if not existing:
        return None
    if resumed is None:
        if is_switched_on(os.environ, START_AFRESH) and all(map(is_recovery, existing)):
            return None
        return (
            f"--checkpoint {directory}: contains checkpoints of an earlier run (the last: {existing[-1].name}); "
            "pass --resume to continue that run, or use another directory"
        )
    resumed_path = Path(resumed).resolve()
    paths_here = [path.resolve() for path in (directory, *existing)]
    if resumed_path in paths_here:
        return None
    is_same_run = all(run_of(path) == run for path in existing)
    if is_same_run and run != "":  # checkpoints of format 1 have no run id
        return None
    return (
        f"--checkpoint {directory}: contains checkpoints of a different run from --resume {resumed} (the last one: "
        f"{existing[-1].name}); use another directory"
    )
