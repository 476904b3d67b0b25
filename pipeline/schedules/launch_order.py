"""A single launch order for all device transfers of a pipeline, as NCCL requires.

An NCCL send is a kernel that spins until the peer has launched the receive, and a host may have to wait for its whole
device at any time, for example to load a kernel. So transfers must be launched in an order that all ranks share, and
those that cross must be launched together. This pass adds *exchanges* to a program, each naming the peer:

    stage 0    F1 SA1 1XB0 RG0 B0 U0        XS: launch all messages that were sent to the peer since the last exchange
    stage 1    B0 SG0 0XB0 U0 RA1 F1        XR: launch their receives; XB: both

Every worker simulates all workers' programs with nominal costs, and lets two workers exchange whenever both are between
computations. All compute the same sequence of events, and each keeps its own part. That sequence is a valid run even if
every send blocks until it is received, so the programs cannot deadlock, whatever the real costs. Receives are launched
together with their sends, ahead of the actions that use them.

A transfer starts only after the computations that precede it, so it is hidden only by the computations between its
exchange and its use. Where further batches are in flight, messages therefore get a nominal delay (`nominal_delay`):

    stage 0    F5 XS B3 XR F6 XS B4 XR         gradient 4 travels during F6
    stage 1    F4 XR B4 XS F5 XR B5 XS         activation 5 travels during B4

The programs are read one action at a time, in the same sequence on every worker, so a feed may end unannounced.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass, field

from pipeline.core.actions import Action, Op
from pipeline.errors import DeadlockError
from pipeline.schedules.orders import Program
from pipeline.schedules.pipedream import pipedream_window
from pipeline.schedules.pipeline_spec import Partner, PipelineSpec

WorkerAction = tuple[int, Action]  # (worker, action)
NOMINAL_COST = {Op.FORWARD: 1, Op.BACKWARD: 2, Op.BACKWARD_INPUTS: 1, Op.BACKWARD_WEIGHTS: 1}
URGENT = frozenset(op.traits.sends for op in Op if op.traits.sends and op.traits.hop)  # channels between neighbours
_EXCHANGES = {(True, False): Op.EXCHANGE_SEND, (False, True): Op.EXCHANGE_RECV, (True, True): Op.EXCHANGE_BOTH}


def nominal_delay(spec: PipelineSpec, source: int, to: int) -> int:
    """Return the nominal time from the exchange of an activation or its gradient to its use.

    Each extra batch in flight across a boundary adds a forward and a backward to its round trip. The gradient's delay
    is one forward, the activation's the rest. A longer gradient delay would put the earlier stage further ahead, and
    its kernels would hold SMs all the time. If no pass can overlap a transfer, the gradient's delay is 0, so that both
    directions cross.

    >>> spec = PipelineSpec(stages=3, in_flight=6)
    >>> [nominal_delay(spec, *ends) for ends in ((0, 1), (1, 0), (1, 2), (2, 1))]
    [5, 1, 2, 1]
    """
    if spec.depth == spec.stages:
        return 0
    first = min(source, to)
    extra = pipedream_window(first, spec) - pipedream_window(first + 1, spec) - 1
    spare = extra * (NOMINAL_COST[Op.FORWARD] + NOMINAL_COST[Op.BACKWARD])
    gradient_delay = 0 if spec.waits_for_transfers else min(spare, NOMINAL_COST[Op.FORWARD])
    return spare - gradient_delay if source < to else gradient_delay


@dataclass
class _OrderedWorker:
    """One worker's position in the simulation."""

    number: int
    actions: Program
    at: Action | None = None
    busy_until: int = 0
    norm_sent: int = -1  # the micro-batch of its last lagged norm
    queued: dict[int, list[str]] = field(default_factory=dict)  # peer -> channels of messages not yet launched
    # Launched messages that the worker has not yet used, each as the earliest time of its use.
    arrivals: dict[Partner, deque[int]] = field(default_factory=lambda: defaultdict(deque))
    peak_arrived: Counter[Partner] = field(default_factory=Counter)

    @property
    def must_launch(self) -> bool:
        """Whether the worker must wait for a busy peer; tied parameters are not urgent, and may be launched later."""
        return any(channel[0] in URGENT for channels in self.queued.values() for channel in channels)

    def state(self, origin: int, now: int) -> Hashable:
        assert self.at is not None
        at = self.at._replace(microbatch=self.at.microbatch - origin)
        norm_sent = None if self.norm_sent < 0 else self.norm_sent - origin
        queued = frozenset((peer, tuple(channels)) for peer, channels in self.queued.items())
        arrivals = frozenset(
            (partner, tuple(max(0, time - now) for time in times)) for partner, times in self.arrivals.items()
        )
        return at, max(0, self.busy_until - now), norm_sent, queued, arrivals

    def wakes_at(self) -> list[int]:
        """Return the times at which the worker's computation ends, and at which its next messages arrive."""
        return [self.busy_until, *(times[0] for times in self.arrivals.values() if times)]

    def step(self) -> Iterator[WorkerAction]:
        """Emit the current action, and only then read the next one."""
        assert self.at is not None
        if self.at.op is Op.SEND_NORM:
            self.norm_sent = self.at.microbatch
        yield self.number, self.at
        self.at = next(self.actions, None)


def launch_order(programs: Sequence[Program], spec: PipelineSpec) -> Iterator[WorkerAction]:
    """Return the actions of all workers, with exchanges added, in their shared order.

    Raises:
        DeadlockError: the programs could not finish even if sends never blocked.
    """
    return VirtualPipeline(programs, spec).events()


def with_exchanges(programs: Sequence[Program], worker: int, spec: PipelineSpec) -> Program:
    """Return the program of `worker` with its exchanges, given the programs of all workers."""
    return (action for number, action in launch_order(programs, spec) if number == worker)


def most_received_ahead(programs: Sequence[Program], spec: PipelineSpec) -> list[Counter[Partner]]:
    """Return the peak number of launched but unused messages at each worker, per peer and channel."""
    pipeline = VirtualPipeline(programs, spec)
    deque(pipeline.events(), maxlen=0)
    return [worker.peak_arrived for worker in pipeline.workers]


class VirtualPipeline:
    """The simulation of all workers from which the launch order follows."""

    def __init__(self, programs: Sequence[Program], spec: PipelineSpec) -> None:
        self._spec = spec
        self._now = 0
        self.workers = [_OrderedWorker(number, actions) for number, actions in enumerate(programs)]
        self._exchanges = Counter[tuple[int, int]]()  # number of exchanges so far, by pair of workers

    def is_past(self, microbatch: int) -> bool:
        """Return whether every worker's next action is of a later micro-batch."""
        return all(worker.at is not None and worker.at.microbatch > microbatch for worker in self.workers)

    def state(self, *, origin: int) -> Hashable:
        """At a tick, return the state that determines all later events, with micro-batches counted from `origin`."""
        return tuple(worker.state(origin, self._now) for worker in self.workers)

    def events(self) -> Iterator[WorkerAction]:
        return filter(None, self.events_and_ticks())

    def events_and_ticks(self) -> Iterator[WorkerAction | None]:
        """Yield the actions of all workers, and None whenever the clock has advanced."""
        for worker in self.workers:
            worker.at = next(worker.actions, None)
        while True:
            for phase in (self._send_and_receive, self._exchange, self._between_computations, self._compute):
                moved = False
                for event in phase([worker for worker in self.workers if worker.busy_until <= self._now]):
                    moved = True
                    yield event
                if moved:
                    break
            else:
                later = [time for worker in self.workers for time in worker.wakes_at() if time > self._now]
                if not later:
                    break
                self._now = min(later)
                yield None
        stuck = [f"worker {worker.number} at {worker.at}" for worker in self.workers if worker.at is not None]
        if stuck:
            raise DeadlockError(", ".join(stuck))

    def _send_and_receive(self, free: list[_OrderedWorker]) -> Iterator[WorkerAction]:
        """Queue the sends, and complete the receives whose messages have arrived."""
        for worker in free:
            while worker.at is not None and (partner := self._spec.partner(worker.at, worker.number)) is not None:
                if worker.at.op.traits.sends:
                    worker.queued.setdefault(partner.worker, []).append(partner.channel)
                elif worker.arrivals[partner] and worker.arrivals[partner][0] <= self._now:
                    worker.arrivals[partner].popleft()
                else:
                    break
                yield from worker.step()

    def _exchange(self, free: list[_OrderedWorker]) -> Iterator[WorkerAction]:
        for one in free:
            for other in [self.workers[peer] for peer in sorted(one.queued)]:
                if other.busy_until > self._now:
                    continue
                there = one.queued.pop(other.number)
                back = other.queued.pop(one.number, [])
                self._launch(one, other, there)
                self._launch(other, one, back)
                pair = min(one.number, other.number), max(one.number, other.number)
                number = self._exchanges[pair]
                self._exchanges[pair] += 1
                yield one.number, Action(_EXCHANGES[True, bool(back)], number, other.number)
                yield other.number, Action(_EXCHANGES[bool(back), True], number, one.number)

    def _launch(self, sender: _OrderedWorker, receiver: _OrderedWorker, channels: Sequence[str]) -> None:
        for channel in channels:
            delay = nominal_delay(self._spec, sender.number, receiver.number) if channel in URGENT else 0
            partner = Partner(sender.number, channel)
            receiver.arrivals[partner].append(self._now + delay)
            receiver.peak_arrived[partner] = max(receiver.peak_arrived[partner], len(receiver.arrivals[partner]))

    def _between_computations(self, free: list[_OrderedWorker]) -> Iterator[WorkerAction]:
        """Run loads, updates and replica actions; no exchange is placed between two consecutive ones."""
        meeting = len(free) == len(self.workers) and all(_meets_pipeline(worker.at) for worker in free)
        for worker in free:
            if meeting:
                yield from worker.step()
            while not self._must_launch(worker) and _takes_no_time(worker.at) and not self._waits_for_norm(worker.at):
                yield from worker.step()

    def _must_launch(self, worker: _OrderedWorker) -> bool:
        """Return whether the worker must launch its queued messages before it continues.

        A reduction by section may wait, through another pipeline, for the worker that a tied gradient goes to.
        """
        reduces = self._spec.by_section and worker.at is not None and worker.at.op is Op.REDUCE
        return worker.must_launch or (reduces and bool(worker.queued))

    def _waits_for_norm(self, action: Action | None) -> bool:
        if action is not None and action.op is Op.RECV_NORM:
            return any(worker.norm_sent < action.microbatch for worker in self.workers)
        return _meets_pipeline(action)

    def _compute(self, free: list[_OrderedWorker]) -> Iterator[WorkerAction]:
        for worker in [candidate for candidate in free if candidate.at is not None and not candidate.must_launch]:
            assert worker.at is not None
            if worker.at.op in NOMINAL_COST:
                worker.busy_until = self._now + NOMINAL_COST[worker.at.op]
                yield from worker.step()


def _meets_pipeline(action: Action | None) -> bool:
    """Return whether all workers must be at this action at once."""
    return action is not None and action.op.traits.meets == "pipeline" and action.op is not Op.RECV_NORM


def _takes_no_time(action: Action | None) -> bool:
    if action is None or action.op in NOMINAL_COST:
        return False
    return not action.op.traits.sends and not action.op.traits.receives
