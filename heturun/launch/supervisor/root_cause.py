"""Root-cause analysis of a failed job, as a pure state machine: events and times in, the failure to report out.

    rank 3 exits with status 1, no report      primary: its own failure
    rank 1 reports failed(secondary=True)      secondary: it lost a peer; wait SETTLE_S for the peer's report
    rank 2 is killed by mpirun or heturun      secondary
    mpirun itself is killed                    primary: its processes ended only because of that
    rank 1 vanishes after its host was silent  the cause, unless a rank reports an error: MPI has ended the others

The first primary failure is reported; if none arrives within SETTLE_S, the first secondary one.
The wait is RESET_S longer while a rank whose host was once silent is still connected: the host may have rebooted.
A rank that hangs does not fail, so a timeout is reported with what the hang report has found (`hangs.py`).
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from heturun.launch.events import (
    AgentJoined,
    Closed,
    Exited,
    Failed,
    HostUnresponsive,
    JobEvent,
    Lost,
    Signalled,
    Started,
)
from heturun.launch.supervisor.hangs import Hang
from pipeline.core.deadlines import DEADLINES
from pipeline.core.error_report import ErrorReport

SETTLE_S = DEADLINES.root_cause_s
RESET_S = DEADLINES.host_lost_s  # time for a host that has rebooted to reset the connections of its lost ranks
USER_ERROR_STATUS = 2
SIGNALLED = 128  # statuses above this mean death by signal
EXIT_S = 2.0  # time for a rank that reported a failure to exit with its own status


class RootCause(NamedTuple):
    """The failure to report: the rank, its exit status if known, and its message and exception if it has any.

    With a `hang`, that rank has only timed out, and is not to blame unless it is among the suspects.
    """

    rank: int
    exited: int | None
    message: str | None
    error: ErrorReport | None = None
    hang: Hang | None = None


class FailureRecord(NamedTuple):
    """One sign of failure of a rank.

    Attributes:
        secondary: this failure only follows from another failure.
        status: the exit status that the rank announced, or the status of its killed launch command.
        reported: the rank itself reported the failure.
        explained: no better explanation will arrive.
        fell_silent: the rank has vanished without an exit, and its host had stopped responding.
    """

    time: float
    rank: int
    message: str | None
    secondary: bool
    status: int | None = None
    reported: bool = False
    explained: bool = True
    error: ErrorReport | None = None
    fell_silent: bool = False


@dataclass(frozen=True)
class RankStates:
    """Immutable record of a group of ranks: which have started, exited and closed, and their failures in order."""

    ranks: Collection[int]
    started: frozenset[int] = frozenset()
    exits: Mapping[int, int] = field(default_factory=dict)
    failures: tuple[FailureRecord, ...] = ()
    closed: frozenset[int] = frozenset()
    killed: frozenset[int] = frozenset()  # exited ranks that heturun or mpirun ended
    # Ranks whose host has ever been silent. A host that has lost power responds again before its ranks are missed.
    once_silent: frozenset[int] = frozenset()

    def after(self, event: JobEvent, now: float) -> RankStates:
        """Return the state after `event`, which arrived at time `now`; events of other ranks are ignored."""
        if isinstance(event, Lost):
            return self._lost(event, now)
        if isinstance(event, HostUnresponsive):
            return replace(self, once_silent=self.once_silent | (frozenset(event.ranks) & frozenset(self.ranks)))
        if isinstance(event, Signalled | AgentJoined) or event.rank not in self.ranks:
            return self
        if isinstance(event, Started):
            return replace(self, started=self.started | {event.rank})
        if isinstance(event, Closed):
            return replace(self, closed=self.closed | {event.rank})
        if isinstance(event, Failed):
            failure = FailureRecord(now, event.rank, event.message, event.secondary, event.status, reported=True)
            return self._with_failure(failure._replace(error=event.error))
        if isinstance(event, Exited):
            return self._exited(event, now)
        return self

    def _exited(self, event: Exited, now: float) -> RankStates:
        rank = event.rank
        known = replace(self, exits={**self.exits, rank: event.status}, started=self.started | {rank})
        if event.killed:
            known = replace(known, killed=self.killed | {rank})
        failure = FailureRecord(
            now, rank, None, event.killed, explained=not event.killed
        )  # the reason for the kill may still arrive
        return known if event.status == 0 else known._with_failure(failure)

    def _lost(self, event: Lost, now: float) -> RankStates:
        ranks = [rank for rank in event.ranks if rank in self.ranks]
        known = replace(self, closed=self.closed | frozenset(ranks))
        if event.status is not None:  # all ranks except those that exited by themselves
            victims = [rank for rank in ranks if rank not in self.exits or rank in self.killed]
        else:
            victims = [rank for rank in ranks if rank not in self.exits and rank not in self.closed]
        if not victims:
            return known
        rank = next((rank for rank in victims if rank in self.once_silent), victims[0])
        fell_silent = rank in self.once_silent and event.status is None
        failure = FailureRecord(now, rank, event.message, event.status is None, event.status)
        return known._with_failure(failure._replace(explained=event.explained, fell_silent=fell_silent))

    def _with_failure(self, failure: FailureRecord) -> RankStates:
        return replace(self, failures=(*self.failures, failure))

    @property
    def missing(self) -> tuple[int, ...]:
        """Ranks that have not started."""
        return tuple(rank for rank in self.ranks if rank not in self.started)

    @property
    def over(self) -> bool:
        """Whether every rank has exited and all its output has arrived."""
        return len(self.closed) == len(self.ranks)

    @property
    def user_error(self) -> RootCause | None:
        """The first primary failure with exit status 2, actual or announced, which means a usage error."""
        for failure in self.failures:
            rank = failure.rank
            status = self.exits[rank] if failure.message is None else failure.status
            if not failure.secondary and status == USER_ERROR_STATUS:
                return self._root_cause(rank, USER_ERROR_STATUS)
        return None

    def verdict(self, now: float) -> RootCause | None:
        """Return the failure to report; None if there is none, or its status or a primary failure may still arrive."""
        chosen = self._chosen(now)
        if chosen is None:
            return None
        rank = chosen.rank
        if self._may_exit(rank) and chosen.message is not None and now < chosen.time + EXIT_S:
            return None
        return self._root_cause(rank, self._status(rank))

    def next_deadline(self, now: float) -> float | None:
        """Return when the recorded failures turn into a verdict even without a new event."""
        if not self.failures:
            return None
        chosen = self._chosen(now)
        return self._settled_at if chosen is None else chosen.time + EXIT_S

    @property
    def _may_lose_host(self) -> bool:
        """Whether a rank on a host that has been silent may yet turn out to have vanished."""
        return bool(self.once_silent - self.closed)

    @property
    def _settled_at(self) -> float:
        """When the wait for a better explanation of the first failure ends."""
        return self.failures[0].time + SETTLE_S + (RESET_S if self._may_lose_host else 0.0)

    @property
    def primary(self) -> FailureRecord | None:
        """The first primary failure, ignoring the exit of a rank that had reported its failure as secondary."""
        excused = {c.rank for c in self.failures if c.secondary and c.message is not None}
        has_lost_host = any(failure.fell_silent for failure in self.failures)
        for failure in self.failures:
            if has_lost_host and not failure.reported:  # MPI ends the ranks of the other hosts, with any status
                continue
            if not failure.secondary and (failure.message is not None or failure.rank not in excused):
                return failure
        return None

    def _chosen(self, now: float) -> FailureRecord | None:
        """Return the first primary failure or, once none can be expected, a silent host's failure or the first one."""
        primary = self.primary
        if primary is not None and (primary.reported or not self._may_lose_host):
            return primary
        known = self.over and all(failure.explained for failure in self.failures)
        if self.failures and (known or now >= self._settled_at):
            return primary or next((failure for failure in self.failures if failure.fell_silent), self.failures[0])
        return None

    @property
    def killed_externally(self) -> bool:
        """Whether the first failure was an external signal or a lost host, rather than an error in these ranks."""
        if self.primary is not None:
            return self._was_killed(self.primary.rank)
        return any(self._was_killed(failure.rank) for failure in self.failures)

    def _was_killed(self, rank: int) -> bool:
        """Return whether a started rank was killed or lost without having reported a failure of its own."""
        has_own_error = any(c.reported and not c.secondary for c in self.failures if c.rank == rank)
        by_signal = self.exits.get(rank, 0) > SIGNALLED and rank not in self.killed
        ended = any(
            c.status is not None and not c.reported for c in self.failures if c.rank == rank
        )  # its launch command was killed
        lost = rank in self.closed and rank not in self.exits
        return rank in self.started and not has_own_error and (by_signal or ended or lost)

    def _status(self, rank: int) -> int | None:
        """Return the status that a rank announced, else its own exit status, else the status of whatever killed it."""
        rank_failures = [c for c in self.failures if c.rank == rank and c.status is not None]
        has_own_error = any(c.reported and not c.secondary for c in rank_failures)
        if rank in self.exits and rank not in self.killed and not has_own_error:
            return self.exits[rank]
        ordered = sorted(rank_failures, key=lambda c: c.secondary)
        return ordered[0].status if ordered else self.exits.get(rank)

    def _may_exit(self, rank: int) -> bool:
        """Return whether the rank's exit status may still arrive."""
        return rank not in self.exits and rank not in self.closed

    def _root_cause(self, rank: int, status: int | None) -> RootCause:
        """Return a rank's failure with its own message, preferring a primary one."""
        told = [failure for failure in self.failures if failure.rank == rank and failure.message is not None]
        if not told:
            return RootCause(rank, status, None)
        best = min(told, key=lambda failure: (failure.secondary, failure.message or ""))
        return RootCause(rank, status, best.message, best.error)
