"""A job whose rules are known: who takes part in what, and what follows for all others when that changes.

question ──► `hear`: is it to be answered? ──► its handler ──► answer, or `wait`
silence, a suspicion, a notice, a new incarnation ──► `lose` ──┐
copied, begun, bye ──► `admit` ────────────────────────────────┴──► Replies: answers and news for everybody
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from pipeline.coordination.groups.events import Entered, Event, Final, Form, Left, Ready, Tick
from pipeline.coordination.groups.scheduler import GroupScheduler
from pipeline.coordination.rpc.codec import Malformed, Message
from pipeline.coordination.rpc.messages import (
    REQUESTS,
    AwaitClock,
    BeginSegment,
    ClockTime,
    Gathered,
    GroupFormed,
    Hello,
    JobRules,
    JobStopped,
    JoinFinal,
    JoinGroup,
    MembershipSnapshot,
    Ping,
    PipelineJoined,
    PipelineLost,
    Refusal,
    RequestHeader,
    RequestKind,
    ServerLost,
    ServerReturned,
    StateCopied,
    Superseded,
    WelcomeReply,
    name_of,
)
from pipeline.coordination.rpc.serializer import JSON_SERIALIZER, Payload, Serializer
from pipeline.coordination.state.gather import FirstValues, GatherResult, Gathers
from pipeline.coordination.state.membership import FailureDomain, Member, Membership, Requester, listed
from pipeline.coordination.state.reply_cache import NEVER, ReplyCache
from pipeline.coordination.state.wave_clock import WaveClock
from pipeline.coordination.state.work_queue import WorkQueue

OVER = "the job is over: the other pipelines finished it while this one was away"
REPLACED = "another incarnation of this process has taken its place, or it never said hello"
LEFT_OUT = "; its share of the data is left out until it returns"
LAST_REPLICA_TIMEOUTS = 10  # heartbeat timeouts that the last pipelines may be silent


class JobState:
    """What the Director knows of a job, and how one change leads to another."""

    def __init__(
        self,
        rules: JobRules,
        make_scheduler: Callable[..., GroupScheduler] = GroupScheduler,
        serializer: Serializer = JSON_SERIALIZER,
    ) -> None:
        self.rules, self._make_scheduler, self._serializer = rules, make_scheduler, serializer
        self.membership = Membership(rules)
        self.replies = ReplyCache(serializer)
        self.shares = WorkQueue(rules.pipelines, even=rules.even, fixed=rules.fixed, team=rules.team)
        self.clock = WaveClock(rules.stages)
        self._timers: dict[Requester, int] = {}  # who waits for the clock, and what it is to say
        self.gathers = Gathers(rules.stages)
        self.first_values = FirstValues()
        self.notes: list[str] = []
        self.stopped: str | None = None  # too few are left
        self.segment = BeginSegment(segment=-1, first=0, stop=0)  # the newest that anybody has begun
        self._closing = -1  # the segment whose final averages have begun
        self._scheduler: GroupScheduler | None = None  # since the start
        self._rounds: dict[tuple[int, int], Requester] = {}  # (stage, pipeline) -> who waits for a group
        self._steps: dict[tuple[int, int], int] = {}  # after which each of them wants to meet all others
        self._met = 0  # the last such step of this segment at which a group was formed, at any stage
        self._wake_at = NEVER  # the scheduler has nothing to do before that
        self._check_heartbeats_at = NEVER  # nobody is silent for too long before that

    # --- in

    def hear(self, member_id: bytes, header: RequestHeader, now: float) -> Requester | None:
        """Takes in what comes with a question; who asks, if it is to be answered now."""
        member = self._seen(member_id, now)
        if member is None:
            self.replies.send(member_id, reject_unknown_worker(header, self._serializer))
            return None
        self.replies.acknowledged(member, header.acked)
        if header.waits is not None:
            self.replies.acknowledged(member, header.number, waits=header.waits)
        requester, pipeline = Requester(member, header.number), self.membership.pipelines[member.pipeline]
        if self._repeated(requester, REQUESTS[header.name]):
            return None
        refusal = self._rejection(requester, header, pipeline)
        if refusal is not None:
            self.reply(requester, refusal)
            return None
        if header.done is not None and pipeline.phase == "live":
            self.shares.done(pipeline.index, header.done, now)
        return requester

    def _repeated(self, requester: Requester, kind: RequestKind) -> bool:
        """Whether this question has come before; an answer that says who is live is followed by who is now."""
        repeated = self.replies.repeated(requester)
        if repeated and kind.reply is WelcomeReply and self._scheduler is not None:
            self.replies.push(self.membership.present(requester.member.stage), [requester.member])
        return repeated

    def _rejection(self, requester: Requester, header: RequestHeader, pipeline: FailureDomain) -> Refusal | None:
        """Why this member may not ask this now."""
        kind, stage = REQUESTS[header.name], requester.member.stage
        if header.generation < pipeline.generation and not kind.survives_fence:
            return Refusal("fenced", pipeline.why)
        if self.stopped is not None and not kind.survives_stop:
            return Refusal("too few", self.stopped)
        if kind.stages != "any" and stage != {"first": 0, "last": self.rules.stages - 1}[kind.stages]:
            return Refusal("refused", f"stage {stage} asks ({header.name}); only the {kind.stages} stage may")
        return None

    def ping(self, member_id: bytes, ping: Ping, now: float) -> None:
        """Somebody is there."""
        member = self._seen(member_id, now)
        if member is None:
            self.replies.send(member_id, reject_unknown_worker(ping, self._serializer))
            return
        pipeline = self.membership.pipelines[member.pipeline]
        self.replies.acknowledged(member, ping.acked)
        self.replies.pong(member_id)
        if ping.generation < pipeline.generation:
            self.replies.push(pipeline.fence(), [member])
        if ping.anew:
            self.replies.push(self.membership.present(member.stage), [member])

    def _seen(self, member_id: bytes, now: float) -> Member | None:
        member = self.membership.members.get(member_id)
        if member is not None:
            member.heard = now
            if member.silent:
                self._on_heard_again(member, now)
        return member

    def tick(self, now: float) -> None:
        if now >= self._wake_at:
            self._wake_at = NEVER
            self.schedule(Tick(), now)
        if now >= self._check_heartbeats_at:
            self._look(now)
        if now >= self.replies.expire_at:
            for requester, ask in self.replies.expired(self.membership.asking(), now):
                text = f"waited {requester.member.timeout_s:g} s ({name_of(ask.request)}) for {ask.missing()}"
                self.reply(requester, Refusal("timeout", text))

    def lost(self, index: int, reason: str, now: float, incarnation: int | None) -> None:
        """The launcher's notice."""
        if 0 <= index < self.rules.pipelines:
            pipeline = self.membership.pipelines[index]
            if incarnation is None or incarnation >= pipeline.incarnation:
                for member in pipeline.members.values():
                    member.silent = True
                self.lose(pipeline, reason, now)

    @property
    def next_wake(self) -> float:
        return min(self._wake_at, self._check_heartbeats_at, self.replies.expire_at)

    # --- out

    def reply(self, requester: Requester, reply: Message) -> None:
        if isinstance(reply, Refusal):
            self.gathers.withdraw(requester)
            reply = reply._replace(generation=self.membership.pipelines[requester.member.pipeline].generation)
        self.replies.reply([requester], reply)

    def complete(self, gathers: Iterable[GatherResult]) -> None:
        """Answers all who wait for these gathers."""
        for _, value, receiver, rows, requesters in gathers:
            waiting = [
                (requester, rank == receiver)
                for requester, rank in requesters
                if requester.number in requester.member.asks
            ]
            self.replies.reply([requester for requester, receives in waiting if not receives], Gathered(value))
            self.replies.reply(
                [requester for requester, receives in waiting if receives], Gathered(value, tuple(rows.items()))
            )

    # --- the start

    def hello(self, member_id: bytes, number: int, hello: Hello, now: float) -> None:
        """Somebody takes part, or wants to; raises `Malformed`."""
        if hello.timeout_s <= 0:
            raise Malformed(f"hello with timeout_s = {hello.timeout_s}")
        known = self.membership.members.get(member_id)
        if known is not None and self._repeated(Requester(known, number), REQUESTS["hello"]):
            return
        refusal = self.membership.rejection(hello, known=known is not None)
        if refusal is not None:
            self.replies.refuse(member_id, number, refusal)
            return
        pipeline = self.membership.pipelines[hello.pipeline]
        if hello.incarnation > pipeline.incarnation:
            self._renew(pipeline, hello.incarnation, now)
        requester = Requester(self.membership.enter(member_id, hello, now), number)
        self._check_heartbeats_at = min(self._check_heartbeats_at, now + self.rules.heartbeat_timeout_s)
        self.replies.wait(requester, Hello, now, self.membership.missing_at_start)
        if self.stopped is not None:
            self.reply(requester, Refusal("too few", self.stopped))
        elif self._scheduler is not None:
            self.reply(requester, self.welcome(requester.member))
            self.admit(now)
        elif self.membership.complete(pipeline):
            self._start()

    def _renew(self, pipeline: FailureDomain, incarnation: int, now: float) -> None:
        """A pipeline's processes were started again."""
        if pipeline.phase == "live":
            self.lose(pipeline, f"its processes were started again (incarnation {incarnation})", now)
        else:
            pipeline.generation += 1
        for member in pipeline.members.values():
            for asked in list(member.asks):
                self.reply(Requester(member, asked), Refusal("replaced", REPLACED))
        self.membership.renew(pipeline, incarnation)
        mates = [each for each in self.membership.team_of(pipeline) if each is not pipeline and each.phase == "away"]
        for mate in mates:  # they copy when it does, and not what was there long before
            self._fence(mate, f"pipeline {pipeline.index} of its team was started again")
        early = self._scheduler is None and all(map(self.membership.there, mates))
        for each in (pipeline, *mates):
            each.take("enrol" if early else "restart")

    def _start(self) -> None:
        """Begins the job when everybody is there who still can come."""
        coming = self.membership.of("coming")
        if not all(map(self.membership.complete, coming)) or not self._enough():
            return
        for pipeline in coming:
            pipeline.take("start")
        for pipeline in self.membership.of("away"):
            self.shares.left(pipeline.index)
        rules = self.rules
        self._scheduler = self._make_scheduler(
            rules.stages, rules.pipelines, rules.groups, hosts=rules.hosts, live=self.membership.live
        )
        present = [self.membership.present(stage) for stage in range(rules.stages)]
        for requester, _ in self.membership.asking(Hello):
            self.reply(requester, self.welcome(requester.member, present[requester.member.stage]))

    def welcome(self, member: Member, present: MembershipSnapshot | None = None) -> WelcomeReply:
        present = present or self.membership.present(member.stage)
        next_k = self.shares.next_k(member.pipeline)
        return self.membership.welcome(member, present, segment=self.segment.segment, next_k=next_k, step=self._met)

    def is_live(self, member: Member) -> bool:
        return self.membership.pipelines[member.pipeline].phase == "live"

    # --- who is alive

    def _look(self, now: float) -> None:
        """Finds the silent ones; with more patience if too few would be left, or nobody who has the newest weights."""
        timeout_s, spared = self.rules.heartbeat_timeout_s, False
        for member in self.membership.silent_at(now):
            pipeline = self.membership.pipelines[member.pipeline]
            if pipeline.phase not in ("live", "coming"):
                continue
            if self.membership.indispensable(pipeline) and now < member.heard + LAST_REPLICA_TIMEOUTS * timeout_s:
                member.silent, spared = False, True
            else:
                self.lose(pipeline, f"stage {member.stage} was silent for {now - member.heard:.3g} s", now)
        next_heartbeat_check = self.membership.next_heartbeat_check
        self._check_heartbeats_at = max(next_heartbeat_check, now + timeout_s / 4) if spared else next_heartbeat_check

    def _on_heard_again(self, member: Member, now: float) -> None:
        member.silent = False
        self._check_heartbeats_at = min(self._check_heartbeats_at, now + self.rules.heartbeat_timeout_s)
        self.admit(now)

    def lose(self, pipeline: FailureDomain, why: str, now: float) -> None:
        """Declares a pipeline lost, and its mates with it: the others go on, and what they said no longer counts."""
        before = pipeline.phase
        if before == "finished":
            return
        lost = [each for each in self.membership.team_of(pipeline) if each.phase != "finished"]
        for each in lost:
            self._fence(each, why if each is pipeline else f"pipeline {pipeline.index} of its team was")
        if before == "away":  # on their way back: they begin again
            return
        self.notes += [each.why + (LEFT_OUT if self.rules.fixed else "") for each in lost]
        if not self._enough():
            return
        if before == "live":
            self._remove_lost(lost, now)
        else:
            self._start()
        self.admit(now)

    def _fence(self, pipeline: FailureDomain, why: str) -> None:
        pipeline.lose(why)
        self.replies.push(pipeline.fence(), pipeline.members.values())
        self._abandon(pipeline)

    def lose_server(self, number: int, why: str) -> None:
        """Declares a server lost; but one with the last copy of anything is waited for."""
        if self.membership.keepers.lose(number):
            self.notes.append(f"server {number} was declared lost: {why}")
            self.replies.push(ServerLost(number), self.membership.members.values())

    def fill_server(self, number: int, address: str, stage: int) -> None:
        """A lost server has the weights of this stage as they are; with those of all it counts again."""
        if self.membership.keepers.filled(number, address, stage):
            self.notes.append(f"server {number} has copies of everything that it keeps, and counts again")
            self.replies.push(ServerReturned(number, address), self.membership.members.values())

    def _abandon(self, pipeline: FailureDomain) -> None:
        """What a lost pipeline waits for fails, but for its welcome."""
        for member in pipeline.members.values():
            member.refreshed = member.behind = False
            self._rounds.pop((member.stage, member.pipeline), None)
            for number, ask in list(member.asks.items()):
                if not REQUESTS[name_of(ask.request)].survives_fence:
                    self.reply(Requester(member, number), Refusal("fenced", pipeline.why))

    def _remove_lost(self, lost: Sequence[FailureDomain], now: float) -> None:
        """Tells the others, and lets them go on."""
        for pipeline in lost:
            notification = PipelineLost(pipeline.index, pipeline.generation, pipeline.why)
            self.replies.push(notification, self.membership.others(pipeline))
        self._without(lost, now)
        self.complete(self.gathers.left(member.rank for each in lost for member in each.members.values()))

    def _without(self, pipelines: Sequence[FailureDomain], now: float) -> None:
        """They have no batches any more, and nobody waits for them."""
        gone = tuple(pipeline.index for pipeline in pipelines)
        for index in gone:
            self.shares.left(index)
            self.clock.left(index)
        self.notify_clock_waiters()
        self.schedule(Left(gone), now)
        heir = self.membership.appoint()
        if heir is not None:
            self.notes.append(f"pipeline {heir.index} goes on with an older copy: nobody is left who has a newer one")

    def _enough(self) -> bool:
        """Whether enough pipelines are left; otherwise the job stops."""
        too_few = self.membership.too_few()
        if self.stopped is None and too_few is not None:
            self.stopped = too_few
            self.notes.append(self.stopped)
            self.replies.push(JobStopped(self.stopped), self.membership.members.values())
            for requester, _ in self.membership.asking():
                self.reply(requester, Refusal("too few", self.stopped))
        return self.stopped is None

    def begin(self, segment: BeginSegment) -> None:
        """From now on this segment's tickets are handed out."""
        begun = (member.segment for member in self.membership.members.values())
        self.first_values.keep({segment.segment, self.segment.segment, *begun})
        self.segment = segment
        self.shares.begin(*segment)
        self.clock.begin(self.membership.live)
        self.membership.keepers.begin()
        self._met = 0

    def leave(self, member: Member, now: float) -> None:
        """Somebody takes no part any more; with the last of its members a pipeline has finished."""
        member.gone = True
        self.complete(self.gathers.left([member.rank]))
        pipeline = self.membership.pipelines[member.pipeline]
        if pipeline.phase == "live" and all(other.gone for other in pipeline.members.values()):
            pipeline.take("finish")
            self._without([pipeline], now)
        self.admit(now)

    # --- the way back

    def admit(self, now: float) -> None:
        """Takes whole pipelines in again, but never between two segments.

        All who are live must have begun the newest segment, and none of its final averages: whoever joins then takes
        part in all that is still to come of it, and in nothing that others have had without it.
        """
        if self.over:
            for requester, _ in self.membership.asking(StateCopied, Hello):
                self.reply(requester, Refusal("over", OVER))
            return
        segment = self.segment.segment
        if self.stopped is not None or segment < 0 or segment == self._closing:
            return
        returning = [pipeline for pipeline in self.membership.of("away") if self.membership.whole(pipeline)]
        if returning and all(member.segment == segment for member in self.membership.live_members()):
            self._take_in(returning, now)

    def _take_in(self, returning: Sequence[FailureDomain], now: float) -> None:
        """All at once: mates need each other from the first update on."""
        for pipeline in returning:
            pipeline.come_back()
            self.notes.append(f"pipeline {pipeline.index} is live again (generation {pipeline.generation})")
            for other in self.membership.others(pipeline):
                mesh = pipeline.members[other.stage].mesh
                self.replies.push(PipelineJoined(pipeline.index, pipeline.generation, mesh), [other])
            self.shares.joined(pipeline.index, self.shares.next_k(pipeline.index))
            self.clock.joined(pipeline.index)
            for member in pipeline.members.values():
                member.segment, member.refreshed, member.behind = self.segment.segment, False, True
        indices = [pipeline.index for pipeline in returning]
        for requester, _ in self.membership.asking(StateCopied):
            if requester.member.pipeline in indices:
                self.reply(requester, self.welcome(requester.member))
        for index in indices:
            self.schedule(Entered(index), now)

    @property
    def over(self) -> bool:
        """Whether all who were live have finished."""
        if self._scheduler is None or any(pipeline.phase == "live" for pipeline in self.membership.pipelines):
            return False
        return bool(self.membership.of("finished"))

    # --- who may be how far ahead

    def await_clock(self, requester: Requester, at_least: int, now: float) -> None:
        """Lets a question wait until the clock of waves says so much."""
        self._timers[requester] = at_least
        self.replies.wait(
            requester, AwaitClock, now, lambda: f"{listed(self.clock.behind(at_least))} to push wave {at_least}"
        )

    def drained(self, member: Member) -> None:
        """It has no more work in the segment."""
        self.clock.drained(member.pipeline, member.stage)
        self.notify_clock_waiters()

    def notify_clock_waiters(self) -> None:
        """Answers those for whom the clock says enough."""
        time = self.clock.time
        due = [requester for requester, at_least in self._timers.items() if at_least <= time]
        for requester in due:
            del self._timers[requester]
        self.replies.reply(
            [requester for requester in due if requester.number in requester.member.asks], ClockTime(time)
        )

    # --- who averages with whom

    def join_round(self, requester: Requester, event: Ready | Final, now: float) -> Refusal | None:
        """Lets a live pipeline's question for a group wait; why not, if that makes no sense."""
        place = (event.stage, event.pipeline)
        if place in self._rounds:
            return Refusal("refused", f"{listed([place])} already waits for a group")
        self._rounds[place] = requester
        self._steps[place] = event.step if isinstance(event, Ready) and not event.scope else 0
        request = JoinGroup if isinstance(event, Ready) else JoinFinal
        self.replies.wait(requester, request, now, lambda: self._missing_in_round(event.stage))
        try:
            self.schedule(event, now)
        except ValueError as error:  # an unknown scope
            del self._rounds[place]
            return Refusal("refused", str(error))
        return None

    def _missing_in_round(self, stage: int) -> str:
        return listed((stage, index) for index in self.membership.live if (stage, index) not in self._rounds)

    def schedule(self, event: Event, now: float) -> None:
        """Lets the scheduler decide and carries its decisions out."""
        assert self._scheduler is not None, "nobody is live before the start"
        for command in self._scheduler.handle(event, now):
            if isinstance(command, Form):
                self._form(command)
            else:
                self._wake_at = command.time

    def _form(self, form: Form) -> None:
        if form.final:
            self._closing = self.segment.segment
        waiting = []
        for pipeline in form.members:
            place = form.stage, pipeline
            if self._steps[place] > self._met:
                self._met = self._steps[place]
            requester = self._rounds.pop(place)
            if requester.number in requester.member.asks:  # no time limit has passed
                waiting.append(requester)
        generations = self.membership.generations_of(form.members)
        self.replies.reply(waiting, GroupFormed(form.round, form.members, form.reason, generations))


def reject_unknown_worker(said: Ping | RequestHeader, serializer: Serializer) -> Payload:
    """What a process of an older incarnation is told."""
    if isinstance(said, Ping):
        return serializer.notification(Superseded(REPLACED))
    (payload,) = serializer.answers(Refusal("replaced", REPLACED), said.number)
    return payload
