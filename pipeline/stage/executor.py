"""The executor: runs a program, action by action, on a stage and a transport.

It makes no decisions: `schedules/program.py` fixes the order, `Stage` does the computing, and the transport moves the
tensors. The program is read a few actions ahead, so that receives can be posted early.

    Executor.run -> Op.LOAD      -> StageFeed.inputs      and targets
                    Op.FORWARD   -> Stage.forward
                    Op.BACKWARD  -> Stage.backward        or its halves, backward_inputs and backward_weights
                    Op.REDUCE    -> Reducer.finish        gradients of the replicas
                    Op.UPDATE    -> Stage.update -> optimizer.step()
                    Op.MIX       -> WeightMixer.mix       weights of the replicas

Whatever only times or delays actions is an `Observer` (`core/observers.py`).
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from math import inf
from time import perf_counter
from typing import Any

import torch

from pipeline.core.actions import Action, Handlers, Op
from pipeline.core.frame_stack import with_room_for_callees
from pipeline.core.observers import Observer, by_op
from pipeline.core.progress import SlowPasses
from pipeline.models.boundary import is_vacant
from pipeline.models.labels import LateChecks
from pipeline.schedules.orders import Program
from pipeline.schedules.passes import with_late_rounds
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.stage.buffers import make_buffers
from pipeline.stage.flight_recorder import FlightRecorder
from pipeline.stage.lagged_norm import LaggedNorm, exact_sum
from pipeline.stage.profiler_ranges import profiler_range
from pipeline.stage.protocols import HandBack, NoMixer, NoReducer, Reducer, StageFeed, WeightMixer
from pipeline.stage.stage import Stage
from pipeline.stage.tied_weights import BorrowedParameter, Tie, links_of
from pipeline.torch_internals import is_profiling
from pipeline.transport.device_wait import DEFAULT_WAITER, DeviceWaiter
from pipeline.transport.protocol import Tensors, Transport

LOOK_AHEAD = 6  # receives are posted this many actions ahead
_MAY_BE_SLOW = frozenset(op for op in Op if op.traits.computes or op is Op.LOAD)
_UPDATING = frozenset({Op.NORM, Op.SEND_NORM, Op.RECV_NORM, Op.UPDATE})
_POSTED = frozenset(op for op in Op if op.traits.receives and op.traits.hop)  # receives that are posted ahead


def look_ahead_for(workers: int) -> int:
    """Return how many actions to read ahead; a single worker receives nothing, and needs no batch index early."""
    return LOOK_AHEAD if workers > 1 else 1


class Executor:
    """Runs programs for worker `position` of the pipeline that `spec` describes.

    `run` is the entry point, `_run` the loop, and `handlers` maps each operation to its method. Only the first four
    arguments are needed for a plain pipeline.

    Args:
        reducer: averages gradients with other replicas.
        ties: the parameters that this worker shares with other workers of its pipeline.
        mixer: mixes weights with other replicas.
        guard: held while weights or optimiser state change, so that other threads can copy them safely.
        observers: act around the actions, the first of them outermost.
        after_update: is called after each update, with its last micro-batch.
        look_ahead: how many actions a program is read ahead.
        waiter: waits for the stage's GPU, if it has one.
        timeout_s: how long other ranks wait for this one. A first slow pass or load restarts their timeout.
    """

    def __init__(
        self,
        stage: Stage,
        transport: Transport,
        *,
        position: int,
        spec: PipelineSpec,
        reducer: Reducer | None = None,
        ties: Sequence[Tie] = (),
        mixer: WeightMixer | None = None,
        guard: AbstractContextManager[Any] | None = None,
        observers: Sequence[Observer] = (),
        after_update: Callable[[int], object] = lambda microbatch: None,
        look_ahead: int = LOOK_AHEAD,
        waiter: DeviceWaiter = DEFAULT_WAITER,
        timeout_s: float = inf,
    ) -> None:
        self.stage = stage
        self.transport = transport
        self.position = position
        self.workers = spec.workers
        self.reducer = reducer or NoReducer()
        self.mixer = mixer or NoMixer()
        self.observers = list(observers)
        self.handlers = self._handlers()
        self.flight_recorder = FlightRecorder(position, spec)
        self.lagged_norm = LaggedNorm(stage, transport, position=position, workers=spec.workers, waiter=waiter)
        self._after_update = after_update
        self._links = spec.links
        self._tied_names = _names_by_link(ties, spec)
        self._guard = guard or nullcontext()
        self._look_ahead = look_ahead
        self._ordered = spec.ordered
        self._defers_norm = spec.defers_norm
        self._scales_loss = spec.scales_loss
        self._ends_update = spec.ends_update
        self._buffers = make_buffers(position, spec)
        self._feed = StageFeed()  # that of the running program
        self._apply_update = True
        self._empty: set[tuple[int, int | None]] = set()  # (micro-batch, stage) of the empty micro-batches in flight
        self._late_checks = LateChecks(partial(waiter.wait_event, what="the check of labels"))
        self._slow_passes = SlowPasses(timeout_s)

    def _handlers(self) -> Handlers:
        return {
            Op.LOAD: self._load,
            Op.FORWARD: self._forward,
            Op.BACKWARD: self._backward,
            Op.BACKWARD_INPUTS: self._backward,
            Op.BACKWARD_WEIGHTS: self._backward_weights,
            Op.SEND_ACTIVATION: self._send,
            Op.RECV_ACTIVATION: self._receive,
            Op.SEND_GRADIENT: self._send,
            Op.RECV_GRADIENT: self._receive,
            Op.OPEN_REDUCE: lambda action: self.reducer.open(),
            Op.REDUCE: self._reduce,
            Op.NORM: self._norm,
            Op.SEND_NORM: self._send_norm,
            Op.RECV_NORM: lambda action: self.lagged_norm.receive(action.microbatch),
            Op.KEEP_WEIGHTS: lambda action: self.stage.updater.keep_weights(),
            Op.PREDICT_WEIGHTS: self._predict_weights,
            Op.DROP_WEIGHTS: lambda action: self.stage.updater.drop_weights(),
            Op.UPDATE: self._update,
            Op.PACE: lambda action: self.mixer.wait_for_staleness(action.microbatch),
            Op.JOIN: lambda action: self.mixer.request(self._feed.learning_rate(action.microbatch)),
            Op.WAIT: lambda action: self.mixer.wait(),
            Op.MIX: lambda action: self.mixer.mix(),
            Op.SEND_TIED_GRADIENT: self._send_tied_gradient,
            Op.RECV_TIED_GRADIENT: self._recv_tied_gradient,
            Op.SEND_TIED_WEIGHT: self._send_tied_weight,
            Op.RECV_TIED_WEIGHT: self._recv_tied_weight,
            **{op: self._exchange for op in Op if op.traits.is_exchange},
        }

    def run(
        self, program: Program, feed: StageFeed, hand_back: HandBack | None = None, *, spec: PipelineSpec | None = None
    ) -> None:
        """Run a training program to its end. Work that `hand_back` skips sends empty messages, and makes no update.

        Args:
            spec: the program's, if its updates end at other batches than under the previous spec.

        Raises:
            PeerLost: a neighbour did not answer in time.
        """
        if spec is not None:
            self._ends_update = spec.ends_update
        self.stage.updater.forget_steps()
        self.stage.passes.expect_changes()
        for observer in self.observers:
            observer.begin()
        if self.mixer.overlaps:
            program = with_late_rounds(program)
        with self._feeding(feed):
            self._run(program, self.handlers, self.observers, hand_back)

    def evaluate(self, programs: Iterable[Program], feed: StageFeed) -> dict[str, float]:
        """Run forward-only programs in turn; return the criterion's sums on the last stage, and {} elsewhere.

        Each program is requested when the previous one has ended.
        """
        passes = self.stage.passes
        handlers = self.handlers | {Op.FORWARD: self._evaluate, Op.BACKWARD: self._acknowledge}
        observers = [observer for observer in self.observers if observer.observes_validation]
        training_sums = passes.take_sums()
        self.stage.train(False)
        try:
            with self._feeding(feed):
                for program in programs:
                    self._run(program, handlers, observers, None)
        finally:
            self.stage.train(True)
        sums = passes.take_sums()
        passes.restore_sums(training_sums)
        return {key: float(value) for key, value in sums.items()}

    @contextmanager
    def _feeding(self, feed: StageFeed) -> Iterator[None]:
        self._feed = feed
        try:
            with self._late_checks.collecting():
                yield
        finally:
            self._feed = StageFeed()  # a feed may keep loader processes alive

    @with_room_for_callees
    def _run(
        self, program: Program, handlers: Handlers, observers: Sequence[Observer], hand_back: HandBack | None
    ) -> None:
        observers_of = by_op(observers)
        started = self.flight_recorder.started
        # Under NCCL, reading ahead may wait for a batch index that the first stage sends only after an exchange.
        actions = program if self._ordered else self._post_receives(program)
        for action in actions:
            op = action.op
            start = perf_counter()
            started.append((action, start))
            if hand_back is not None and self._is_handed_back(action, hand_back):
                self._skip(action)
            else:
                for observer in observers_of[op]:
                    observer.before(action)
                if is_profiling():
                    with profiler_range(op.name.lower()):
                        handlers[op](action)
                else:
                    handlers[op](action)
                for observer in reversed(observers_of[op]):
                    observer.after(action)
            if op in _MAY_BE_SLOW and perf_counter() - start > self._slow_passes.slow_s:
                self._slow_passes.finished((op, action.stage, handlers is not self.handlers))
            if op is Op.UPDATE:
                self._after_update(action.microbatch)
                self.stage.passes.expect_changes()
        started.append((None, perf_counter()))
        assert not self.pending(), f"micro-batches were left unconsumed: {self.pending()}"

    def pending(self) -> dict[str, list[int]]:
        """Return the micro-batches that are still buffered or in flight; {} between two programs."""
        in_flight = self.stage.passes.in_flight
        buffered = {name: numbers for buffers in self._buffers.values() for name, numbers in buffers.pending().items()}
        return buffered | ({"in flight": in_flight} if in_flight else {})

    def _post_receives(self, program: Program) -> Program:
        """Yield the same actions, reading ahead to post the receives early."""
        ahead: deque[Action] = deque()
        for action in program:
            op, microbatch, stage = action
            if op in _POSTED:
                source, channel, _ = self._buffers[stage].routes[op]
                self.transport.post(source, channel, microbatch)
            ahead.append(action)
            if len(ahead) > self._look_ahead:
                yield ahead.popleft()
        yield from ahead

    # --- a job that must stop at once

    def _is_handed_back(self, action: Action, hand_back: HandBack) -> bool:
        op, microbatch, stage = action
        if op is Op.FORWARD and not self._buffers[stage].inputs[microbatch] and not self._feed.is_empty(microbatch):
            hand_back.inputs_are_missing(microbatch, stage)
        if op.traits.slowed:
            return hand_back.skips_pass(microbatch, stage)
        return op in _UPDATING and hand_back.skips_update(microbatch)

    def _skip(self, action: Action) -> None:
        """Treat a pass's micro-batch as empty, or discard the gradients in place of an update."""
        op, microbatch, stage = action
        if op.traits.slowed:
            if op is not Op.FORWARD and (microbatch, stage) not in self._empty:
                self.stage.passes.abandon(microbatch, self._buffers[stage].chunk)
            self._empty.add((microbatch, stage))
            self.handlers[op](action)
        elif op is Op.UPDATE:
            self.stage.updater.abandon_update()
            self.mixer.updated()

    # --- one method per action

    def _load(self, action: Action) -> None:
        _, microbatch, stage = action
        buffers = self._buffers[stage]
        if buffers.first:
            buffers.inputs[microbatch] = self._feed.inputs(microbatch)
        if buffers.last:
            buffers.targets[microbatch] = self._feed.targets(microbatch)

    def _receive(self, action: Action) -> None:
        op, microbatch, stage = action
        source, channel, buffer = self._buffers[stage].routes[op]
        buffer[microbatch] = self.transport.recv(source, channel, microbatch)
        if op is Op.RECV_GRADIENT:
            self._feed.answered(microbatch)

    def _send(self, action: Action) -> None:
        op, microbatch, stage = action
        to, channel, buffer = self._buffers[stage].routes[op]
        self.transport.send(to, channel, microbatch, buffer.pop(microbatch))

    def _exchange(self, action: Action) -> None:
        traits = action.op.traits
        self.transport.exchange(action.peer, sends=traits.launches_sends, receives=traits.launches_receives)

    def _forward(self, action: Action) -> None:
        _, microbatch, stage = action
        buffers = self._buffers[stage]
        targets, counts = buffers.targets.pop(microbatch, ((), None))
        inputs = buffers.inputs.pop(microbatch)
        outputs = inputs if is_vacant(inputs) else ()
        if outputs or self._feed.is_empty(microbatch):
            self._empty.add((microbatch, stage))
        if (microbatch, stage) not in self._empty:
            name = self._feed.name(microbatch)
            outputs = self.stage.forward(microbatch, inputs, targets, counts, chunk=buffers.chunk, name=name)
        if buffers.last:
            self._feed.computed_loss(microbatch)
        else:
            buffers.outputs[microbatch] = outputs

    def _backward(self, action: Action) -> None:
        op, microbatch, stage = action
        if self._is_of_empty_microbatch(action):
            self._acknowledge(action)
            return
        buffers = self._buffers[stage]
        gradients = buffers.gradients.pop(microbatch, ())
        if op is Op.BACKWARD:
            input_gradients = self.stage.backward(microbatch, gradients, chunk=buffers.chunk)
        else:
            input_gradients = self.stage.passes.backward_inputs(microbatch, gradients, buffers.chunk)
        if not buffers.first:
            buffers.input_gradients[microbatch] = input_gradients

    def _backward_weights(self, action: Action) -> None:
        if not self._is_of_empty_microbatch(action):
            self.stage.passes.backward_weights(action.microbatch, self._buffers[action.stage].chunk)

    def _is_of_empty_microbatch(self, backward: Action) -> bool:
        """Return whether a backward belongs to an empty micro-batch, and forget that micro-batch after its last one."""
        key = backward.microbatch, backward.stage
        is_empty = key in self._empty
        if is_empty and backward.op.traits.ends_graph:
            self._empty.remove(key)
        return is_empty

    def _reduce(self, action: Action) -> None:
        self.stage.tied.complete_gradients()
        self.reducer.finish()

    def _norm(self, action: Action) -> None:
        """Compute the global gradient norm, independently of the partition, by all-gathering per-parameter squares."""
        squares = self.stage.updater.gradient_squares()
        if self.workers == 1 and squares.is_cuda and not self._scales_loss:
            self.stage.updater.clip_on_device(squares.sum())
            return
        mine = squares.cpu()
        others = [worker for worker in range(self.workers) if worker != self.position]
        for worker in others:
            self.transport.send(worker, "N", action.microbatch, (mine,))
        theirs = [self.transport.recv(worker, "N", action.microbatch)[0] for worker in others]
        self._apply_update = self.stage.updater.apply_norm(exact_sum(torch.cat([mine, *theirs]).tolist()))

    def _send_norm(self, action: Action) -> None:
        if self._defers_norm:
            self.lagged_norm.send(action.microbatch)
        else:
            self._apply_update = self.lagged_norm.send_and_clip(action.microbatch)

    def _update(self, action: Action) -> None:
        if self._defers_norm:
            self.lagged_norm.clip()
        with self._guard:  # a background round must read the weights and their step together
            if self._apply_update:
                self.mixer.before_update()
                self.stage.update(self._feed.learning_rate(action.microbatch))
            self.mixer.updated()
        self._apply_update = True

    def _predict_weights(self, action: Action) -> None:
        """Predict the updates that the batches in flight end. A single one ends just before the action's batch."""
        in_flight = [*self.stage.passes.in_flight, *(microbatch for microbatch, _ in self._empty)]
        delay = sum(map(self._ends_update, in_flight))
        learning_rate = partial(self._feed.learning_rate, action.microbatch - 1)
        self.stage.updater.predict_weights(learning_rate, delay=delay)

    def _borrowed_on(self, link: int) -> list[BorrowedParameter]:
        return [
            borrowed
            for name in self._tied_names[link]
            for borrowed in self.stage.tied.borrowed
            if borrowed.owner_name == name
        ]

    def _send_tied_gradient(self, action: Action) -> None:
        gradients = tuple(borrowed.take_gradient() for borrowed in self._borrowed_on(action.link))
        self.transport.send(self._links[action.link][0], "T", action.microbatch, gradients)

    def _recv_tied_gradient(self, action: Action) -> None:
        gradients = self.transport.recv(self._links[action.link][1], "T", action.microbatch)
        for name, gradient in zip(self._tied_names[action.link], gradients, strict=True):
            self.stage.tied.add_gradient(name, gradient)

    def _send_tied_weight(self, action: Action) -> None:
        values = tuple(self.stage.weights.value(name).clone() for name in self._tied_names[action.link])
        self.transport.send(self._links[action.link][1], "W", action.microbatch, values)

    def _recv_tied_weight(self, action: Action) -> None:
        values = self.transport.recv(self._links[action.link][0], "W", action.microbatch)
        for borrowed, value in zip(self._borrowed_on(action.link), values, strict=True):
            borrowed.receive(value)

    def share_tied_weight(self, number: int) -> None:
        """Send the newest tied parameters to the workers with copies. All workers call this, between two programs."""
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
        buffers = self._buffers[stage]
        targets, _ = buffers.targets.pop(microbatch, ((), None))
        inputs = buffers.inputs.pop(microbatch)
        outputs: Tensors = ()
        if inputs:  # there are no inputs if all samples of the micro-batch are damaged
            outputs = self.stage.evaluate(inputs, targets, chunk=buffers.chunk)
        if not buffers.last:
            buffers.outputs[microbatch] = outputs

    def _acknowledge(self, action: Action) -> None:
        """Stand in for a backward that does not run: send the previous stage an empty acknowledgement."""
        _, microbatch, stage = action
        buffers = self._buffers[stage]
        buffers.gradients.pop(microbatch, None)
        if not buffers.first:
            buffers.input_gradients[microbatch] = ()


def _names_by_link(ties: Sequence[Tie], spec: PipelineSpec) -> list[list[str]]:
    """Return the names of the parameters that each tied-weight link carries."""
    if not set(links_of(ties)) <= set(spec.links):
        raise ValueError(f"tied parameters need PipelineSpec(ties={links_of(ties)}), but the spec has {spec.links}")
    travelling = [tie for tie in ties if not tie.frozen]
    return [[tie.owner_name for tie in travelling if (tie.owner, tie.borrower) == link] for link in spec.links]
