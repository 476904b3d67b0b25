"""How groups are to be formed, and what is kept of a job: who is expected, and which rounds there were."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, get_args

from pipeline.coordination.groups.events import Form
from pipeline.coordination.groups.wait_policies import WAITS
from pipeline.core.peers import COUNTS
from pipeline.errors import UserError

ROUNDS_PER_REPLICA = 10  # as the reference
SCOPES = ("", "host", COUNTS)
Policy = Literal["partial", "all", "matching"]


@dataclass(frozen=True, kw_only=True)
class Rules:
    """How groups are formed.

    partial: whoever is ready, in groups of at most `max_group`; within `connect_within` rounds of a stage (None: ten
        per replica) its groups have connected all replicas; `wait` is one of `waits.WAITS`: "hidden" where
        nobody stands still for the answer.
    all: a round has all live replicas of its scope, however long that takes.
    matching: pairs, drawn from (seed, step), of replicas that have made the same number of steps.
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
            raise UserError(f"--max-group {self.max_group}: a group has at least 2 members")
        if self.connect_within is not None and self.connect_within < 1:
            raise UserError(f"--connect-within {self.connect_within}: expected a number of rounds from 1 on")


@dataclass
class SharedState:
    """What the stages share."""

    rules: Rules
    pipelines: int
    stages: int
    holder: int | None = None  # the one stage that keeps workers waiting for a connection
    rounds: int = 0
    sizes: Counter[int] = field(default_factory=Counter)

    def form(self, stage: int, members: Iterable[int], reason: str, *, final: bool = False) -> Form:
        self.rounds += 1
        form = Form(stage, self.rounds, tuple(sorted(members)), reason, final)
        if not final:
            self.sizes[len(form.members)] += 1
        return form


class MeetingNumber(NamedTuple):
    """The number of a meeting: how many final averages there were, and how many other meetings since the last of them.

    The second count restarts because it may differ between stages at a final average: a pipeline that is lost just
    then may have had more meetings at one stage than at another.
    """

    finals: int = 0
    since: int = 0


@dataclass
class StageMembers:
    """Who is expected at one stage.

    A meeting is a round that nobody may miss: a final one, or any of policy "all". All stages of a pipeline must take
    part in the same meetings, or two pipelines would wait for each other at two stages. So a pipeline that joins is
    `late` for the meetings that another stage has already had. They are numbered, `meetings` is the last of those who
    are live; what somebody who was lost since has had alone, at some of its stages, does not count.
    """

    number: int
    hosts: Sequence[str]
    working: set[int]
    drained: set[int] = field(default_factory=set)
    late: dict[int, MeetingNumber] = field(default_factory=dict)  # pipeline -> the last meeting that it has missed
    meetings: MeetingNumber = field(default_factory=MeetingNumber)
    last: dict[int, MeetingNumber] = field(default_factory=dict)  # pipeline -> the last meeting that it was at

    def meet(self, members: Iterable[int], *, final: bool = False) -> None:
        finals, since = self.meetings
        self.meetings = MeetingNumber(finals + 1, 0) if final else MeetingNumber(finals, since + 1)
        self.last |= dict.fromkeys(members, self.meetings)
        self._admit_late()

    def _admit_late(self) -> None:
        """Whoever has missed no meeting that is still to come here is no longer late."""
        self.last |= {pipeline: missed for pipeline, missed in self.late.items() if missed <= self.meetings}
        self.late = {pipeline: missed for pipeline, missed in self.late.items() if missed > self.meetings}

    def remove(self, pipeline: int) -> None:
        self.working.discard(pipeline)
        self.drained.discard(pipeline)
        self.late.pop(pipeline, None)
        self.last.pop(pipeline, None)
        self.meetings = max(self.last.values(), default=self.meetings)

    def is_behind(self, other: StageMembers) -> bool:
        """Whether somebody has yet to be at a meeting here that it was at there."""
        met = {pipeline: last for pipeline, last in other.last.items() if pipeline not in self.late}
        return any(last > self.last.get(pipeline, MeetingNumber()) for pipeline, last in met.items())

    def excuse(self) -> None:
        """Skips the meetings that the first of the late has missed: nobody is left to have them.

        Those who joined after it stay late, since it may have had meetings without them at another stage.
        """
        self.meetings = max(self.meetings, min(self.late.values()))
        self._admit_late()

    def excuse_if_drained(self) -> None:
        """Excuses the late when all others have drained, so that they do not miss the final average instead."""
        while self.late and self.working <= self.late.keys() and min(self.late.values()).finals == self.meetings.finals:
            self.excuse()

    def join(self, pipeline: int, missed: MeetingNumber) -> None:
        """Takes part from now on; the meetings up to that number it has missed at another stage."""
        if missed > self.meetings:
            self.late[pipeline] = missed
        self.last[pipeline] = self.meetings
        self.working.add(pipeline)

    def all_drained(self) -> list[int]:
        """Who can have the final average: everybody but the late, once they have all drained."""
        if self.late:
            waiting = [pipeline for pipeline in self.drained if pipeline not in self.late]
            return waiting if self.working <= self.late.keys() else []
        return [] if self.working else list(self.drained)
