"""The job's membership: pipelines, each a failure domain, and their workers, one per stage.

               start                finish
    coming ────────────► live ───────────────► finished
       ▲│               lose│▲return               │
  enrol││lose               ▼│                     │restart
       │└────────────────► away ◄──────────────────┘
       └────────────────────┘

A pipeline is lost as a whole when any of its processes is silent, suspected or reported dead. It rejoins as a whole
when all its stages have copied a live replica. Each loss increments its generation, which fences its earlier messages.

Membership is by worker, while groups and peer addresses are by section. A worker's rank counts back from the end of its
pipeline, so that the last stages of unequal pipelines share a column:

    pipeline 0              2        rank = pipeline * stages + column
    pipeline 1    3    4    5

A worker has one session and one heartbeat, however many sections it holds.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, fields
from typing import Any, Literal, NamedTuple

from pipeline.coordination.rpc.codec import Malformed, Message
from pipeline.coordination.rpc.messages import CurrentMembership, DeclaredLost, Hello, JobRules, Refusal, WelcomeReply
from pipeline.coordination.rpc.serializer import Payload
from pipeline.core.peers import join_endpoints
from pipeline.core.server_ring import ServerRing

Phase = Literal["coming", "live", "away", "finished"]
Transition = Literal["start", "lose", "return", "finish", "enrol", "restart"]

LISTED = 8  # workers named in one message

# Transition -> current phase -> next phase. Anything else is invalid.
TRANSITIONS: Mapping[Transition, Mapping[Phase, Phase]] = {
    # The job starts with the pipelines that have arrived; a pipeline that was lost before has to rejoin.
    "start": {"coming": "live"},
    # The pipeline was silent, suspected, reported dead or restarted. If it was rejoining, it starts to rejoin again.
    # A finished pipeline cannot be lost.
    "lose": {"coming": "away", "live": "away", "away": "away"},
    # All the pipeline's stages have copied a live replica, and the other pipelines are in the middle of a segment.
    "return": {"away": "live"},
    # All the pipeline's members have said bye.
    "finish": {"live": "finished"},
    # The pipeline was restarted before the job began, and is waited for like the others.
    "enrol": {"coming": "coming", "away": "coming"},
    # The pipeline was restarted later (a live one is lost first), and has to copy state.
    "restart": {"away": "away", "finished": "away"},
}


# Membership of the parameter servers: a server whose shards have other copies may be lost, and may come back.
#
#     live ── a replica reports it ──► lost ── every stage restores its shards at one sync point ──► live
#
# Weights change between sync points, so a partial restore is discarded when the next segment begins.


class ServerMembership:
    """The parameter servers of a job.

    Attributes:
        ring: the placement of the shards' copies, and the lost servers.
        returned: the addresses of the servers that came back after a loss.
    """

    def __init__(self, servers: int, copies: int, *, stages: int) -> None:
        self.ring = ServerRing(servers, copies)
        self.returned: dict[int, str] = {}
        self.stages = stages  # number of stages, or of sections once they are declared
        self._filled: dict[tuple[int, str], frozenset[int]] = {}  # (server, its address) -> stages

    def lose(self, number: int) -> bool:
        """Mark a server as lost, unless it holds the last copy of a shard; return whether that changed anything."""
        left = self.ring.without(number)
        if left == self.ring or not left.whole:
            return False
        self.ring = left
        return True

    def filled(self, number: int, address: str, stage: int) -> bool:
        """Record that `stage` has restored its shards on a lost server; return whether the server is now live again."""
        if number not in self.ring.lost:
            return False
        stages = self._filled.get((number, address), frozenset()) | {stage}
        self._filled[number, address] = stages
        if len(stages) < self.stages:
            return False
        self.ring = self.ring.with_restored(number)
        self.returned[number] = address
        return True

    def begin(self) -> None:
        """Discard partial restores, since a new segment changes the weights."""
        self._filled.clear()


def after(phase: Phase, transition: Transition) -> Phase:
    """Return the phase after a transition.

    >>> after("away", "return")
    'live'
    >>> after("finished", "return")
    Traceback (most recent call last):
    ValueError: a pipeline that is finished cannot return
    """
    if phase not in TRANSITIONS[transition]:
        raise ValueError(f"a pipeline that is {phase} cannot {transition}")
    return TRANSITIONS[transition][phase]


class WaitingRequest(NamedTuple):
    """A request whose reply is deferred."""

    request: type[Message]
    deadline: float
    awaited: Any = None  # the gather or the wave that it waits for, or the section of its group


@dataclass(eq=False, slots=True)
class Member:
    """One worker process: a stage of a pipeline in one incarnation."""

    id: bytes
    rank: int
    stage: int
    pipeline: int
    address: str
    timeout_s: float
    last_seen: float
    segment: int = -1  # the last segment that the worker has begun
    silent: bool = False
    gone: bool = False  # the worker has left the job
    refreshed: bool = False
    behind: bool = False  # readmitted, but has begun no segment since, so it may still be copying state
    waited_at: float = 0.0  # when the worker was last seen waiting for other workers
    partners: tuple[int, ...] = ()  # the members of the worker's peer-to-peer round at its last heartbeat
    round_section: int = 0
    round_began: float = 0.0
    endpoints: dict[int, str] = field(default_factory=dict)  # section -> address, once the worker has declared them
    acked: int = 0  # the worker has the replies to all requests with smaller numbers
    waiting: dict[int, WaitingRequest] = field(default_factory=dict)
    sent_replies: dict[int, Payload] = field(default_factory=dict)  # request number -> unacknowledged reply


class Requester(NamedTuple):
    """Identifies a request by its worker and its number."""

    member: Member
    number: int


@dataclass(eq=False, slots=True)
class FailureDomain:
    """A pipeline, whose workers are lost and rejoin together."""

    index: int
    phase: Phase = "coming"
    generation: int = 0
    incarnation: int = 0
    why: str = ""  # why the pipeline was declared lost
    recovers: bool = False  # the pipeline was last lost only because it diverged
    is_out_of_time: bool = False  # a signal will end the pipeline before the next sync point
    diverged_at: list[int] = field(default_factory=list)  # the pipeline's batch number k at each recent divergence
    active_at: float = 0.0  # the time of the pipeline's last request
    members: dict[int, Member] = field(default_factory=dict)  # stage -> worker
    # k -> global batch index, in the pipeline's current or last segment
    batch_indices: dict[int, int] = field(default_factory=dict)
    segment: int = -1  # the segment of `batch_indices`
    state_source: int | None = None  # the pipeline from which this pipeline's stages copy state

    def take(self, transition: Transition) -> None:
        """Apply a transition."""
        self.phase = after(self.phase, transition)

    def lose(self, why: str) -> None:
        """Mark the pipeline as lost and start a new generation."""
        self.take("lose")
        self.generation += 1
        self.is_out_of_time = False
        self.state_source = None
        self.why = f"pipeline {self.index} was declared lost: {why}"

    def come_back(self) -> None:
        """Mark the pipeline as live again."""
        self.take("return")
        self.why = ""
        self.state_source = None
        self.segment = -1
        self.batch_indices = {}

    def keep(self, segment: int, k: int, batch_index: int | None) -> None:
        """Remember a batch assigned to one stage, so that the other stages get the same."""
        if self.segment != segment:
            self.segment = segment
            self.batch_indices = {}
        if batch_index is not None:
            self.batch_indices[k] = batch_index

    def fence(self) -> DeclaredLost:
        """Return the notification of the loss for the pipeline's own workers."""
        return DeclaredLost(self.generation, self.why)


class Membership:
    """All pipelines, workers and parameter servers of a job."""

    def __init__(self, rules: JobRules) -> None:
        self.rules = rules
        self.servers = ServerMembership(rules.servers, rules.server_replicas, stages=rules.stages)
        self.pipelines = [FailureDomain(index) for index in range(rules.pipelines)]
        self.members: dict[bytes, Member] = {}
        self.sections: tuple[tuple[int, ...], ...] = ()  # as in `HoldSections`; empty if each stage is one section

    def of(self, *phases: Phase) -> list[FailureDomain]:
        """Return the pipelines in any of these phases."""
        return [pipeline for pipeline in self.pipelines if pipeline.phase in phases]

    @property
    def live(self) -> tuple[int, ...]:
        return tuple(pipeline.index for pipeline in self.pipelines if pipeline.phase == "live")

    def generations_of(self, indices: Iterable[int]) -> tuple[tuple[int, int], ...]:
        """(pipeline, generation) for each of these pipelines whose generation is not 0."""
        return tuple((index, generation) for index in indices if (generation := self.pipelines[index].generation))

    def pipeline_of(self, member: Member) -> FailureDomain:
        return self.pipelines[member.pipeline]

    def team_of(self, pipeline: FailureDomain) -> list[FailureDomain]:
        """Return the pipelines that are lost and rejoin together with this one, including itself."""
        first = pipeline.index - pipeline.index % self.rules.team
        return self.pipelines[first : first + self.rules.team]

    def enter(self, member_id: bytes, hello: Hello, now: float) -> Member:
        """Register a new worker."""
        stage = hello.stage
        pipeline = hello.pipeline
        rank = (pipeline + 1) * self.rules.stages - self.rules.depth(pipeline) + stage
        member = Member(member_id, rank, stage, pipeline, hello.address, hello.timeout_s, now)
        self.members[member_id] = self.pipelines[pipeline].members[stage] = member
        return member

    def place_of(self, rank: int) -> tuple[int, int]:
        """Return the (stage, pipeline) of a rank."""
        pipeline, column = divmod(rank, self.rules.stages)
        return column - self.rules.stages + self.rules.depth(pipeline), pipeline

    def column(self, member: Member) -> int:
        return member.rank % self.rules.stages

    def section(self, member: Member, named: int | None) -> int:
        """Return the section that a worker's request names; raises `Malformed` unless the worker holds it."""
        if named is None and not self.sections and not self.rules.depths:
            return member.stage
        if named is None or named not in member.endpoints:
            raise Malformed(f"stage {member.stage} of pipeline {member.pipeline} does not hold section {named}")
        return named

    def holder(self, section: int, pipeline: int) -> int:
        """Return the stage of a pipeline that holds a section."""
        return self.sections[section][pipeline] if self.sections else section

    def address_for(self, member: Member, pipeline: FailureDomain) -> str:
        """Return where a worker reaches the replicas of its sections in a pipeline that is complete."""
        if not self.sections:
            return "" if self.rules.depths else pipeline.members[member.stage].address
        holders = {section: pipeline.members[self.holder(section, pipeline.index)] for section in member.endpoints}
        return join_endpoints(holder.endpoints.get(section, "") for section, holder in holders.items())

    def rejection(self, hello: Hello, *, known: bool) -> Refusal | None:
        """Return the refusal if this worker cannot join."""
        stage = hello.stage
        index = hello.pipeline
        incarnation = hello.incarnation
        if hello.rules != self.rules:
            both = [
                (one.name, getattr(hello.rules, one.name), getattr(self.rules, one.name)) for one in fields(JobRules)
            ]
            listing = ", ".join(f"{name} {its!r} (the first: {ours!r})" for name, its, ours in both if its != ours)
            return Refusal(
                "refused", f"stage {stage} of pipeline {index} has {listing}; pass the same flags to every process"
            )
        if not (0 <= index < self.rules.pipelines and 0 <= stage < self.rules.depth(index)):
            depths = "+".join(str(self.rules.depth(number)) for number in range(self.rules.pipelines))
            return Refusal("refused", f"there is no stage {stage} of pipeline {index} in the layout {depths}")
        pipeline = self.pipelines[index]
        if incarnation < pipeline.incarnation:
            return Refusal("replaced", f"incarnation {pipeline.incarnation} of pipeline {index} has replaced this one")
        if known or (incarnation == pipeline.incarnation and stage in pipeline.members):
            return Refusal("refused", f"stage {stage} of pipeline {index} has already registered with the coordinator")
        return None

    def present(self, member: Member) -> CurrentMembership:
        """Return the membership as this worker needs it."""
        live = self.of("live")
        return CurrentMembership(
            live=tuple(other.index for other in live),
            generations=tuple(other.generation for other in self.pipelines),
            peers=tuple((other.index, self.address_for(member, other)) for other in live),
            lost_servers=tuple(sorted(self.servers.ring.lost)),
            returned_servers=tuple(sorted(self.servers.returned.items())),
        )

    def welcome(
        self, member: Member, present: CurrentMembership, *, segment: int, next_k: int, step: int
    ) -> WelcomeReply:
        """Return the reply that tells a worker where to start or resume."""
        pipeline = self.pipeline_of(member)
        return WelcomeReply(pipeline.generation, pipeline.phase != "live", segment, next_k, *present, step)

    def renew(self, pipeline: FailureDomain, incarnation: int) -> None:
        """Forget the workers of a pipeline that was restarted."""
        pipeline.incarnation = incarnation
        pipeline.state_source = None
        for member in pipeline.members.values():
            del self.members[member.id]
        pipeline.members = {}

    def complete(self, pipeline: FailureDomain) -> bool:
        return len(pipeline.members) == self.rules.depth(pipeline.index)

    def whole(self, pipeline: FailureDomain) -> bool:
        """Return whether all stages of a lost pipeline and of its team are present and have copied state."""
        team = self.team_of(pipeline)
        members = [member for teammate in team for member in teammate.members.values()]
        return all(teammate.phase == "away" and self.complete(teammate) for teammate in team) and all(
            map(self._fresh, members)
        )

    def there(self, pipeline: FailureDomain) -> bool:
        """Return whether all stages of a pipeline have said hello and send heartbeats."""
        return self.complete(pipeline) and not any(member.silent or member.gone for member in pipeline.members.values())

    @staticmethod
    def _fresh(member: Member) -> bool:
        return member.refreshed and not (member.silent or member.gone)

    def live_members(self) -> Iterator[Member]:
        for pipeline in self.pipelines:
            if pipeline.phase == "live":
                yield from (member for member in pipeline.members.values() if not member.gone)

    def scope(self, member: Member, scope: str) -> Iterator[Member]:
        """Return the workers of a gather's scope: "stage", "pipeline" or "all"."""
        everybody = self.pipeline_of(member).members.values() if scope == "pipeline" else self.live_members()
        column = self.column(member) if scope == "stage" else None
        return (other for other in everybody if column in (None, self.column(other)) and not other.gone)

    def others(self, pipeline: FailureDomain) -> Iterator[Member]:
        """Return the workers of all other pipelines."""
        return (member for member in self.members.values() if member.pipeline != pipeline.index)

    def asking(self, *requests: type[Message]) -> list[tuple[Requester, WaitingRequest]]:
        """Return the waiting requests of these types, or of all types."""
        return [
            (Requester(member, number), ask)
            for member in self.members.values()
            for number, ask in member.waiting.items()
            if not requests or ask.request in requests
        ]

    @property
    def current(self) -> Iterator[FailureDomain]:
        """The live pipelines with up-to-date weights, which others can copy."""
        for pipeline in self.pipelines:
            if pipeline.phase == "live" and not any(member.behind for member in pipeline.members.values()):
                yield pipeline

    def indispensable(self, pipeline: FailureDomain) -> bool:
        """Return whether losing this pipeline's team would leave too few pipelines, or none with up-to-date weights."""
        team = self.team_of(pipeline)
        current = list(self.current)
        others = [other for other in self.of("coming", "live", "finished") if other not in team]
        return len(others) < self.rules.min_replicas or (bool(current) and all(holder in team for holder in current))

    def appoint(self) -> FailureDomain | None:
        """If no live pipeline has up-to-date weights, return one that is chosen to continue with its older weights."""
        live = [] if any(self.current) else self.of("live")
        if not live:
            return None
        survivor = max(live, key=lambda pipeline: min(member.last_seen for member in pipeline.members.values()))
        for member in survivor.members.values():
            member.behind = False
        return survivor

    def choose_state_source(self, joiner: FailureDomain, candidates: list[int], refused: int) -> int:
        """Choose the pipeline to copy from, keeping the previous choice unless it is gone or was refused."""
        state_source = joiner.state_source
        if state_source not in candidates or state_source == refused:
            state_source = min(candidates, key=lambda index: self._source_key(index, joiner, refused))
            joiner.state_source = state_source
        return state_source

    def _source_key(self, index: int, joiner: FailureDomain, refused: int) -> tuple[bool, int, int]:
        """Rank a candidate source: prefer the one that serves the fewest joiners, then the next in the ring."""
        taken = sum(other.state_source == index for other in self.of("away"))
        return index == refused, taken, (index - joiner.index) % self.rules.pipelines

    def too_few(self) -> str | None:
        """Return the error text if fewer than `min_replicas` pipelines are left."""
        left = self.of("coming", "live", "finished")
        lost = self.of("away")
        if left and len(left) + sum(pipeline.recovers for pipeline in lost) >= self.rules.min_replicas:
            return None
        count = f"{len(left)} of {self.rules.pipelines} pipelines {'is' if len(left) == 1 else 'are'} left"
        reasons = "; ".join(pipeline.why for pipeline in lost)
        return f"{count}, and --min-replicas is {self.rules.min_replicas}: {reasons}"

    def paused(self, seconds: float, now: float) -> None:
        """After a freeze of the coordinator, reset the heartbeats of the workers that were not silent before it."""
        for member in self.members.values():
            if member.last_seen + seconds >= now - self.rules.heartbeat_timeout_s:
                member.last_seen = now

    def has_heard_a_pipeline(self, *, since: float) -> bool:
        """Return whether all workers of any pipeline that is not lost have been heard from since this time."""
        return any(
            all(member.gone or member.last_seen >= since for member in pipeline.members.values())
            for pipeline in self.of("coming", "live", "finished")
        )

    def silent_at(self, now: float) -> list[Member]:
        """Mark and return the workers whose heartbeat has newly expired."""
        timeout_s = self.rules.heartbeat_timeout_s
        overdue = [member for member in self._watched() if now >= member.last_seen + timeout_s]
        for member in overdue:
            member.silent = True
        return overdue

    @property
    def next_heartbeat_check(self) -> float:
        """The earliest time at which a heartbeat can expire."""
        return (
            min((member.last_seen for member in self._watched()), default=float("inf")) + self.rules.heartbeat_timeout_s
        )

    def _watched(self) -> Iterator[Member]:
        return (member for member in self.members.values() if not (member.gone or member.silent))

    @property
    def deserted(self) -> bool:
        """Whether every worker has left, or is lost and silent."""
        return not self.of("coming", "live") and all(member.gone or member.silent for member in self.members.values())

    # --- names of missing workers, for timeout messages

    def missing_at_start(self) -> str:
        places = self._places(self.of("coming"))
        return listed((stage, index) for stage, index in places if stage not in self.pipelines[index].members)

    def _places(self, pipelines: Iterable[FailureDomain]) -> list[tuple[int, int]]:
        return [(stage, pipeline.index) for pipeline in pipelines for stage in range(self.rules.depth(pipeline.index))]

    def missing_of(self, pipeline: FailureDomain) -> str:
        """Name the stages of a lost pipeline and its team that have not copied state."""
        team = self.team_of(pipeline)
        ready = {
            (stage, teammate.index) for teammate in team for stage, one in teammate.members.items() if self._fresh(one)
        }
        missing = [place for place in self._places(team) if place not in ready]
        return listed(missing) if missing else "the others to begin the next segment"


def listed(places: Iterable[tuple[int, int]]) -> str:
    """Name the first `LISTED` of these (stage, pipeline) pairs, and count the rest."""
    names = [f"stage {stage} of pipeline {pipeline}" for stage, pipeline in places]
    more = [f"{len(names) - LISTED} more"] if len(names) > LISTED else []
    return ", ".join(names[:LISTED] + more) or "nobody"
