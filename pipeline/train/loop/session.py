"""What the ranks do together between two steps, under `fit`, `heturun.Pipeline` and a Trainer alike.

    the loop's own part ─┐                            ┌─► nobody was signalled: train on
    a signal ────────────┼─► vote ──► snapshot, save ─┼─► some pipelines of an elastic job were: they leave
    the clocks ──────────┘                            └─► else all stop

`fit` votes at its sync points, which `interrupts.py` brings forward. A caller's own loop votes at every call.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from math import inf
from pathlib import Path
from signal import SIGTERM
from time import monotonic
from typing import Annotated, Any, NamedTuple

import torch

from pipeline.checkpointing import recovery
from pipeline.cluster.signals import current_watch
from pipeline.cluster.standby.recorder import end_recording
from pipeline.core.agreement import Fold
from pipeline.core.log import STDOUT, get_logger
from pipeline.core.options.value_parsers import duration_s
from pipeline.errors import CoordinatorLost, Preempted, TooFewReplicas, UserError, attempt
from pipeline.replan.snapshots import Snapshots
from pipeline.replicas.collectives import Done
from pipeline.replicas.elastic import ElasticReplicas
from pipeline.replicas.elastic_collectives import ElasticCollectives
from pipeline.train.loop.worker import Worker
from pipeline.train.plan import RunPlan
from pipeline.train.saving.checkpoint_manager import CheckpointManager
from pipeline.train.saving.out_recovery import RecoveryInOut
from pipeline.train.saving.stateful import States, ValuesOnly

logger = get_logger(__name__)

LOOP_STATE = "loop"  # the key of the caller's own values in a checkpoint


class Vote(NamedTuple):
    """One rank's vote, or the fold of all. The loop gives the fields before `signal`, and the session adds the rest.

    Attributes:
        calls: the number of ranks that are about to make each call of a caller's loop, such as "save".
        exports: the paths to which ranks are about to export.
        merge: whether that export merges the adapters.
        rebuild: whether the model's trained parameters differ from the stage's.
        buffers_changed: whether the replicas must compare their buffers before the step.
        wishes: what a Trainer's callbacks have asked for, such as "should_log".
        record: an encoded record that the loop sends with the vote, to save a separate agreement.
        unvalidated: whether a validation was abandoned because of a signal.
        has_validated: whether a rank has finished a validation since its start.
        signal: the number of the signal that a rank has received.
        leaving: the pipelines that were signalled.
        whole_job: whether the signal is for all pipelines.
        recovery_due: whether a recovery checkpoint is due; under --replan, only together with a snapshot.
    """

    calls: Annotated[Mapping[str, int], Fold.SUM] = {}
    exports: Annotated[frozenset[str], Fold.UNION] = frozenset()
    merge: Annotated[bool, Fold.ANY] = False
    rebuild: Annotated[bool, Fold.ANY] = False
    buffers_changed: Annotated[bool, Fold.ANY] = False
    wishes: Annotated[frozenset[str], Fold.UNION] = frozenset()
    record: Annotated[Any, Fold.RECORD] = None
    unvalidated: Annotated[bool, Fold.ANY] = False
    has_validated: Annotated[bool, Fold.ANY] = False
    signal: Annotated[int | None, Fold.MIN] = None
    leaving: Annotated[frozenset[int], Fold.UNION] = frozenset()
    whole_job: Annotated[bool, Fold.ANY] = False
    checkpoint_due: Annotated[bool, Fold.ANY] = False
    snapshot_due: Annotated[bool, Fold.ANY] = False
    recovery_due: Annotated[bool, Fold.ANY] = False

    def stops_job(self, *, live: int, min_replicas: int) -> bool:
        """Return whether all of the `live` pipelines stop.

        >>> vote = Vote(signal=15, leaving=frozenset({2}))
        >>> vote.stops_job(live=3, min_replicas=2), vote.stops_job(live=3, min_replicas=3)
        (False, True)
        """
        too_few_stay = live - len(self.leaving) < min_replicas
        return self.signal is not None and (self.whole_job or too_few_stay)


class SaveClock:
    """Counts the time to the next checkpoint or snapshot. No save is due until it is started with an interval."""

    def __init__(self, now: Callable[[], float] = monotonic) -> None:
        self._now = now
        self._interval_s = inf
        self._rings_at = inf
        self._is_due = False

    def start(self, interval_s: float | None) -> None:
        self._interval_s = interval_s or inf
        self.restart()

    def restart(self) -> None:
        """Count from now, after a save."""
        self._is_due = False
        self._rings_at = self._now() + self._interval_s

    def pause(self) -> None:
        """Stop the clock during a save, until `restart`."""
        self._rings_at = inf

    @property
    def is_ringing(self) -> bool:
        """Whether the interval has passed, and no vote has noted that yet; safe to read from any thread."""
        return self._now() >= self._rings_at

    def vote(self) -> bool:
        """Return whether a save is due. It stays due until `restart`, since not every vote is followed by a save."""
        if self.is_ringing:
            self.restart()
            self._is_due = True
        return self._is_due


class _LoopState(ValuesOnly):
    """The caller's own values, only for saving; the caller reads them from the checkpoint itself."""

    name = LOOP_STATE
    shared = True

    def __init__(self, values: Mapping[str, Any]) -> None:
        self._values = dict(values)

    def values(self) -> dict[str, Any]:
        return self._values

    def load(self, tensors: Mapping[str, torch.Tensor], values: Mapping[str, Any]) -> None:
        return None


class Session:
    """One worker's votes, signals, clocks and saving. Unless noted, all live ranks call each method.

    Attributes:
        pauses_for_recovery: whether a recovery checkpoint ends a segment early, instead of waiting for a sync point.
    """

    def __init__(self, worker: Worker) -> None:
        end_recording()  # start-up is over, so all imports are done
        self._worker = worker
        self._world = worker.world
        self._collectives = worker.collectives
        self._snapshots: Snapshots | None = None
        self._checkpoint_clock = SaveClock()
        self._snapshot_clock = SaveClock()
        self._recovery_clock = SaveClock()  # runs only without --replan
        settings = worker.settings
        has_interval = bool(settings.checkpoint_every) or settings.is_chosen("checkpoint_every")
        is_unbounded = settings.checkpoint is not None and not has_interval and settings.snapshot_every is None
        self._in_out = RecoveryInOut(settings, worker.collectives) if worker.plan.recovers_in_out else None
        self._catches_signals_at = inf
        self._needs_recovery = self._in_out is not None or (is_unbounded and worker.plan.step_schedule is not None)
        pause_changes_nothing = worker.plan.schedule.flushes and not worker.collectives.is_elastic
        self.pauses_for_recovery = self._needs_recovery and pause_changes_nothing

    # --- clocks; they need no other rank

    def start_clocks(self, snapshots: Snapshots | None) -> None:
        """Count the time to the first timed checkpoint from now, and under --replan to the first of the `snapshots`."""
        settings = self._worker.settings
        if settings.checkpoint is not None:
            self._checkpoint_clock.start(settings.checkpoint_interval_s)
        if self._needs_recovery:
            self._recovery_clock.start(recovery.RECOVERY_INTERVAL_S)
        if current_watch().deferred:
            self._catches_signals_at = monotonic() + recovery.RECOVERY_INTERVAL_S
        self._snapshots = snapshots
        if snapshots is not None:
            self._snapshot_clock.start(duration_s(snapshots.interval))

    def after_update(self) -> None:
        """Begin to save on a signal, once a run without --checkpoint has enough to lose."""
        if monotonic() >= self._catches_signals_at:
            self._catches_signals_at = inf
            current_watch().begin_training()

    def is_time_to_vote(self) -> bool:
        """Return whether a clock asks for a save; safe to call from any thread."""
        is_ringing = self._checkpoint_clock.is_ringing or self._snapshot_clock.is_ringing
        is_ringing |= self.pauses_for_recovery and self._recovery_clock.is_ringing
        return is_ringing and self._keeps_time()

    def _keeps_time(self) -> bool:
        """Return whether this is the first live rank, whose clocks alone count."""
        return self._world.stage == 0 and self._collectives.is_logging_rank()

    # --- votes and signals

    def vote(self, of_loop: Vote) -> Vote:
        """Add this rank's signal and clocks to its loop's vote, and return the fold of all ranks' votes.

        A rank that is cut off from an elastic job gets `of_loop` back, since the other stages of its pipeline may not
        know of its signal and clocks.
        """
        local_vote = self._with_signal(of_loop)
        if self._keeps_time():
            snapshot_due = self._snapshot_clock.vote()
            recovery_due = self._recovery_clock.vote()
            if self._snapshots is not None:
                recovery_due = snapshot_due and self._snapshots.recovery.is_due
            local_vote = local_vote._replace(
                checkpoint_due=self._checkpoint_clock.vote(), snapshot_due=snapshot_due, recovery_due=recovery_due
            )
        return self._collectives.agree(local_vote, if_cut_off=of_loop)

    def _with_signal(self, vote: Vote) -> Vote:
        watch = current_watch()
        if not watch.number:
            return vote
        team = self._worker.settings.team  # a team trains and leaves together
        first = self._world.pipeline - self._world.pipeline % team
        can_leave = self._collectives.is_elastic and not self._world.identity.threads
        return vote._replace(
            signal=int(watch.number),
            leaving=frozenset(range(first, first + team)),
            whole_job=watch.whole_job or not can_leave,
        )

    def stop_if_signalled(self, vote: Vote, *, live: int, progress: str) -> None:
        """Carry out the vote of `live` pipelines, once the state is saved.

        Args:
            progress: how far the run has come, for the message, such as "40 updates".

        Raises:
            Preempted: this pipeline stops.
        """
        if vote.signal is None:
            return
        world = self._world
        whole_job = vote.stops_job(live=live, min_replicas=self._worker.settings.min_replicas or 1)
        if not whole_job and world.pipeline not in vote.leaving:
            return

        watch = current_watch()
        signal = watch.number or vote.signal
        if world.stage == 0 and (not whole_job or self._collectives.is_logging_rank()):
            who = watch.announcement(signal, None if whole_job else world.pipeline)
            logger.warning(f"{who} after {progress}", extra=STDOUT)
        if whole_job:
            self._wait_for_savers()
        else:
            replicas = self._worker.replicas
            assert isinstance(replicas, ElasticReplicas)
            replicas.leave()
        raise Preempted(signal, whole_job=whole_job)

    def _wait_for_savers(self) -> None:
        """Keep a pipeline from releasing the directory's lock while another still writes its own state."""
        if self._collectives.is_elastic:
            self._collectives.agree(Done(True), if_cut_off=Done(True))

    def keep_time_to_save(self) -> None:
        """After a signal, abandon an elastic average that would leave no time to save. Not collective; any thread."""
        watch = current_watch()
        worker = self._worker
        replicas = worker.replicas
        if watch.is_drain or worker.settings.checkpoint is None or self._world.num_pipelines == 1:
            return
        if isinstance(replicas, ElasticReplicas) and isinstance(self._collectives, ElasticCollectives):
            left_s = watch.left_to_average_s(save_s=worker.checkpoints.save_s)
            replicas.reach_sync_point_within(left_s, whole_job=watch.whole_job)
            self._collectives.stop_waiting(is_late=left_s < 0)

    def save_after(self, error: CoordinatorLost | TooFewReplicas, *, validated: int) -> None:
        """Write the emergency checkpoint of an elastic job; `validated` as in `CheckpointManager.save_emergency`.

        Raises:
            Preempted: `error` was caused by `keep_time_to_save`.
        """
        replicas = self._worker.replicas
        may_be_cut_off = isinstance(error, CoordinatorLost)
        is_settled = self._worker.checkpoints.save_emergency(may_be_cut_off=may_be_cut_off, validated=validated)
        if isinstance(replicas, ElasticReplicas) and replicas.is_out_of_time:
            # The launcher ends all pipelines once one says that the whole job has stopped.
            raise Preempted(current_watch().number or SIGTERM, whole_job=is_settled) from None

    # --- saving, after `batches` batches

    def snapshot(
        self, batches: int, *, background: bool, unvalidated: bool = False, values: Mapping[str, Any] | None = None
    ) -> None:
        """Take a snapshot under --replan, with the JSON `values` of a caller's loop; otherwise do nothing."""
        if self._snapshots is None:
            return
        checkpoints = self._worker.checkpoints
        if values is not None:
            checkpoints = self._checkpoints_with(self._worker.plan, values)
        checkpoints.snapshot(batches, background=background, unvalidated=unvalidated)
        self._snapshot_clock.restart()

    def save(self, batches: int, *, stopping: bool, unvalidated: bool) -> None:
        """Add a checkpoint to --checkpoint; see `CheckpointManager.save`."""
        self._checkpoint_clock.pause()
        self._worker.checkpoints.save(batches, stopping=stopping, unvalidated=unvalidated)
        self._checkpoint_clock.restart()
        self._recovery_clock.restart()

    def save_recovery(self, batches: int, *, unvalidated: bool) -> None:
        """Add a recovery checkpoint to --checkpoint; see `CheckpointManager.save_recovery`."""
        self._worker.checkpoints.save_recovery(batches, unvalidated=unvalidated)
        self._recovery_clock.restart()

    def save_into_out(self, batches: int, vote: Vote) -> None:
        """Replace the recovery checkpoint of a run without --checkpoint, if the vote asks for that."""
        stopping = vote.signal is not None
        if self._in_out is not None and (stopping or (vote.recovery_due and not self._worker.plan.ends_after(batches))):
            self._in_out.agree_on_directory()
            checkpoints = self._worker.checkpoints
            checkpoints.save_into_out(self._in_out, batches, stopping=stopping, unvalidated=vote.unvalidated)
            self._recovery_clock.restart()

    @property
    def recovery_directory(self) -> Path | None:
        """Where `save_into_out` writes, if it does."""
        return None if self._in_out is None else self._in_out.directory

    def save_to(
        self, directory: Path, batches: int, values: Mapping[str, Any], *, fingerprint: list[Any] | None
    ) -> None:
        """Add a checkpoint to the run in `directory`, with the caller's JSON `values` and its data's `fingerprint`.

        Raises:
            UserError: on all ranks, if it cannot be written.
        """
        plan = replace(self._worker.plan.saving_to(str(directory)), fingerprint=fingerprint)
        checkpoints = self._checkpoints_with(plan, values)
        if self._snapshots is not None and not self._snapshots.is_shared:
            checkpoints.save_collected(batches, directory)
        else:
            with checkpoints.open():
                self._collectives.barrier()
                checkpoints.save(batches, stopping=True)  # not in the background: the script may end or load it next
                self._wait_for_savers()
        self.raise_on_all(attempt(checkpoints.raise_if_failed))

    def _checkpoints_with(self, plan: RunPlan, values: Mapping[str, Any]) -> CheckpointManager:
        checkpoints = self._worker.make_checkpoints(plan, States([*self._worker.states.members, _LoopState(values)]))
        checkpoints.use_snapshots(self._snapshots)
        return checkpoints

    def raise_on_all(self, outcome: object) -> None:
        """Raise `UserError` on all ranks if `outcome` is a `UserError` on any rank."""
        local_problem = str(outcome) if isinstance(outcome, UserError) else None
        problem = self._collectives.first_problem(local_problem)
        if problem is not None:
            raise UserError(problem)
