"""The one interpreter: carries out a program, action by action, on a stage and a transport.

It decides nothing. What is done in which order was written by `schedules.program`; what an action means for the
numbers is the stage's affair; how tensors travel is the transport's. A program read a few actions ahead tells the
transport which messages to expect.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from time import perf_counter
from typing import Any, Protocol

from torch import Tensor

from pipeline.core.actions import Action, Handlers, Op
from pipeline.schedules.orders import Program
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.stage.buffers import make_buffers
from pipeline.stage.cuda_timer import CudaTimer
from pipeline.stage.flight_recorder import FlightRecorder
from pipeline.stage.run_ahead import RunAheadLimit
from pipeline.stage.stage import Stage
from pipeline.stage.tied_weights import BorrowedParameter, Tie, links_of
from pipeline.transport.protocol import Tensors, Transport

Inputs = Callable[[int], Tensors]
Targets = Callable[[int], tuple[Tensors, Any]]
Record = Callable[[Action, float, float], object]

LOOK_AHEAD = 6  # actions; a receive that far ahead is posted now


def look_ahead_for(workers: int) -> int:
    """How many actions a program is read ahead: a single worker receives nothing, and needs no ticket ahead of time."""
    return LOOK_AHEAD if workers > 1 else 1


@dataclass(kw_only=True)
class Hooks:
    """What the training loop plugs in: data, the learning rate, and being told about updates.

    inputs: micro-batch -> inputs of the first stage. targets: micro-batch -> (targets, normalisers of its batch), for
    the last stage. learning_rate: update number from 0 -> rate; rate_at, in its place: micro-batch -> rate. updated:
    called after each update with its micro-batch.
    """

    inputs: Inputs | None = None
    targets: Targets | None = None
    learning_rate: Callable[[int], float] = lambda update: 0.0
    rate_at: Callable[[int], float] | None = None
    updated: Callable[[int], object] | None = None
    record: Record | None = None


class Reducer(Protocol):
    """What the executor asks of whoever keeps the gradients of the replicas together."""

    bytes_sent: int

    def share(self, counts: Tensors) -> Tensors:
        """The mean of the last stage's normalisers, scalars, over those who share the gradients of the next update."""

    def open(self) -> None:
        """The next backward is the last one before the update."""

    def finish(self) -> None:
        """Leaves the gradients to update with."""


class NoReducer:
    """A single pipeline has nobody to agree with."""

    bytes_sent = 0

    def share(self, counts: Tensors) -> Tensors:
        return counts

    def open(self) -> None:
        return None

    def finish(self) -> None:
        return None


class WeightMixer(Protocol):
    """Keeps the weights of a stage together with those of its replicas.

    Attributes:
        step: updates that were made.
    """

    step: int

    def pace(self, microbatch: int) -> None:
        """Before a forward: returns when it may begin, with the weights that it needs."""

    def request(self, rate: float) -> None:
        """Before the backward that leads to an update at this learning rate: asks for partners; returns at once."""

    def updated(self) -> None:
        """After every update."""

    def wait(self) -> None:
        """After the update: returns when the partners are known."""

    def mix(self) -> None:
        """Changes the newest weights of the stage."""


class NoMixer:
    """A stage whose replicas share gradients, or that has none."""

    def __init__(self) -> None:
        self.step = 0

    def pace(self, microbatch: int) -> None:
        return None

    def request(self, rate: float) -> None:
        return None

    def updated(self) -> None:
        self.step += 1

    def wait(self) -> None:
        return None

    def mix(self) -> None:
        return None


_COMPUTING = frozenset(op for op in Op if op.traits.computes)
_EXPECTED = frozenset(op for op in Op if op.traits.receives and op.traits.hop)  # what neighbours send is announced


class Executor:
    """Runs programs for worker `position` of a pipeline of this shape.

    Args:
        ties: the parameters that travel over the shape's links; with `tie` in its place, all that the stage knows.
        mixer: mixes weights with other replicas. guard: held while weights or optimiser state change, so that others
            may copy them. wrap: gives other handlers for training (a simulated straggler). look_ahead: how many actions
            a program is read ahead.
        clock: tells the time of a device that the host runs ahead of, and records in place of `hooks.record`.
        run_ahead: limits how many forwards are queued on a GPU, in training and in validation.
    """

    def __init__(
        self,
        stage: Stage,
        transport: Transport,
        *,
        position: int,
        shape: PipelineSpec,
        hooks: Hooks,
        reducer: Reducer | None = None,
        tie: Tie | None = None,
        ties: Sequence[Tie] = (),
        mixer: WeightMixer | None = None,
        guard: AbstractContextManager[Any] | None = None,
        wrap: Callable[[Handlers], Handlers] | None = None,
        look_ahead: int = LOOK_AHEAD,
        clock: CudaTimer | None = None,
        run_ahead: RunAheadLimit | None = None,
    ) -> None:
        self.stage, self.transport, self.hooks = stage, transport, hooks
        self.position, self.workers = position, shape.workers
        self.reducer = reducer or NoReducer()
        self.mixer = mixer or NoMixer()
        self.tie = tie
        self._links = shape.links
        self._lent = _names_by_link(ties if tie is None else stage.ties or (tie,), shape)
        self._guard = guard or nullcontext()
        self._look_ahead = look_ahead
        self._ordered = shape.ordered
        self._mail = make_buffers(position, shape)
        self.flight_recorder = FlightRecorder(position, shape)
        self._apply = True
        self._clock = clock
        self._busy_s = 0.0
        handlers = self._handlers()
        self._evaluation = handlers | {Op.FORWARD: self._evaluate, Op.BACKWARD: self._acknowledge}
        training = handlers if wrap is None else wrap(handlers)
        self._training = training if clock is None else clock.timed(training)
        if run_ahead is not None:
            self._training, self._evaluation = run_ahead.wrap(self._training), run_ahead.wrap(self._evaluation)

    def _handlers(self) -> Handlers:
        return {
            Op.LOAD: self._load,
            Op.FORWARD: self._forward,
            Op.BACKWARD: self._backward,
            Op.SEND_ACTIVATION: self._send,
            Op.RECV_ACTIVATION: self._receive,
            Op.SEND_GRADIENT: self._send,
            Op.RECV_GRADIENT: self._receive,
            Op.OPEN_REDUCE: lambda action: self.reducer.open(),
            Op.REDUCE: lambda action: self.reducer.finish(),
            Op.NORM: self._norm,
            Op.UPDATE: self._update,
            Op.PACE: lambda action: self.mixer.pace(action.microbatch),
            Op.JOIN: lambda action: self.mixer.request(self._rate(action.microbatch)),
            Op.WAIT: lambda action: self.mixer.wait(),
            Op.MIX: lambda action: self.mixer.mix(),
            Op.SEND_TIED_GRADIENT: self._send_tied_gradient,
            Op.RECV_TIED_GRADIENT: self._recv_tied_gradient,
            Op.SEND_TIED_WEIGHT: self._send_tied_weight,
            Op.RECV_TIED_WEIGHT: self._recv_tied_weight,
        }

    def run(self, program: Program) -> None:
        """Trains: carries out `program` to its end.

        Raises:
            PeerLost: a neighbour did not answer in time.
        """
        if self._clock is not None:
            self._clock.begin()
        self._run(program, self._training)

    @property
    def busy_s(self) -> float:
        """Seconds of training spent in forwards, backwards and updates so far; on a GPU, its own seconds."""
        return self._busy_s if self._clock is None else self._clock.busy_s()

    def evaluate(self, program: Program) -> dict[str, float]:
        """Carries out a forward-only program; returns the criterion's sums on the last stage, {} elsewhere."""
        self.stage.train(False)
        kept, busy_s = self.stage.take_sums(), self._busy_s
        try:
            self._run(program, self._evaluation)
        finally:
            self.stage.train(True)
            self._busy_s = busy_s
        sums = self.stage.take_sums()
        self.stage.restore_sums(kept)
        return {key: float(value) for key, value in sums.items()}

    def _run(self, program: Program, handlers: Handlers) -> None:
        record, updated = self.hooks.record, self.hooks.updated
        update = Op.UPDATE  # a look at an enum is a call in older versions of Python
        begin = self.flight_recorder.begun.append
        for action in self._exchanged(program) if self._ordered else self._announced(program):
            op = action.op
            start = perf_counter()
            begin((action, start))
            handlers[op](action)
            end = perf_counter()
            if op in _COMPUTING:
                start = self._after_waiting(action, start)
                self._busy_s += end - start
            if record is not None:
                record(action, start, end)
            if op is update and updated is not None:
                updated(action.microbatch)
        begin((None, perf_counter()))
        assert not self.left(), f"nobody has fetched {self.left()}"

    def _after_waiting(self, action: Action, start: float) -> float:
        """When it would have begun if all weights had been there; the wait for them is recorded as one before it."""
        waited_s, self.stage.waited_s = self.stage.waited_s, 0.0
        if waited_s and self.hooks.record is not None:
            self.hooks.record(action._replace(op=Op.PACE), start, start + waited_s)
        return start + waited_s

    def left(self) -> dict[str, list[int]]:
        """Micro-batches that are still in some book of this executor or its stage; {} between two programs."""
        in_flight = self.stage.in_flight
        books = {name: numbers for mail in self._mail.values() for name, numbers in mail.left().items()}
        return books | ({"in flight": in_flight} if in_flight else {})

    def _exchanged(self, program: Program) -> Program:
        """Carries out the exchanges of an ordered program, which traces leave out, and yields its other actions.

        It must not read ahead: that may wait for a batch number which the first stage sends only after an exchange.
        """
        for action in program:
            traits = action.op.traits
            if traits.is_exchange:
                self.flight_recorder.begun.append((action, perf_counter()))
                self.transport.exchange(action.peer, sends=traits.launches_sends, receives=traits.launches_receives)
            else:
                yield action

    def _announced(self, program: Program) -> Program:
        """The same actions, each when those some way ahead are known: the transport hears which messages will come."""
        ahead: deque[Action] = deque()
        for action in program:
            op, microbatch, stage = action
            if op in _EXPECTED:
                source, channel, _ = self._mail[stage].ways[op]
                self.transport.post(source, channel, microbatch)
            ahead.append(action)
            if len(ahead) > self._look_ahead:
                yield ahead.popleft()
        yield from ahead

    # --- one method per action

    def _load(self, action: Action) -> None:
        _, microbatch, stage = action
        mail = self._mail[stage]
        if mail.first and self.hooks.inputs is not None:
            mail.inputs[microbatch] = self.hooks.inputs(microbatch)
        if mail.last and self.hooks.targets is not None:
            mail.targets[microbatch] = self.hooks.targets(microbatch)

    def _receive(self, action: Action) -> None:
        op, microbatch, stage = action
        source, channel, book = self._mail[stage].ways[op]
        book[microbatch] = self.transport.recv(source, channel, microbatch)

    def _send(self, action: Action) -> None:
        op, microbatch, stage = action
        to, channel, book = self._mail[stage].ways[op]
        self.transport.send(to, channel, microbatch, book.pop(microbatch))

    def _forward(self, action: Action) -> None:
        _, microbatch, stage = action
        mail = self._mail[stage]
        targets, counts = mail.targets.pop(microbatch, ((), None))
        outputs = self.stage.forward(microbatch, mail.inputs.pop(microbatch), targets, counts, chunk=mail.chunk)
        if not mail.last:
            mail.outputs[microbatch] = outputs

    def _backward(self, action: Action) -> None:
        _, microbatch, stage = action
        mail = self._mail[stage]
        gradients = self.stage.backward(microbatch, mail.gradients.pop(microbatch, ()), chunk=mail.chunk)
        if not mail.first:
            mail.input_gradients[microbatch] = gradients

    def _norm(self, action: Action) -> None:
        """Every worker tells every other the squares of its parameters; all get the same sum, whatever the cut."""
        mine = self.stage.gradient_squares().cpu()
        others = [worker for worker in range(self.workers) if worker != self.position]
        for worker in others:
            self.transport.send(worker, "N", action.microbatch, (mine,))
        theirs = [self.transport.recv(worker, "N", action.microbatch)[0] for worker in others]
        self._apply = self.stage.apply_norm(_exact_sum(mine, *theirs))

    def _update(self, action: Action) -> None:
        if self._apply:
            rate = self._rate(action.microbatch)
            with self._guard:
                self.stage.update(rate)
        self._apply = True
        self.mixer.updated()

    def _rate(self, microbatch: int) -> float:
        """The learning rate of the next update, which follows this micro-batch."""
        hooks = self.hooks
        return hooks.rate_at(microbatch) if hooks.rate_at else hooks.learning_rate(self.stage.updates)

    def _loans(self, link: int) -> list[BorrowedParameter]:
        return [loan for name in self._lent[link] for loan in self.stage.borrowed if loan.owner_name == name]

    def _send_tied_gradient(self, action: Action) -> None:
        gradients = tuple(loan.take_gradient() for loan in self._loans(action.link))
        self.transport.send(self._links[action.link][0], "T", action.microbatch, gradients)

    def _recv_tied_gradient(self, action: Action) -> None:
        gradients = self.transport.recv(self._links[action.link][1], "T", action.microbatch)
        for name, gradient in zip(self._lent[action.link], gradients, strict=True):
            if gradient.numel():  # else the borrower has not used it
                self.stage.add_gradient(self.stage.weights.slot_of[name], gradient)

    def _send_tied_weight(self, action: Action) -> None:
        values = tuple(self.stage.value_of(name).clone() for name in self._lent[action.link])
        self.transport.send(self._links[action.link][1], "W", action.microbatch, values)

    def _recv_tied_weight(self, action: Action) -> None:
        values = self.transport.recv(self._links[action.link][0], "W", action.microbatch)
        for loan, value in zip(self._loans(action.link), values, strict=True):
            loan.receive(value)

    def share_tied_weight(self, number: int) -> None:
        """Between two programs: borrowers take over the newest tied parameters; all workers call this."""
        for link, (owner, borrower) in enumerate(self._links):
            if self.position == owner:
                self._send_tied_weight(Action(Op.SEND_TIED_WEIGHT, number, link))
                if self._ordered:
                    self.transport.exchange(borrower, sends=True, receives=False)
            elif self.position == borrower:
                if self._ordered:
                    self.transport.exchange(owner, sends=False, receives=True)
                self._recv_tied_weight(Action(Op.RECV_TIED_WEIGHT, number, link))

    def _evaluate(self, action: Action) -> None:
        _, microbatch, stage = action
        mail = self._mail[stage]
        targets, _ = mail.targets.pop(microbatch, ((), None))
        outputs = self.stage.evaluate(mail.inputs.pop(microbatch), targets, chunk=mail.chunk)
        if not mail.last:
            mail.outputs[microbatch] = outputs

    def _acknowledge(self, action: Action) -> None:
        """What the stage before waits for; the first stage has nobody to answer."""
        _, microbatch, stage = action
        mail = self._mail[stage]
        mail.gradients.pop(microbatch, None)
        if not mail.first:
            mail.input_gradients[microbatch] = ()


def _names_by_link(ties: Sequence[Tie], shape: PipelineSpec) -> list[list[str]]:
    """The names of the parameters that travel over each link of the shape."""
    if not set(links_of(ties)) <= set(shape.links):
        raise ValueError(f"tied parameters need Shape(ties={links_of(ties)}); this shape has {shape.links}")
    travelling = [tie for tie in ties if not tie.frozen]
    return [[tie.owner_name for tie in travelling if (tie.owner, tie.borrower) == link] for link in shape.links]


def _exact_sum(*parts: Tensor) -> float:
    """The sum of all float64 entries, rounded once: the same digits in whatever order and parts they come."""
    try:
        return math.fsum(value for part in parts for value in part.tolist())
    except OverflowError:  # finite squares whose sum is not
        return math.inf
