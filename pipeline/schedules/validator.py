"""Run programs against each other on a virtual clock, to detect deadlocks (all costs 0) or to predict a timeline.

These are the programs that the executor runs. Sends never block; a receive waits for its message; a reduction waits for
the same reduction on every replica; a gradient norm waits for all workers of its pipeline, and a lagged norm until all
workers have sent their parts.

Programs for NCCL run under the strictest model, `blocking`: a message moves only in an exchange, which blocks both
workers until both reach it, and a backward that starts an all-reduce blocks until all replicas have started it.

Where pipelines are unequal, a worker meets the replicas of each of its sections in turn, the last section first.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import override

from pipeline.core.actions import Action, Op
from pipeline.core.sections import Sections
from pipeline.core.trace import Span
from pipeline.errors import DeadlockError
from pipeline.schedules.orders import Program, Schedule
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import programs as programs_of

WorkerId = tuple[int, int]  # (pipeline, worker)
Cost = Callable[[int, int, Action], float]  # (pipeline, worker, action) -> seconds
MessageKey = tuple[int, str, int]  # (pipeline, channel, stage boundary or link)


def _free(pipeline: int, worker: int, action: Action) -> float:
    return 0.0


@dataclass
class _Runner:
    """One running program: its clock and its current action."""

    place: WorkerId
    actions: Program
    clock: float = 0.0
    at: Action | None = None
    holds_several: bool = False  # whether its actions name their stage
    opened: int = 0  # reductions opened so far
    reductions: int = 0  # reductions completed so far

    def advance(self) -> None:
        self.at = next(self.actions, None)
        self.holds_several |= self.at is not None and self.at.stage is not None and not _names_no_stage(self.at)

    @override
    def __str__(self) -> str:
        return f"{'worker' if self.holds_several else 'stage'} {self.place[1]}"


def _names_no_stage(action: Action) -> bool:
    return action.op.traits.is_tied or action.op.traits.is_exchange


@dataclass
class _Run:
    """The state of a simulation: all programs, the messages in transit, and the arrivals at each collective."""

    workers: Mapping[WorkerId, _Runner]
    cost: Cost
    travel: Cost
    early: bool
    sections: Sections | None = None
    messages: dict[MessageKey, deque[tuple[_Runner, Action, float]]] = field(default_factory=dict)
    collectives: dict[tuple[Op, int, int], dict[WorkerId, float]] = field(default_factory=dict)
    spans: list[Span] = field(default_factory=list)
    moving: bool = True  # whether anything has happened that may let a waiting worker continue

    def ready_at(self, worker: _Runner, action: Action) -> float | None:
        """Return the earliest start of `action` that other workers allow; None while it must still wait for them."""
        if action.op.traits.receives:
            return self._take_message(worker, action)
        if self.sections is not None and action.op is Op.REDUCE:
            return self._join_sections(worker, Op.REDUCE, self.sections)
        if action.op.traits.meets:
            return self._join_collective(worker, action)
        return 0.0

    def _join_collective(self, worker: _Runner, action: Action) -> float | None:
        arrived = self.collectives.setdefault(collective_key(worker.place, action), {})
        early = action.op is Op.RECV_NORM or (self.early and action.op is Op.REDUCE)
        if not early:  # otherwise the worker arrived when it sent its norm, or opened the reduction
            arrived[worker.place] = worker.clock
        if not all(place in arrived for place in participants(worker.place, action, self.workers)):
            return None
        return max(arrived.values()) + (self.travel(*worker.place, action) if early else 0.0)

    def _join_sections(self, worker: _Runner, op: Op, sections: Sections) -> float | None:
        ready = worker.clock
        for section in reversed(sections.held_by(*worker.place)):
            arrived = self.collectives.setdefault((op, section.number, worker.reductions), {})
            if worker.place not in arrived:
                arrived[worker.place] = ready
                self.moving = True
            if len(arrived) < len(section.workers):
                return None
            ready = max(arrived.values())
        worker.reductions += op is Op.REDUCE
        return ready

    def _take_message(self, worker: _Runner, action: Action) -> float | None:
        queue = self.messages.get(message_key(worker.place, action))
        if not queue:
            return None
        sender, sent, sent_at = queue[0]
        if sent.microbatch != action.microbatch:
            raise DeadlockError(f"{worker} is at {action}, but the next message from {sender} is {sent}")
        queue.popleft()
        return sent_at + self.travel(*worker.place, action)

    def send(self, worker: _Runner, action: Action) -> None:
        self.messages.setdefault(message_key(worker.place, action), deque()).append((worker, action, worker.clock))

    def step(self, worker: _Runner) -> bool:
        """Run the worker's current action unless it is blocked, and return whether it ran."""
        action = worker.at
        if action is None:
            return False
        ready = self.ready_at(worker, action)
        if ready is None:
            return False
        start = max(worker.clock, ready)
        if self.early and action.op is Op.OPEN_REDUCE:
            key = collective_key(worker.place, action._replace(op=Op.REDUCE))
            self.collectives.setdefault(key, {})[worker.place] = start
        worker.clock = start + self.cost(*worker.place, action)
        if action.op is Op.SEND_NORM:
            key = collective_key(worker.place, action._replace(op=Op.RECV_NORM))
            self.collectives.setdefault(key, {})[worker.place] = worker.clock
        if action.op.traits.sends:
            self.send(worker, action)
        self.spans.append(Span(*worker.place, action, start, worker.clock))
        worker.advance()
        return True


@dataclass
class _BlockingRun(_Run):
    """A simulation in which a message stays with its sender until both ends reach an exchange."""

    specs: Mapping[int, PipelineSpec] = field(kw_only=True)  # pipeline -> its spec
    unsent: dict[tuple[WorkerId, int], list[Action]] = field(default_factory=dict)  # (sender, peer) -> its sends
    released: dict[WorkerId, float] = field(default_factory=dict)  # worker -> time of its completed exchange

    @override
    def ready_at(self, worker: _Runner, action: Action) -> float | None:
        if action.op.traits.is_exchange:
            return self.released.pop(worker.place) if worker.place in self.released else self._exchange(worker, action)
        if self.sections is not None:
            worker.opened += action.op is Op.OPEN_REDUCE
            # the backward's gradients have arrived by now
            if action.op.traits.ends_graph and worker.opened > worker.reductions:
                return self._join_sections(worker, Op.OPEN_REDUCE, self.sections)
        elif action.op is Op.OPEN_REDUCE:
            arrived = self.collectives.setdefault((action.op, worker.place[1], action.microbatch), {})
            arrived[worker.place] = worker.clock
            return max(arrived.values()) if len(arrived) == len(self.specs) else None
        return super().ready_at(worker, action)

    @override
    def send(self, worker: _Runner, action: Action) -> None:
        partner = self.specs[worker.place[0]].partner(action, worker.place[1])
        assert partner is not None
        self.unsent.setdefault((worker.place, partner.worker), []).append(action)

    def _exchange(self, worker: _Runner, action: Action) -> float | None:
        peer = self.workers[worker.place[0], action.peer]
        theirs = peer.at
        if theirs is None or not theirs.op.traits.is_exchange or theirs.peer != worker.place[1]:
            return None
        if peer.place in self.released:  # the peer has not left its previous exchange
            return None
        now = max(worker.clock, peer.clock)
        self.released[peer.place] = now
        for sender, sending, receiving in ((worker, action, theirs), (peer, theirs, action)):
            messages = self.unsent.pop((sender.place, sending.peer), [])
            if not bool(messages) == sending.op.traits.launches_sends == receiving.op.traits.launches_receives:
                raise DeadlockError(f"{action} on {worker} does not match {theirs} on {peer}")
            for sent in messages:
                self.messages.setdefault(message_key(sender.place, sent), deque()).append((sender, sent, now))
        return now


def collective_key(place: WorkerId, action: Action) -> tuple[Op, int, int]:
    """Return the key that all participants of a collective share: replicas share the worker, stages the pipeline."""
    return action.op, place[_common(action)], action.microbatch


def participants(place: WorkerId, action: Action, workers: Iterable[WorkerId]) -> list[WorkerId]:
    """Return the participants of the collective `action` of the worker at `place`, itself included."""
    common = _common(action)
    return [other for other in workers if other[common] == place[common]]


def _common(action: Action) -> int:
    return 1 if action.op.traits.meets == "replicas" else 0


def message_key(place: WorkerId, action: Action) -> MessageKey:
    """Return the key that a send shares with its receive; a boundary has the number of the stage after it."""
    pipeline, worker = place
    traits = action.op.traits
    stage = action.stage_on(worker)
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
    """Run the programs to their end, and return their spans in virtual seconds.

    Args:
        cost: an action's duration.
        travel: a message's delay after it was sent, given the receiving action.
        early: reductions start once all replicas have opened them, before their backward.
        blocking: the spec of programs with exchanges, to run them with blocking sends.

    Raises:
        DeadlockError: the programs deadlock, or a message is out of order or never received.
    """
    workers = {place: _Runner(place, actions) for place, actions in programs.items()}
    if blocking is None:
        return _finish(_Run(workers, cost, travel, early))
    return _finish(_BlockingRun(workers, cost, travel, early, specs={pipeline: blocking for pipeline, _ in workers}))


def _finish(run: _Run) -> list[Span]:
    for worker in run.workers.values():
        worker.advance()
    while run.moving:
        run.moving = False
        for worker in run.workers.values():
            while run.step(worker):
                run.moving = True
    _check_finished(run)
    return run.spans


def _check_finished(run: _Run) -> None:
    stuck = [
        f"{worker} at {worker.at}" + (f" of pipeline {worker.place[0]}" if worker.place[0] else "")
        for worker in run.workers.values()
        if worker.at is not None
    ]
    if stuck:
        raise DeadlockError(", ".join(stuck))
    for queue in run.messages.values():
        if queue:
            sender, sent, _ = queue[0]
            raise DeadlockError(f"no worker receives {sent} from {sender} of pipeline {sender.place[0]}")


def validate(schedule: Schedule, spec: PipelineSpec, microbatches: int) -> None:
    """Check that a job's programs cannot deadlock, before any process group exists.

    `microbatches` is the number per pipeline. Only the first and last few batches of a long run are simulated, since
    the programs are periodic. An `ordered` spec is checked with blocking sends.

    Raises:
        DeadlockError: programs that cannot finish.
    """
    batch = spec.microbatches * spec.accumulate
    few = (4 * spec.depth // batch + 3) * batch
    count = microbatches if microbatches <= 2 * few else few + microbatches % batch
    places = [(pipeline, worker) for pipeline in range(spec.replicas) for worker in range(spec.workers)]
    programs = programs_of(schedule, spec, range(count))
    simulate({place: iter(programs[place[1]]) for place in places}, blocking=spec if spec.ordered else None)


def validate_sections(schedule: Schedule, specs: Sequence[PipelineSpec], sections: Sections, batches: int) -> None:
    """Like `validate`, for unequal pipelines that reduce gradients by section, and each run `batches` batches."""
    accumulate = specs[0].accumulate
    few = max(4 * spec.stages // (spec.microbatches * accumulate) + 3 for spec in specs) * accumulate
    count = batches if batches <= 2 * few else few + batches % accumulate
    workers = {
        (pipeline, worker): _Runner((pipeline, worker), iter(program))
        for pipeline, spec in enumerate(specs)
        for worker, program in enumerate(programs_of(schedule, spec, range(count * spec.microbatches)))
    }
    if any(spec.ordered for spec in specs):
        _finish(_BlockingRun(workers, _free, _free, False, sections, specs=dict(enumerate(specs))))
    else:
        _finish(_Run(workers, _free, _free, False, sections))
