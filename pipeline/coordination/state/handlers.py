"""What a job answers to each question: one function each, and the table that names them.

(job, who asks, the question, now) ──► the answer
                                   ──► Refusal("refused", "why")
                                   ──► None: it waits, and is answered when others have come
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pipeline.coordination.groups.events import Final, Ready
from pipeline.coordination.rpc.codec import Malformed, Message
from pipeline.coordination.rpc.messages import (
    Ack,
    Agreed,
    AwaitClock,
    BatchGranted,
    BeginSegment,
    Bye,
    ClockTime,
    FindStateSource,
    ForwardedValue,
    GatherValue,
    GroupFormed,
    JoinFinal,
    JoinGroup,
    NextBatch,
    ProposeFirst,
    Refusal,
    SendToLogger,
    ServerFilled,
    StateCopied,
    StateSource,
    Suspect,
    SuspectServer,
    WavePushed,
)
from pipeline.coordination.state.gather import WAITING, Name, objection
from pipeline.coordination.state.job import OVER, JobState
from pipeline.coordination.state.membership import Asker

ALONE = -1  # the round of a group that nobody formed

Handler = Callable[[JobState, Asker, Any, float], Message | None]


# --- who is alive


def suspect(job: JobState, asker: Asker, question: Suspect, now: float) -> Message:
    index, by = question.pipeline, asker.member
    if not 0 <= index < job.rules.pipelines:
        raise Malformed(f"suspects pipeline {index}")
    suspected, sure = job.membership.pipelines[index], job.is_live(by)
    if sure and index != by.pipeline and suspected.phase == "live":
        job.lose(suspected, f"its connection to pipeline {by.pipeline} broke (stage {by.stage})", now)
    return Ack()


def suspect_server(job: JobState, asker: Asker, question: SuspectServer, now: float) -> Message:
    if not 0 <= question.server < job.rules.servers:
        raise Malformed(f"suspects server {question.server}")
    if job.is_live(asker.member):
        job.lose_server(question.server, f"{question.why} (stage {asker.member.stage})")
    return Ack()


def server_filled(job: JobState, asker: Asker, question: ServerFilled, now: float) -> Message:
    if not 0 <= question.server < job.rules.servers:
        raise Malformed(f"has filled server {question.server}")
    if job.is_live(asker.member):
        job.fill_server(question.server, question.address, asker.member.stage)
    return Ack()


def bye(job: JobState, asker: Asker, question: Bye, now: float) -> Message:
    job.leave(asker.member, now)
    return Ack()


def giver(job: JobState, asker: Asker, question: FindStateSource, now: float) -> Message:
    """The same for all stages of a pipeline, but not `not_from` if there is another.

    One that has come back with its team copies the first of that, which makes no update without it.
    """
    member = asker.member
    if job.over:
        return Refusal("over", OVER)
    if job.is_live(member) and not member.behind:
        return StateSource(member.pipeline, member.mesh)
    first = job.membership.team_of(job.membership.pipeline_of(member))[0]
    if job.is_live(member) and first.index != member.pipeline:
        return StateSource(first.index, first.members[member.stage].mesh)
    candidates = [pipeline.index for pipeline in job.membership.current if pipeline.index != member.pipeline]
    if not candidates:
        return Refusal("too few", f"no other replica of stage {member.stage} is live to copy from")
    chosen = job.membership.choose_state_source(job.membership.pipeline_of(member), candidates, question.not_from)
    return StateSource(chosen, job.membership.pipelines[chosen].members[member.stage].mesh)


def refreshed(job: JobState, asker: Asker, question: StateCopied, now: float) -> Message | None:
    member, pipeline = asker.member, job.membership.pipeline_of(asker.member)
    if pipeline.phase == "live":
        return job.welcome(member)
    member.refreshed = True
    job.replies.wait(asker, StateCopied, now, lambda: job.membership.missing_of(pipeline))
    job.admit(now)
    return None


# --- who does which batch


def begin(job: JobState, asker: Asker, question: BeginSegment, now: float) -> Message:
    """Every worker says so; the first one counts."""
    known = job.segment
    if not job.is_live(asker.member):
        return Ack()  # it will be told where to go on
    if question.segment == known.segment and question != known:
        its, ours = (f"[{one.first}, {one.stop})" for one in (question, known))
        return Refusal("refused", f"segment {known.segment} is {ours}, not {its}")
    if question.segment > known.segment:
        job.begin(question)
    asker.member.segment, asker.member.behind = question.segment, False
    job.admit(now)
    return Ack()


def ticket(job: JobState, asker: Asker, question: NextBatch, now: float) -> Message:
    """Stages agree even when their pipeline was lost meanwhile: what one was told, all are told."""
    (segment, k), pipeline = question, job.membership.pipeline_of(asker.member)
    if pipeline.phase != "live" or segment < job.segment.segment:
        return BatchGranted(pipeline.tickets.get(k) if segment == pipeline.segment else None, more=())
    if segment > job.segment.segment:
        return Refusal("refused", f"nobody has begun segment {segment}")
    try:
        granted = job.shares.ask(pipeline.index, k, now)
    except ValueError as error:
        return Refusal("refused", str(error))
    pipeline.keep(segment, k, granted)
    return BatchGranted(granted, more=tuple(job.shares.ahead(pipeline.index, k)))


# --- who averages with whom


def ready(job: JobState, asker: Asker, question: JoinGroup, now: float) -> Message | None:
    member = asker.member
    if not job.is_live(member):
        alone, reason = (member.pipeline,), f"pipeline {member.pipeline} is not whole"
        return GroupFormed(ALONE, alone, reason, job.membership.generations_of(alone))
    return job.join_round(asker, Ready(member.stage, member.pipeline, question.step, question.scope), now)


def final(job: JobState, asker: Asker, question: JoinFinal, now: float) -> Message | None:
    member = asker.member
    if not job.is_live(member):
        return Refusal("fenced", job.membership.pipeline_of(member).why)
    if question.segment < job.segment.segment:
        return Refusal("fenced", f"the others have finished segment {question.segment}")
    job.drained(member)
    return job.join_round(asker, Final(member.stage, member.pipeline), now)


# --- who may be how far ahead


def wave(job: JobState, asker: Asker, question: WavePushed, now: float) -> Message:
    member = asker.member
    if member.segment == job.segment.segment:
        job.clock.pushed(member.pipeline, member.stage, question.wave)
        job.notify_clock_waiters()
    return ClockTime(job.clock.time)


def clock(job: JobState, asker: Asker, question: AwaitClock, now: float) -> Message | None:
    if not job.is_live(asker.member):
        return Refusal("fenced", job.membership.pipeline_of(asker.member).why)
    if job.clock.time >= question.at_least:
        return ClockTime(job.clock.time)
    job.await_clock(asker, question.at_least, now)
    return None


# --- one answer for all


def gather(job: JobState, asker: Asker, question: GatherValue, now: float) -> Message | None:
    key, value, scope, fold = question
    member, pipeline = asker.member, job.membership.pipeline_of(asker.member)
    if (wrong := objection(fold, value)) is not None:
        return Refusal("refused", wrong)
    if pipeline.phase != "live":  # its other stages may have been told so before, and never ask this
        return Refusal("fenced", pipeline.why)
    place = {"stage": (member.stage,), "pipeline": (pipeline.index, pipeline.generation)}.get(scope, ())
    name = Name(scope, place, key, fold)

    def missing() -> str:
        return f"{job.membership.named(job.gathers.missing(name))} to give {key!r}"

    members = (other.rank for other in job.membership.scope(member, scope))
    complete = job.gathers.ask(name, asker, member.rank, value, members)
    job.replies.wait(asker, GatherValue, now, missing)
    if complete is not None:
        job.complete([complete])
    elif len(waiting := [number for number, ask in member.asks.items() if ask.question is GatherValue]) > WAITING:
        text = f"{WAITING} later questions wait as well for {member.asks[waiting[0]].missing()}"
        job.answer(Asker(member, waiting[0]), Refusal("timeout", text))
    return None


def first(job: JobState, asker: Asker, question: ProposeFirst, now: float) -> Message:
    return Agreed(job.first_values.give(question.segment, question.key, question.value))


def tell(job: JobState, asker: Asker, question: SendToLogger, now: float) -> Message:
    if job.membership.live:
        speaker = job.membership.pipelines[min(job.membership.live)].members[job.rules.stages - 1]
        job.replies.push(ForwardedValue(question.value), [speaker])
    return Ack()


HANDLERS: dict[type[Message], Handler] = {
    AwaitClock: clock,
    BeginSegment: begin,
    Bye: bye,
    FindStateSource: giver,
    GatherValue: gather,
    JoinFinal: final,
    JoinGroup: ready,
    NextBatch: ticket,
    ProposeFirst: first,
    StateCopied: refreshed,
    ServerFilled: server_filled,
    Suspect: suspect,
    SuspectServer: suspect_server,
    SendToLogger: tell,
    WavePushed: wave,
}
