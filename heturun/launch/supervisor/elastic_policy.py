"""What an elastic job survives: one `RankStates` per pipeline; events and times in, orders and a verdict out.

a failure before "elastic" was said       the end of the job, as `outcome` has it
      but: killed, or its host gone       of a job that is to be elastic: as below, the others begin without it
after it: rank 4 of pipeline 2 fails      Tell the helpers, at once
          why is known                    AbandonPipeline the other ranks; the end of the job if too few pipelines go on
          all its ranks are closed        Gone; Restart, if that is allowed and somebody is left to copy from
a helper fails that may not start again   the workers get its role's patience to end by themselves
      but: a server of whose weights others   the job goes on Without it; when nobody asks for it any more, it starts
      have copies                             again as often as a pipeline may, and its copies bring it up to date
a pipeline ended well                     the others get END_S; one that is frozen would never end
                                          and nobody waits for one whose host does not answer
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import NamedTuple

from heturun.launch.events import Elastic, HostUnresponsive, JobEvent, Lost, Published, Signalled
from heturun.launch.roles import Helper
from heturun.launch.supervisor.root_cause import SETTLE_S, RankStates, RootCause
from pipeline.cluster.launcher_client import SERVER_LOST, SERVER_RETURNED, STOPPED
from pipeline.core.server_ring import ServerRing

HOST_UNREACHABLE = "its host was switched off or cut off"
END_S = 20.0  # for the other pipelines when one has ended well: they end together, but one may be frozen or starting


class FaultPolicy(NamedTuple):
    """What the user allows.

    min_replicas: fewer pipelines are an error (None: as the processes say). max_restarts: of each pipeline.
    start_s: for the processes of a restarted pipeline to check in.
    """

    min_replicas: int | None = None
    max_restarts: int = 0
    start_s: float = 60.0


class NotifyHelpers(NamedTuple):
    """Tell the helpers that this incarnation of a pipeline is lost."""

    pipeline: int
    incarnation: int
    message: str


class AbandonPipeline(NamedTuple):
    """Say why a pipeline is lost and how many go on, and end those of its ranks that are still there."""

    pipeline: int
    incarnation: int
    verdict: RootCause
    left: int


class CleanUpPipeline(NamedTuple):
    """Nothing of a lost pipeline runs any more; what started it may end."""

    pipeline: int
    incarnation: int


class RestartPipeline(NamedTuple):
    """Start the processes of a pipeline again, in this incarnation."""

    pipeline: int
    incarnation: int


class RestartHelper(NamedTuple):
    """Say why a helper ended, and start it again, in this incarnation."""

    rank: int
    incarnation: int
    verdict: RootCause


class DropServer(NamedTuple):
    """Say why a server ended, and that the job goes on: others have copies of all that it kept."""

    rank: int
    verdict: RootCause


SupervisorAction = NotifyHelpers | AbandonPipeline | CleanUpPipeline | RestartPipeline | RestartHelper | DropServer


class TooFewPipelines(NamedTuple):
    """The end of an elastic job: `left` pipelines, though `wanted` are needed; and the loss that led to it."""

    left: int
    wanted: int
    first: RootCause


class PipelineLoss(NamedTuple):
    """A pipeline was lost, and why; `follows`: it had only waited for others."""

    pipeline: int
    incarnation: int
    verdict: RootCause
    follows: bool


@dataclass(frozen=True)
class PipelineState:
    """One pipeline: what is known of its ranks in their present incarnation, and how far its loss was dealt with.

    `silent`: ranks whose hosts do not answer at present.
    """

    number: int
    outcome: RankStates
    incarnation: int = 0
    start_by: float = inf
    told: bool = False
    lost: bool = False
    gone: bool = False
    silent: frozenset[int] = frozenset()

    def after(self, event: JobEvent, now: float) -> PipelineState:
        """With one more event; those of an earlier incarnation change nothing."""
        if getattr(event, "incarnation", self.incarnation) != self.incarnation:
            return self
        if isinstance(event, HostUnresponsive):
            ranks = frozenset(event.ranks) & frozenset(self.outcome.ranks)
            return replace(self, silent=self.silent | ranks if event.silent else self.silent - ranks)
        return replace(self, outcome=self.outcome.after(event, now))

    def at(self, now: float) -> PipelineState:
        """At a time when those who have not started may have to be given up."""
        missing = self.outcome.missing
        if self.lost or now < self.start_by or not missing:
            return self
        return self.after(Lost(missing, "it did not start in time", self.incarnation), now)

    def again(self, start_by: float) -> PipelineState:
        """The next incarnation, of which nothing is known yet."""
        return PipelineState(self.number, RankStates(self.outcome.ranks), self.incarnation + 1, start_by)

    def given_up(self, text: str, now: float) -> PipelineState:
        """Nobody waits any longer for those of its ranks that are not through."""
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
    """What is known of a helper in its present incarnation.

    usable: it has said that it can be used. spared: it is a server that the job goes on without, whatever it does.
    evicted: the coordinator has said so to all.
    """

    helper: Helper
    outcome: RankStates
    incarnation: int = 0
    usable: bool = False
    dropped: bool = False
    evicted: bool = False

    def after(self, event: JobEvent, now: float) -> HelperState:
        """With one more event; those of an earlier incarnation change nothing."""
        if isinstance(event, Published):
            if event.key in (SERVER_LOST, SERVER_RETURNED) and event.value == self.helper.name:
                lost = event.key == SERVER_LOST
                return replace(self, dropped=lost, evicted=lost)
            return replace(self, usable=self.usable or event.key == self.helper.name)
        if getattr(event, "incarnation", self.incarnation) != self.incarnation:
            return self
        return replace(self, outcome=self.outcome.after(event, now))

    @property
    def failed_at(self) -> float:
        """When it failed for good; inf while it has not, may start again, or is not needed."""
        if self.dropped:
            return inf
        final = self.incarnation >= self.helper.role.restarts or self.outcome.mistake is not None
        return self.outcome.failures[0].time if self.outcome.failures and final else inf

    def again(self, now: float, max_restarts: int) -> tuple[HelperState, list[RestartHelper]]:
        """It after it was started again, if that is due, and the order to do so; `max_restarts`: of a lost server."""
        may = self.incarnation < max_restarts if self.evicted else not self.dropped and self.failed_at == inf
        verdict = self.outcome.verdict(now) if may and self.outcome.over else None
        if verdict is None:
            return self, []
        known = {"spared": self.dropped, "unasked": self.evicted}
        state = HelperState(self.helper, RankStates(self.outcome.ranks), self.incarnation + 1, **known)
        return state, [RestartHelper(self.helper.rank, state.incarnation, verdict)]


@dataclass(frozen=True)
class SupervisorState:
    """All pipelines of a job and its helpers.

    Attributes:
        whole: all ranks as one, which is what counts until the job is elastic.
        helpers: all that it may have.
        least: the least number of replicas of a job that is to become elastic; None of one that never will.
        elastic: what the processes asked for; None until they have begun, all of them.
        losses: so far, in their order.
        end_by: when a pipeline that still runs is given up, since another has ended well.
        stopped: whether the coordinator has seen too few pipelines left: none is started again.
        server_copies: of all that servers keep.
    """

    pipelines: tuple[PipelineState, ...]
    whole: RankStates
    helpers: tuple[HelperState, ...]
    rules: FaultPolicy
    least: int | None = None
    elastic: int | None = None
    losses: tuple[PipelineLoss, ...] = ()
    end_by: float = inf
    stopped: bool = False
    server_copies: int = 1

    @classmethod
    def of(
        cls,
        pipelines: Sequence[Collection[int]],
        *,
        helpers: Sequence[Helper],
        rules: FaultPolicy,
        least: int | None = None,
        server_copies: int = 1,
    ) -> SupervisorState:
        """A job of which nothing is known yet, from the ranks of its pipelines."""
        return cls(
            pipelines=tuple(PipelineState(number, RankStates(tuple(ranks))) for number, ranks in enumerate(pipelines)),
            whole=RankStates(tuple(sorted(rank for ranks in pipelines for rank in ranks))),
            helpers=tuple(HelperState(helper, RankStates((helper.rank,))) for helper in helpers),
            rules=rules,
            least=least,
            server_copies=server_copies,
        )

    def after(self, event: JobEvent, now: float) -> SupervisorState:
        """What is known after one more event, which arrived at time `now`."""
        if isinstance(event, Elastic):
            begins = self.elastic is None and not self._at_fault.failures
            return replace(self, elastic=event.min_replicas) if begins else self
        if isinstance(event, Published) and event.key == STOPPED:
            return replace(self, stopped=True)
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

    # --- orders

    def orders(self, now: float) -> tuple[SupervisorState, list[SupervisorAction]]:
        """What is to be done now about pipelines and helpers that were lost, and the fleet after it."""
        job_state, orders = self._with_copies(now)
        if any(helper.failed_at < inf for helper in job_state.helpers):
            return job_state, orders
        job_state, more = job_state._with_helpers(now)
        job_state, orders = job_state._at(now), [*orders, *more]
        for pipeline in job_state.pipelines:
            if job_state.elastic is not None or pipeline.number in job_state._excused:
                job_state, more = job_state._orders(pipeline.at(now), now)
                orders += more
        return job_state, orders

    def _with_copies(self, now: float) -> tuple[SupervisorState, list[SupervisorAction]]:
        """The job goes on without a server that was of use and failed, if others have copies of all that it kept."""
        servers = [helper for helper in self.helpers if helper.helper.role.keeps_weights]
        lost = frozenset(number for number, server in enumerate(servers) if server.dropped)
        ring = ServerRing(len(servers), self.server_copies, lost)
        for number, server in enumerate(servers):
            verdict = server.outcome.verdict(now) if server.usable and server.failed_at < inf else None
            if verdict is not None and ring.without(number).whole:
                dropped = replace(server, dropped=True)
                helpers = tuple(dropped if helper is server else helper for helper in self.helpers)
                job_state, more = replace(self, helpers=helpers)._with_copies(now)
                return job_state, [DropServer(server.helper.rank, verdict), *more]
        return self, []

    def _with_helpers(self, now: float) -> tuple[SupervisorState, list[SupervisorAction]]:
        """Helpers start again as long as there is somebody to help."""
        if self.closed:
            return self, []
        states = [helper.again(now, self.rules.max_restarts) for helper in self.helpers]
        return replace(self, helpers=tuple(state for state, _ in states)), [each for _, more in states for each in more]

    @property
    def _excused(self) -> frozenset[int]:
        """Pipelines that were lost before the job had begun, which begins without them."""
        if self.elastic is not None or self.least is None:
            return frozenset()
        lost = {loss.pipeline for loss in self.losses}
        return frozenset(p.number for p in self.pipelines if p.number in lost or p.outcome.killed_externally)

    @property
    def _at_fault(self) -> RankStates:
        """The failures that end a job which has not begun."""
        excused = {rank for number in self._excused for rank in self.pipelines[number].outcome.ranks}
        if not excused:
            return self.whole
        return replace(self.whole, failures=tuple(c for c in self.whole.failures if c.rank not in excused))

    def _at(self, now: float) -> SupervisorState:
        """Once a pipeline has ended well, nothing is left to do for the others."""
        ended_well = any(pipeline.outcome.over and not pipeline.outcome.failures for pipeline in self.pipelines)
        if self.elastic is None or not ended_well:
            return self
        end_by = min(self.end_by, now + END_S)
        late = f"it had not ended {END_S:g} s after the others" if now >= end_by else None
        whys = [HOST_UNREACHABLE if pipeline.unreachable else late for pipeline in self.pipelines]
        pipelines = [p if why is None else p.given_up(why, now) for p, why in zip(self.pipelines, whys, strict=True)]
        return replace(self, end_by=end_by, pipelines=tuple(pipelines))

    def _orders(self, pipeline: PipelineState, now: float) -> tuple[SupervisorState, list[SupervisorAction]]:
        job_state, orders, known = self, list[SupervisorAction](), (pipeline.number, pipeline.incarnation)
        if pipeline.outcome.failures and not pipeline.told:
            pipeline = replace(pipeline, told=True)
            orders.append(NotifyHelpers(*known, _last_line(pipeline.outcome.failures[0].message) or "a process ended"))
        verdict = None if pipeline.lost else pipeline.outcome.verdict(now)
        if verdict is not None:
            pipeline = replace(pipeline, lost=True)
            loss = PipelineLoss(*known, verdict, follows=pipeline.outcome.primary is None)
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

    # --- what it comes to

    @property
    def left(self) -> int:
        """How many pipelines were not lost."""
        return sum(not pipeline.lost for pipeline in self.pipelines)

    @property
    def wanted(self) -> int:
        """The least number of pipelines."""
        asked = self.least if self.elastic is None else self.elastic
        return max(1, asked or 1) if self.rules.min_replicas is None else self.rules.min_replicas

    def verdict(self, now: float) -> RootCause | TooFewPipelines | None:
        """Why the job must end; None while it may go on."""
        failed = self._failed
        if failed is not None:
            return failed.outcome.verdict(now) if now >= self._judged_at(failed) else None
        if self.elastic is None:
            return self._verdict_at_the_beginning(now)
        mistakes = (pipeline.outcome.mistake for pipeline in self.pipelines)
        mistake = next((found for found in mistakes if found is not None), None)
        if mistake is not None:
            return mistake
        if self.left >= self.wanted or now < self._blamed_at:
            return None
        return TooFewPipelines(self.left, self.wanted, self._cause)

    def _verdict_at_the_beginning(self, now: float) -> RootCause | TooFewPipelines | None:
        verdict = self._at_fault.verdict(now)
        if verdict is not None or not self.losses:
            return verdict
        if self.left < self.wanted:
            return TooFewPipelines(self.left, self.wanted, self._cause)
        return self.losses[0].verdict if self.closed else None  # the others have ended: it never was elastic

    @property
    def _cause(self) -> RootCause:
        """Why the first pipeline was lost that had not only waited for others; if all had, the first."""
        return min(self.losses, key=lambda loss: loss.follows).verdict

    @property
    def _blamed_at(self) -> float:
        """Until then a failure of a helper may yet be heard of, of which those of the pipelines only follow."""
        outcomes = [pipeline.outcome for pipeline in self.pipelines]
        helped = any(helper.usable for helper in self.helpers)
        if not helped or any(outcome.primary is not None for outcome in outcomes):
            return 0.0
        times = [complaint.time for outcome in outcomes for complaint in outcome.failures]
        return max(times, default=0.0) + SETTLE_S

    @property
    def _failed(self) -> HelperState | None:
        """The helper whose failure ends the job, unless that of a worker came first."""
        others = self._at_fault.primary if self.elastic is None else None
        failed = min(self.helpers, key=lambda helper: helper.failed_at, default=None)
        if failed is None or failed.failed_at == inf or (others is not None and others.time < failed.failed_at):
            return None
        return failed

    def _judged_at(self, failed: HelperState) -> float:
        """When its failure ends the job: the workers have ended, had their time to, or never began."""
        waits = failed.usable and not self.closed
        return failed.failed_at + (failed.helper.role.grace_s if waits else 0.0)

    def next_deadline(self, now: float) -> float | None:
        """When time alone may bring orders or a verdict."""
        failed = self._failed
        if failed is not None:
            return self._judged_at(failed) if now < self._judged_at(failed) else failed.outcome.next_deadline(now)
        helped = [helper.outcome.next_deadline(now) for helper in self.helpers]
        times = [self._look_at_pipelines_at(now), *[time for time in helped if time is not None and time > now]]
        return min((time for time in times if time is not None), default=None)

    def _look_at_pipelines_at(self, now: float) -> float | None:
        if self.elastic is None:
            times = [self.pipelines[number].next_deadline(now) for number in self._excused]
            times.append(self._at_fault.next_deadline(now))
            return min((time for time in times if time is not None and time < inf), default=None)
        times = [pipeline.next_deadline(now) for pipeline in self.pipelines]
        times.append(self.end_by if now < self.end_by and not self.closed else None)
        times.append(self._blamed_at if self.left < self.wanted else None)
        return min((time for time in times if time is not None and time < inf), default=None)

    @property
    def over(self) -> bool:
        """Every rank of every pipeline has ended, for good if `orders` were asked for, and nothing failed."""
        enough = not self.losses if self.elastic is None else self.left >= self.wanted
        judged = all(pipeline.lost or not pipeline.outcome.failures for pipeline in self.pipelines)
        return self.closed and enough and judged and all(helper.failed_at == inf for helper in self.helpers)

    @property
    def closed(self) -> bool:
        """Nothing of any pipeline runs."""
        return all(pipeline.outcome.over for pipeline in self.pipelines)

    @property
    def missing(self) -> tuple[int, ...]:
        """Ranks that have never started though they should have."""
        expected = [pipeline for pipeline in self.pipelines if not pipeline.lost and pipeline.incarnation == 0]
        outcomes = [pipeline.outcome for pipeline in expected]
        outcomes += [each.outcome for each in self.helpers if not each.helper.role.asked and each.incarnation == 0]
        return tuple(sorted(rank for outcome in outcomes for rank in outcome.missing))

    def unstarted(self, ranks: Collection[int], incarnation: int) -> tuple[int, ...]:
        """Those of `ranks` that have not started in this incarnation, which is their present one."""
        return tuple(rank for part in self._parts(incarnation) for rank in part.missing if rank in ranks)

    def open(self, ranks: Collection[int], incarnation: int) -> tuple[int, ...]:
        """Those of `ranks` that are not through in this incarnation, which is their present one."""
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
    """Of a traceback, what went wrong."""
    return (message or "").strip().rpartition("\n")[2].strip()
