"""What workers and the coordinator say to each other: a class for each question, each answer and each piece of news.

    worker ── NextBatch(segment=0, k=7) ──────────────────────► coordinator      QUESTIONS: what is asked, and how
           ◄─ Granted(ticket=41, more=()), or Refusal("fenced") ─                 it is answered
           ◄─ PipelineLost(pipeline=1, generation=2) ────────────                 NEWS: what comes unasked

A new question is a class here, its line in QUESTIONS, and a handler in `pipeline.coordination.state.handlers`.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import inf
from typing import Any, Literal, NamedTuple

from pipeline.coordination.groups.policy import Rules
from pipeline.coordination.rpc.codec import Message

MAX_WORKERS = 1 << 20  # of a job
FRAME_BYTES = 1 << 20  # the coordinator takes no longer message
MAX_IN_FLIGHT = (
    128  # questions that a worker sends before it has their answers; fewer than that have to wait for others
)


@dataclass(frozen=True, kw_only=True)
class JobRules:
    """What a job agreed on beforehand; the same from every worker.

    `policy`, `max_group`, `connect_within`, `wait` and `seed` are `groups.policy.Rules`'; `even`, `fixed` and `team`
    are `WorkQueue`'; `hosts` is hosts[stage][pipeline], for groups inside a host; `servers` keep weights, each part on
    `server_replicas`.
    """

    stages: int
    pipelines: int
    policy: str = "partial"
    max_group: int = 8
    connect_within: int | None = None
    wait: str = "adaptive"
    seed: int = 0
    even: bool = False
    fixed: bool = False
    team: int = 1
    min_replicas: int = 1
    heartbeat_timeout_s: float = 3.0
    hosts: tuple[tuple[str, ...], ...] | None = None
    servers: int = 0
    server_replicas: int = 1

    def __post_init__(self) -> None:
        stages, pipelines, hosts = self.stages, self.pipelines, self.hosts
        if not (stages >= 1 and pipelines >= 1 and stages * pipelines <= MAX_WORKERS):
            raise ValueError(f"{stages} stages of {pipelines} pipelines; expected 1 to {MAX_WORKERS} workers")
        if self.team < 1 or pipelines % self.team:
            raise ValueError(f"{pipelines} pipelines in teams of {self.team}")
        if not 0 < self.heartbeat_timeout_s < inf:
            raise ValueError(f"heartbeat_timeout_s = {self.heartbeat_timeout_s}; expected some seconds")
        if hosts is not None and (len(hosts) != stages or any(len(row) != pipelines for row in hosts)):
            raise ValueError(f"hosts of another shape than {stages} stages of {pipelines} pipelines")
        if not 1 <= self.server_replicas <= max(1, self.servers) <= MAX_WORKERS:
            raise ValueError(f"server_replicas = {self.server_replicas} with {self.servers} servers")
        self.groups  # noqa: B018  # which has rules of its own

    @property
    def groups(self) -> Rules:
        """The scheduler's part; a synchroniser that forms no groups ("none") still has final averages."""
        return Rules(
            policy="partial" if self.policy == "none" else self.policy,  # type: ignore[arg-type]
            max_group=self.max_group,
            connect_within=self.connect_within,
            wait=self.wait,  # type: ignore[arg-type]
            seed=self.seed,
        )


# --- questions, each with the answer that it gets


class Ack(NamedTuple):
    """The answer to what only has to be known."""


class Hello(NamedTuple):
    """A worker takes part; answered when all have come, or at once if the job already runs."""

    stage: int
    pipeline: int
    incarnation: int  # how many times its process has been started again
    mesh: str  # where the replicas of its stage reach it
    timeout_s: float  # how long its questions may wait for others
    rules: JobRules


class StateCopied(NamedTuple):
    """A worker has copied a live replica; answered when its whole pipeline has, and takes part again."""


class WelcomeReply(NamedTuple):
    """Where a worker begins, or goes on, and with whom; `late`: it must copy a live replica first.

    returned_servers: (number, mesh address) of those that were lost once and counted again.
    step: after which all replicas have met last in this segment, where they do that.
    """

    generation: int
    late: bool
    segment: int
    k: int
    live: tuple[int, ...]
    generations: tuple[int, ...]  # of all pipelines
    peers: tuple[tuple[int, str], ...]  # (pipeline, mesh address) of the live replicas of its stage
    lost_servers: tuple[int, ...] = ()
    returned_servers: tuple[tuple[int, str], ...] = ()
    step: int = 0


class BeginSegment(NamedTuple):
    """The segment's tickets are [first, stop)."""

    segment: int
    first: int
    stop: int


class NextBatch(NamedTuple):
    """Which batch of the segment is this pipeline's k-th?"""

    segment: int
    k: int


class BatchGranted(NamedTuple):
    """The ticket, or None at the end of the pipeline's share; `more`: those of k + 1, k + 2, ... ahead of time."""

    batch_index: int | None
    more: tuple[int, ...]


class JoinGroup(NamedTuple):
    """A replica has made `step` updates and wants to average; `scope` "host": with replicas of its own host."""

    step: int
    scope: str


class JoinFinal(NamedTuple):
    """A replica has drained and wants the average of all; `attempt` tells one from the next for whoever reads this."""

    segment: int
    attempt: int


class GroupFormed(NamedTuple):
    """With whom to average: pipelines; `round` is -1 for a pipeline that is not whole and stays alone.

    `generations` has (pipeline, generation) for each member whose generation was not 0 when the group was formed. All
    members must see the same values, however late this answer reaches them.
    """

    round: int
    members: tuple[int, ...]
    reason: str
    generations: tuple[tuple[int, int], ...] = ()


class WavePushed(NamedTuple):
    """Servers hold this wave of the worker's updates, and all before it, counted from 1 in every segment."""

    wave: int


class AwaitClock(NamedTuple):
    """Asks for the clock of waves, as soon as it says so much."""

    at_least: int


class ClockTime(NamedTuple):
    """Waves that every pipeline has pushed that still has work."""

    waves: int


class GatherValue(NamedTuple):
    """One value of many, which are folded to one answer (`pipeline.coordination.state.gather`)."""

    key: str
    value: Any
    scope: Literal["stage", "pipeline", "all", "last"]
    fold: str


class Gathered(NamedTuple):
    """What the values came to; for the one that receives them also all of them, as (worker rank, value)."""

    value: Any
    rows: tuple[tuple[int, Any], ...] | None = None


class ProposeFirst(NamedTuple):
    """A value for all, if it is the first under this key; kept as long as the segment (-1: always)."""

    key: str
    value: Any
    segment: int


class Agreed(NamedTuple):
    """The value that came first."""

    value: Any


class SendToLogger(NamedTuple):
    """A value for the last stage of the first live pipeline."""

    value: Any


class FindStateSource(NamedTuple):
    """Which live replica of this stage can be copied? Not `not_from`, if there is another."""

    not_from: int


class StateSource(NamedTuple):
    """A live replica and its mesh address; the asker itself, if nobody is left who has newer weights."""

    pipeline: int
    mesh: str


class Suspect(NamedTuple):
    """The connection to this pipeline broke."""

    pipeline: int


class SuspectServer(NamedTuple):
    """A server does not answer this worker, and why it is thought to be lost."""

    server: int
    why: str


class ServerFilled(NamedTuple):
    """A server that was lost is there again, at this mesh address, and has what others keep of the asker's stage."""

    server: int
    address: str


class Bye(NamedTuple):
    """A worker takes no part any more."""


class Refusal(NamedTuple):
    """The answer to a question that gets no other; `generation`: of the worker's pipeline, as it should know it."""

    error: Literal["fenced", "too few", "timeout", "refused", "over", "replaced"]
    text: str
    generation: int = 0


class RequestKind(NamedTuple):
    """What holds of all questions of one class.

    Attributes:
        asks, answer: the classes.
        survives_fence: answered although its worker does not know yet that its pipeline was declared lost.
        survives_stop: answered although too few pipelines are left for the job to go on.
        waited_for: somebody waits for the answer; else a refusal is a mistake that ends the client.
        stages: who may ask.
    """

    asks: type[Message]
    reply: type[Message]
    survives_fence: bool = False
    survives_stop: bool = False
    waited_for: bool = True
    stages: Literal["any", "first", "last"] = "any"


REQUESTS: dict[str, RequestKind] = {
    "hello": RequestKind(Hello, WelcomeReply, survives_fence=True),
    "begin": RequestKind(BeginSegment, Ack, waited_for=False),
    "ticket": RequestKind(
        NextBatch, BatchGranted, survives_fence=True
    ),  # all stages of a pipeline must be told the same
    "ready": RequestKind(JoinGroup, GroupFormed),
    "final": RequestKind(JoinFinal, GroupFormed),
    "wave": RequestKind(WavePushed, ClockTime),
    "clock": RequestKind(AwaitClock, ClockTime),
    "gather": RequestKind(GatherValue, Gathered),
    "first": RequestKind(ProposeFirst, Agreed, survives_fence=True),  # and agree
    "tell": RequestKind(SendToLogger, Ack, waited_for=False),
    "giver": RequestKind(FindStateSource, StateSource),
    "refreshed": RequestKind(StateCopied, WelcomeReply),
    "suspect": RequestKind(Suspect, Ack, waited_for=False),
    "suspect server": RequestKind(SuspectServer, Ack, waited_for=False),
    "server filled": RequestKind(ServerFilled, Ack, waited_for=False),
    "bye": RequestKind(Bye, Ack, survives_fence=True, survives_stop=True),
}


_NAMES: dict[type[Message], str] = {}


def name_of(request: type[Message]) -> str:
    """The name of these questions on the wire."""
    if request not in _NAMES:
        _NAMES.update({kind.asks: name for name, kind in REQUESTS.items()})
    return _NAMES[request]


class RequestHeader(NamedTuple):
    """What a worker says with every question.

    Attributes:
        name: of the kind of question.
        number: of the question, unique for its worker; its answer has the same.
        generation: that the worker believes its pipeline to have: a lost one's word does not count.
        acked: it has the answers to all questions with smaller numbers.
        waits: where `acked` lags far behind: those between it and `number` that have no answer; it has the others.
        done: its pipeline's batches up to this one are through.
    """

    name: str
    number: int
    generation: int
    acked: int = 0
    waits: tuple[int, ...] | None = None
    done: int | None = None


class Ping(NamedTuple):
    """A worker is there; answered with a `Pong`, and if its connection was made `anew` with what it may have missed."""

    generation: int
    acked: int = 0
    anew: bool = False


# --- news


class Pong(NamedTuple):
    """The coordinator is there."""


class PipelineLost(NamedTuple):
    """A pipeline was declared lost; its generation from now on."""

    pipeline: int
    generation: int
    text: str


class PipelineJoined(NamedTuple):
    """A pipeline takes part again; `mesh` is the address of its replica of the hearer's stage."""

    pipeline: int
    generation: int
    mesh: str


class ServerLost(NamedTuple):
    """A server was declared lost: from now on nobody asks it, and its copies count alone."""

    server: int


class ServerReturned(NamedTuple):
    """A server that was lost counts again; `address` is that of its mesh."""

    server: int
    address: str


class DeclaredLost(NamedTuple):
    """The hearer's own pipeline was."""

    generation: int
    text: str


class MembershipSnapshot(NamedTuple):
    """Who takes part now, for somebody who may have missed who was lost and who joined; fields as in `WelcomeReply`."""

    live: tuple[int, ...]
    generations: tuple[int, ...]
    peers: tuple[tuple[int, str], ...]
    lost_servers: tuple[int, ...] = ()
    returned_servers: tuple[tuple[int, str], ...] = ()


class ForwardedValue(NamedTuple):
    """What somebody told the one that speaks."""

    value: Any


class JobStopped(NamedTuple):
    """Too few pipelines are left."""

    text: str


class Superseded(NamedTuple):
    """Another incarnation of the hearer's process has taken its place."""

    text: str


NOTIFICATIONS: dict[str, type[Message]] = {
    "pong": Pong,
    "lost": PipelineLost,
    "joined": PipelineJoined,
    "server lost": ServerLost,
    "server returned": ServerReturned,
    "fenced": DeclaredLost,
    "present": MembershipSnapshot,
    "told": ForwardedValue,
    "stop": JobStopped,
    "replaced": Superseded,
}
