"""The state of a job at the coordinator, and the consequences of each membership change.

request ──► `accept`: fenced, or a duplicate? ──► its handler ──► reply now, or later
silence, a hang, a suspicion, the launcher's notice, a restart ──► `lose` ──┐
state copied, segment begun, bye ──► `admit` ───────────────────────────────┴──► replies and notifications
"""

from collections.abc import Callable, Iterable, Iterator, Sequence

from pipeline.coordination.groups.events import Entered, Event, Final, Form, Left, Ready, Tick
from pipeline.coordination.groups.scheduler import GroupScheduler
from pipeline.coordination.rpc.codec import Malformed, Message
from pipeline.coordination.rpc.messages import (
    HANG_CHECKS,
    OUT_OF_TIME,
    PROBE,
    REQUESTS,
    AwaitClock,
    BeginSegment,
    ClockTime,
    CurrentMembership,
    CutSegment,
    Gathered,
    GatherValue,
    GroupFormed,
    Hello,
    HoldSections,
    JobRules,
    JobStopped,
    JoinFinal,
    JoinGroup,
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
from pipeline.coordination.state.hangs import PATIENCE, Wait, hung_workers
from pipeline.coordination.state.membership import FailureDomain, Member, Membership, Requester, WaitingRequest, listed
from pipeline.coordination.state.reply_cache import NEVER, ReplyCache
from pipeline.coordination.state.silence import silence_limit_s
from pipeline.coordination.state.wave_clock import WaveClock
from pipeline.coordination.state.work_queue import WorkQueue

OVER = "the job is over: the other pipelines finished it while this one was away"
REPLACED = "this process has been replaced by a newer incarnation, or never registered with the coordinator"
LEFT_OUT = "; its part of the data is skipped until it returns"
MAX_RECOVERIES = 3  # most divergences from which a pipeline recovers within RECOVERY_BATCHES
RECOVERY_BATCHES = 1000  # window of a pipeline's batches in which its divergences are counted


class JobState:
    """The membership, work queue, wave clock, gathers and group scheduler of one job."""

    def __init__(
        self,
        rules: JobRules,
        make_scheduler: Callable[..., GroupScheduler] = GroupScheduler,
        serializer: Serializer = JSON_SERIALIZER,
    ) -> None:
        self.rules = rules
        self._make_scheduler = make_scheduler
        self._serializer = serializer
        self.membership = Membership(rules)
        self.replies = ReplyCache(serializer)
        self.work_queue = WorkQueue(
            rules.pipelines, even=rules.even, fixed=rules.fixed, team=rules.team, lockstep=rules.lockstep
        )
        self.clock = WaveClock(rules.stages)
        self._timers: dict[Requester, int] = {}  # requests that wait for the wave clock -> the value they need
        self.gathers = Gathers(rules.stages)
        self.first_values = FirstValues()
        self.notes: list[str] = []
        self.stopped: str | None = None  # why the job stopped, if too few pipelines are left
        self.segment = BeginSegment(segment=-1, first=0, stop=0)  # the newest segment that any worker has begun
        self.reopenings = 0  # how often that segment has been reopened
        self._closing = -1  # the segment whose final averages have begun
        self._scheduler: GroupScheduler | None = None  # None until the job starts
        self._rounds: dict[tuple[int, int], Requester] = {}  # (section, pipeline) -> its request for a group
        self._steps: dict[tuple[int, int], int] = {}  # same key -> the request's step, if its scope is all replicas
        self._proposed_parts: dict[tuple[int, int], int] = {}  # same key -> the `parts` that the request proposes
        self._synced_step = 0  # this segment's last step in `_steps` at which a group was formed, at any stage
        self._wake_at = NEVER  # the scheduler's next deadline
        self.first_batch_at: dict[int, float] = {}  # latest segment with a granted batch -> time of its first grant
        self._check_heartbeats_at = NEVER  # no heartbeat can expire before this time
        self._stalled_until = 0.0  # all pipelines were silent a heartbeat timeout before this time
        self._waiting_since: float | None = None  # start of the wait for silent workers, if a note has reported it
        self._check_hangs_at = 0.0
        self._beyond_recovery = False  # if set, pipelines that diverge are no longer taken out

    # --- input

    def accept(self, member_id: bytes, header: RequestHeader, now: float) -> Requester | None:
        """Process a request's header; return the requester if the request should go to its handler."""
        member = self._seen(member_id, now)
        if member is None:
            self.replies.send(member_id, reject_unknown_worker(header, self._serializer))
            return None
        self.replies.acknowledged(member, header.acked)
        if header.waits is not None:
            self.replies.acknowledged(member, header.number, waits=header.waits)
        requester = Requester(member, header.number)
        pipeline = self.membership.pipelines[member.pipeline]
        if self._repeated(requester, REQUESTS[header.name]):
            return None
        refusal = self._rejection(requester, header, pipeline)
        if refusal is not None:
            self.reply(requester, refusal)
            return None
        if REQUESTS[header.name].request is not CutSegment:  # a timer sends cuts, even while training hangs
            pipeline.active_at = now
        if header.done is not None and pipeline.phase == "live":
            self.work_queue.done(pipeline.index, header.done, now)
        return requester

    def _repeated(self, requester: Requester, kind: RequestKind) -> bool:
        """Return whether the request is a duplicate. A repeated welcome is followed by the current membership."""
        repeated = self.replies.repeated(requester)
        if repeated and kind.reply is WelcomeReply and self._scheduler is not None:
            self.replies.push(self.membership.present(requester.member), [requester.member])
        return repeated

    def _rejection(self, requester: Requester, header: RequestHeader, pipeline: FailureDomain) -> Refusal | None:
        """Return the refusal if this worker may not make this request now."""
        kind = REQUESTS[header.name]
        stage = requester.member.stage
        if header.generation < pipeline.generation and not kind.survives_fence:
            return Refusal("fenced", pipeline.why)
        if self.stopped is not None and not kind.survives_stop:
            return Refusal("too few", self.stopped)
        if kind.stages != "any" and stage != {"first": 0, "last": self.rules.depth(pipeline.index) - 1}[kind.stages]:
            return Refusal(
                "refused", f"stage {stage} sent a request ({header.name}) that only the {kind.stages} stage may send"
            )
        return None

    def ping(self, member_id: bytes, ping: Ping, now: float) -> None:
        """Handle a heartbeat."""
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
            self.replies.push(self.membership.present(member), [member])
        if ping.partners:
            member.round_section = self.membership.section(member, ping.section)
        member.partners = ping.partners
        member.round_began = now - ping.waited_s
        if member.partners or member.waiting:
            self._check_hangs(member, now)

    def _seen(self, member_id: bytes, now: float) -> Member | None:
        member = self.membership.members.get(member_id)
        if member is not None:
            member.last_seen = now
            if member.silent:
                self._on_heard_again(member, now)
        return member

    def tick(self, now: float) -> None:
        if now >= self._wake_at:
            self._wake_at = NEVER
            self.schedule(Tick(), now)
        if now >= self._check_heartbeats_at:
            self._check_heartbeats(now)
        if now >= self.replies.expire_at:
            self._expire(now)

    def _expire(self, now: float) -> None:
        """Fail overdue requests. At start-up, also declare the awaited pipelines lost, or only they would survive."""
        late: dict[int, str] = {}
        for requester, ask in self.replies.expired(self.membership.asking(), now):
            member = requester.member
            text = f"waited {member.timeout_s:g} s ({name_of(ask.request)}) for {self.missing(member, ask)}"
            if ask.request is GatherValue and self.segment.segment < 0:
                late |= {index: f"pipeline {member.pipeline} {text}" for _, index in self._awaited(member, ask)}
            self.reply(requester, Refusal("timeout", text))
        for index, why in late.items():
            self.lose(self.membership.pipelines[index], why, now)

    def missing(self, member: Member, ask: WaitingRequest) -> str:
        """Name the workers that a deferred request waits for."""
        if ask.request is Hello:
            return self.membership.missing_at_start()
        if ask.request is StateCopied:
            return self.membership.missing_of(self.membership.pipeline_of(member))
        if ask.request is AwaitClock:
            return f"{listed(self._awaited(member, ask))} to push wave {ask.awaited}"
        if ask.request is GatherValue:
            return f"{listed(self._awaited(member, ask))} to provide {ask.awaited.key!r}"
        return listed(self._awaited(member, ask))

    def lost(self, index: int, reason: str, now: float, incarnation: int | None) -> None:
        """Handle the launcher's notice that a pipeline's process has exited."""
        if 0 <= index < self.rules.pipelines:
            pipeline = self.membership.pipelines[index]
            if incarnation is None or incarnation >= pipeline.incarnation:
                for member in pipeline.members.values():
                    member.silent = True
                self.lose(pipeline, reason, now)

    @property
    def next_wake(self) -> float:
        return min(self._wake_at, self._check_heartbeats_at, self.replies.expire_at)

    # --- output

    def reply(self, requester: Requester, reply: Message) -> None:
        if isinstance(reply, Refusal):
            self.gathers.withdraw(requester)
            reply = reply._replace(generation=self.membership.pipelines[requester.member.pipeline].generation)
        self.replies.reply([requester], reply)

    def complete(self, gathers: Iterable[GatherResult]) -> None:
        """Reply to all requests that wait for these finished gathers."""
        for _, value, receiver, rows, requesters in gathers:
            waiting = [
                (requester, rank == receiver)
                for requester, rank in requesters
                if requester.number in requester.member.waiting
            ]
            self.replies.reply([requester for requester, receives in waiting if not receives], Gathered(value))
            self.replies.reply(
                [requester for requester, receives in waiting if receives], Gathered(value, tuple(rows.items()))
            )

    # --- the start

    def hello(self, member_id: bytes, number: int, hello: Hello, now: float) -> None:
        """Handle a request to join the job. Raises `Malformed`."""
        if not 0 < hello.timeout_s < NEVER:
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
        self.replies.wait(requester, Hello, now)
        if self.stopped is not None:
            self.reply(requester, Refusal("too few", self.stopped))
        elif self._scheduler is not None:
            self.reply(requester, self.welcome(requester.member))
            self.admit(now)
        elif self.membership.complete(pipeline):
            self._start()

    def _renew(self, pipeline: FailureDomain, incarnation: int, now: float) -> None:
        """Replace a pipeline's workers by those of a newer incarnation."""
        if pipeline.phase == "live":
            self.lose(pipeline, f"its processes were restarted (incarnation {incarnation})", now)
        else:
            pipeline.generation += 1
        for member in pipeline.members.values():
            for asked in list(member.waiting):
                self.reply(Requester(member, asked), Refusal("replaced", REPLACED))
        self.membership.renew(pipeline, incarnation)
        teammates = [
            other for other in self.membership.team_of(pipeline) if other is not pipeline and other.phase == "away"
        ]
        for teammate in teammates:  # teammates must copy state again, together with the restarted pipeline
            self._fence(teammate, f"pipeline {pipeline.index} of its team was restarted")
        early = self._scheduler is None and all(map(self.membership.there, teammates))
        for renewed in (pipeline, *teammates):
            renewed.take("enrol" if early else "restart")
        if early:  # the pipeline neither leaves nor joins the queue, which would otherwise not know of the fault
            self.work_queue.pause()

    def _start(self) -> None:
        """Start the job once every pipeline that can still arrive is complete."""
        coming = self.membership.of("coming")
        if not all(map(self.membership.complete, coming)) or not self._enough():
            return
        for pipeline in coming:
            pipeline.take("start")
        for pipeline in self.membership.of("away"):
            self.work_queue.left(pipeline.index)
        rules = self.rules
        self._scheduler = self._make_scheduler(
            rules.stages, rules.pipelines, rules.groups, hosts=rules.hosts_of_teams, live=self.membership.live
        )
        by_stage = {member.stage: member for member in self.membership.members.values()}
        present = {stage: self.membership.present(member) for stage, member in by_stage.items()}
        for requester, _ in self.membership.asking(Hello):
            self.reply(requester, self.welcome(requester.member, present[requester.member.stage]))

    def hold_sections(self, member: Member, request: HoldSections) -> Refusal | None:
        """Record a worker's endpoints. The first declaration, before any round, divides the job into sections."""
        rules = self.rules
        membership = self.membership
        (workers, endpoints) = request
        stages = [set(range(rules.depth(index))) for index in range(rules.pipelines)]
        if any(len(row) != rules.pipelines for row in workers) or [*map(set, zip(*workers, strict=True))] != stages:
            raise Malformed(f"the mapping {workers} of model sections to stages does not match the job's layout")
        sections = [section for section, row in enumerate(workers) if row[member.pipeline] == member.stage]
        if len(sections) != len(endpoints):
            raise Malformed(f"expected {len(sections)} endpoints, one per model section, but got {len(endpoints)}")
        if not membership.sections and self._scheduler is not None and self.segment.segment < 0:
            membership.sections = workers
            membership.servers.stages = len(workers)
            self.clock = WaveClock(len(workers))
            hosts = rules.hosts and [[rules.hosts[stage][index] for index, stage in enumerate(row)] for row in workers]
            self._scheduler = self._make_scheduler(
                len(workers), rules.pipelines, rules.groups, hosts=hosts, live=membership.live
            )
        if workers != membership.sections:
            text = f"{listed([(member.stage, member.pipeline)])} has partitions that differ from the job's"
            return Refusal("refused", f"{text}; pass the same flags to every process")
        member.endpoints = dict(zip(sections, endpoints, strict=True))
        return None

    def welcome(self, member: Member, present: CurrentMembership | None = None) -> WelcomeReply:
        present = present or self.membership.present(member)
        next_k = self.work_queue.next_k(member.pipeline)
        welcome = self.membership.welcome(
            member, present, segment=self.segment.segment, next_k=next_k, step=self._synced_step
        )
        return welcome._replace(reopenings=self.reopenings)

    def is_live(self, member: Member) -> bool:
        return self.membership.pipelines[member.pipeline].phase == "live"

    # --- failure detection

    def _check_heartbeats(self, now: float) -> None:
        """Declare the pipelines lost whose workers have been silent for `silence_limit_s`."""
        membership = self.membership
        heartbeat_s = self.rules.heartbeat_timeout_s
        silent = membership.silent_at(now)
        # Pipelines neither fall silent nor wake up at the same instant, so both ends of a stall have a margin.
        if silent and not membership.has_heard_a_pipeline(since=now - heartbeat_s / 2):
            self._stalled_until = now + heartbeat_s
        is_any_spared = False
        needed = []
        for member in silent:
            pipeline = membership.pipeline_of(member)
            if pipeline.phase not in ("live", "coming"):
                continue
            is_needed = now < self._stalled_until or membership.indispensable(pipeline)
            limit_s = silence_limit_s(
                heartbeat_timeout_s=heartbeat_s,
                timeout_s=member.timeout_s,
                is_needed=is_needed,
                is_starting=self.segment.segment < 0,
            )
            if now >= member.last_seen + limit_s:
                self.lose(pipeline, f"stage {member.stage} was silent for {now - member.last_seen:.3g} s", now)
                continue
            member.silent = False
            is_any_spared = True
            if is_needed:
                needed.append(member)
        self._note_wait(needed, now)
        self._check_heartbeats_at = membership.next_heartbeat_check
        if is_any_spared:
            self._check_heartbeats_at = max(self._check_heartbeats_at, now + heartbeat_s / 4)

    def _note_wait(self, silent: Sequence[Member], now: float) -> None:
        """Note once that the job waits for these workers, and once that it continues."""
        if not silent:
            if self._waiting_since is not None and self.stopped is None:
                self.notes.append(f"the job continues after {now - self._waiting_since:.0f} s")
            self._waiting_since = None
            return
        since = min(member.last_seen for member in silent)
        is_list_complete = now - since >= 2 * self.rules.heartbeat_timeout_s
        if self._waiting_since is None and is_list_complete:
            self._waiting_since = since
            workers = listed(sorted((member.stage, member.pipeline) for member in silent))
            self.notes.append(
                f"the job will wait up to {silent[0].timeout_s:g} s (--timeout) for {workers}: no heartbeat for "
                f"{now - since:.0f} s, but no exit was reported; is a file system or the network stalled?"
            )

    def _check_hangs(self, member: Member, now: float) -> None:
        """If this worker's wait is about to time out, declare the pipelines lost that cause it, unless indispensable.

        Waits before the first segment are left to their deadlines, since a job cannot lose a pipeline everywhere there.
        """
        began = min((began for began, *_ in self._waits(member)), default=None)
        if began is None or member.segment < 0 or not self.is_live(member):
            return
        member.waited_at = now
        if now - began < PATIENCE * member.timeout_s or now < self._check_hangs_at or self.stopped is not None:
            return
        self._check_hangs_at = now + member.timeout_s / HANG_CHECKS
        workers = {(worker.stage, worker.pipeline): worker for worker in self.membership.live_members()}
        waits = [
            Wait(worker, since, [workers[place] for place in places if place in workers], drained)
            for worker in workers.values()
            for since, places, drained in self._waits(worker)
        ]
        for hung in hung_workers(waits, self.membership, now):
            pipeline = self.membership.pipeline_of(hung)
            if pipeline.phase == "live" and not self.membership.indispensable(pipeline):
                why = f"stage {hung.stage} hangs: it has kept the others waiting for {now - began:.3g} s"
                self.lose(pipeline, f"{why}, and --timeout is {member.timeout_s:g}", now)

    def _waits(self, member: Member) -> Iterator[tuple[float, Iterable[tuple[int, int]], bool]]:
        """Yield a worker's waits as in `Wait`: the start, (stage, pipeline) of those awaited, and `drained`."""
        if member.partners:
            yield member.round_began, self._holders(member.round_section, member.partners), False
        for ask in member.waiting.values():
            is_probe = ask.request is GatherValue and ask.awaited.key.startswith(PROBE)
            if ask.request in (JoinGroup, JoinFinal, AwaitClock, GatherValue) and not is_probe:
                yield ask.deadline - member.timeout_s, self._awaited(member, ask), ask.request is JoinFinal

    def _awaited(self, member: Member, ask: WaitingRequest) -> Iterator[tuple[int, int]]:
        """Yield (stage, pipeline) of the workers that a request for a group, a gather or the wave clock waits for."""
        if ask.request is AwaitClock:
            behind = self.clock.behind(ask.awaited)
            yield from dict.fromkeys((self.membership.holder(section, index), index) for section, index in behind)
        elif ask.request is GatherValue:
            yield from map(self.membership.place_of, self.gathers.missing(ask.awaited))
        else:
            absent = (index for index in self.membership.live if (ask.awaited, index) not in self._rounds)
            yield from self._holders(ask.awaited, absent)

    def _holders(self, section: int, pipelines: Iterable[int]) -> Iterator[tuple[int, int]]:
        """Yield (stage, pipeline) of a section's workers in these pipelines."""
        known = range(self.rules.pipelines)
        return ((self.membership.holder(section, index), index) for index in pipelines if index in known)

    def _on_heard_again(self, member: Member, now: float) -> None:
        member.silent = False
        self._check_heartbeats_at = min(self._check_heartbeats_at, now + self.rules.heartbeat_timeout_s)
        self.admit(now)

    def diverged(self, member: Member, now: float) -> None:
        """Declare a live pipeline lost so that it copies a healthy one, unless none is left or recovery has failed."""
        pipeline = self.membership.pipeline_of(member)
        team = self.membership.team_of(pipeline)
        k = self.work_queue.next_k(pipeline.index)
        if self._beyond_recovery:
            return
        pipeline.diverged_at = [*(at for at in pipeline.diverged_at if k - at < RECOVERY_BATCHES), k]
        if len(pipeline.diverged_at) > MAX_RECOVERIES:
            self._beyond_recovery = True
            self.notes.append(f"pipeline {pipeline.index} has diverged again after {MAX_RECOVERIES} recoveries")
        elif all(other in team for other in self.membership.of("live")):
            self._beyond_recovery = True
            if len(team) < self.rules.pipelines:
                self.notes.append(f"pipeline {pipeline.index} has diverged, and no healthy replica is left")
        else:
            self.work_queue.skip(pipeline.index)  # one of the pipeline's batches may be the cause, so all are skipped
            why = f"stage {member.stage} has non-finite values, so it is restored from a healthy replica"
            self.lose(pipeline, why, now, recovers=True)

    def lose(self, pipeline: FailureDomain, why: str, now: float, *, recovers: bool = False) -> None:
        """Declare a pipeline and its team lost: fence them, and let the others continue.

        Args:
            recovers: the lost pipelines are about to rejoin, and still count for `min_replicas`.
        """
        before = pipeline.phase
        if before == "finished":
            return
        lost = [teammate for teammate in self.membership.team_of(pipeline) if teammate.phase != "finished"]
        for teammate in lost:
            self._fence(teammate, why if teammate is pipeline else f"pipeline {pipeline.index} of its team was")
            teammate.recovers = recovers
        if before == "away":  # the team was rejoining, and starts to rejoin again
            return
        self.notes += [teammate.why + (LEFT_OUT if self.rules.fixed else "") for teammate in lost]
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
        """Declare a parameter server lost, unless it holds the last copy of a shard."""
        if self.membership.servers.lose(number):
            self.notes.append(f"server {number} was declared lost: {why}")
            self.replies.push(ServerLost(number), self.membership.members.values())

    def fill_server(self, number: int, address: str, stage: int) -> None:
        """Record that a stage has restored its shards on a lost server, which is back once all stages have."""
        if self.membership.servers.filled(number, address, stage):
            self.notes.append(f"server {number} has recovered all its shards, and is back in service")
            self.replies.push(ServerReturned(number, address), self.membership.members.values())

    def _abandon(self, pipeline: FailureDomain) -> None:
        """Fail the waiting requests of a lost pipeline, except those that survive a fence."""
        for member in pipeline.members.values():
            member.refreshed = member.behind = False
            sections = member.endpoints if self.membership.sections else (member.stage,)
            for section in sections:
                self._rounds.pop((section, member.pipeline), None)
            for number, ask in list(member.waiting.items()):
                if not REQUESTS[name_of(ask.request)].survives_fence:
                    self.reply(Requester(member, number), Refusal("fenced", pipeline.why))

    def _remove_lost(self, lost: Sequence[FailureDomain], now: float) -> None:
        """Notify the other pipelines of a loss, and release those that wait for the lost ones."""
        for pipeline in lost:
            notification = PipelineLost(pipeline.index, pipeline.generation, pipeline.why)
            self.replies.push(notification, self.membership.others(pipeline))
        self._deregister(lost, now)
        self.complete(self.gathers.left(member.rank for teammate in lost for member in teammate.members.values()))

    def _deregister(self, pipelines: Sequence[FailureDomain], now: float) -> None:
        """Take pipelines out of the work queue, the wave clock and the group scheduler."""
        gone = tuple(pipeline.index for pipeline in pipelines)
        for index in gone:
            self.work_queue.left(index)
            self.clock.left(index)
        self.notify_clock_waiters()
        self.schedule(Left(gone), now)
        survivor = self.membership.appoint()
        if survivor is not None:
            self.notes.append(
                f"pipeline {survivor.index} continues from older weights, since no remaining pipeline has newer ones"
            )

    def _enough(self) -> bool:
        """Return whether enough pipelines are left, and stop the job if not."""
        too_few = self.membership.too_few()
        if self.stopped is None and too_few is not None:
            self._stop(too_few)
        return self.stopped is None

    def out_of_time(self, pipeline: FailureDomain, *, whole_job: bool) -> None:
        """Stop the job, so that one pipeline saves without an average, unless enough pipelines will continue."""
        for teammate in self.membership.team_of(pipeline):
            teammate.is_out_of_time = True
        staying = [other for other in self.membership.of("live") if not other.is_out_of_time]
        if whole_job or len(staying) < self.rules.min_replicas:
            self._stop(OUT_OF_TIME)

    def _stop(self, why: str) -> None:
        self.stopped = why
        self.notes.append(why)
        self.replies.push(JobStopped(why, self.work_queue.first_owed()), self.membership.members.values())
        for requester, _ in self.membership.asking():
            self.reply(requester, Refusal("too few", why))

    def begin(self, segment: BeginSegment) -> None:
        """Start handing out the batches of a new segment."""
        begun = (member.segment for member in self.membership.members.values())
        self.first_values.keep({segment.segment, self.segment.segment, *begun})
        if segment.in_background and not self.segment.in_background and self._scheduler is not None:
            self._scheduler.hide_waits()
        self.segment = segment
        self.reopenings = 0
        self.work_queue.begin(*segment)
        self._leave_sync_point()

    def reopen(self) -> None:
        """Hand out the segment's untrained batches.

        The segment stays `closing`, so it is neither cut nor joined; except in lockstep, where most of it may be left.
        """
        if self.rules.lockstep:
            self._closing = -1
        self.reopenings += 1
        self.work_queue.reopen()
        self._leave_sync_point()

    def _leave_sync_point(self) -> None:
        self.clock.begin(self.membership.live)
        self.membership.servers.begin()
        self._synced_step = 0

    @property
    def closing(self) -> bool:
        """Whether the final averages of the current segment have begun."""
        return self._closing == self.segment.segment

    def leave(self, member: Member, now: float) -> None:
        """Handle a worker's `Bye`. A pipeline has finished when all its workers have left."""
        member.gone = True
        self.complete(self.gathers.left([member.rank]))
        pipeline = self.membership.pipelines[member.pipeline]
        if pipeline.phase == "live" and all(other.gone for other in pipeline.members.values()):
            pipeline.take("finish")
            self._deregister([pipeline], now)
        self.admit(now)

    # --- rejoining

    def admit(self, now: float) -> None:
        """Readmit the pipelines whose stages have all copied state, but never between two segments.

        All live workers must have begun the newest segment, and none of its final averages may have been formed. A
        pipeline that joins then takes part in every collective that is still to come, and in none that others have
        already run.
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
            self._readmit(returning, now)

    def _readmit(self, returning: Sequence[FailureDomain], now: float) -> None:
        """Readmit pipelines together, since teammates need each other from the first update on."""
        for pipeline in returning:
            pipeline.come_back()
            self.notes.append(f"pipeline {pipeline.index} is live again (generation {pipeline.generation})")
            for other in self.membership.others(pipeline):
                address = self.membership.address_for(other, pipeline)
                self.replies.push(PipelineJoined(pipeline.index, pipeline.generation, address), [other])
            self.work_queue.joined(pipeline.index, self.work_queue.next_k(pipeline.index))
            self.clock.joined(pipeline.index)
            for member in pipeline.members.values():
                member.segment = self.segment.segment
                member.refreshed = False
                member.behind = True
        indices = [pipeline.index for pipeline in returning]
        for requester, _ in self.membership.asking(StateCopied):
            if requester.member.pipeline in indices:
                self.reply(requester, self.welcome(requester.member))
        for index in indices:
            self.schedule(Entered(index), now)

    @property
    def over(self) -> bool:
        """Whether all live pipelines have finished."""
        if self._scheduler is None or any(pipeline.phase == "live" for pipeline in self.membership.pipelines):
            return False
        return bool(self.membership.of("finished"))

    # --- bounded staleness

    def await_clock(self, requester: Requester, at_least: int, now: float) -> None:
        """Defer a request until the wave clock reaches `at_least`."""
        self._timers[requester] = at_least
        self.replies.wait(requester, AwaitClock, now, at_least)

    def drained(self, member: Member, section: int) -> None:
        """Record that a worker's section has no more work in this segment."""
        self.clock.drained(member.pipeline, section)
        self.notify_clock_waiters()

    def notify_clock_waiters(self) -> None:
        """Reply to the requests whose wave the clock has reached."""
        time = self.clock.time
        due = [requester for requester, at_least in self._timers.items() if at_least <= time]
        for requester in due:
            del self._timers[requester]
        self.replies.reply(
            [requester for requester in due if requester.number in requester.member.waiting], ClockTime(time)
        )

    # --- groups

    def join_round(self, requester: Requester, event: Ready | Final, now: float, *, parts: int = 0) -> Refusal | None:
        """Pass a live pipeline's request for a group to the scheduler; return a refusal if it is invalid."""
        place = (event.stage, event.pipeline)
        if place in self._rounds:
            return Refusal(
                "refused", f"{listed([(requester.member.stage, event.pipeline)])} is already waiting for a group"
            )
        self._rounds[place] = requester
        self._proposed_parts[place] = parts
        self._steps[place] = event.step if isinstance(event, Ready) and not event.scope else 0
        request = JoinGroup if isinstance(event, Ready) else JoinFinal
        self.replies.wait(requester, request, now, event.stage)
        try:
            self.schedule(event, now)
        except ValueError as error:  # an unknown scope
            del self._rounds[place]
            return Refusal("refused", str(error))
        return None

    def schedule(self, event: Event, now: float) -> None:
        """Pass an event to the group scheduler and execute its commands."""
        assert self._scheduler is not None, "no pipeline is live before the job starts"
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
            if self._steps[place] > self._synced_step:
                self._synced_step = self._steps[place]
            requester = self._rounds.pop(place)
            if requester.number in requester.member.waiting:  # the request has not timed out
                waiting.append(requester)
        generations = self.membership.generations_of(form.members)
        parts = max(self._proposed_parts[form.stage, pipeline] for pipeline in form.members)
        self.replies.reply(waiting, GroupFormed(form.round, form.members, form.reason, generations, parts))


def reject_unknown_worker(message: Ping | RequestHeader, serializer: Serializer) -> Payload:
    """Return the message for a process of an older incarnation."""
    if isinstance(message, Ping):
        return serializer.encode_notification(Superseded(REPLACED))
    (payload,) = serializer.encode_replies(Refusal("replaced", REPLACED), message.number)
    return payload
