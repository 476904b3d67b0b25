"""Who takes part in a job: its pipelines, each a failure domain, and their members, one process per stage.

               start                finish
    coming ────────────► live ───────────────► finished
       ▲│               lose│▲return               │
  enrol││lose               ▼│                     │restart
       │└────────────────► away ◄──────────────────┘
       └────────────────────┘

A pipeline is lost as a whole, whichever of its processes was silent, suspected or reported dead, and comes back as a
whole, when all its stages have copied a live replica. Its generation goes up whenever it is lost, so that what it said
before can be told from what it says now.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, fields
from typing import Literal, NamedTuple

from pipeline.coordination.rpc.codec import Message
from pipeline.coordination.rpc.messages import DeclaredLost, Hello, JobRules, MembershipSnapshot, Refusal, WelcomeReply
from pipeline.coordination.rpc.serializer import Payload
from pipeline.coordination.state.server_membership import ServerMembership

Phase = Literal["coming", "live", "away", "finished"]
Transition = Literal["start", "lose", "return", "finish", "enrol", "restart"]

LISTED = 8  # names in a sentence

# What each turn makes of a pipeline, by the phase that it is in; what is not listed cannot happen.
TRANSITIONS: Mapping[Transition, Mapping[Phase, Phase]] = {
    # The job begins, with all who have come; who was lost before that has to come back.
    "start": {"coming": "live"},
    # It was silent, suspected, reported dead or started again. If it was on its way back, it begins that way anew. One
    # that has finished cannot be lost: it has done its part, whatever becomes of its processes.
    "lose": {"coming": "away", "live": "away", "away": "away"},
    # All its stages have copied a live replica, and the others are in the middle of a segment.
    "return": {"away": "live"},
    # All its members have said bye.
    "finish": {"live": "finished"},
    # New processes said hello in its name before the job began: they are waited for like all others.
    "enrol": {"coming": "coming", "away": "coming"},
    # New processes said hello in its name later (one that was live is lost first): they have to copy.
    "restart": {"away": "away", "finished": "away"},
}


def after(phase: Phase, turn: Transition) -> Phase:
    """The phase that follows.

    >>> after("away", "return")
    'live'
    >>> after("finished", "return")
    Traceback (most recent call last):
    ValueError: a pipeline that is finished cannot return
    """
    if phase not in TRANSITIONS[turn]:
        raise ValueError(f"a pipeline that is {phase} cannot {turn}")
    return TRANSITIONS[turn][phase]


class WaitingRequest(NamedTuple):
    """A question that waits for its answer."""

    request: type[Message]
    deadline: float
    missing: Callable[[], str]  # who is waited for, in words


@dataclass(eq=False, slots=True)
class Member:
    """One process: a stage of a pipeline, in one of its incarnations."""

    id: bytes
    rank: int
    stage: int
    pipeline: int
    mesh: str
    timeout_s: float
    heard: float
    segment: int = -1  # it has begun
    silent: bool = False
    gone: bool = False  # it said bye
    refreshed: bool = False
    behind: bool = False  # taken in again, it has begun nothing since: it may still copy what the others have
    acked: int = 0  # it has the answers to all questions with smaller numbers
    asks: dict[int, WaitingRequest] = field(default_factory=dict)
    answers: dict[int, Payload] = field(default_factory=dict)  # the last ones, by number


class Requester(NamedTuple):
    """A question: whose, and its number."""

    member: Member
    number: int


@dataclass(eq=False, slots=True)
class FailureDomain:
    """A pipeline: what is lost and comes back together."""

    index: int
    phase: Phase = "coming"
    generation: int = 0
    incarnation: int = 0
    why: str = ""  # it is away
    members: dict[int, Member] = field(default_factory=dict)  # by stage
    batch_indices: dict[int, int] = field(default_factory=dict)  # k -> ticket, in the segment that it is or was in
    segment: int = -1  # of these tickets
    state_source: int | None = None  # whom its stages copy from

    def take(self, turn: Transition) -> None:
        """Goes on to the phase that follows."""
        self.phase = after(self.phase, turn)

    def lose(self, why: str) -> None:
        """What it said until now no longer counts."""
        self.take("lose")
        self.generation += 1
        self.state_source, self.why = None, f"pipeline {self.index} was declared lost: {why}"

    def come_back(self) -> None:
        """It is whole, and takes part again."""
        self.take("return")
        self.why, self.state_source = "", None
        self.segment, self.batch_indices = -1, {}

    def keep(self, segment: int, k: int, batch_index: int | None) -> None:
        """Remembers what one of its stages was told, for the others."""
        if self.segment != segment:
            self.segment, self.batch_indices = segment, {}
        if batch_index is not None:
            self.batch_indices[k] = batch_index

    def fence(self) -> DeclaredLost:
        """The news that it was lost, for its own members."""
        return DeclaredLost(self.generation, self.why)


class Membership:
    """Everybody, as soon as the first member has brought the rules; `servers`: which of those keep weights count."""

    def __init__(self, rules: JobRules) -> None:
        self.rules = rules
        self.keepers = ServerMembership(rules.servers, rules.server_replicas, stages=rules.stages)
        self.pipelines = [FailureDomain(index) for index in range(rules.pipelines)]
        self.members: dict[bytes, Member] = {}

    def of(self, *phases: Phase) -> list[FailureDomain]:
        """The pipelines in one of these phases."""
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
        """The pipelines that are lost, and come back, together: it, if there are no teams."""
        first = pipeline.index - pipeline.index % self.rules.team
        return self.pipelines[first : first + self.rules.team]

    def enter(self, member_id: bytes, hello: Hello, now: float) -> Member:
        """Takes somebody in who is not there yet."""
        stage, pipeline = hello.stage, hello.pipeline
        rank = pipeline * self.rules.stages + stage
        member = Member(member_id, rank, stage, pipeline, hello.mesh, hello.timeout_s, now)
        self.members[member_id] = self.pipelines[pipeline].members[stage] = member
        return member

    def rejection(self, hello: Hello, *, known: bool) -> Refusal | None:
        """Why somebody cannot take part."""
        stage, index, incarnation = hello.stage, hello.pipeline, hello.incarnation
        if hello.rules != self.rules:
            both = [
                (one.name, getattr(hello.rules, one.name), getattr(self.rules, one.name)) for one in fields(JobRules)
            ]
            listing = ", ".join(f"{name} {its!r} (the first: {ours!r})" for name, its, ours in both if its != ours)
            return Refusal(
                "refused", f"stage {stage} of pipeline {index} has {listing}; give every process the same flags"
            )
        if not (0 <= stage < self.rules.stages and 0 <= index < self.rules.pipelines):
            shape = f"{self.rules.pipelines} pipeline(s) of {self.rules.stages} stage(s)"
            return Refusal("refused", f"there is no stage {stage} of pipeline {index} among {shape}")
        pipeline = self.pipelines[index]
        if incarnation < pipeline.incarnation:
            return Refusal(
                "replaced", f"incarnation {pipeline.incarnation} of pipeline {index} has taken this one's place"
            )
        if known or (incarnation == pipeline.incarnation and stage in pipeline.members):
            return Refusal("refused", f"stage {stage} of pipeline {index} has already said hello")
        return None

    def present(self, stage: int) -> MembershipSnapshot:
        """Who takes part, as the members of a stage need to know it."""
        live = self.of("live")
        return MembershipSnapshot(
            live=tuple(other.index for other in live),
            generations=tuple(other.generation for other in self.pipelines),
            peers=tuple((other.index, other.members[stage].mesh) for other in live),
            lost_servers=tuple(sorted(self.keepers.ring.lost)),
            returned_servers=tuple(sorted(self.keepers.returned.items())),
        )

    def welcome(
        self, member: Member, present: MembershipSnapshot, *, segment: int, next_k: int, step: int
    ) -> WelcomeReply:
        """Where a member begins, or goes on, and with whom."""
        pipeline = self.pipeline_of(member)
        return WelcomeReply(pipeline.generation, pipeline.phase != "live", segment, next_k, *present, step)

    def renew(self, pipeline: FailureDomain, incarnation: int) -> None:
        """A pipeline's processes were started again: the old ones are nobody."""
        pipeline.incarnation, pipeline.state_source = incarnation, None
        for member in pipeline.members.values():
            del self.members[member.id]
        pipeline.members = {}

    def complete(self, pipeline: FailureDomain) -> bool:
        return len(pipeline.members) == self.rules.stages

    def whole(self, pipeline: FailureDomain) -> bool:
        """Whether all stages of a lost pipeline, and of its mates, are there and have copied."""
        team = self.team_of(pipeline)
        members = [member for each in team for member in each.members.values()]
        return all(each.phase == "away" and self.complete(each) for each in team) and all(map(self._fresh, members))

    def there(self, pipeline: FailureDomain) -> bool:
        """Whether all its stages have said hello, and are heard."""
        return self.complete(pipeline) and not any(each.silent or each.gone for each in pipeline.members.values())

    @staticmethod
    def _fresh(member: Member) -> bool:
        return member.refreshed and not (member.silent or member.gone)

    def live_members(self) -> Iterator[Member]:
        for pipeline in self.pipelines:
            if pipeline.phase == "live":
                yield from (member for member in pipeline.members.values() if not member.gone)

    def scope(self, member: Member, scope: str) -> Iterator[Member]:
        """Whom a member means by "stage" (its replicas), "pipeline" (its stages), "last" (all last stages) or "all"."""
        everybody = self.pipeline_of(member).members.values() if scope == "pipeline" else self.live_members()
        stage = {"stage": member.stage, "last": self.rules.stages - 1}.get(scope)
        return (other for other in everybody if stage in (None, other.stage) and not other.gone)

    def others(self, pipeline: FailureDomain) -> Iterator[Member]:
        """The members of all other pipelines."""
        return (member for member in self.members.values() if member.pipeline != pipeline.index)

    def asking(self, *questions: type[Message]) -> list[tuple[Requester, WaitingRequest]]:
        """Every question that waits for its answer; of these classes or of all."""
        return [
            (Requester(member, number), ask)
            for member in self.members.values()
            for number, ask in member.asks.items()
            if not questions or ask.request in questions
        ]

    @property
    def current(self) -> Iterator[FailureDomain]:
        """The live pipelines that have the newest weights: others can copy them, and the job can rest on them."""
        for pipeline in self.pipelines:
            if pipeline.phase == "live" and not any(member.behind for member in pipeline.members.values()):
                yield pipeline

    def indispensable(self, pipeline: FailureDomain) -> bool:
        """Whether losing this pipeline and its team would leave too few, or nobody who has the newest weights."""
        team, current = self.team_of(pipeline), list(self.current)
        others = [other for other in self.of("coming", "live", "finished") if other not in team]
        return len(others) < self.rules.min_replicas or (bool(current) and all(each in team for each in current))

    def appoint(self) -> FailureDomain | None:
        """Who has to go on with the weights that it has, now that nobody is left with newer ones; None: some are."""
        live = [] if any(self.current) else self.of("live")
        if not live:
            return None
        heir = max(live, key=lambda pipeline: min(member.heard for member in pipeline.members.values()))
        for member in heir.members.values():
            member.behind = False
        return heir

    def choose_state_source(self, joiner: FailureDomain, candidates: list[int], refused: int) -> int:
        """Whom a lost pipeline copies from: as before if that is possible and not refused."""
        state_source = joiner.state_source
        if state_source not in candidates or state_source == refused:
            state_source = min(candidates, key=lambda index: self._burden(index, joiner, refused))
            joiner.state_source = state_source
        return state_source

    def _burden(self, index: int, joiner: FailureDomain, refused: int) -> tuple[bool, int, int]:
        """Whoever gives to fewest others is asked; among equals the next one."""
        taken = sum(other.state_source == index for other in self.of("away"))
        return index == refused, taken, (index - joiner.index) % self.rules.pipelines

    def too_few(self) -> str | None:
        """Why the job cannot go on, if fewer pipelines are left than it needs."""
        left, lost = self.of("coming", "live", "finished"), self.of("away")
        if len(left) >= self.rules.min_replicas:
            return None
        count = f"{len(left)} of {self.rules.pipelines} pipelines {'is' if len(left) == 1 else 'are'} left"
        reasons = "; ".join(pipeline.why for pipeline in lost)
        return f"{count}, and --min-replicas is {self.rules.min_replicas}: {reasons}"

    def paused(self, seconds: float, now: float) -> None:
        """Nobody could be heard for a while: whoever was not silent before counts as heard now."""
        for member in self.members.values():
            if member.heard + seconds >= now - self.rules.heartbeat_timeout_s:
                member.heard = now

    def silent_at(self, now: float) -> list[Member]:
        """Who has been silent for as long as the heartbeat timeout, and was not before; from now on they are."""
        timeout_s = self.rules.heartbeat_timeout_s
        found = [member for member in self._watched() if now >= member.heard + timeout_s]
        for member in found:
            member.silent = True
        return found

    @property
    def next_heartbeat_check(self) -> float:
        """Until then nobody can have been silent for too long."""
        return min((member.heard for member in self._watched()), default=float("inf")) + self.rules.heartbeat_timeout_s

    def _watched(self) -> Iterator[Member]:
        return (member for member in self.members.values() if not (member.gone or member.silent))

    @property
    def deserted(self) -> bool:
        """Whether nobody is left to be served: all have said bye, or are lost and silent."""
        return not self.of("coming", "live") and all(member.gone or member.silent for member in self.members.values())

    # --- who is missing, in words

    def missing_at_start(self) -> str:
        stages = range(self.rules.stages)
        coming = self.of("coming")
        return listed((stage, each.index) for each in coming for stage in stages if stage not in each.members)

    def missing_of(self, pipeline: FailureDomain) -> str:
        """Which stages of a lost pipeline, and of its mates, have not copied."""
        team, stages = self.team_of(pipeline), range(self.rules.stages)
        ready = {(stage, each.index) for each in team for stage, one in each.members.items() if self._fresh(one)}
        missing = [(stage, each.index) for each in team for stage in stages if (stage, each.index) not in ready]
        return listed(missing) if missing else "the others to begin the next segment"

    def named(self, ranks: Iterable[int]) -> str:
        places = [divmod(rank, self.rules.stages) for rank in ranks]
        return listed((stage, pipeline) for pipeline, stage in places)


def listed(places: Iterable[tuple[int, int]]) -> str:
    """(stage, pipeline) pairs in words, the first of them."""
    names = [f"stage {stage} of pipeline {pipeline}" for stage, pipeline in places]
    more = [f"{len(names) - LISTED} more"] if len(names) > LISTED else []
    return ", ".join(names[:LISTED] + more) or "nobody"
