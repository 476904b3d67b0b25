"""A group scheduler that checks its invariants after every event."""

from __future__ import annotations

from typing import Any

from pipeline.coordination.groups.events import Command, Entered, Event, Final, Form, Left, Ready
from pipeline.coordination.groups.policy import Rules
from pipeline.coordination.groups.scheduler import GroupScheduler

OVERTAKEN = "the average of a stage before waits"  # such a group is exempt from the connectivity bound


class CheckedScheduler(GroupScheduler):
    """A `GroupScheduler` that tracks, independently, the open requests and which replicas are connected.

    Groups must be disjoint, consist of replicas that requested one, and respect `max_group`; all replicas must become
    connected within the bound.

    Raises:
        AssertionError: from `handle`, when an invariant is violated.
    """

    def __init__(self, stages: int, pipelines: int, rules: Rules, **more: Any) -> None:
        super().__init__(stages, pipelines, rules, **more)
        self.rules, self.pipelines = rules, pipelines
        self.limit = 10 * pipelines if rules.connect_within is None else rules.connect_within
        self.open: list[dict[int, str]] = [{} for _ in range(stages)]  # pipeline -> the type of its request
        self._drained: list[set[int]] = [set() for _ in range(stages)]
        self._parts = [[{pipeline} for pipeline in self.live] for _ in range(stages)]  # the connected components
        self._rounds = [0] * stages  # since all were connected, without the rounds in which another stage held
        self._all_rounds = [0] * stages
        self._round = 0

    def handle(self, event: Event, now: float) -> list[Command]:
        holders = {self.holding}
        if isinstance(event, Ready | Final):
            self.open[event.stage][event.pipeline] = "final" if isinstance(event, Final) else "ready"
            if isinstance(event, Final):
                self._drained[event.stage].add(event.pipeline)
        if isinstance(event, Left):
            for stage, waiting in enumerate(self.open):
                for pipeline in event.pipelines:
                    waiting.pop(pipeline, None)
                self._drained[stage].difference_update(event.pipelines)
        commands = super().handle(event, now)
        holders |= {self.holding}
        if isinstance(event, Left | Final | Entered):
            for stage in range(len(self.open)):
                if not isinstance(event, Final) or stage == event.stage:
                    self._note_change(stage, event)
        for command in commands:
            if isinstance(command, Form):
                self._check_form(command, holders)
        for stage in {event.stage} if isinstance(event, Ready | Final) else range(len(self.open)):
            assert self.waiting(stage) == tuple(sorted(self.open[stage])), f"who waits at stage {stage}"
        return commands

    def _note_change(self, stage: int, event: Left | Final | Entered) -> None:
        parts = self._parts[stage]
        if isinstance(event, Entered):
            parts.append({event.pipeline})
            self._rounds[stage] = self._all_rounds[stage] = 0
        else:
            gone = set(event.pipelines if isinstance(event, Left) else (event.pipeline,))
            self._parts[stage] = [rest for part in parts if (rest := part - gone)]
        self._restart_if_connected(stage)

    def _restart_if_connected(self, stage: int) -> None:
        if len(self._parts[stage]) <= 1:
            self._rounds[stage] = self._all_rounds[stage] = 0
            self._parts[stage] = [{pipeline} for pipeline in self.live - self._drained[stage]]

    def _check_form(self, form: Form, holders: set[int | None]) -> None:
        stage, members = form.stage, set(form.members)
        assert form.round > self._round and form.members == tuple(sorted(members)) and form.reason, form
        self._round = form.round
        kinds = {self.open[stage].pop(member, "not asked, or answered before") for member in members}
        assert kinds == {"final" if form.final else "ready"}, (form, kinds)
        if form.final:
            self._drained[stage] -= members
            self._parts[stage] = []
            self._restart_if_connected(stage)
            return
        assert self.rules.policy != "partial" or len(members) <= self.rules.max_group, form
        parts = self._parts[stage]
        touched = [part for part in parts if part & members]
        self._parts[stage] = [part for part in parts if not part & members] + [set().union(*touched)]
        self._rounds[stage] += holders <= {None, stage} and form.reason != OVERTAKEN
        self._all_rounds[stage] += 1
        self._check_connected(stage)
        self._restart_if_connected(stage)

    def _check_connected(self, stage: int) -> None:
        if self.rules.policy == "partial" and len(self._parts[stage]) > 1:
            possible = -(-(self.pipelines - 1) // (self.rules.max_group - 1))
            assert self._rounds[stage] < max(self.limit, possible), f"replicas of stage {stage} do not meet"
            if self.rules.connect_within is None:  # the default bound also counts rounds in which another stage holds
                assert self._all_rounds[stage] < self.limit, f"replicas of stage {stage} do not meet"
