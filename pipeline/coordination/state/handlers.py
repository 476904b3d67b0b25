"""One handler per request type: (job, requester, request, now) -> a reply, a `Refusal`, or None if it must wait."""

from collections.abc import Callable
from typing import Any

from pipeline.coordination.groups.events import Final, Ready
from pipeline.coordination.rpc.codec import Malformed, Message
from pipeline.coordination.rpc.messages import (
    Ack,
    Agreed,
    AwaitClock,
    BatchGranted,
    BatchList,
    BeginSegment,
    Bye,
    ClockTime,
    CutSegment,
    Diverged,
    ExtendDeadlines,
    FindStateSource,
    ForecastBatches,
    ForwardedValue,
    GatherValue,
    GroupFormed,
    HoldSections,
    JoinFinal,
    JoinGroup,
    Leave,
    ListOwedBatches,
    NextBatch,
    OutOfTime,
    PauseSegment,
    Peers,
    ProposeFirst,
    ReadProgress,
    Refusal,
    ReopenSegment,
    SegmentRange,
    SendToLogger,
    ServerFilled,
    StateCopied,
    StateSource,
    Suspect,
    SuspectServer,
    WavePushed,
)
from pipeline.coordination.state.gather import MAX_WAITING, GatherKey, rejection
from pipeline.coordination.state.job import OVER, JobState
from pipeline.coordination.state.membership import Requester

ALONE = -1  # the round number of the group of a pipeline that is not live

Handler = Callable[[JobState, Requester, Any, float], Message | None]


# --- membership


def hold_sections(job: JobState, requester: Requester, request: HoldSections, now: float) -> Message:
    return job.hold_sections(requester.member, request) or Peers(job.membership.present(requester.member).peers)


def suspect(job: JobState, requester: Requester, request: Suspect, now: float) -> Message:
    index = request.pipeline
    by = requester.member
    if not 0 <= index < job.rules.pipelines:
        raise Malformed(f"suspects pipeline {index}")
    suspected = job.membership.pipelines[index]
    sure = job.is_live(by)
    if sure and index != by.pipeline and suspected.phase == "live":
        job.lose(suspected, f"its connection to pipeline {by.pipeline} broke (stage {by.stage})", now)
    return Ack()


def suspect_server(job: JobState, requester: Requester, request: SuspectServer, now: float) -> Message:
    if not 0 <= request.server < job.rules.servers:
        raise Malformed(f"suspects server {request.server}")
    if job.is_live(requester.member):
        job.lose_server(request.server, f"{request.why} (stage {requester.member.stage})")
    return Ack()


def server_filled(job: JobState, requester: Requester, request: ServerFilled, now: float) -> Message:
    if not 0 <= request.server < job.rules.servers:
        raise Malformed(f"the request names an unknown server, {request.server}")
    if job.is_live(requester.member):
        job.fill_server(request.server, request.address, job.membership.section(requester.member, request.section))
    return Ack()


def extend(job: JobState, requester: Requester, request: ExtendDeadlines, now: float) -> Message:
    member = requester.member
    for number, ask in member.waiting.items():
        member.waiting[number] = ask._replace(deadline=now + member.timeout_s)
    return Ack()


def bye(job: JobState, requester: Requester, request: Bye, now: float) -> Message:
    job.leave(requester.member, now)
    return Ack()


def leave(job: JobState, requester: Requester, request: Leave, now: float) -> Message:
    if job.is_live(requester.member):
        job.lose(job.membership.pipeline_of(requester.member), "it was pre-empted, and left the job", now)
    return Ack()


def out_of_time(job: JobState, requester: Requester, request: OutOfTime, now: float) -> Message:
    if job.is_live(requester.member):
        job.out_of_time(job.membership.pipeline_of(requester.member), whole_job=request.whole_job)
    return Ack()


def diverged(job: JobState, requester: Requester, request: Diverged, now: float) -> Message:
    member = requester.member
    if job.is_live(member):
        job.diverged(member, now)
    return Ack() if job.is_live(member) else Refusal("fenced", job.membership.pipeline_of(member).why)


def state_source(job: JobState, requester: Requester, request: FindStateSource, now: float) -> Message:
    """Choose the replica to copy state from: the same for all stages of a pipeline, avoiding `not_from`.

    A pipeline that rejoined with its team copies the team's first pipeline, which makes no update without it.
    """
    member = requester.member
    if job.over:
        return Refusal("over", OVER)
    if job.is_live(member) and not member.behind:
        return StateSource(member.pipeline, member.address)
    first = job.membership.team_of(job.membership.pipeline_of(member))[0]
    if job.is_live(member) and first.index != member.pipeline:
        return StateSource(first.index, job.membership.address_for(member, first))
    candidates = [pipeline.index for pipeline in job.membership.current if pipeline.index != member.pipeline]
    if not candidates:
        return Refusal("too few", f"stage {member.stage} has no other live replica to copy from")
    chosen = job.membership.choose_state_source(job.membership.pipeline_of(member), candidates, request.not_from)
    return StateSource(chosen, job.membership.address_for(member, job.membership.pipelines[chosen]))


def refreshed(job: JobState, requester: Requester, request: StateCopied, now: float) -> Message | None:
    member = requester.member
    pipeline = job.membership.pipeline_of(requester.member)
    if pipeline.phase == "live":
        return job.welcome(member)
    member.refreshed = True
    job.replies.wait(requester, StateCopied, now)
    job.admit(now)
    return None


# --- batch assignment


def begin(job: JobState, requester: Requester, request: BeginSegment, now: float) -> Message:
    """Start a segment at the first request for it, and check that the others agree."""
    known = job.segment
    if not job.is_live(requester.member):
        return Ack()  # the worker's welcome will say where to resume
    if request.segment == known.segment and request != known:
        its, ours = (f"[{one.first}, {one.stop})" for one in (request, known))
        return Refusal("refused", f"segment {known.segment} is {ours}, not {its}")
    if request.segment > known.segment:
        job.begin(request)
    requester.member.segment = request.segment
    requester.member.behind = False
    job.admit(now)
    return Ack()


def reopen(job: JobState, requester: Requester, request: ReopenSegment, now: float) -> Message:
    is_due = request.segment == job.segment.segment and job.closing and request.reopenings > job.reopenings
    if is_due and job.is_live(requester.member):
        job.reopen()
        job.admit(now)
    return Ack()


def pause(job: JobState, requester: Requester, request: PauseSegment, now: float) -> Message:
    if job.is_live(requester.member):
        job.work_queue.pause()
    return Ack()


def progress(job: JobState, requester: Requester, request: ReadProgress, now: float) -> Message:
    if not job.is_live(requester.member):
        return Refusal("fenced", job.membership.pipeline_of(requester.member).why)
    return job.work_queue.progress()


def cut(job: JobState, requester: Requester, request: CutSegment, now: float) -> Message:
    """End the segment early, unless its final averages have begun: from then on all workers read the same range."""
    is_open = request.segment == job.segment.segment and not job.closing
    if request.stride > 0 and is_open and job.is_live(requester.member):
        job.work_queue.cut(request.stride)
    return SegmentRange(job.segment.first, job.work_queue.end)


def batch_index(job: JobState, requester: Requester, request: NextBatch, now: float) -> Message:
    """Assign a batch. All stages get the same reply, even if their pipeline is lost in between."""
    (segment, k) = request
    pipeline = job.membership.pipeline_of(requester.member)
    if pipeline.phase != "live" or segment < job.segment.segment:
        return BatchGranted(pipeline.batch_indices.get(k) if segment == pipeline.segment else None, more=())
    if segment > job.segment.segment:
        return Refusal("refused", f"no pipeline has started segment {segment}")
    try:
        granted = job.work_queue.ask(pipeline.index, k, now)
    except ValueError as error:
        return Refusal("refused", str(error))
    pipeline.keep(segment, k, granted)
    if segment not in job.first_batch_at:
        job.first_batch_at = {segment: now}
    return BatchGranted(granted, tuple(job.work_queue.ahead(pipeline.index, k)), job.work_queue.done_before())


def forecast(job: JobState, requester: Requester, request: ForecastBatches, now: float) -> Message:
    member = requester.member
    if not job.is_live(member) or request.segment != job.segment.segment or request.batches < 0:
        return BatchList(())
    return BatchList(tuple(job.work_queue.forecast(member.pipeline, request.k, request.batches)))


def owed(job: JobState, requester: Requester, request: ListOwedBatches, now: float) -> Message:
    return BatchList(job.work_queue.owed)


# --- groups


def ready(job: JobState, requester: Requester, request: JoinGroup, now: float) -> Message | None:
    member = requester.member
    if not job.is_live(member):
        alone = (member.pipeline,)
        reason = f"pipeline {member.pipeline} is incomplete"
        return GroupFormed(ALONE, alone, reason, job.membership.generations_of(alone))
    section = job.membership.section(member, request.section)
    elapsed_s = now - job.first_batch_at.get(job.segment.segment, now)
    event = Ready(section, member.pipeline, request.step, request.scope, elapsed_s)
    return job.join_round(requester, event, now, parts=request.parts)


def final(job: JobState, requester: Requester, request: JoinFinal, now: float) -> Message | None:
    member = requester.member
    if not job.is_live(member):
        return Refusal("fenced", job.membership.pipeline_of(member).why)
    if request.segment < job.segment.segment:
        return Refusal("fenced", f"the others have finished segment {request.segment}")
    section = job.membership.section(member, request.section)
    job.drained(member, section)
    return job.join_round(requester, Final(section, member.pipeline), now)


# --- bounded staleness


def wave(job: JobState, requester: Requester, request: WavePushed, now: float) -> Message:
    member = requester.member
    if member.segment == job.segment.segment:
        job.clock.pushed(member.pipeline, job.membership.section(member, request.section), request.wave)
        job.notify_clock_waiters()
    return ClockTime(job.clock.time)


def clock(job: JobState, requester: Requester, request: AwaitClock, now: float) -> Message | None:
    if not job.is_live(requester.member):
        return Refusal("fenced", job.membership.pipeline_of(requester.member).why)
    if job.clock.time >= request.at_least:
        return ClockTime(job.clock.time)
    job.await_clock(requester, request.at_least, now)
    return None


# --- gathers and agreements


def gather(job: JobState, requester: Requester, request: GatherValue, now: float) -> Message | None:
    key, value, scope, fold = request
    member = requester.member
    pipeline = job.membership.pipeline_of(requester.member)
    if (wrong := rejection(fold, value)) is not None:
        return Refusal("refused", wrong)
    if pipeline.phase != "live":  # the pipeline's other stages may be fenced already, and would never contribute
        return Refusal("fenced", pipeline.why)
    column = job.membership.column(member)
    place = {"stage": (column,), "pipeline": (pipeline.index, pipeline.generation)}.get(scope, ())
    name = GatherKey(scope, place, key, fold)
    members = (other.rank for other in job.membership.scope(member, scope))
    complete = job.gathers.ask(name, requester, member.rank, value, members)
    job.replies.wait(requester, GatherValue, now, name)
    if complete is not None:
        job.complete([complete])
    elif len(waiting := [number for number, ask in member.waiting.items() if ask.request is GatherValue]) > MAX_WAITING:
        text = f"{MAX_WAITING} later requests are also waiting for {job.missing(member, member.waiting[waiting[0]])}"
        job.reply(Requester(member, waiting[0]), Refusal("timeout", text))
    return None


def first(job: JobState, requester: Requester, request: ProposeFirst, now: float) -> Message:
    return Agreed(job.first_values.give(request.segment, request.key, request.value))


def forward(job: JobState, requester: Requester, request: SendToLogger, now: float) -> Message:
    if job.membership.live:
        index = min(job.membership.live)
        column = job.membership.column(requester.member)
        stage, _ = job.membership.place_of(index * job.rules.stages + column)
        job.replies.push(ForwardedValue(request.value), [job.membership.pipelines[index].members[max(0, stage)]])
    return Ack()


HANDLERS: dict[type[Message], Handler] = {
    AwaitClock: clock,
    BeginSegment: begin,
    Bye: bye,
    CutSegment: cut,
    Diverged: diverged,
    ExtendDeadlines: extend,
    FindStateSource: state_source,
    ForecastBatches: forecast,
    GatherValue: gather,
    HoldSections: hold_sections,
    JoinFinal: final,
    JoinGroup: ready,
    Leave: leave,
    ListOwedBatches: owed,
    NextBatch: batch_index,
    OutOfTime: out_of_time,
    PauseSegment: pause,
    ProposeFirst: first,
    ReadProgress: progress,
    ReopenSegment: reopen,
    StateCopied: refreshed,
    ServerFilled: server_filled,
    Suspect: suspect,
    SuspectServer: suspect_server,
    SendToLogger: forward,
    WavePushed: wave,
}
