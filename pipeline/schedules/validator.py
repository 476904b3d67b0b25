"""Programs run against each other on a virtual clock: the validator (every cost 0) and the model of a timeline.

The programs are the very ones that the executor carries out. Sends never block; a receive waits for its message; a
reduction waits for the same reduction of every replica; a norm waits for all workers of its pipeline.

Programs for NCCL run under the strictest model, `blocking`: a message moves only in an exchange, which holds both
workers until both are there, and a backward that starts an all-reduce holds its worker until all replicas have begun.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from pipeline.core.actions import Action, Op
from pipeline.core.trace import Span
from pipeline.errors import DeadlockError
from pipeline.schedules.orders import Program, Schedule
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import programs as programs_of

__all__ = [
    "Cost",
    "DeadlockError",
    "MessageKey",
    "WorkerId",
    "collective_key",
    "message_key",
    "met",
    "simulate",
    "validate",
]

WorkerId = tuple[int, int]  # (pipeline, worker)
Cost = Callable[[int, int, Action], float]  # (pipeline, worker, action) -> seconds
MessageKey = tuple[
    int, str, int
]  # of a message: its pipeline, its channel, and which boundary between stages it crosses


def _free(pipeline: int, worker: int, action: Action) -> float:
    return 0.0


@dataclass
class _Runner:
    """One program on its way: its clock, and the action it stands at."""

    place: WorkerId
    actions: Program
    clock: float = 0.0
    at: Action | None = None
    holds_several: bool = False  # stages, by which its actions are then called

    def advance(self) -> None:
        self.at = next(self.actions, None)
        self.holds_several |= self.at is not None and self.at.stage is not None and not _names_no_stage(self.at)

    def __str__(self) -> str:
        return f"{'worker' if self.holds_several else 'stage'} {self.place[1]}"


def _names_no_stage(action: Action) -> bool:
    return action.op.traits.is_tied or action.op.traits.is_exchange


@dataclass
class _Run:
    """All programs, the messages under way, and who has arrived at which meeting."""

    workers: Mapping[WorkerId, _Runner]
    cost: Cost
    travel: Cost
    early: bool
    messages: dict[MessageKey, deque[tuple[_Runner, Action, float]]] = field(default_factory=dict)
    meetings: dict[tuple[Op, int, int], dict[WorkerId, float]] = field(default_factory=dict)
    spans: list[Span] = field(default_factory=list)

    def ready_at(self, worker: _Runner, action: Action) -> float | None:
        """When `action` may start as far as others are concerned; None while it has to wait for one of them."""
        if action.op.traits.receives:
            return self._take_message(worker, action)
        if action.op.traits.meets:
            return self._meet(worker, action)
        return 0.0

    def _meet(self, worker: _Runner, action: Action) -> float | None:
        arrived = self.meetings.setdefault(collective_key(worker.place, action), {})
        early = self.early and action.op is Op.REDUCE
        if not early:  # else it came when it opened the sum
            arrived[worker.place] = worker.clock
        if not all(place in arrived for place in met(worker.place, action, self.workers)):
            return None
        return max(arrived.values()) + (self.travel(*worker.place, action) if early else 0.0)

    def _take_message(self, worker: _Runner, action: Action) -> float | None:
        queue = self.messages.get(message_key(worker.place, action))
        if not queue:
            return None
        sender, sent, sent_at = queue[0]
        if sent.microbatch != action.microbatch:
            raise DeadlockError(f"{worker} at {action} finds {sent} of {sender}")
        queue.popleft()
        return sent_at + self.travel(*worker.place, action)

    def send(self, worker: _Runner, action: Action) -> None:
        self.messages.setdefault(message_key(worker.place, action), deque()).append((worker, action, worker.clock))

    def step(self, worker: _Runner) -> bool:
        """Carries out the action that `worker` stands at, if nothing holds it; says whether it did."""
        action = worker.at
        if action is None:
            return False
        ready = self.ready_at(worker, action)
        if ready is None:
            return False
        start = max(worker.clock, ready)
        if self.early and action.op is Op.OPEN_REDUCE:
            meeting = collective_key(worker.place, action._replace(op=Op.REDUCE))
            self.meetings.setdefault(meeting, {})[worker.place] = start
        worker.clock = start + self.cost(*worker.place, action)
        if action.op.traits.sends:
            self.send(worker, action)
        self.spans.append(Span(*worker.place, action, start, worker.clock))
        worker.advance()
        return True


@dataclass
class _BlockingRun(_Run):
    """The same, where a message is held by its sender until both ends are at an exchange."""

    shape: PipelineSpec = field(kw_only=True)
    held: dict[tuple[WorkerId, int], list[Action]] = field(default_factory=dict)  # by sender and peer
    released: dict[WorkerId, float] = field(default_factory=dict)  # whose exchange has taken place, and when

    def ready_at(self, worker: _Runner, action: Action) -> float | None:
        if action.op.traits.is_exchange:
            return self.released.pop(worker.place) if worker.place in self.released else self._exchange(worker, action)
        if action.op is Op.OPEN_REDUCE:
            arrived = self.meetings.setdefault((action.op, worker.place[1], action.microbatch), {})
            arrived[worker.place] = worker.clock
            return max(arrived.values()) if len(arrived) * self.shape.workers == len(self.workers) else None
        return super().ready_at(worker, action)

    def send(self, worker: _Runner, action: Action) -> None:
        partner = self.shape.partner(action, worker.place[1])
        assert partner is not None
        self.held.setdefault((worker.place, partner.worker), []).append(action)

    def _exchange(self, worker: _Runner, action: Action) -> float | None:
        peer = self.workers[worker.place[0], action.peer]
        theirs = peer.at
        if theirs is None or not theirs.op.traits.is_exchange or theirs.peer != worker.place[1]:
            return None
        if peer.place in self.released:  # it has yet to leave the exchange before
            return None
        now = self.released[peer.place] = max(worker.clock, peer.clock)
        for sender, sending, receiving in ((worker, action, theirs), (peer, theirs, action)):
            messages = self.held.pop((sender.place, sending.peer), [])
            if not bool(messages) == sending.op.traits.launches_sends == receiving.op.traits.launches_receives:
                raise DeadlockError(f"{worker} at {action} finds {theirs} of {peer}")
            for sent in messages:
                self.messages.setdefault(message_key(sender.place, sent), deque()).append((sender, sent, now))
        return now


def collective_key(place: WorkerId, action: Action) -> tuple[Op, int, int]:
    """The same for all who meet in an action: replicas have their worker in common, others their pipeline."""
    return action.op, place[_common(action)], action.microbatch


def met(place: WorkerId, action: Action, workers: Iterable[WorkerId]) -> list[WorkerId]:
    """Those of `workers` who meet in an action of the one at `place`, which is one of them."""
    common = _common(action)
    return [other for other in workers if other[common] == place[common]]


def _common(action: Action) -> int:
    return 1 if action.op.traits.meets == "replicas" else 0


def message_key(place: WorkerId, action: Action) -> MessageKey:
    """The same for a send and the receive that answers it: a boundary is called like the stage behind it."""
    pipeline, worker = place
    traits, stage = action.op.traits, action.stage_on(worker)
    boundary = max(stage, stage + traits.hop) if traits.hop else action.link
    return pipeline, traits.sends or traits.receives, boundary


def simulate(
    programs: Mapping[WorkerId, Program],
    *,
    cost: Cost = _free,
    travel: Cost = _free,
    early: bool = False,
    blocking: PipelineSpec | None = None,
) -> list[Span]:
    """Runs the programs to their end and returns what happened when, in virtual seconds.

    `travel`: how long after its sender is through a message is there, by the action that receives it. `early`: sums
    over replicas travel as soon as all have opened them, before the backward that they are of. `blocking`: the shape
    of programs with exchanges, to be run with sends that block.

    Raises:
        DeadlockError: programs that wait for each other for ever, messages out of order or never received.
    """
    workers = {place: _Runner(place, actions) for place, actions in programs.items()}
    world = (
        _Run(workers, cost, travel, early)
        if blocking is None
        else _BlockingRun(workers, cost, travel, early, shape=blocking)
    )
    for worker in world.workers.values():
        worker.advance()
    moving = True
    while moving:
        moving = False
        for worker in world.workers.values():
            while world.step(worker):
                moving = True
    _check_finished(world)
    return world.spans


def _check_finished(world: _Run) -> None:
    stuck = [
        f"{worker} at {worker.at}" + (f" of pipeline {worker.place[0]}" if worker.place[0] else "")
        for worker in world.workers.values()
        if worker.at is not None
    ]
    if stuck:
        raise DeadlockError(", ".join(stuck))
    for queue in world.messages.values():
        if queue:
            sender, sent, _ = queue[0]
            raise DeadlockError(f"nobody receives {sent} of {sender}, pipeline {sender.place[0]}")


def validate(schedule: Schedule, shape: PipelineSpec, microbatches: int) -> None:
    """Runs all programs of a job against each other with every cost 0, before any process group exists.

    `microbatches`: how many each pipeline would process; a long run is judged by its first and last few batches,
    since the programs repeat themselves in between. An `ordered` shape is proved with sends that block.

    Raises:
        DeadlockError: programs that cannot finish.
    """
    batch = shape.microbatches * shape.accumulate
    few = (4 * shape.stages // batch + 3) * batch
    count = microbatches if microbatches <= 2 * few else few + microbatches % batch
    places = [(pipeline, worker) for pipeline in range(shape.replicas) for worker in range(shape.workers)]
    programs = programs_of(schedule, shape, range(count))
    simulate({place: iter(programs[place[1]]) for place in places}, blocking=shape if shape.ordered else None)
