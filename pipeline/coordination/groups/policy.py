"""The rules of group formation, and the state that all policies share."""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, get_args

from pipeline.coordination.groups.events import Form
from pipeline.coordination.groups.wait_policies import WAITS
from pipeline.core.peers import COUNTS
from pipeline.errors import UserError

ROUNDS_PER_REPLICA = 10  # SDPipe has this factor too, but counts members and not groups
SCOPES = ("", "host", COUNTS)
Policy = Literal["partial", "all", "matching"]


@dataclass(frozen=True, kw_only=True)
class Rules:
    """The configuration of group formation. `policy` is one of:

    - "partial": the ready replicas, in groups of at most `max_group`. The groups of a stage connect all its replicas
      within `connect_within` rounds (None: ten per replica). `wait` names a rule of `wait_policies.WAITS`.
    - "all": every live replica of the round's scope, however long that takes.
    - "matching": pairs, drawn from (seed, step), of replicas that have made the same number of steps.
    """

    policy: Policy = "partial"
    max_group: int = 8
    connect_within: int | None = None
    wait: Literal["adaptive", "hidden", "reference"] = "adaptive"
    seed: int = 0

    def __post_init__(self) -> None:
        for name, choices in (("policy", get_args(Policy)), ("wait", WAITS)):
            if getattr(self, name) not in choices:
                raise UserError(f"unknown {name} {getattr(self, name)!r}; choose from {sorted(choices)}")
        if self.max_group < 2:
            raise UserError(f"--max-group {self.max_group}: a group needs at least 2 members")
        if self.connect_within is not None and self.connect_within < 1:
            raise UserError(f"--connect-within {self.connect_within}: expected at least 1 round")


@dataclass
class SharedState:
    """The scheduler's state across stages."""

    rules: Rules
    pipelines: int
    stages: int
    holder: int | None = None  # the only stage that may hold replicas back to connect them
    rounds: int = 0
    sizes: Counter[int] = field(default_factory=Counter)

    def form(self, stage: int, members: Iterable[int], reason: str, *, final: bool = False) -> Form:
        self.rounds += 1
        form = Form(stage, self.rounds, tuple(sorted(members)), reason, final)
        if not final:
            self.sizes[len(form.members)] += 1
        return form


class MeetingNumber(NamedTuple):
    """A meeting's number (see `StageMembers`): the count of final averages, and of other meetings since the last one.

    The second count restarts because it may differ between stages at a final average: a pipeline that is lost just
    then may have had more meetings at one stage than at another.
    """

    finals: int = 0
    since: int = 0


@dataclass
class StageMembers:
    """The replicas that one stage expects.

    A meeting is a round that no replica may miss: a final average, or any round of the policy "all". All stages of a
    pipeline must take part in the same meetings, or two pipelines would wait for each other at different stages. So a
    pipeline that joins is `late` for the meetings that another stage has already held. `meetings` is the last meeting
    of a live pipeline; meetings that only lost pipelines attended do not count.

    The rounds of a host are not numbered, and the stages may have held different ones when a pipeline joins. So
    `newcomers` stay out of them until their first meeting, which is the same at all stages.
    """

    number: int
    hosts: Sequence[str]
    working: set[int]
    drained: set[int] = field(default_factory=set)
    late: dict[int, MeetingNumber] = field(default_factory=dict)  # pipeline -> the last meeting that it has missed
    newcomers: set[int] = field(default_factory=set)  # includes the late pipelines
    meetings: MeetingNumber = field(default_factory=MeetingNumber)
    last: dict[int, MeetingNumber] = field(default_factory=dict)  # pipeline -> the last meeting that it was at

    def meet(self, members: Sequence[int], *, final: bool = False) -> None:
        finals, since = self.meetings
        self.meetings = MeetingNumber(finals + 1, 0) if final else MeetingNumber(finals, since + 1)
        self.last |= dict.fromkeys(members, self.meetings)
        self.newcomers.difference_update(members)
        self._admit_late()

    def _admit_late(self) -> None:
        """Admit the late pipelines for which this stage has now held all the meetings that they missed."""
        self.last |= {pipeline: missed for pipeline, missed in self.late.items() if missed <= self.meetings}
        self.late = {pipeline: missed for pipeline, missed in self.late.items() if missed > self.meetings}

    def remove(self, pipeline: int) -> None:
        self.working.discard(pipeline)
        self.drained.discard(pipeline)
        self.newcomers.discard(pipeline)
        self.late.pop(pipeline, None)
        self.last.pop(pipeline, None)
        self.meetings = max(self.last.values(), default=self.meetings)

    def is_behind(self, other: StageMembers) -> bool:
        """Return whether a pipeline has yet to attend a meeting here that it has attended at the `other` stage."""
        met = {pipeline: last for pipeline, last in other.last.items() if pipeline not in self.late}
        return any(last > self.last.get(pipeline, MeetingNumber()) for pipeline, last in met.items())

    def excuse(self) -> None:
        """Skip the meetings that the earliest late pipeline has missed, since no pipeline is left to hold them.

        Pipelines that joined later stay late: the earliest may have had meetings without them at another stage.
        """
        self.meetings = max(self.meetings, min(self.late.values()))
        self._admit_late()

    def excuse_if_drained(self) -> None:
        """Admit late pipelines once all others have drained, so that they do not miss the final average."""
        while self.late and self.working <= self.late.keys() and min(self.late.values()).finals == self.meetings.finals:
            self.excuse()

    def join(self, pipeline: int, missed: MeetingNumber) -> None:
        """Add a pipeline that has missed the meetings up to `missed` at some stage."""
        if missed > self.meetings:
            self.late[pipeline] = missed
        self.last[pipeline] = self.meetings
        self.working.add(pipeline)
        self.newcomers.add(pipeline)

    def all_drained(self) -> list[int]:
        """Return the members of the final average (all but late pipelines), or [] while one of them still works."""
        if self.late:
            waiting = [pipeline for pipeline in self.drained if pipeline not in self.late]
            return waiting if self.working <= self.late.keys() else []
        return [] if self.working else list(self.drained)
