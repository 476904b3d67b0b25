"""The group scheduler: decides which replicas average together, for all stages. Events and times in, commands out.

Each stage has a policy: partial_reduce.py, all_replicas.py or matching.py. Where pipelines are unequal, this package's
stages are the job's sections.
"""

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

    `hosts[stage][pipeline]` is used for the scope "host". `live` lists the pipelines at the start (default: all).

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
        self._policies = [POLICIES[rules.policy](stage, self._job) for stage in self._stages]
        self._deadlines: dict[int, float] = {}  # stage -> when its round closes at the latest
        self._timer_at: float | None = None

    @property
    def live(self) -> frozenset[int]:
        return frozenset(self._live)

    def waiting(self, stage: int) -> tuple[int, ...]:
        """Return the sorted pipelines with an unanswered request at this stage."""
        return tuple(sorted((*self._policies[stage].waiting, *self._stages[stage].drained)))

    @property
    def holding(self) -> int | None:
        """The stage that holds replicas back to connect them, if any."""
        return self._job.holder

    @property
    def sizes(self) -> Counter[int]:
        """The number of groups of each size so far, without final averages."""
        return self._job.sizes

    def hide_waits(self) -> None:
        """Let adaptive groups wait longer, since their rounds run in the background. Call it before the first round."""
        for policy in self._policies:
            if isinstance(policy, PartialReducePolicy):
                policy.hide_waits()

    def handle(self, event: Event, now: float) -> list[Command]:
        """Return the groups that this event completes, and when to send the next `Tick`.

        Raises:
            ValueError: a pipeline requests a group while it is not live or already waits, or joins while it is live.
        """
        if isinstance(event, Ready):
            forms = self._ready(event, now)
        elif isinstance(event, Tick):
            due = [stage for stage, deadline in self._deadlines.items() if now >= deadline]
            forms = [form for stage in due for form in self._policies[stage].tick(now)]
            self._note_deadlines(due)
        elif isinstance(event, Final):
            forms = self._final(event, now)
        elif isinstance(event, Left):
            forms = self._left(event.pipelines, now)
        else:
            forms = self._joined(event.pipeline)
        commands: list[Command] = [*forms]
        wake = min(self._deadlines.values()) if self._deadlines else None
        if self._timer_at is not None and now >= self._timer_at:
            self._timer_at = None
        if wake is not None and (self._timer_at is None or wake < self._timer_at):
            self._timer_at = wake
            commands.append(WakeAt(wake))
        return commands

    def _note_deadlines(self, stages: Iterable[int]) -> None:
        for stage in stages:
            deadline = self._policies[stage].deadline
            if deadline is None:
                self._deadlines.pop(stage, None)
            else:
                self._deadlines[stage] = deadline

    def _check(self, stage: int, pipeline: int) -> None:
        if not 0 <= stage < len(self._stages):
            raise ValueError(f"stage {stage} of {len(self._stages)}")
        if pipeline not in self._live:
            raise ValueError(f"pipeline {pipeline} requested a group at stage {stage}, but is not live")
        if pipeline in self._policies[stage].waiting or pipeline in self._stages[stage].drained:
            raise ValueError(f"pipeline {pipeline} requested a group at stage {stage}, but is already waiting there")

    def _ready(self, event: Ready, now: float) -> list[Form]:
        self._check(event.stage, event.pipeline)
        if event.scope not in SCOPES:
            raise ValueError(f"unknown scope {event.scope!r}; choose from {list(SCOPES)}")
        forms = self._policies[event.stage].ready(event, now)
        self._note_deadlines((event.stage,))
        return forms

    def _final(self, event: Final, now: float) -> list[Form]:
        self._check(event.stage, event.pipeline)
        stage = self._stages[event.stage]
        policy = self._policies[event.stage]
        stage.working.remove(event.pipeline)
        stage.drained.add(event.pipeline)
        stage.excuse_if_drained()
        forms = policy.absent(event.pipeline, now)
        forms += self._close(stage.number, now)
        self._note_deadlines((stage.number,))
        return forms

    def _close(self, number: int, now: float) -> list[Form]:
        """Form the final average of a stage if all its replicas have drained."""
        stage = self._stages[number]
        policy = self._policies[number]
        members = stage.all_drained()
        if not members:
            return []
        stage.drained.difference_update(members)
        stage.working.update(members)
        stage.meet(members, final=True)
        policy.restarted()
        return [self._job.form(number, members, "all live replicas have drained", final=True)]

    def _left(self, pipelines: Sequence[int], now: float) -> list[Form]:
        """Remove pipelines, all before any group is formed, so that no group contains one of them."""
        if not self._live.issuperset(pipelines):
            raise ValueError(f"cannot remove pipelines {pipelines}: only {sorted(self._live)} are live")
        self._live.difference_update(pipelines)
        forms = list[Form]()
        worked = [stage.working.intersection(pipelines) for stage in self._stages]
        for pipeline in pipelines:
            for stage in self._stages:
                stage.remove(pipeline)
        for stage in self._stages:
            while stage.late and not any(map(stage.is_behind, self._stages)):
                stage.excuse()
            stage.excuse_if_drained()
        for stage, policy, expected in zip(self._stages, self._policies, worked, strict=True):
            for pipeline in pipelines:
                if pipeline in expected:
                    forms += policy.absent(pipeline, now)
                forms += policy.left(pipeline, now)
            forms += self._close(stage.number, now)
        self._note_deadlines(range(len(self._stages)))
        return forms

    def _joined(self, pipeline: int) -> list[Form]:
        if pipeline in self._live or not 0 <= pipeline < self._job.pipelines:
            raise ValueError(f"pipeline {pipeline} of {self._job.pipelines} joins; live: {sorted(self._live)}")
        self._live.add(pipeline)
        meetings = max(stage.meetings for stage in self._stages)
        for stage, policy in zip(self._stages, self._policies, strict=True):
            stage.join(pipeline, meetings if len(self._live) > 1 else MeetingNumber())
            policy.present(pipeline)
        return []
