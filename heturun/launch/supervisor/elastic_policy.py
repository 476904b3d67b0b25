"""The fault-tolerance policy of a job, as a pure state machine: events and times in, actions and a verdict out.

a failure before the job is elastic      ends the job; `root_cause` picks the failure to report
  unless: killed, or host lost           a job that will be elastic starts without that pipeline
a rank of an elastic job fails           NotifyHelpers, at once
  once the cause is known                AbandonPipeline; the job ends if too few pipelines remain
  once all its ranks are closed          CleanUpPipeline; RestartPipeline when `recovery.py` says, if a replica is left
a host is silent                         its pipelines are lost after OUTAGE_S if enough others run, and otherwise
                                         once its connections end (`ProcessPlan.lost_s`) or another of their ranks fails
the coordinator fails                    RestartHelper, until three replacements in a row have failed
a helper fails and may not restart       the workers get its role's `grace_s` to exit by themselves, or time to save
  unless: a fully replicated server      DropServer; once evicted it restarts as often as a pipeline may,
                                         and recovers its shards from their replicas
a pipeline finishes successfully         pipelines that have not finished training get END_S, since a frozen one never
                                         exits; pipelines on unresponsive hosts are not waited for
the coordinator stops the job            the pipelines get --timeout to save and exit, for the same reason
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf
from typing import NamedTuple

from heturun.launch.events import Elastic, HangReport, HostUnresponsive, JobEvent, Lost, Published, Signalled
from heturun.launch.roles import LAST_CHECKPOINT_S, Helper
from heturun.launch.supervisor.faults import NCCL_TIMEOUT, Cause, Fault, classify, error_of, is_stop, is_timeout
from heturun.launch.supervisor.hangs import Hang, diagnose
from heturun.launch.supervisor.recovery import JOB, WAIT_S, Kind, Part, Record, Recovery
from heturun.launch.supervisor.root_cause import SETTLE_S, RankStates, RootCause
from pipeline.cluster.launcher_client import (
    COORDINATOR_SERVING,
    DIFFERS,
    EMERGENCY_SAVE,
    FINISHED,
    FIRST_STEP,
    SERVER_LOST,
    SERVER_RETURNED,
    STOPPED,
    VALIDATES,
)
from pipeline.cluster.signals import SAVES
from pipeline.core.deadlines import DEADLINES
from pipeline.core.error_report import ErrorReport
from pipeline.core.resume_rule import LAST_SAVE
from pipeline.core.server_ring import ServerRing

HOST_UNREACHABLE = "its host is down or unreachable"
OUTAGE_S = DEADLINES.outage_s
END_S = DEADLINES.other_pipelines_s
TOGETHER_S = 60.0  # losses within this time of a job's end may have caused that end
HANG_EXPLAINS_S = 45.0  # how long a hang report explains timeouts; timeouts in its first 30 s get no new report

Tail = Callable[[int], Sequence[str]]  # rank -> the last lines of its stderr


class FaultPolicy(NamedTuple):
    """The user's fault-tolerance options.

    Attributes:
        min_replicas: the job ends if fewer pipelines remain; None uses the value that the processes report.
        max_restarts: restarts allowed per pipeline, and of the whole job.
        start_s: time for the processes of a (re)started pipeline to start.
        stop_s: time for the pipelines to exit after the coordinator has stopped the job.
        wait_s: how long a job that cannot start again waits for its hosts.
    """

    min_replicas: int | None = None
    max_restarts: int = 0
    start_s: float = 60.0
    stop_s: float = 300.0
    wait_s: float = WAIT_S


class NotifyHelpers(NamedTuple):
    """Action: notify the helpers that this incarnation of a pipeline is lost."""

    pipeline: int
    incarnation: int
    message: str


class AbandonPipeline(NamedTuple):
    """Action: report why a pipeline is lost and how many are left, and stop its remaining ranks.

    `is_repeat`: the pipeline's start has failed for a reason that has been reported already.
    """

    pipeline: int
    incarnation: int
    verdict: RootCause
    left: int
    is_repeat: bool = False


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
    """Record of a lost pipeline.

    Attributes:
        secondary: the pipeline failed only because it was waiting for others.
        was_blocked: an obstacle (`Fault.is_obstacle`) kept the pipeline from making its first step.
    """

    pipeline: int
    incarnation: int
    verdict: RootCause
    secondary: bool
    fault: Fault
    time: float
    had_joined: bool
    was_blocked: bool = False


@dataclass(frozen=True)
class PipelineState:
    """State of one pipeline's current incarnation, and how far its loss has been handled.

    Attributes:
        silent: the ranks whose hosts are currently unresponsive.
        silent_at: since when their silence counts towards `OUTAGE_S`; inf if there are none.
        trained: the pipeline has finished training.
        joined_at: when the pipeline reached the coordinator.
        validating: the ranks that have begun, before their first step, the validation that their checkpoint lacks.
        stepped: the ranks that have made a step.
        began_at: when all ranks had made a step.
        differences: how each rank's program differs from the job's.
    """

    number: int
    outcome: RankStates
    incarnation: int = 0
    start_by: float = inf
    notified: bool = False
    lost: bool = False
    gone: bool = False
    silent: frozenset[int] = frozenset()
    silent_at: float = inf
    trained: bool = False
    joined_at: float | None = None
    validating: frozenset[int] = frozenset()
    stepped: frozenset[int] = frozenset()
    began_at: float | None = None
    differences: Mapping[int, str] = field(default_factory=dict)

    @property
    def part(self) -> Part:
        return Part(Kind.PIPELINE, self.number)

    def after(self, event: JobEvent, now: float) -> PipelineState:
        """Return the state after `event`; events of other incarnations are ignored."""
        if getattr(event, "incarnation", self.incarnation) != self.incarnation:
            return self
        if isinstance(event, Published) and event.key == FINISHED and event.rank in self.outcome.ranks:
            return replace(self, trained=True)
        if isinstance(event, Published) and event.key == VALIDATES and event.rank in self.outcome.ranks:
            return replace(self, validating=self.validating | {event.rank})
        if isinstance(event, Published) and event.key == FIRST_STEP and event.rank in self.outcome.ranks:
            stepped = self.stepped | {event.rank}
            if self.began_at is None and stepped.issuperset(self.outcome.ranks):
                return replace(self, stepped=stepped, began_at=now)
            return replace(self, stepped=stepped)
        if isinstance(event, Published) and event.key == DIFFERS and event.rank in self.outcome.ranks:
            return replace(self, differences={**self.differences, event.rank: event.value})
        if isinstance(event, HostUnresponsive):
            ranks = frozenset(event.ranks) & frozenset(self.outcome.ranks)
            silent = self.silent | ranks if event.silent else self.silent - ranks
            silent_at = min(self.silent_at, now) if silent else inf
            return replace(self, silent=silent, silent_at=silent_at, outcome=self.outcome.after(event, now))
        return replace(self, outcome=self.outcome.after(event, now))

    def without_silent_ranks(self, now: float) -> PipelineState:
        """Return the state in which the ranks of the unresponsive hosts are lost."""
        return self.after(Lost(tuple(sorted(self.silent)), HOST_UNREACHABLE, self.incarnation), now)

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
        outage_end = self.silent_at + OUTAGE_S
        return min(start_by, outage_end if now < outage_end else inf, self.outcome.next_deadline(now) or inf)


@dataclass(frozen=True)
class HelperState:
    """State of a helper's current incarnation.

    Attributes:
        ready: the helper has published its address.
        dropped: the helper is a parameter server that the job continues without.
        evicted: the coordinator has announced the server's loss to all workers.
        attempts: the number of replacements started since a replacement last took over.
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
        """Whether workers depend on this helper: it, or a helper that it replaces, has published its address."""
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
        whole: all worker ranks as one group, whose outcome decides the verdict until the job is elastic.
        helpers: all helpers that the job may start.
        default_min_replicas: the minimum number of pipelines of a job that will become elastic; None for any other job.
        elastic: the minimum number of pipelines that the processes reported; None until all have started training.
        losses: the pipeline losses so far, in order.
        end_by: deadline for the remaining pipelines once one has finished.
        stop_by: deadline for all pipelines once the coordinator has stopped the job.
        stopped: the coordinator found too few pipelines left, so none is restarted.
        server_copies: the replication factor of the parameter servers' shards.
        is_restart: an earlier attempt has run.
        has_resumed: the earlier attempt was elastic, so this attempt survives the loss of a pipeline from its start.
        began_at: when the first pipeline of this attempt had made a step.
        saves: the workers have begun to train with checkpoints.
        saving_until: deadline of an emergency save; it extends the time that the workers have to exit.
        is_edited: the program that was last started differs from the program that has trained.
        has_own_loop: the program runs its own training loop, so only the program knows whether steps remain.
        hang, hang_at: what the last hang report has shown, and when.
        timed_out_at: when a worker last timed out and asked for a hang report.
    """

    pipelines: tuple[PipelineState, ...]
    whole: RankStates
    helpers: tuple[HelperState, ...]
    rules: FaultPolicy
    recovery: Recovery
    default_min_replicas: int | None = None
    elastic: int | None = None
    losses: tuple[PipelineLoss, ...] = ()
    end_by: float = inf
    stop_by: float = inf
    stopped: bool = False
    server_copies: int = 1
    is_restart: bool = False
    has_resumed: bool = False
    saves: bool = False
    saving_until: float = -inf
    is_edited: bool = False
    has_own_loop: bool = False
    began_at: float | None = None
    hang: Hang = field(default_factory=Hang)
    hang_at: float = -inf
    timed_out_at: float = -inf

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
            recovery=Recovery(rules.max_restarts, rules.wait_s),
            default_min_replicas=default_min_replicas,
            server_copies=server_copies,
        )

    def following(self, previous: SupervisorState, now: float) -> SupervisorState:
        """Return the initial state of an attempt that repeats the layout of `previous`."""
        state = replace(self, has_own_loop=previous.has_own_loop)
        return state._restarted(previous.recovery, previous.elastic, now)

    def continuing(self, now: float) -> SupervisorState:
        """Return the initial state of a job that has trained under an earlier launcher."""
        return self._restarted(self.recovery.trains(), self.default_min_replicas, now)

    def _restarted(self, recovery: Recovery, elastic: int | None, now: float) -> SupervisorState:
        state = replace(self, recovery=recovery, is_restart=True)
        if elastic is None:
            return state
        pipelines = tuple(replace(pipeline, start_by=now + self.rules.start_s) for pipeline in self.pipelines)
        return replace(state, pipelines=pipelines, elastic=elastic, has_resumed=True)

    def after(self, event: JobEvent, now: float) -> SupervisorState:
        """Return the state after `event`, which arrived at time `now`."""
        if isinstance(event, Elastic):
            return self._joined(event, now)
        if isinstance(event, Published) and event.key == STOPPED:
            return replace(self, stopped=True, stop_by=min(self.stop_by, now + max(END_S, self.rules.stop_s)))
        if isinstance(event, Published) and event.key == SAVES:
            return replace(self, saves=self.saves or bool(event.value))
        if isinstance(event, Published) and event.key == EMERGENCY_SAVE:
            return replace(self, saving_until=now + float(event.value))
        if isinstance(event, Published) and event.key == LAST_SAVE:  # a frozen pipeline must not delay the end
            return replace(self, saving_until=min(self.saving_until, now + END_S))
        if isinstance(event, HangReport):
            return self._after_hang_report(event, now)
        if isinstance(event, Signalled):
            return self
        if isinstance(event, HostUnresponsive) and event.silent and self.elastic is None:
            event = Lost(event.ranks, HOST_UNREACHABLE, event.incarnation)
        pipelines = [pipeline.after(event, now) for pipeline in self.pipelines]
        if isinstance(event, HostUnresponsive) and not event.silent:
            # After an outage the connections answer one by one, so those that are still silent get new time.
            pipelines = [replace(pipeline, silent_at=max(pipeline.silent_at, now)) for pipeline in pipelines]
        state = replace(
            self,
            pipelines=tuple(pipelines),
            whole=self.whole.after(event, now),
            helpers=tuple(helper.after(event, now) for helper in self.helpers),
        )
        if state.began_at is None and any(pipeline.began_at is not None for pipeline in state.pipelines):
            return replace(state, began_at=now, recovery=state.recovery.trains())
        return state

    def _after_hang_report(self, report: HangReport, now: float) -> SupervisorState:
        is_failing = any(pipeline.outcome.failures and not pipeline.lost for pipeline in self.pipelines)
        if report.rank is None and is_failing:  # the ranks no longer are where they hung
            return self
        if not report.statuses:  # no worker trains yet
            return replace(self, hang_at=-inf)
        failed = {failure.rank for pipeline in self.pipelines for failure in pipeline.outcome.failures}
        timed_out_at = self.timed_out_at if report.rank is None else now
        hang = diagnose(report.statuses, failed=failed, timed_out=report.rank)
        return replace(self, hang=hang, hang_at=now, timed_out_at=timed_out_at)

    def with_hang(self, verdict: RootCause, now: float, tail: Tail = lambda _: ()) -> RootCause:
        """Return `verdict` with the hang's diagnosis attached, if the failure is a timeout or has followed from one."""
        pipeline = next((pipeline for pipeline in self.pipelines if verdict.rank in pipeline.outcome.ranks), None)
        if pipeline is None or verdict.hang is not None:
            return verdict
        error = error_of(verdict, tail(verdict.rank)) or ErrorReport("")
        if now > self.hang_at + HANG_EXPLAINS_S:
            return verdict._replace(hang=Hang()) if NCCL_TIMEOUT.search(error.line) else verdict

        # Gloo closes its connections at a timeout, so another rank's error may be the first to arrive.
        outcome = self.whole if self.elastic is None else pipeline.outcome
        has_lost_a_peer = outcome.primary is None and verdict.error is not None and not is_stop(verdict)
        follows_timeout = has_lost_a_peer and now <= self.timed_out_at + HANG_EXPLAINS_S
        if not is_timeout(error) and not follows_timeout:
            return verdict
        return verdict._replace(hang=self.hang.seen_by(outcome.ranks))

    def _joined(self, event: Elastic, now: float) -> SupervisorState:
        state = self
        begins = self.elastic is None and not self._at_fault.failures
        for pipeline in self.pipelines:
            starts_with_job = begins and pipeline.incarnation == 0
            if pipeline.joined_at is None and (starts_with_job or event.rank in pipeline.outcome.ranks):
                state = state._with(replace(pipeline, joined_at=now))
        return replace(state, elastic=event.min_replicas) if begins else state

    # --- actions

    def orders(self, now: float, tail: Tail = lambda _: ()) -> tuple[SupervisorState, list[SupervisorAction]]:
        """Return the new state and the actions that are due at `now` for lost pipelines and helpers."""
        job_state, orders = self._drop_replicated_servers(now)
        if any(helper.failed_at < inf for helper in job_state.helpers):
            return job_state, orders
        job_state, more = job_state._restart_helpers(now)
        job_state = job_state._without_starting_pipelines(now)._without_silent_hosts(now)._at(now)
        orders = [*orders, *more]
        for pipeline in job_state.pipelines:
            if job_state.elastic is not None or pipeline.number in job_state._excused:
                job_state, more = job_state._pipeline_actions(pipeline.at(now), now, tail)
                orders += more
        for pipeline in job_state.pipelines:
            if now >= job_state._restart_at(pipeline):
                job_state = job_state._with(pipeline.again(now + self.rules.start_s))
                orders.append(RestartPipeline(pipeline.number, pipeline.incarnation + 1))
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
        """Abandon all pipelines past `stop_by`; once one has finished, also those unreachable or past `end_by`."""
        if now >= max(self.stop_by, self.saving_until):
            reason = "it did not exit after the coordinator had stopped the job"
            return replace(self, pipelines=tuple(pipeline.abandoned(reason, now) for pipeline in self.pipelines))
        finished = any(pipeline.outcome.over and not pipeline.outcome.failures for pipeline in self.pipelines)
        if self.elastic is None or not finished:
            return self
        end_by = min(self.end_by, now + END_S)
        pipelines = []
        for pipeline in self.pipelines:
            is_being_tried = self.record_of(pipeline.number).is_free and bool(pipeline.outcome.missing)
            if pipeline.unreachable or is_being_tried:
                pipeline = pipeline.abandoned(HOST_UNREACHABLE, now)
            elif not pipeline.trained and now >= end_by:
                pipeline = pipeline.abandoned(f"it had not exited {END_S:g} s after the others", now)
            pipelines.append(pipeline)
        return replace(self, end_by=end_by, pipelines=tuple(pipelines))

    def _without_starting_pipelines(self, now: float) -> SupervisorState:
        """Once the coordinator has stopped the job, abandon the restarts that are under way: none has work to save."""
        state = self
        if self.stop_by == inf or self.elastic is None:
            return state
        for pipeline in self.pipelines:
            if pipeline.incarnation and pipeline.joined_at is None and not pipeline.outcome.failures:
                state = state._with(pipeline.abandoned("the job stopped while this pipeline was starting", now))
        return state

    def _without_silent_hosts(self, now: float) -> SupervisorState:
        """Mark a pipeline's silent ranks as lost if it has failed, or if the job has run without it for `OUTAGE_S`."""
        state = self
        reachable = [pipeline for pipeline in self.pipelines if pipeline.runs and not pipeline.unreachable]
        has_enough = sum(pipeline.joined_at is not None for pipeline in reachable) >= self.wanted
        for pipeline in self.pipelines:
            is_overdue = has_enough and now >= pipeline.silent_at + OUTAGE_S
            if pipeline.unreachable and (is_overdue or pipeline.outcome.failures):
                state = state._with(pipeline.without_silent_ranks(now))
        return state

    def _pipeline_actions(
        self, pipeline: PipelineState, now: float, tail: Tail
    ) -> tuple[SupervisorState, list[SupervisorAction]]:
        job_state = self
        orders = list[SupervisorAction]()
        known = (pipeline.number, pipeline.incarnation)
        if pipeline.outcome.failures and not pipeline.notified:
            pipeline = replace(pipeline, notified=True)
            if pipeline.outcome.started or not pipeline.incarnation:  # otherwise the helpers know it as lost
                first = pipeline.outcome.failures[0]
                error = error_of(RootCause(first.rank, first.status, first.message, first.error))
                orders.append(NotifyHelpers(*known, "a process exited" if error is None else error.line))
        verdict = None if pipeline.lost else pipeline.outcome.verdict(now)
        if verdict is not None:
            verdict = job_state.with_hang(verdict, now, tail)
            pipeline = replace(pipeline, lost=True)
            job_state, abandon = job_state._with(pipeline)._lose(pipeline, verdict, now, tail)
            orders.append(abandon)
        if pipeline.lost and not pipeline.gone and pipeline.outcome.over:
            pipeline = replace(pipeline, gone=True)
            orders.append(CleanUpPipeline(*known))
        return job_state._with(pipeline), orders

    def _lose(
        self, pipeline: PipelineState, verdict: RootCause, now: float, tail: Tail
    ) -> tuple[SupervisorState, AbandonPipeline]:
        """Record a pipeline's loss, and ask the recovery policy about it."""
        fault = self._classify(verdict, pipeline.outcome, tail, is_restart=self.is_restart or pipeline.incarnation > 0)
        worked_s = None if pipeline.began_at is None else now - pipeline.began_at
        recovery = self._counting_timeout(fault, now).failed(pipeline.part, fault, now, worked_s=worked_s)
        secondary = pipeline.outcome.primary is None or is_stop(verdict)
        loss = PipelineLoss(
            pipeline.number,
            pipeline.incarnation,
            verdict,
            secondary,
            fault,
            now,
            had_joined=pipeline.joined_at is not None,
            was_blocked=recovery.of(pipeline.part).is_free,
        )

        if secondary and self.stop_by < inf and not loss.had_joined:  # a cancelled start is no failure
            state = replace(self, losses=(*self.losses, loss))
            return state, AbandonPipeline(pipeline.number, pipeline.incarnation, verdict, self.left, is_repeat=True)

        earlier = [other for other in self.losses if other.pipeline == pipeline.number]
        is_repeat = loss.was_blocked and bool(earlier) and earlier[-1].was_blocked and earlier[-1].fault == fault
        losses = list(self.losses)
        if is_repeat:  # a host that is away for days is tried thousands of times
            losses.remove(earlier[-1])
        state = replace(self, recovery=recovery, losses=(*losses, loss))
        return state, AbandonPipeline(pipeline.number, pipeline.incarnation, verdict, self.left, is_repeat)

    def _classify(self, verdict: RootCause, outcome: RankStates, tail: Tail, *, is_restart: bool) -> Fault:
        classify_failure = partial(
            classify,
            verdict,
            tail(verdict.rank),
            secondary=outcome.primary is None,
            has_started=not outcome.missing,
            differs=self.difference(verdict.rank) is not None,
            is_restart=is_restart,
            has_begun_validation=any(verdict.rank in pipeline.validating for pipeline in self.pipelines),
        )
        fault = classify_failure(suspects_program=self.is_edited)
        last = self.recovery.of(JOB)
        recurs = last.fault is not None and not last.is_free and last.fault.error == fault.error
        if self.has_own_loop and recurs:  # the error may come after the loop, when no step is left
            return classify_failure(suspects_program=True)
        return fault

    def difference(self, rank: int) -> str | None:
        """Return how a rank has found its program to differ from the job's, if it has."""
        return next((pipeline.differences[rank] for pipeline in self.pipelines if rank in pipeline.differences), None)

    def _with(self, changed: PipelineState) -> SupervisorState:
        return replace(self, pipelines=tuple(changed if p.number == changed.number else p for p in self.pipelines))

    def record_of(self, pipeline: int) -> Record:
        """Return the recovery policy's record of a pipeline."""
        return self.recovery.of(self.pipelines[pipeline].part)

    @property
    def admits_restarts(self) -> bool:
        """Whether a restarted pipeline would find a job to join."""
        is_ending = self.stopped or self.end_by < inf or self.left < self.wanted
        running = [pipeline for pipeline in self.pipelines if pipeline.runs]
        if any(loss.had_joined for loss in self.losses):  # the job has begun, so only joined pipelines keep it running
            running = [pipeline for pipeline in running if pipeline.joined_at is not None]
        return not is_ending and bool(running)

    def _restart_at(self, pipeline: PipelineState) -> float:
        """Return when a pipeline starts again; inf if that is not due."""
        if not pipeline.gone or not self.admits_restarts:
            return inf
        return self.record_of(pipeline.number).retry_at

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
        user_error = self._user_error
        if user_error is not None:
            return user_error
        if self.recovery.keeps_timing_out and self.losses:
            return self.losses[-1].verdict
        if self.left >= self.wanted or now < self._settled_at:
            return None
        return TooFewPipelines(self.left, self.wanted, self._cause)

    @property
    def _user_error(self) -> RootCause | None:
        """The usage error that ends the job. An error after a restart costs only its pipeline: the command has run."""
        for loss in self.losses:
            if loss.fault.cause is Cause.DIVERGED:  # no replica can fix a diverged loss
                return loss.verdict
        if self.has_resumed:
            return None
        for loss in self.losses:
            if not loss.incarnation and loss.fault.cause in (Cause.USAGE_ERROR, Cause.HOST_DIFFERS):
                return loss.verdict
        for pipeline in self.pipelines:
            error = pipeline.outcome.user_error
            if error is not None and not pipeline.incarnation and classify(error).cause is Cause.USAGE_ERROR:
                return error
        return None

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
        return self._decisive_loss.verdict

    @property
    def _decisive_loss(self) -> PipelineLoss:
        """The loss that explains why too few pipelines are left: the first of `last_losses` that is not secondary."""
        last_losses = self.last_losses
        unreached = [loss for loss in last_losses if loss.fault.cause is Cause.UNREACHABLE]
        consequences = (Cause.UNREACHABLE, Cause.WORKER_LOST, Cause.DEVICE_FAILED)
        if unreached and all(not loss.had_joined and loss.fault.cause in consequences for loss in last_losses):
            return unreached[0]  # the job can start once that host is back
        return min(last_losses, key=lambda loss: (not loss.had_joined, loss.secondary))

    @property
    def last_losses(self) -> list[PipelineLoss]:
        """The losses that have ended the job, without those that it had long survived or recovered from."""
        stopped_at = self.stop_by - max(END_S, self.rules.stop_s)
        ended_at = min(stopped_at, self.losses[-1].time)
        recent = [loss for loss in self.losses if loss.time >= ended_at - TOGETHER_S]
        last_joined = {loss.pipeline: loss.incarnation for loss in recent if loss.had_joined}
        return [loss for loss in recent if loss.incarnation >= last_joined.get(loss.pipeline, 0)]

    def fault(self, end: RootCause | TooFewPipelines, tail: Tail = lambda _: ()) -> Fault:
        """Return the kind of the failure that has ended the job."""
        if isinstance(end, TooFewPipelines):
            return self._decisive_loss.fault
        outcome = next((state.outcome for state in self.helpers if state.helper.rank == end.rank), self.whole)
        was_ready = any(state.was_ready for state in self.helpers if state.helper.rank == end.rank)
        return self._classify(end, outcome, tail, is_restart=self.is_restart and not was_ready)

    def ended_by(self, fault: Fault, now: float, *, saved: bool) -> SupervisorState:
        """Return the state after the recovery policy has judged this attempt. `saved`: the attempt made progress."""
        worked_s = None if self.began_at is None else now - self.began_at
        recovery = self._counting_timeout(fault, now).failed(JOB, fault, now, worked_s=worked_s, saved=saved)
        return replace(self, recovery=recovery)

    def _counting_timeout(self, fault: Fault, now: float) -> Recovery:
        """Count a timeout once per hang report, since one timeout may cost several pipelines and then the job."""
        is_reported = now <= self.timed_out_at + HANG_EXPLAINS_S + self.rules.stop_s
        return self.recovery.counting_timeout(fault, self.timed_out_at if is_reported else now)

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
        if not failed.was_ready or self.closed:
            return failed.failed_at
        grace_s = LAST_CHECKPOINT_S if self.saves_without_server else failed.helper.role.grace_s
        return max(failed.failed_at + grace_s, self.saving_until)

    @property
    def saves_without_server(self) -> bool:
        """Whether the job cannot continue for lack of a parameter server, but a pipeline can still save its weights."""
        failed = self._failed
        return self.saves and failed is not None and failed.was_ready and failed.helper.role.keeps_weights

    def next_deadline(self, now: float) -> float | None:
        """Return the next time at which an action or a verdict may become due without a new event."""
        failed = self._failed
        if failed is not None:
            return self._fatal_at(failed) if now < self._fatal_at(failed) else failed.outcome.next_deadline(now)
        helped = [helper.outcome.next_deadline(now) for helper in self.helpers]
        times = [self._pipeline_deadline(now), *[time for time in helped if time is not None and time > now]]
        times += [when for when in map(self._restart_at, self.pipelines) if when < inf]
        return min((time for time in times if time is not None), default=None)

    def _pipeline_deadline(self, now: float) -> float | None:
        if self.elastic is None:
            times = [self.pipelines[number].next_deadline(now) for number in self._excused]
            times.append(self._at_fault.next_deadline(now))
            return min((time for time in times if time is not None and time < inf), default=None)
        times = [pipeline.next_deadline(now) for pipeline in self.pipelines]
        exit_by = max(self.stop_by, self.saving_until)
        times += [when for when in (self.end_by, exit_by) if now < when and not self.closed]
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
        expected = [pipeline for pipeline in self.pipelines if not pipeline.lost and pipeline.start_by == inf]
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
