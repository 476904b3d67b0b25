"""The messages between workers and the coordinator: one class for each request, reply and notification.

    worker ── NextBatch(segment=0, k=7) ──────────────────────────────► coordinator      REQUESTS
           ◄─ BatchGranted(batch_index=41, more=()), or Refusal("fenced") ─
           ◄─ PipelineLost(pipeline=1, generation=2) ────────────────────                NOTIFICATIONS

A new request needs a class here, a line in `REQUESTS`, and a handler in `pipeline.coordination.state.handlers`.
"""

from dataclasses import dataclass
from math import inf
from typing import Any, Literal, NamedTuple

from pipeline.coordination.groups.policy import Rules
from pipeline.coordination.rpc.codec import Message

MAX_WORKERS = 1 << 20  # most workers in a job
FRAME_BYTES = 1 << 20  # the longest message that the coordinator accepts
HANG_CHECKS = 20  # least number of heartbeats, and of checks for hung pipelines, per timeout
PROBE = "consensus/"  # key prefix of the gathers that no worker waits for
OUT_OF_TIME = "the replicas cannot average within --grace"  # why a job stops after `OutOfTime`
NEAR_END = 16  # with background rounds, a segment's last NEAR_END batches per pipeline are granted only on demand
MAX_IN_FLIGHT = 128  # unanswered requests per worker; must exceed the number that wait for other workers


@dataclass(frozen=True, kw_only=True)
class JobRules:
    """The job's configuration, which every worker sends and which must be equal for all.

    `policy`, `max_group`, `connect_within`, `wait` and `seed` configure the group scheduler (`groups.policy.Rules`);
    `even`, `fixed`, `team` and `lockstep` configure the `WorkQueue`. `hosts[stage][pipeline]` is for per-host groups.
    `servers` is the number of parameter servers, and `server_replicas` the number of copies of each shard.
    `depths` has each pipeline's worker count if these differ; `stages` is then the largest, and `hosts` is padded.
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
    depths: tuple[int, ...] = ()
    lockstep: int = 0

    def __post_init__(self) -> None:
        stages = self.stages
        pipelines = self.pipelines
        hosts = self.hosts
        if not (stages >= 1 and pipelines >= 1 and stages * pipelines <= MAX_WORKERS):
            raise ValueError(
                f"invalid layout of {stages} stages x {pipelines} pipelines; expected 1 to {MAX_WORKERS} workers"
            )
        if self.team < 1 or pipelines % self.team:
            raise ValueError(f"{pipelines} pipelines cannot be divided into teams of {self.team} (--team)")
        if not 0 < self.heartbeat_timeout_s < inf:
            raise ValueError(f"heartbeat_timeout_s = {self.heartbeat_timeout_s}; expected a positive number")
        if hosts is not None and (len(hosts) != stages or any(len(row) != pipelines for row in hosts)):
            raise ValueError(f"hosts do not match the layout of {stages} stages x {pipelines} pipelines")
        if not 1 <= self.server_replicas <= max(1, self.servers) <= MAX_WORKERS:
            raise ValueError(f"server_replicas = {self.server_replicas} is invalid with {self.servers} servers")
        if self.depths and (len(self.depths) != pipelines or min(self.depths) < 1 or max(self.depths) != stages):
            raise ValueError(f"depths {self.depths} do not match {pipelines} pipelines of up to {stages} stages")
        self.groups  # noqa: B018  # validates the scheduler's rules

    def depth(self, pipeline: int) -> int:
        """Return the number of workers in a pipeline."""
        return self.depths[pipeline] if self.depths else self.stages

    @property
    def hosts_of_teams(self) -> list[list[str]]:
        """`hosts`, with each worker's host replaced by its team's hosts, such as "w0+w1".

        The members of a team then always fall into the same group when workers are grouped by host.
        """
        firsts = [pipeline - pipeline % self.team for pipeline in range(self.pipelines)]
        return [["+".join(row[first : first + self.team]) for first in firsts] for row in self.hosts or ()]

    @property
    def groups(self) -> Rules:
        """The group scheduler's rules. Policy "none" maps to "partial", since it still needs final averages."""
        return Rules(
            policy="partial" if self.policy == "none" else self.policy,  # type: ignore[arg-type]
            max_group=self.max_group,
            connect_within=self.connect_within,
            wait=self.wait,  # type: ignore[arg-type]
            seed=self.seed,
        )


# --- requests, each followed by its reply


class Ack(NamedTuple):
    """Reply to a request that has no result."""


class Hello(NamedTuple):
    """Request to join the job. The reply comes when all workers have arrived, or at once if the job is running."""

    stage: int
    pipeline: int
    incarnation: int  # how many times the process has been restarted
    address: str  # the worker's peer-to-peer address
    timeout_s: float  # how long the worker's requests may wait for other workers
    rules: JobRules


class HoldSections(NamedTuple):
    """Declare the sections of unequal pipelines (`core/sections.py`), which are not known yet at `Hello`.

    Without this request, each stage is one section, which a request names by `section` None. After it, an address that
    a worker is told lists one endpoint for each of that worker's own sections (`core.peers.join_endpoints`).
    """

    workers: tuple[tuple[int, ...], ...]  # [section][pipeline]: the stage that holds the section
    endpoints: tuple[str, ...]  # the peer-to-peer address of each section of this worker


class Peers(NamedTuple):
    """(pipeline, address) of the live replicas of the requester's sections."""

    peers: tuple[tuple[int, str], ...]


class StateCopied(NamedTuple):
    """A worker has copied a live replica's state. The reply comes when its whole pipeline is live again."""


class WelcomeReply(NamedTuple):
    """Where a worker starts or resumes, and the current membership.

    Attributes:
        late: the worker must copy a live replica's state first.
        returned_servers: (number, address) of the parameter servers that came back after a loss.
        step: the last step of this segment after which all replicas synchronised, for algorithms that do.
        reopenings: how often this segment has been reopened.
    """

    generation: int
    late: bool
    segment: int
    k: int
    live: tuple[int, ...]
    generations: tuple[int, ...]  # generation of each pipeline
    peers: tuple[tuple[int, str], ...]  # (pipeline, address) of the live replicas of the worker's stage
    lost_servers: tuple[int, ...] = ()
    returned_servers: tuple[tuple[int, str], ...] = ()
    step: int = 0
    reopenings: int = 0


class BeginSegment(NamedTuple):
    """Start a segment with the global batches [first, stop).

    `in_background` says that no update waits for another replica. Start-up decides that only after `Hello`.
    """

    segment: int
    first: int
    stop: int
    in_background: bool = False


class ReopenSegment(NamedTuple):
    """After a final average, hand out the segment's untrained batches; `reopenings` counts how often, from 1."""

    segment: int
    reopenings: int


class PauseSegment(NamedTuple):
    """Report a broken exchange between replicas in lockstep, which then drain in order to heal."""


class ReadProgress(NamedTuple):
    """Ask how far the segment has come, once all pipelines have drained."""


class SegmentProgress(NamedTuple):
    """How far replicas in lockstep have come in their segment.

    Attributes:
        position: the global batch index that the trained batches amount to.
        stride: how far each further batch of a pipeline advances `position`.
        is_paused: whether a fault has ended the pipelines' shares.
        has_ever_paused: whether a fault has paused any segment of this job.
    """

    owes_batches: bool
    position: int
    stride: int
    is_paused: bool
    has_ever_paused: bool


class OutOfTime(NamedTuple):
    """Report that a signal, to this pipeline or to the `whole_job`, leaves no time for a final average."""

    whole_job: bool


class CutSegment(NamedTuple):
    """End the segment at the first multiple of `stride` that covers the granted batches; 0 only reads its range."""

    segment: int
    stride: int


class SegmentRange(NamedTuple):
    """The global batches [first, stop) of the current segment, after any cut."""

    first: int
    stop: int


class Leave(NamedTuple):
    """Take this worker's pipeline out of a job that continues."""


class Diverged(NamedTuple):
    """Report values that are not finite. The reply is the refusal "fenced" if the pipeline is to copy a healthy one."""


class NextBatch(NamedTuple):
    """Request the global index of this pipeline's k-th batch."""

    segment: int
    k: int


class BatchGranted(NamedTuple):
    """The batch index, or None at the end of the pipeline's share; `more` grants batches k + 1, ... in advance.

    All global batches before `done_before` are finished, which a pipeline must know to save without the coordinator.
    """

    batch_index: int | None
    more: tuple[int, ...]
    done_before: int = 0


class ForecastBatches(NamedTuple):
    """Ask which batches this pipeline will probably get from its k-th on, to read that many `batches` ahead."""

    segment: int
    k: int
    batches: int


class ListOwedBatches(NamedTuple):
    """Ask which batches of the current segment no pipeline has finished."""


class BatchList(NamedTuple):
    """Global batch indices."""

    batch_indices: tuple[int, ...]


class JoinGroup(NamedTuple):
    """Request a group after `step` updates; `scope` "host" limits it to the replicas of the same host.

    `parts` proposes how many parts a round in the background has.
    """

    step: int
    scope: str
    section: int | None = None
    parts: int = 0


class JoinFinal(NamedTuple):
    """Request the final average of a segment after draining; `attempt` only helps to read logs."""

    segment: int
    attempt: int
    section: int | None = None


class GroupFormed(NamedTuple):
    """The pipelines to average with. `round` is -1 for a pipeline that is not live and stays alone.

    `generations` has (pipeline, generation) for each member whose generation was not 0 when the group was formed. All
    members must see the same values, however late this reply reaches them. `parts` is the members' largest proposal.
    """

    round: int
    members: tuple[int, ...]
    reason: str
    generations: tuple[tuple[int, int], ...] = ()
    parts: int = 0


class WavePushed(NamedTuple):
    """The servers hold the worker's updates up to this wave, counted from 1 in each segment."""

    wave: int
    section: int | None = None


class AwaitClock(NamedTuple):
    """Request the wave clock, as soon as it has reached `at_least`."""

    at_least: int


class ClockTime(NamedTuple):
    """The wave clock: the waves pushed by every pipeline that still has work."""

    waves: int


class GatherValue(NamedTuple):
    """One worker's contribution to a gather (`pipeline.coordination.state.gather`)."""

    key: str
    value: Any
    scope: Literal["stage", "pipeline", "all"]
    fold: str


class Gathered(NamedTuple):
    """The result of a gather; its receiver, if it has one, also gets all (rank, value) pairs."""

    value: Any
    rows: tuple[tuple[int, Any], ...] | None = None


class ProposeFirst(NamedTuple):
    """Propose a value; the first one under `key` wins. It is kept until its segment ends (-1: for ever)."""

    key: str
    value: Any
    segment: int


class Agreed(NamedTuple):
    """The first value that was proposed."""

    value: Any


class SendToLogger(NamedTuple):
    """Forward a value to the logging rank: the sender's own stage in the first live pipeline."""

    value: Any


class FindStateSource(NamedTuple):
    """Request a live replica of this stage to copy state from, other than `not_from` if possible."""

    not_from: int


class StateSource(NamedTuple):
    """The replica to copy from, and its address; the requester itself if no live replica has newer weights."""

    pipeline: int
    address: str


class Suspect(NamedTuple):
    """Report a broken connection to a pipeline."""

    pipeline: int


class SuspectServer(NamedTuple):
    """Report an unresponsive parameter server, with the reason."""

    server: int
    why: str


class ServerFilled(NamedTuple):
    """Report that the requester's stage has restored its shards on a lost server, which listens at `address`."""

    server: int
    address: str
    section: int | None = None


class ExtendDeadlines(NamedTuple):
    """Start the timeouts of this worker's waiting requests again, since another worker's start-up is progressing."""


class Bye(NamedTuple):
    """Leave the job."""


class Refusal(NamedTuple):
    """An error reply; `generation` is the current one of the requester's pipeline."""

    error: Literal["fenced", "too few", "timeout", "refused", "over", "replaced"]
    text: str
    generation: int = 0


class RequestKind(NamedTuple):
    """The properties of one type of request.

    Attributes:
        request, reply: the message classes.
        survives_fence: it is served even if the worker does not know yet that its pipeline was declared lost.
        survives_stop: it is served even if too few pipelines are left.
        waited_for: the caller waits for the reply. Otherwise a refusal would go unnoticed, so it fails the client.
        stages: which stages may send it.
    """

    request: type[Message]
    reply: type[Message]
    survives_fence: bool = False
    survives_stop: bool = False
    waited_for: bool = True
    stages: Literal["any", "first", "last"] = "any"


REQUESTS: dict[str, RequestKind] = {
    "hello": RequestKind(Hello, WelcomeReply, survives_fence=True),
    "sections": RequestKind(HoldSections, Peers, survives_fence=True),
    "begin": RequestKind(BeginSegment, Ack, waited_for=False),
    "reopen": RequestKind(ReopenSegment, Ack, waited_for=False),
    "pause": RequestKind(PauseSegment, Ack, waited_for=False),
    "progress": RequestKind(ReadProgress, SegmentProgress),
    "out of time": RequestKind(OutOfTime, Ack, waited_for=False),
    "batch": RequestKind(NextBatch, BatchGranted, survives_fence=True),  # all stages need the same reply
    "cut": RequestKind(CutSegment, SegmentRange, survives_fence=True),  # all stages need the same reply
    "forecast": RequestKind(ForecastBatches, BatchList, survives_fence=True),
    "owed": RequestKind(ListOwedBatches, BatchList, survives_fence=True),
    "leave": RequestKind(Leave, Ack, survives_fence=True, survives_stop=True),
    "diverged": RequestKind(Diverged, Ack),
    "ready": RequestKind(JoinGroup, GroupFormed),
    "final": RequestKind(JoinFinal, GroupFormed),
    "wave": RequestKind(WavePushed, ClockTime),
    "clock": RequestKind(AwaitClock, ClockTime),
    "gather": RequestKind(GatherValue, Gathered),
    "first": RequestKind(ProposeFirst, Agreed, survives_fence=True),  # all stages need the same reply
    "forward": RequestKind(SendToLogger, Ack, waited_for=False),
    "state source": RequestKind(FindStateSource, StateSource),
    "refreshed": RequestKind(StateCopied, WelcomeReply),
    "suspect": RequestKind(Suspect, Ack, waited_for=False),
    "suspect server": RequestKind(SuspectServer, Ack, waited_for=False),
    "server filled": RequestKind(ServerFilled, Ack, waited_for=False),
    "extend": RequestKind(ExtendDeadlines, Ack, survives_fence=True, waited_for=False),
    "bye": RequestKind(Bye, Ack, survives_fence=True, survives_stop=True),
}


_NAMES: dict[type[Message], str] = {}


def name_of(request: type[Message]) -> str:
    """Return the wire name of a request class."""
    if request not in _NAMES:
        _NAMES.update({kind.request: name for name, kind in REQUESTS.items()})
    return _NAMES[request]


class RequestHeader(NamedTuple):
    """The fields that accompany every request.

    Attributes:
        name: the type of the request.
        number: unique per worker; the reply repeats it.
        generation: the pipeline's generation as the worker knows it. Requests of older generations are fenced.
        acked: the worker has the replies to all requests with smaller numbers.
        waits: sent when `acked` lags far behind: the only requests before `number` that are still unanswered.
        done: the pipeline has finished its batches up to this one.
    """

    name: str
    number: int
    generation: int
    acked: int = 0
    waits: tuple[int, ...] | None = None
    done: int | None = None


class Ping(NamedTuple):
    """A heartbeat. After a reconnection (`anew`), the `Pong` is followed by a `CurrentMembership`.

    `partners` are the members of the worker's oldest peer-to-peer round, if any. That round belongs to `section`, and
    the worker has been in it for `waited_s` seconds.
    """

    generation: int
    acked: int = 0
    anew: bool = False
    partners: tuple[int, ...] = ()
    waited_s: float = 0.0
    section: int | None = None


# --- notifications


class Pong(NamedTuple):
    """Reply to a heartbeat."""


class PipelineLost(NamedTuple):
    """A pipeline was declared lost, and has this new generation."""

    pipeline: int
    generation: int
    text: str


class PipelineJoined(NamedTuple):
    """A pipeline has rejoined; `address` is the address of its replica of the receiver's stage."""

    pipeline: int
    generation: int
    address: str


class ServerLost(NamedTuple):
    """A parameter server was declared lost; its shards are served by their other copies."""

    server: int


class ServerReturned(NamedTuple):
    """A lost parameter server is back in service at `address`."""

    server: int
    address: str


class DeclaredLost(NamedTuple):
    """The receiver's own pipeline was declared lost."""

    generation: int
    text: str


class CurrentMembership(NamedTuple):
    """The current membership, for a worker that may have missed notifications; fields as in `WelcomeReply`."""

    live: tuple[int, ...]
    generations: tuple[int, ...]
    peers: tuple[tuple[int, str], ...]
    lost_servers: tuple[int, ...] = ()
    returned_servers: tuple[tuple[int, str], ...] = ()


class ForwardedValue(NamedTuple):
    """A value that another worker sent to the logging rank."""

    value: Any


class JobStopped(NamedTuple):
    """The job stops: too few pipelines are left or have time to average. `done_before` is as in `BatchGranted`."""

    text: str
    done_before: int = 0


class Superseded(NamedTuple):
    """A newer incarnation has replaced the receiver's process."""

    text: str


NOTIFICATIONS: dict[str, type[Message]] = {
    "pong": Pong,
    "lost": PipelineLost,
    "joined": PipelineJoined,
    "server lost": ServerLost,
    "server returned": ServerReturned,
    "fenced": DeclaredLost,
    "present": CurrentMembership,
    "forwarded": ForwardedValue,
    "stop": JobStopped,
    "replaced": Superseded,
}
