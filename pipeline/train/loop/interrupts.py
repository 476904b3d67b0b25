"""Checkpoints that the step schedule does not foresee: after a signal, and by the clock.

    a signal, or the time is up ──► the segment is cut short ──► at its sync point all ranks vote ──► save
                                                                                                       │
    nobody was signalled: train on          some pipelines of an elastic job: they leave          else: all stop

A static job cuts a segment with `pipeline.replicas.early_stop`, an elastic job asks the coordinator to.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from math import inf
from time import monotonic
from typing import NamedTuple

from pipeline.cluster.json_collectives import gather_values
from pipeline.cluster.signals import SignalWatch, current_watch
from pipeline.cluster.world import World
from pipeline.core.log import STDOUT, get_logger
from pipeline.core.options.value_parsers import duration_s
from pipeline.errors import Preempted
from pipeline.replicas.collectives import Collectives
from pipeline.replicas.early_stop import ROUND_S, EarlyStop
from pipeline.replicas.elastic import ElasticReplicas
from pipeline.replicas.protocol import Replicas
from pipeline.replicas.static import StaticReplicas
from pipeline.train.plan import RunPlan

logger = get_logger(__name__)

# Keys of the votes, which are summed over the ranks.
SIGNAL = "signal "
LEAVES = "leaves "
WHOLE_JOB = "whole job"
UNVALIDATED = "unvalidated"
DUE = "due"
SNAPSHOT = "snapshot"


class Decision(NamedTuple):
    """What the job does at a sync point.

    Attributes:
        number: the signal that a rank has received; 0 if none has.
        leaving: the pipelines that were signalled.
        whole_job: whether all pipelines stop.
        unvalidated: whether a validation was given up because of the signal.
        due: whether the time for a checkpoint has come.
        snapshot: likewise for a snapshot.
    """

    number: int = 0
    leaving: frozenset[int] = frozenset()
    whole_job: bool = False
    unvalidated: bool = False
    due: bool = False
    snapshot: bool = False


def signal_votes(watch: SignalWatch, world: World, *, elastic: bool, team: int = 1) -> dict[str, float]:
    """Return this rank's votes; none unless it has received a signal."""
    if not watch.number:
        return {}
    first = world.pipeline - world.pipeline % team  # a team trains, and leaves, together
    keys = [f"{SIGNAL}{watch.number}"]
    keys += [f"{LEAVES}{pipeline}" for pipeline in range(first, first + team)]
    if watch.whole_job or world.identity.threads or not elastic:
        keys.append(WHOLE_JOB)
    return dict.fromkeys(keys, 1.0)


def decide(votes: Mapping[str, float], *, live: int, min_replicas: int) -> Decision:
    """Count the votes of `live` pipelines.

    >>> votes = {"signal 15": 1.0, "leaves 2": 1.0}
    >>> decide(votes, live=3, min_replicas=2).whole_job, decide(votes, live=3, min_replicas=3).whole_job
    (False, True)
    """
    signals = {int(key.removeprefix(SIGNAL)) for key in votes if key.startswith(SIGNAL)}
    leaving = frozenset(int(key.removeprefix(LEAVES)) for key in votes if key.startswith(LEAVES))
    too_few_stay = live - len(leaving) < min_replicas
    return Decision(
        number=min(signals, default=0),
        leaving=leaving,
        whole_job=bool(signals) and (WHOLE_JOB in votes or too_few_stay),
        unvalidated=UNVALIDATED in votes,
        due=DUE in votes,
        snapshot=SNAPSHOT in votes,
    )


class Interrupts:
    """One rank's part in unscheduled checkpoints. Without --checkpoint or snapshots it only serves callbacks.

    Attributes:
        is_requested: whether a callback on this rank waits for a sync point.
    """

    def __init__(self, plan: RunPlan, collectives: Collectives, replicas: Replicas) -> None:
        self._settings = plan.settings
        self._step_schedule = plan.step_schedule
        self._collectives = collectives
        self._world = collectives.world
        self._replicas = replicas
        self.enabled = plan.settings.saves_state or plan.step_schedule.cuts_on_request
        self.is_requested: Callable[[], bool] = lambda: False
        self._watch = current_watch()
        self._early_stop: EarlyStop | None = None
        self._due_at = inf
        self._snapshot_at = inf

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Cut segments short during the body, which trains. Collective."""
        if not self.enabled:
            yield
            return
        self.restart_clock()
        self.restart_snapshot_clock()
        with self._cutting():
            self._watch.begin_training()
            yield

    def restart_clock(self) -> None:
        """Count the time to the next timed checkpoint from now."""
        self._due_at = monotonic() + (self._settings.checkpoint_interval_s or inf)

    def restart_snapshot_clock(self) -> None:
        """Count the time to the next snapshot from now."""
        self._snapshot_at = monotonic() + (duration_s(self._settings.snapshot_every or "") or inf)

    def stop_clock(self) -> None:
        """Ask for no timed checkpoint until `restart_clock`, since one is being written."""
        self._due_at = inf

    def _wants_cut(self) -> bool:
        return self._has_come(min(self._due_at, self._snapshot_at)) or self.is_requested()

    def _has_come(self, time: float) -> bool:
        """Return whether it is `time`; only the clock of the first live rank counts."""
        return monotonic() >= time and self._world.stage == 0 and self._collectives.is_logging_rank()

    def _cutting(self) -> AbstractContextManager[None]:
        world = self._world
        replicas = self._replicas
        schedule = self._step_schedule
        if isinstance(replicas, ElasticReplicas):
            return self._asking_coordinator(replicas)
        if not isinstance(replicas, StaticReplicas):
            return nullcontext()
        self._early_stop = EarlyStop(
            replicas.gate,
            world.group(range(world.size)) if world.size > 1 else None,
            watch=self._watch,
            due=self._wants_cut,
            end_of_update=lambda batches: schedule.batch_after(schedule.updates_after(batches)),
        )
        return self._early_stop.running()

    @contextmanager
    def _asking_coordinator(self, replicas: ElasticReplicas) -> Iterator[None]:
        """Repeat the request while it holds, since it may reach the coordinator between two segments."""
        finished = threading.Event()

        def ask() -> None:
            while not finished.wait(ROUND_S):
                if self._watch.number or self._wants_cut():
                    replicas.request_sync_point()

        thread = threading.Thread(target=ask, name="early stop", daemon=True)
        thread.start()
        try:
            yield
        finally:
            finished.set()
            thread.join()

    def pipeline_is_signalled(self) -> bool:
        """Return whether any stage of this pipeline knows of a signal; called by all of them."""
        known = bool(self._watch.number) or (self._early_stop is not None and self._early_stop.signalled)
        world = self._world
        with world.waiting("validation", [world.rank_of(world.pipeline, stage) for stage in range(world.num_stages)]):
            return any(gather_values(known, world.pipeline_group()))

    def vote(self, *, live: int, validated: bool) -> Decision:
        """Agree with all ranks of the `live` pipelines on what follows this sync point."""
        if not self.enabled:
            return Decision()
        unvalidated = {} if validated else {UNVALIDATED: 1.0}
        local_votes = signal_votes(
            self._watch, self._world, elastic=self._collectives.is_elastic, team=self._settings.team
        )
        local_votes |= unvalidated
        if self._has_come(self._snapshot_at):
            local_votes[SNAPSHOT] = 1.0
            self.restart_snapshot_clock()
        if self._has_come(self._due_at):
            local_votes[DUE] = 1.0
            self.stop_clock()
        if isinstance(self._replicas, ElasticReplicas):
            # Without an answer, only what all stages know counts.
            votes = self._replicas.vote(local_votes) or unvalidated
        else:
            votes = self._collectives.sum_over_all(local_votes)
        return decide(votes, live=live, min_replicas=self._settings.min_replicas or 1)

    def act(self, decision: Decision, *, updates: int) -> None:
        """Carry out a decision after the checkpoint.

        Raises:
            Preempted: this pipeline stops.
        """
        world = self._world
        if not decision.whole_job and world.pipeline not in decision.leaving:
            return
        number = self._watch.number or decision.number
        if world.stage == 0 and (not decision.whole_job or self._collectives.is_logging_rank()):
            who = self._watch.announcement(number, None if decision.whole_job else world.pipeline)
            logger.warning(f"{who} after {updates} updates", extra=STDOUT)
        if not decision.whole_job:
            assert isinstance(self._replicas, ElasticReplicas)
            self._replicas.leave()
        raise Preempted(number, whole_job=decision.whole_job)
