"""GroupScheduler: who averages with whom, for all stages of a job. Events and times in, commands out.

What one stage decides is its lane's: partial.py, everybody.py or matching.py.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence

from pipeline.coordination.groups.all_replicas import AllReplicasPolicy
from pipeline.coordination.groups.events import Command, Event, Final, Form, Left, Ready, Tick, WakeAt
from pipeline.coordination.groups.matching import MatchingPolicy
from pipeline.coordination.groups.partial_reduce import PartialReducePolicy
from pipeline.coordination.groups.policy import SCOPES, MeetingNumber, Policy, Rules, SharedState, StageMembers

_StageScheduler = PartialReducePolicy | AllReplicasPolicy | MatchingPolicy
POLICIES: dict[Policy, Callable[[StageMembers, SharedState], _StageScheduler]] = {
    "partial": PartialReducePolicy,
    "all": AllReplicasPolicy,
    "matching": MatchingPolicy,
}


class GroupScheduler:
    """Answers every `Ready` and `Final` of a live pipeline with exactly one `Form`; groups are disjoint.

    hosts[stage][pipeline]: for scope "host". live: who takes part at the start (default: all).

    >>> scheduler = GroupScheduler(1, 2, Rules())
    >>> scheduler.handle(Ready(0, 0, 1), 0.0)
    [WakeAt(time=0.002)]
    >>> scheduler.handle(Ready(0, 1, 1), 0.001)
    [Form(stage=0, round=1, members=(0, 1), reason='all who work are here', final=False)]
    """

    def __init__(
        self,
        stages: int,
        pipelines: int,
        rules: Rules,
        *,
        hosts: Sequence[Sequence[str]] | None = None,
        live: Iterable[int] | None = None,
    ) -> None:
        self._live = set(range(pipelines) if live is None else live)
        hosts = hosts or [[""] * pipelines] * stages
        self._job = SharedState(rules, pipelines, stages)
        self._stages = [StageMembers(number, hosts[number], set(self._live)) for number in range(stages)]
        self._lanes = [POLICIES[rules.policy](stage, self._job) for stage in self._stages]
        self._deadlines: dict[int, float] = {}  # stage -> when its round closes at the latest
        self._asked_for: float | None = None

    @property
    def live(self) -> frozenset[int]:
        return frozenset(self._live)

    def waiting(self, stage: int) -> tuple[int, ...]:
        """The pipelines whose request at this stage has not been answered, sorted."""
        return tuple(sorted((*self._lanes[stage].waiting, *self._stages[stage].drained)))

    @property
    def holding(self) -> int | None:
        """The stage that keeps workers waiting so that its replicas become connected."""
        return self._job.holder

    @property
    def sizes(self) -> Counter[int]:
        """How many groups of each size there were, final ones not counted."""
        return self._job.sizes

    @property
    def singletons(self) -> int:
        return self._job.sizes[1]

    def handle(self, event: Event, now: float) -> list[Command]:
        """The groups that this event completes, and when to come back with a `Tick`.

        Raises:
            ValueError: a request of a pipeline that is not live or already waits at that stage; Entered of a live one.
        """
        if isinstance(event, Ready):
            forms = self._ready(event, now)
        elif isinstance(event, Tick):
            due = [stage for stage, deadline in self._deadlines.items() if now >= deadline]
            forms = [form for stage in due for form in self._lanes[stage].tick(now)]
            self._note_deadlines(due)
        elif isinstance(event, Final):
            forms = self._final(event, now)
        elif isinstance(event, Left):
            forms = self._left(event.pipelines, now)
        else:
            forms = self._joined(event.pipeline)
        commands: list[Command] = [*forms]
        wake = min(self._deadlines.values()) if self._deadlines else None
        if self._asked_for is not None and now >= self._asked_for:
            self._asked_for = None
        if wake is not None and (self._asked_for is None or wake < self._asked_for):
            self._asked_for = wake
            commands.append(WakeAt(wake))
        return commands

    def _note_deadlines(self, stages: Iterable[int]) -> None:
        for stage in stages:
            deadline = self._lanes[stage].deadline
            if deadline is None:
                self._deadlines.pop(stage, None)
            else:
                self._deadlines[stage] = deadline

    def _check(self, stage: int, pipeline: int) -> None:
        if not 0 <= stage < len(self._stages):
            raise ValueError(f"stage {stage} of {len(self._stages)}")
        if pipeline not in self._live:
            raise ValueError(f"pipeline {pipeline} asks at stage {stage} and is not live")
        if pipeline in self._lanes[stage].waiting or pipeline in self._stages[stage].drained:
            raise ValueError(f"pipeline {pipeline} asks at stage {stage} and already waits there")

    def _ready(self, event: Ready, now: float) -> list[Form]:
        self._check(event.stage, event.pipeline)
        if event.scope not in SCOPES:
            raise ValueError(f"unknown scope {event.scope!r}; choose from {list(SCOPES)}")
        forms = self._lanes[event.stage].ready(event, now)
        self._note_deadlines((event.stage,))
        return forms

    def _final(self, event: Final, now: float) -> list[Form]:
        self._check(event.stage, event.pipeline)
        stage, lane = self._stages[event.stage], self._lanes[event.stage]
        stage.working.remove(event.pipeline)
        stage.drained.add(event.pipeline)
        stage.excuse_if_drained()
        forms = lane.absent(event.pipeline, now)
        forms += self._close(stage.number, now)
        self._note_deadlines((stage.number,))
        return forms

    def _close(self, number: int, now: float) -> list[Form]:
        """The final average of a stage, if everybody has drained."""
        stage, lane = self._stages[number], self._lanes[number]
        members = stage.all_drained()
        if not members:
            return []
        stage.drained.difference_update(members)
        stage.working.update(members)
        stage.meet(members, final=True)
        lane.restarted()
        return [self._job.form(number, members, "all live replicas have drained", final=True)]

    def _left(self, pipelines: Sequence[int], now: float) -> list[Form]:
        """Nobody meets some of them when the others have gone."""
        if not self._live.issuperset(pipelines):
            raise ValueError(f"pipelines {pipelines} leave, and {sorted(self._live)} are live")
        self._live.difference_update(pipelines)
        forms, worked = list[Form](), [stage.working.intersection(pipelines) for stage in self._stages]
        for pipeline in pipelines:
            for stage in self._stages:
                stage.remove(pipeline)
        for stage in self._stages:
            while stage.late and not any(map(stage.is_behind, self._stages)):
                stage.excuse()
            stage.excuse_if_drained()
        for stage, lane, expected in zip(self._stages, self._lanes, worked, strict=True):
            for pipeline in pipelines:
                if pipeline in expected:
                    forms += lane.absent(pipeline, now)
                forms += lane.left(pipeline, now)
            forms += self._close(stage.number, now)
        self._note_deadlines(range(len(self._stages)))
        return forms

    def _joined(self, pipeline: int) -> list[Form]:
        if pipeline in self._live or not 0 <= pipeline < self._job.pipelines:
            raise ValueError(f"pipeline {pipeline} of {self._job.pipelines} joins; live: {sorted(self._live)}")
        self._live.add(pipeline)
        meetings = max(stage.meetings for stage in self._stages)
        for stage, lane in zip(self._stages, self._lanes, strict=True):
            stage.join(pipeline, meetings if len(self._live) > 1 else MeetingNumber())
            lane.present(pipeline)
        return []
