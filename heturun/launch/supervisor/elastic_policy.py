"""The fault-tolerance policy of a job, as a pure state machine: events and times in, actions and a verdict out.

a failure before the job is elastic      ends the job; `root_cause` picks the failure to report
  unless: killed, or host lost           a job that will be elastic starts without that pipeline
a rank of an elastic job fails           NotifyHelpers, at once
  once the cause is known                AbandonPipeline; the job ends if too few pipelines remain
  once all its ranks are closed          CleanUpPipeline; RestartPipeline, if allowed and a replica is left
the coordinator fails                    RestartHelper, until three replacements in a row have failed
a helper fails and may not restart       the workers get its role's `grace_s` to exit by themselves
  unless: a fully replicated server      DropServer; once evicted it restarts as often as a pipeline may,
                                         and recovers its shards from their replicas
a pipeline finishes successfully         those that have not finished training get END_S, since a frozen one never
                                         would; those on unresponsive hosts are not waited for
the coordinator stops the job            the pipelines get --timeout to save and exit, for the same reason
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import NamedTuple

from heturun.launch.events import Elastic, HostUnresponsive, JobEvent, Lost, Published, Signalled
from heturun.launch.roles import Helper
from heturun.launch.supervisor.root_cause import SETTLE_S, RankStates, RootCause
from pipeline.cluster.launcher_client import COORDINATOR_SERVING, FINISHED, SERVER_LOST, SERVER_RETURNED, STOPPED
from pipeline.core.deadlines import DEADLINES
from pipeline.core.server_ring import ServerRing

HOST_UNREACHABLE = "its host is down or unreachable"
END_S = DEADLINES.other_pipelines_s


class FaultPolicy(NamedTuple):
    """The user's fault-tolerance options.

    Attributes:
        min_replicas: fewer pipelines end the job; None uses the value that the processes report.
        max_restarts: restarts allowed per pipeline or, if the job is not elastic, of the whole job.
        start_s: time for the processes of a (re)started pipeline to start.
        stop_s: time for the pipelines to exit after the coordinator has stopped the job.
    """

    min_replicas: int | None = None
    max_restarts: int = 0
    start_s: float = 60.0
    stop_s: float = 300.0


class NotifyHelpers(NamedTuple):
    """Action: notify the helpers that this incarnation of a pipeline is lost."""

    pipeline: int
    incarnation: int
    message: str


class AbandonPipeline(NamedTuple):
    """Action: report why a pipeline is lost and how many are left, and stop its remaining ranks."""

    pipeline: int
    incarnation: int
    verdict: RootCause
    left: int


class CleanUpPipeline(NamedTuple):
    """Action: end the launch commands of a lost pipeline, all of whose ranks have exited."""

    pipeline: int
    incarnation: int


class RestartPipeline(NamedTuple):
    """Action: restart a pipeline's processes as this incarnation."""

    pipeline: int
    incarnation: int


class RestartHelper(NamedTuple):
    """Action: report why a helper ended, and restart it as this incarnation."""

    rank: int
    incarnation: int
    verdict: RootCause


class DropServer(NamedTuple):
    """Action: report that a parameter server failed and that the job continues on the replicas of its shards."""

    rank: int
    verdict: RootCause


SupervisorAction = NotifyHelpers | AbandonPipeline | CleanUpPipeline | RestartPipeline | RestartHelper | DropServer


class TooFewPipelines(NamedTuple):
    """Verdict of an elastic job: `left` pipelines remain, `wanted` are required, and `first` is the cause."""

    left: int
    wanted: int
    first: RootCause


class PipelineLoss(NamedTuple):
    """Record of a lost pipeline. `secondary`: it failed only because it was waiting for others."""

    pipeline: int
    incarnation: int
    verdict: RootCause
    secondary: bool


@dataclass(frozen=True)
class PipelineState:
    """State of one pipeline's current incarnation, and how far its loss has been handled.

    `silent` holds the ranks whose hosts are currently unresponsive. `trained`: it has trained to the end.
    """

    number: int
    outcome: RankStates
    incarnation: int = 0
    start_by: float = inf
    notified: bool = False
    lost: bool = False
    gone: bool = False
    silent: frozenset[int] = frozenset()
    trained: bool = False

    def after(self, event: JobEvent, now: float) -> PipelineState:
        """Return the state after `event`; events of other incarnations are ignored."""
        if getattr(event, "incarnation", self.incarnation) != self.incarnation:
            return self
        if isinstance(event, Published) and event.key == FINISHED and event.rank in self.outcome.ranks:
            return replace(self, trained=True)
        if isinstance(event, HostUnresponsive):
            ranks = frozenset(event.ranks) & frozenset(self.outcome.ranks)
            return replace(self, silent=self.silent | ranks if event.silent else self.silent - ranks)
        return replace(self, outcome=self.outcome.after(event, now))

    def at(self, now: float) -> PipelineState:
        """Return the state at time `now`, in which ranks that missed the start deadline are lost."""
        missing = self.outcome.missing
        if self.lost or now < self.start_by or not missing:
            return self
        return self.after(Lost(missing, "it did not start in time", self.incarnation), now)

    def again(self, start_by: float) -> PipelineState:
        """Return the initial state of the next incarnation."""
        return PipelineState(self.number, RankStates(self.outcome.ranks), self.incarnation + 1, start_by)

    def abandoned(self, text: str, now: float) -> PipelineState:
        """Return the state with all unfinished ranks marked as lost."""
        return self.after(Lost(tuple(self.outcome.ranks), text, self.incarnation), now)

    @property
    def runs(self) -> bool:
        return not self.lost and not self.outcome.over

    @property
    def unreachable(self) -> bool:
        return bool(self.silent - self.outcome.closed)

    def next_deadline(self, now: float) -> float | None:
        if self.lost:
            return None
        start_by = self.start_by if self.outcome.missing else inf
        return min(start_by, self.outcome.next_deadline(now) or inf)


@dataclass(frozen=True)
class HelperState:
    """State of a helper's current incarnation.

    Attributes:
        ready: it has published its address.
        dropped: it is a parameter server that the job continues without.
        evicted: the coordinator has announced that to all workers.
        attempts: the replacements that were started since one last took over.
    """

    helper: Helper
    outcome: RankStates
    incarnation: int = 0
    ready: bool = False
    dropped: bool = False
    evicted: bool = False
    attempts: int = 0

    def after(self, event: JobEvent, now: float) -> HelperState:
        """Return the state after `event`; events of other incarnations are ignored."""
        if isinstance(event, Published):
            if event.key in (SERVER_LOST, SERVER_RETURNED) and event.value == self.helper.name:
                lost = event.key == SERVER_LOST
                return replace(self, dropped=lost, evicted=lost)
            if event.key == COORDINATOR_SERVING and event.rank == self.helper.rank:
                return replace(self, attempts=0)
            return replace(self, ready=self.ready or event.key == self.helper.name)
        if getattr(event, "incarnation", self.incarnation) != self.incarnation:
            return self
        return replace(self, outcome=self.outcome.after(event, now))

    @property
    def failed_at(self) -> float:
        """The time of its fatal failure; inf if it has not failed, may restart or is not needed."""
        if self.dropped:
            return inf
        role = self.helper.role
        may_restart = self.incarnation < role.restarts or (self.was_ready and self.attempts < role.replacements)
        final = not may_restart or self.outcome.user_error is not None
        return self.outcome.failures[0].time if self.outcome.failures and final else inf

    @property
    def was_ready(self) -> bool:
        """Whether workers depend on it: it, or a helper that it replaces, has published its address."""
        return self.ready or self.attempts > 0

    def again(self, now: float, max_restarts: int) -> tuple[HelperState, list[RestartHelper]]:
        """Return the new state and the restart action, if one is due. `max_restarts` applies to evicted servers."""
        may = self.incarnation < max_restarts if self.evicted else not self.dropped and self.failed_at == inf
        verdict = self.outcome.verdict(now) if may and self.outcome.over else None
        if verdict is None:
            return self, []
        attempts = self.attempts + 1 if self.helper.role.replacements else 0
        outcome = RankStates(self.outcome.ranks)
        state = replace(self, outcome=outcome, incarnation=self.incarnation + 1, ready=False, attempts=attempts)
        return state, [RestartHelper(self.helper.rank, state.incarnation, verdict)]


@dataclass(frozen=True)
class SupervisorState:
    """Immutable state of all pipelines and helpers of a job.

    Attributes:
        whole: all worker ranks as one group, which decides until the job is elastic.
        helpers: all helpers that the job may start.
        default_min_replicas: the minimum number of pipelines of a job that will become elastic; None for any other job.
        elastic: the minimum number of pipelines that the processes reported; None until all have started training.
        losses: the pipeline losses so far, in order.
        end_by: deadline for the remaining pipelines once one has finished.
        stop_by: deadline for all pipelines once the coordinator has stopped the job.
        stopped: the coordinator found too few pipelines left, so none is restarted.
        server_copies: the replication factor of the parameter servers' shards.
    """

    pipelines: tuple[PipelineState, ...]
    whole: RankStates
    helpers: tuple[HelperState, ...]
    rules: FaultPolicy
    default_min_replicas: int | None = None
    elastic: int | None = None
    losses: tuple[PipelineLoss, ...] = ()
    end_by: float = inf
    stop_by: float = inf
    stopped: bool = False
    server_copies: int = 1

    @classmethod
    def of(
        cls,
        pipelines: Sequence[Collection[int]],
        *,
        helpers: Sequence[Helper],
        rules: FaultPolicy,
        default_min_replicas: int | None = None,
        server_copies: int = 1,
    ) -> SupervisorState:
        """Return the initial state, given the ranks of each pipeline."""
        return cls(
            pipelines=tuple(PipelineState(number, RankStates(tuple(ranks))) for number, ranks in enumerate(pipelines)),
            whole=RankStates(tuple(sorted(rank for ranks in pipelines for rank in ranks))),
            helpers=tuple(HelperState(helper, RankStates((helper.rank,))) for helper in helpers),
            rules=rules,
            default_min_replicas=default_min_replicas,
            server_copies=server_copies,
        )

    def after(self, event: JobEvent, now: float) -> SupervisorState:
        """Return the state after `event`, which arrived at time `now`."""
        if isinstance(event, Elastic):
            begins = self.elastic is None and not self._at_fault.failures
            return replace(self, elastic=event.min_replicas) if begins else self
        if isinstance(event, Published) and event.key == STOPPED:
            return replace(self, stopped=True, stop_by=min(self.stop_by, now + max(END_S, self.rules.stop_s)))
        if isinstance(event, Signalled):
            return self
        if isinstance(event, HostUnresponsive) and event.silent and self.elastic is None:
            event = Lost(event.ranks, HOST_UNREACHABLE, event.incarnation)
        return replace(
            self,
            pipelines=tuple(pipeline.after(event, now) for pipeline in self.pipelines),
            whole=self.whole.after(event, now),
            helpers=tuple(helper.after(event, now) for helper in self.helpers),
        )

    # --- actions

    def orders(self, now: float) -> tuple[SupervisorState, list[SupervisorAction]]:
        """Return the new state and the actions that are due at `now` for lost pipelines and helpers."""
        job_state, orders = self._drop_replicated_servers(now)
        if any(helper.failed_at < inf for helper in job_state.helpers):
            return job_state, orders
        job_state, more = job_state._restart_helpers(now)
        job_state = job_state._at(now)
        orders = [*orders, *more]
        for pipeline in job_state.pipelines:
            if job_state.elastic is not None or pipeline.number in job_state._excused:
                job_state, more = job_state._pipeline_actions(pipeline.at(now), now)
                orders += more
        return job_state, orders

    def _drop_replicated_servers(self, now: float) -> tuple[SupervisorState, list[SupervisorAction]]:
        """Drop failed parameter servers whose shards are all replicated on other servers."""
        servers = [helper for helper in self.helpers if helper.helper.role.keeps_weights]
        lost = frozenset(number for number, server in enumerate(servers) if server.dropped)
        ring = ServerRing(len(servers), self.server_copies, lost)
        for number, server in enumerate(servers):
            verdict = server.outcome.verdict(now) if server.ready and server.failed_at < inf else None
            if verdict is not None and ring.without(number).whole:
                dropped = replace(server, dropped=True)
                helpers = tuple(dropped if helper is server else helper for helper in self.helpers)
                job_state, more = replace(self, helpers=helpers)._drop_replicated_servers(now)
                return job_state, [DropServer(server.helper.rank, verdict), *more]
        return self, []

    def _restart_helpers(self, now: float) -> tuple[SupervisorState, list[SupervisorAction]]:
        """Restart failed helpers as long as a pipeline is running."""
        if self.closed:
            return self, []
        states = [helper.again(now, self.rules.max_restarts) for helper in self.helpers]
        helpers = tuple(state for state, _ in states)
        actions: list[SupervisorAction] = [action for _, more in states for action in more]
        return replace(self, helpers=helpers), actions

    @property
    def _excused(self) -> frozenset[int]:
        """The pipelines lost before training began; the job starts without them."""
        if self.elastic is not None or self.default_min_replicas is None:
            return frozenset()
        lost = {loss.pipeline for loss in self.losses}
        return frozenset(p.number for p in self.pipelines if p.number in lost or p.outcome.killed_externally)

    @property
    def _at_fault(self) -> RankStates:
        """The rank states without the failures of excused pipelines; the rest end a job that is not yet elastic."""
        excused = {rank for number in self._excused for rank in self.pipelines[number].outcome.ranks}
        if not excused:
            return self.whole
        return replace(self.whole, failures=tuple(c for c in self.whole.failures if c.rank not in excused))

    def _at(self, now: float) -> SupervisorState:
        """Give up on all pipelines past `stop_by`; once one has finished, on those unreachable or past `end_by`."""
        if now >= self.stop_by:
            reason = "it did not exit after the coordinator had stopped the job"
            return replace(self, pipelines=tuple(pipeline.abandoned(reason, now) for pipeline in self.pipelines))
        finished = any(pipeline.outcome.over and not pipeline.outcome.failures for pipeline in self.pipelines)
        if self.elastic is None or not finished:
            return self
        end_by = min(self.end_by, now + END_S)
        pipelines = []
        for pipeline in self.pipelines:
            if pipeline.unreachable:
                pipeline = pipeline.abandoned(HOST_UNREACHABLE, now)
            elif not pipeline.trained and now >= end_by:
                pipeline = pipeline.abandoned(f"it had not ended {END_S:g} s after the others", now)
            pipelines.append(pipeline)
        return replace(self, end_by=end_by, pipelines=tuple(pipelines))

    def _pipeline_actions(self, pipeline: PipelineState, now: float) -> tuple[SupervisorState, list[SupervisorAction]]:
        job_state = self
        orders = list[SupervisorAction]()
        known = (pipeline.number, pipeline.incarnation)
        if pipeline.outcome.failures and not pipeline.notified:
            pipeline = replace(pipeline, notified=True)
            orders.append(NotifyHelpers(*known, _last_line(pipeline.outcome.failures[0].message) or "a process ended"))
        verdict = None if pipeline.lost else pipeline.outcome.verdict(now)
        if verdict is not None:
            pipeline = replace(pipeline, lost=True)
            loss = PipelineLoss(*known, verdict, secondary=pipeline.outcome.primary is None)
            job_state = replace(job_state._with(pipeline), losses=(*job_state.losses, loss))
            orders.append(AbandonPipeline(*known, verdict, job_state.left))
        if pipeline.lost and not pipeline.gone and pipeline.outcome.over:
            pipeline = replace(pipeline, gone=True)
            orders.append(CleanUpPipeline(*known))
            if job_state._may_restart(pipeline):
                pipeline = pipeline.again(now + self.rules.start_s)
                orders.append(RestartPipeline(pipeline.number, pipeline.incarnation))
        return job_state._with(pipeline), orders

    def _with(self, changed: PipelineState) -> SupervisorState:
        return replace(self, pipelines=tuple(changed if p.number == changed.number else p for p in self.pipelines))

    def _may_restart(self, pipeline: PipelineState) -> bool:
        allowed = pipeline.incarnation < self.rules.max_restarts and self.left >= self.wanted
        return (
            allowed
            and not self.stopped
            and any(other.runs for other in self.pipelines if other.number != pipeline.number)
        )

    # --- verdict

    @property
    def left(self) -> int:
        """The number of pipelines that are not lost."""
        return sum(not pipeline.lost for pipeline in self.pipelines)

    @property
    def wanted(self) -> int:
        """The minimum number of pipelines."""
        requested = self.default_min_replicas if self.elastic is None else self.elastic
        return max(1, requested or 1) if self.rules.min_replicas is None else self.rules.min_replicas

    def verdict(self, now: float) -> RootCause | TooFewPipelines | None:
        """Return why the job must end, or None if it may continue."""
        failed = self._failed
        if failed is not None:
            return failed.outcome.verdict(now) if now >= self._fatal_at(failed) else None
        if self.elastic is None:
            return self._startup_verdict(now)
        user_errors = (pipeline.outcome.user_error for pipeline in self.pipelines)
        user_error = next((error for error in user_errors if error is not None), None)
        if user_error is not None:
            return user_error
        if self.left >= self.wanted or now < self._settled_at:
            return None
        return TooFewPipelines(self.left, self.wanted, self._cause)

    def _startup_verdict(self, now: float) -> RootCause | TooFewPipelines | None:
        verdict = self._at_fault.verdict(now)
        if verdict is not None or not self.losses:
            return verdict
        if self.left < self.wanted:
            return TooFewPipelines(self.left, self.wanted, self._cause)
        # the others finished without the job ever becoming elastic
        return self.losses[0].verdict if self.closed else None

    @property
    def _cause(self) -> RootCause:
        """The cause of the first primary pipeline loss, else of the first loss."""
        return min(self.losses, key=lambda loss: loss.secondary).verdict

    @property
    def _settled_at(self) -> float:
        """The time until which a helper's failure may still arrive and explain the pipelines' secondary failures."""
        outcomes = [pipeline.outcome for pipeline in self.pipelines]
        helped = any(helper.ready for helper in self.helpers)
        if not helped or any(outcome.primary is not None for outcome in outcomes):
            return 0.0
        times = [failure.time for outcome in outcomes for failure in outcome.failures]
        return max(times, default=0.0) + SETTLE_S

    @property
    def _failed(self) -> HelperState | None:
        """The helper whose failure ends the job, unless a worker failed first."""
        others = self._at_fault.primary if self.elastic is None else None
        failed = min(self.helpers, key=lambda helper: helper.failed_at, default=None)
        if failed is None or failed.failed_at == inf or (others is not None and others.time < failed.failed_at):
            return None
        return failed

    def _fatal_at(self, failed: HelperState) -> float:
        """Return when a helper's failure ends the job: after its grace period if it was ready and workers still run."""
        waits = failed.was_ready and not self.closed
        return failed.failed_at + (failed.helper.role.grace_s if waits else 0.0)

    def next_deadline(self, now: float) -> float | None:
        """Return the next time at which an action or a verdict may become due without a new event."""
        failed = self._failed
        if failed is not None:
            return self._fatal_at(failed) if now < self._fatal_at(failed) else failed.outcome.next_deadline(now)
        helped = [helper.outcome.next_deadline(now) for helper in self.helpers]
        times = [self._pipeline_deadline(now), *[time for time in helped if time is not None and time > now]]
        return min((time for time in times if time is not None), default=None)

    def _pipeline_deadline(self, now: float) -> float | None:
        if self.elastic is None:
            times = [self.pipelines[number].next_deadline(now) for number in self._excused]
            times.append(self._at_fault.next_deadline(now))
            return min((time for time in times if time is not None and time < inf), default=None)
        times = [pipeline.next_deadline(now) for pipeline in self.pipelines]
        times += [when for when in (self.end_by, self.stop_by) if now < when and not self.closed]
        times.append(self._settled_at if self.left < self.wanted else None)
        return min((time for time in times if time is not None and time < inf), default=None)

    @property
    def over(self) -> bool:
        """Whether the job has ended successfully. Call `orders` first, since it may restart a pipeline."""
        enough = not self.losses if self.elastic is None else self.left >= self.wanted
        judged = all(pipeline.lost or not pipeline.outcome.failures for pipeline in self.pipelines)
        return self.closed and enough and judged and all(helper.failed_at == inf for helper in self.helpers)

    @property
    def closed(self) -> bool:
        """Whether all ranks of all pipelines have exited."""
        return all(pipeline.outcome.over for pipeline in self.pipelines)

    @property
    def missing(self) -> tuple[int, ...]:
        """The ranks that should have started but never did."""
        expected = [pipeline for pipeline in self.pipelines if not pipeline.lost and pipeline.incarnation == 0]
        outcomes = [pipeline.outcome for pipeline in expected]
        outcomes += [
            helper_state.outcome
            for helper_state in self.helpers
            if not helper_state.helper.role.on_demand and helper_state.incarnation == 0
        ]
        return tuple(sorted(rank for outcome in outcomes for rank in outcome.missing))

    def unstarted(self, ranks: Collection[int], incarnation: int) -> tuple[int, ...]:
        """Return those of `ranks` whose current incarnation is `incarnation` and has not started."""
        return tuple(rank for part in self._parts(incarnation) for rank in part.missing if rank in ranks)

    def open(self, ranks: Collection[int], incarnation: int) -> tuple[int, ...]:
        """Return those of `ranks` whose current incarnation is `incarnation` and is not closed."""
        return tuple(
            rank
            for part in self._parts(incarnation)
            for rank in part.ranks
            if rank in ranks and rank not in part.closed
        )

    def has_lost(self, ranks: Collection[int], incarnation: int) -> bool:
        """Whether any of `ranks` was lost in this incarnation."""
        lost = [(loss.incarnation, self.pipelines[loss.pipeline].outcome.ranks) for loss in self.losses]
        return any(when == incarnation and set(theirs) & set(ranks) for when, theirs in lost)

    def _parts(self, incarnation: int) -> list[RankStates]:
        all_parts: list[PipelineState | HelperState] = [*self.pipelines, *self.helpers]
        return [part.outcome for part in all_parts if part.incarnation == incarnation]


def _last_line(message: str | None) -> str:
    """Return the last line of a traceback, which names the error."""
    return (message or "").strip().rpartition("\n")[2].strip()
