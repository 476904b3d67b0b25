"""A group scheduler that checks its invariants, a replaceable coordinator, and an observed client."""

from collections import Counter, defaultdict
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from math import ceil
from typing import Any, override

from pipeline.coordination.groups.events import Command, Entered, Event, Final, Form, Left, Ready
from pipeline.coordination.groups.policy import Rules
from pipeline.coordination.groups.scheduler import GroupScheduler
from pipeline.coordination.rpc.codec import Message
from pipeline.coordination.rpc.messages import JoinGroup
from pipeline.coordination.rpc.serializer import Payload
from pipeline.coordination.state.journal import JournalledStateMachine
from pipeline.simulation.events.coordinator import VirtualClient, VirtualCoordinator
from pipeline.simulation.events.engine import Engine

SILENT_S = 1.0  # a coordinator that is frozen for this long is replaced
DUMP_EVERY = 100  # journal records between dumps; so few that short jobs recover from dumps too
OVERTAKEN = "the average of a stage before waits"  # such a group is exempt from the connectivity bound


class CheckedScheduler(GroupScheduler):
    """A `GroupScheduler` that tracks, independently, the open requests and which replicas are connected.

    Groups must be disjoint, consist of replicas that requested a group, and respect `max_group`; all replicas must
    become connected within the bound.

    Raises:
        AssertionError: from `handle`, when an invariant is violated.
    """

    def __init__(self, stages: int, pipelines: int, rules: Rules, **more: Any) -> None:
        super().__init__(stages, pipelines, rules, **more)
        self.rules = rules
        self.pipelines = pipelines
        self.limit = 10 * pipelines if rules.connect_within is None else rules.connect_within
        self.open: list[dict[int, str]] = [{} for _ in range(stages)]  # pipeline -> the type of its request
        self._drained: list[set[int]] = [set() for _ in range(stages)]
        self._parts = [[{pipeline} for pipeline in self.live] for _ in range(stages)]  # the connected components
        # Rounds since all replicas were connected, without the rounds in which another stage was holding.
        self._rounds = [0] * stages
        self._all_rounds = [0] * stages
        self._round = 0

    @override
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
        changed_stages = [event.stage] if isinstance(event, Ready | Final) else range(len(self.open))
        for stage in changed_stages:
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
        stage = form.stage
        members = set(form.members)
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
            possible = ceil((self.pipelines - 1) / (self.rules.max_group - 1))
            assert self._rounds[stage] < max(self.limit, possible), f"replicas of stage {stage} do not meet"
            if self.rules.connect_within is None:  # the default bound also counts rounds in which another stage holds
                assert self._all_rounds[stage] < self.limit, f"replicas of stage {stage} do not meet"


class MemoryStorage:
    """A `JournalStorage` in memory, for simulations."""

    def __init__(self) -> None:
        self.data = bytearray()

    def read(self) -> bytes:
        return bytes(self.data)

    def append(self, data: bytes) -> None:
        self.data += data

    def replace(self, data: bytes) -> None:
        self.data = bytearray(data)


class ReplaceableCoordinator(VirtualCoordinator):
    """A coordinator with a journal, which can be killed and frozen, and is then replaced as heturun would.

    Attributes:
        number: how often it has been replaced.
    """

    def __init__(
        self, engine: Engine, delay_s: Callable[[], float], make_scheduler: Callable[..., GroupScheduler]
    ) -> None:
        super().__init__(engine, delay_s, make_scheduler)
        self._storage = MemoryStorage()
        self._make_scheduler = make_scheduler
        self._start(recover=False)
        self.number = 0
        self._running = True
        self._unread: list[Callable[[], None]] = []  # events that have arrived since the coordinator stopped running
        self._notices: list[tuple[int, str, int]] = []  # notices of lost pipelines, repeated to every replacement

    def _start(self, *, recover: bool) -> None:
        self.state_machine = JournalledStateMachine(
            self.engine.now, self._storage, self._make_scheduler, recover=recover, dump_every=DUMP_EVERY
        )

    @override
    def hear(self, name: bytes, payload: Payload) -> None:
        self._when_running(partial(super().hear, name, payload))

    @override
    def lost(self, pipeline: int, reason: str, incarnation: int) -> None:
        self._notices.append((pipeline, reason, incarnation))
        self._when_running(partial(super().lost, pipeline, reason, incarnation))

    @override
    def _tick(self, due: float) -> None:
        self._when_running(partial(super()._tick, due))

    def _when_running(self, act: Callable[[], None]) -> None:
        if self._running:
            act()
        else:
            self._unread.append(act)

    def inject(self, kind: str, seconds: float) -> None:
        """Kill the coordinator ("killed") or suspend it ("frozen"), unless it is down already."""
        if not self._running:
            return
        self._running = False
        now = self.engine.now
        if kind == "killed":
            for line in self._lines.values():
                line.cut(0.0)  # replies in flight are lost, so only some members of a group may have theirs
            self.engine.at(now + seconds, self._replace)
        elif seconds >= SILENT_S:
            self.engine.at(now + SILENT_S, self._replace)
        else:
            self.engine.at(now + seconds, partial(self._thaw, seconds))

    def _thaw(self, seconds: float) -> None:
        self.state_machine.paused(seconds, self.engine.now)
        self._running = True
        unread = self._unread
        self._unread = []
        for act in unread:
            act()

    def _replace(self) -> None:
        self._start(recover=True)
        self._running = True
        self._unread = []
        self._wake_at = None
        self.number += 1
        for line in self._lines.values():
            line.cut(self.delay_s())  # each worker learns the new address at its own time
        for notice in self._notices:
            super().lost(*notice)
        self._send([])


class ObservedClient(VirtualClient):
    """A client that keeps records of its requests.

    Attributes:
        waited: request type -> the longest wait for a reply, in seconds.
        last_round: the number of the last group that this client has been given for an update.
    """

    def __init__(self, *arguments: Any, **more: Any) -> None:
        super().__init__(*arguments, **more)
        self.waited: defaultdict[type, float] = defaultdict(float)
        self.last_round = -1
        self._unanswered = Counter[type]()

    @override
    def ask(self, request: Message) -> Future[Any]:
        future = super().ask(request)
        self._unanswered[type(request)] += 1
        future.add_done_callback(partial(self._record_reply, type(request), self._engine.now))
        return future

    def _record_reply(self, kind: type, asked_at: float, future: Future[Any]) -> None:
        self._unanswered[kind] -= 1
        self.waited[kind] = max(self.waited[kind], self._engine.now - asked_at)
        if kind is JoinGroup and future.exception() is None:
            self.last_round = future.result().round

    def awaits(self, kind: type[Message]) -> bool:
        """Return whether a request of this type is unanswered."""
        return self._unanswered[kind] > 0
