"""The executor: runs a program, action by action, on a stage and a transport.

It makes no decisions: `schedules/program.py` fixes the order, `Stage` does the computing, and the transport moves the
tensors. The program is read a few actions ahead, so that receives can be posted early.

    Executor.run -> Op.FORWARD   -> Stage.forward
                    Op.BACKWARD  -> Stage.backward        or its halves, backward_inputs and backward_weights
                    Op.REDUCE    -> Reducer.finish        gradients of the replicas
                    Op.UPDATE    -> Stage.update -> optimizer.step()
                    Op.MIX       -> WeightMixer.mix       weights of the replicas
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from math import inf
from time import perf_counter
from typing import Any

import torch

from pipeline.core.actions import Action, Handlers, Op
from pipeline.core.frame_stack import with_room_for_callees
from pipeline.core.progress import SlowPasses
from pipeline.models.labels import LateChecks
from pipeline.schedules.orders import Program
from pipeline.schedules.passes import with_late_rounds
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.stage.buffers import make_buffers
from pipeline.stage.cuda_timer import CudaTimer
from pipeline.stage.flight_recorder import FlightRecorder
from pipeline.stage.lagged_norm import LaggedNorm, exact_sum
from pipeline.stage.profiler_ranges import profiler_range
from pipeline.stage.protocols import HandBack, Hooks, NoMixer, NoReducer, Reducer, WeightMixer
from pipeline.stage.run_ahead import RunAheadLimit
from pipeline.stage.stage import Stage
from pipeline.stage.tied_weights import BorrowedParameter, Tie, links_of
from pipeline.stage.update_pace import UpdatePace
from pipeline.torch_internals import is_profiling
from pipeline.transport.protocol import Tensors, Transport

LOOK_AHEAD = 6  # receives are posted this many actions ahead
_COMPUTING = frozenset(op for op in Op if op.traits.computes)
_POSTED = frozenset(op for op in Op if op.traits.receives and op.traits.hop)  # receives that are posted ahead


def look_ahead_for(workers: int) -> int:
    """Return how many actions to read ahead; a single worker receives nothing, and needs no batch index early."""
    return LOOK_AHEAD if workers > 1 else 1


class Executor:
    """Runs programs for worker `position` of the pipeline that `spec` describes.

    `run` is the entry point, `_run` the loop, and `_handlers` maps each operation to its method. Only the first five
    arguments are needed for a plain pipeline on CPUs.

    Args:
        reducer: averages gradients with other replicas.
        ties: the parameters that this worker shares with other workers of its pipeline.
        mixer: mixes weights with other replicas.
        guard: held while weights or optimiser state change, so that other threads can copy them safely.
        wrap: replaces the handlers for training, for example to emulate a straggler.
        look_ahead: how many actions a program is read ahead.
        clock: times actions on a GPU, and records them in place of `hooks.record`.
        run_ahead: limits how many forwards are queued on a GPU, in training and in validation.
        pace: delays each update until the GPU nearly needs it.
        late_checks: lets a forward on a GPU check its labels without waiting for the result.
        before_exchange: is called with the peer, before transfers under NCCL are queued.
        timeout_s: how long other ranks wait for this one. A first slow pass or load restarts their timeout.
    """

    def __init__(
        self,
        stage: Stage,
        transport: Transport,
        *,
        position: int,
        spec: PipelineSpec,
        hooks: Hooks,
        reducer: Reducer | None = None,
        ties: Sequence[Tie] = (),
        mixer: WeightMixer | None = None,
        guard: AbstractContextManager[Any] | None = None,
        wrap: Callable[[Handlers], Handlers] | None = None,
        look_ahead: int = LOOK_AHEAD,
        clock: CudaTimer | None = None,
        run_ahead: RunAheadLimit | None = None,
        pace: UpdatePace | None = None,
        late_checks: LateChecks | None = None,
        before_exchange: Callable[[int], object] = lambda peer: None,
        timeout_s: float = inf,
    ) -> None:
        self.stage = stage
        self.transport = transport
        self.hooks = hooks
        self.position = position
        self.workers = spec.workers
        self.reducer = reducer or NoReducer()
        self.mixer = mixer or NoMixer()
        self._links = spec.links
        self._tied_names = _names_by_link(ties, spec)
        self._guard = guard or nullcontext()
        self._look_ahead = look_ahead
        self._ordered = spec.ordered
        self._ends_update = spec.ends_update
        self._before_exchange = before_exchange
        self._buffers = make_buffers(position, spec)
        self.flight_recorder = FlightRecorder(position, spec)
        self.lagged_norm = LaggedNorm(stage, transport, position=position, workers=spec.workers)
        self._apply_update = True
        self._empty: set[tuple[int, int | None]] = set()  # (micro-batch, stage) of the empty micro-batches in flight
        self._clock = clock
        self._pace = pace
        self._checking_labels: Callable[[], AbstractContextManager[None]] = nullcontext
        if late_checks is not None:
            self._checking_labels = late_checks.collecting
        self._busy_s = 0.0
        self._slow_passes = SlowPasses(timeout_s)
        handlers = self._handlers()
        self._evaluation = handlers | {Op.FORWARD: self._evaluate, Op.BACKWARD: self._acknowledge}
        if pace is not None:
            handlers = pace.wrap(handlers)
        training = handlers if wrap is None else wrap(handlers)
        self._training = training if clock is None else clock.timed(training)
        if run_ahead is not None:
            self._training = run_ahead.wrap(self._training)
            self._evaluation = run_ahead.wrap(self._evaluation)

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
            Op.KEEP_WEIGHTS: lambda action: self.stage.keep_weights(),
            Op.PREDICT_WEIGHTS: self._predict_weights,
            Op.DROP_WEIGHTS: lambda action: self.stage.drop_weights(),
            Op.UPDATE: self._update,
            Op.PACE: lambda action: self.mixer.wait_for_staleness(action.microbatch),
            Op.JOIN: lambda action: self.mixer.request(self._learning_rate(action.microbatch)),
            Op.WAIT: lambda action: self.mixer.wait(),
            Op.MIX: lambda action: self.mixer.mix(),
            Op.SEND_TIED_GRADIENT: self._send_tied_gradient,
            Op.RECV_TIED_GRADIENT: self._recv_tied_gradient,
            Op.SEND_TIED_WEIGHT: self._send_tied_weight,
            Op.RECV_TIED_WEIGHT: self._recv_tied_weight,
            **{op: self._exchange for op in Op if op.traits.is_exchange},
        }

    def run(self, program: Program, hand_back: HandBack | None = None, *, spec: PipelineSpec | None = None) -> None:
        """Run a training program to its end. Work that `hand_back` skips sends empty messages, and makes no update.

        Args:
            spec: the program's, if its updates end at other batches than under the previous spec.

        Raises:
            PeerLost: a neighbour did not answer in time.
        """
        if spec is not None:
            self._ends_update = spec.ends_update
        self.stage.forget_steps()
        if self._clock is not None:
            self._clock.begin()
        if self._pace is not None:
            self._pace.begin()
        if self.mixer.overlaps:
            program = with_late_rounds(program)
        handlers = self._training if hand_back is None else self._handing_back(hand_back)
        with self._checking_labels():
            self._run(program, handlers)

    @property
    def busy_s(self) -> float:
        """Seconds of training spent in forwards, backwards and updates so far; device time on a GPU."""
        return self._busy_s if self._clock is None else self._clock.busy_s()

    def evaluate(self, program: Program) -> dict[str, float]:
        """Run a forward-only program; return the criterion's sums on the last stage, and {} elsewhere."""
        return self.evaluate_parts([program])

    def evaluate_parts(self, programs: Iterable[Program]) -> dict[str, float]:
        """Like `evaluate`, for several programs in turn; each program is requested when the previous one has ended."""
        self.stage.train(False)
        training_sums = self.stage.take_sums()
        busy_s = self._busy_s
        try:
            with self._checking_labels():
                for program in programs:
                    self._run(program, self._evaluation)
        finally:
            self.stage.train(True)
            self._busy_s = busy_s
        sums = self.stage.take_sums()
        self.stage.restore_sums(training_sums)
        return {key: float(value) for key, value in sums.items()}

    @with_room_for_callees
    def _run(self, program: Program, handlers: Handlers) -> None:
        record = self.hooks.record
        updated = self.hooks.updated
        update = Op.UPDATE
        begin = self.flight_recorder.started.append
        slow_s = self._slow_passes.slow_s
        # Under NCCL, reading ahead may wait for a batch index that the first stage sends only after an exchange.
        actions = program if self._ordered else self._post_receives(program)
        for action in actions:
            op = action.op
            start = perf_counter()
            begin((action, start))
            if is_profiling():
                with profiler_range(op.name.lower()):
                    handlers[op](action)
            else:
                handlers[op](action)
            end = perf_counter()
            if end - start > slow_s and (op in _COMPUTING or op is Op.LOAD):
                self._slow_passes.finished((op, action.stage, handlers is self._evaluation))
            if op in _COMPUTING:
                start = self._after_waiting(action, start)
                self._busy_s += end - start
            if record is not None:
                record(action, start, end)
            if op is update and updated is not None:
                updated(action.microbatch)
        begin((None, perf_counter()))
        assert not self.pending(), f"micro-batches were left unconsumed: {self.pending()}"

    def _after_waiting(self, action: Action, start: float) -> float:
        """Return an action's start time without its wait for weights, which is recorded as a separate span."""
        waited_s = self.stage.waited_s
        self.stage.waited_s = 0.0
        if waited_s and self.hooks.record is not None:
            self.hooks.record(action._replace(op=Op.PACE), start, start + waited_s)
        return start + waited_s

    def pending(self) -> dict[str, list[int]]:
        """Return the micro-batches that are still buffered or in flight; {} between two programs."""
        in_flight = self.stage.in_flight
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

    def _handing_back(self, hand_back: HandBack) -> Handlers:
        """Return training handlers that ask `hand_back` first. Injected slowdowns do not apply to skipped work."""
        usual = self._training

        def forward(action: Action) -> None:
            op, microbatch, stage = action
            buffers = self._buffers[stage]
            is_empty = self.hooks.is_empty
            if not buffers.inputs[microbatch] and not (is_empty is not None and is_empty(microbatch)):
                hand_back.inputs_are_missing(microbatch, stage)
            if hand_back.skips_pass(microbatch, stage):
                self._forward(action, is_skipped=True)
            else:
                usual[op](action)

        def backward(action: Action) -> None:
            op, microbatch, stage = action
            if not hand_back.skips_pass(microbatch, stage):
                usual[op](action)
                return
            if (microbatch, stage) not in self._empty:
                self.stage.abandon(microbatch, chunk=self._buffers[stage].chunk)
                self._empty.add((microbatch, stage))
            if op is Op.BACKWARD_WEIGHTS:
                self._backward_weights(action)
            else:
                self._backward(action)

        def part_of_update(action: Action) -> None:
            if not hand_back.skips_update(action.microbatch):
                usual[action.op](action)
            elif action.op is Op.UPDATE:
                self.stage.abandon_update()
                self.mixer.updated()

        return {
            **usual,
            Op.FORWARD: forward,
            **dict.fromkeys((Op.BACKWARD, Op.BACKWARD_INPUTS, Op.BACKWARD_WEIGHTS), backward),
            **dict.fromkeys((Op.NORM, Op.SEND_NORM, Op.RECV_NORM, Op.UPDATE), part_of_update),
        }

    # --- one method per action

    def _load(self, action: Action) -> None:
        _, microbatch, stage = action
        buffers = self._buffers[stage]
        if buffers.first and self.hooks.inputs is not None:
            buffers.inputs[microbatch] = self.hooks.inputs(microbatch)
        if buffers.last and self.hooks.targets is not None:
            buffers.targets[microbatch] = self.hooks.targets(microbatch)

    def _receive(self, action: Action) -> None:
        op, microbatch, stage = action
        source, channel, buffer = self._buffers[stage].routes[op]
        buffer[microbatch] = self.transport.recv(source, channel, microbatch)
        if self.hooks.answered is not None and op is Op.RECV_GRADIENT:
            self.hooks.answered(microbatch)

    def _send(self, action: Action) -> None:
        op, microbatch, stage = action
        to, channel, buffer = self._buffers[stage].routes[op]
        self.transport.send(to, channel, microbatch, buffer.pop(microbatch))

    def _exchange(self, action: Action) -> None:
        traits = action.op.traits
        self._before_exchange(action.peer)
        self.transport.exchange(action.peer, sends=traits.launches_sends, receives=traits.launches_receives)

    def _forward(self, action: Action, *, is_skipped: bool = False) -> None:
        _, microbatch, stage = action
        buffers = self._buffers[stage]
        targets, counts = buffers.targets.pop(microbatch, ((), None))
        inputs = buffers.inputs.pop(microbatch)
        is_empty = self.hooks.is_empty
        outputs: Tensors = ()
        if is_skipped or (is_empty is not None and is_empty(microbatch)):
            self._empty.add((microbatch, stage))
        else:
            outputs = self.stage.forward(microbatch, inputs, targets, counts, chunk=buffers.chunk)
        if not buffers.last:
            buffers.outputs[microbatch] = outputs
        elif self.hooks.computed_loss is not None:
            self.hooks.computed_loss(microbatch)

    def _backward(self, action: Action) -> None:
        op, microbatch, stage = action
        if self._skips(action):
            self._acknowledge(action)
            return
        buffers = self._buffers[stage]
        backward = self.stage.backward if op is Op.BACKWARD else self.stage.backward_inputs
        gradients = backward(microbatch, buffers.gradients.pop(microbatch, ()), chunk=buffers.chunk)
        if not buffers.first:
            buffers.input_gradients[microbatch] = gradients

    def _backward_weights(self, action: Action) -> None:
        if not self._skips(action):
            self.stage.backward_weights(action.microbatch, chunk=self._buffers[action.stage].chunk)

    def _skips(self, backward: Action) -> bool:
        """Return whether a backward belongs to an empty micro-batch, and forget that micro-batch after its last one."""
        key = backward.microbatch, backward.stage
        is_empty = key in self._empty
        if is_empty and backward.op.traits.ends_graph:
            self._empty.remove(key)
        return is_empty

    def _reduce(self, action: Action) -> None:
        self.stage.complete_gradients()
        self.reducer.finish()

    def _norm(self, action: Action) -> None:
        """Compute the global gradient norm, independently of the partition, by all-gathering per-parameter squares."""
        mine = self.stage.gradient_squares().cpu()
        others = [worker for worker in range(self.workers) if worker != self.position]
        for worker in others:
            self.transport.send(worker, "N", action.microbatch, (mine,))
        theirs = [self.transport.recv(worker, "N", action.microbatch)[0] for worker in others]
        self._apply_update = self.stage.apply_norm(exact_sum(torch.cat([mine, *theirs]).tolist()))

    def _send_norm(self, action: Action) -> None:
        self._apply_update = self.lagged_norm.send(action.microbatch)

    def _update(self, action: Action) -> None:
        with self._guard:  # a background round must read the weights and their step together
            if self._apply_update:
                self.mixer.before_update()
                self.stage.update(self._learning_rate(action.microbatch))
            self.mixer.updated()
        self._apply_update = True

    def _predict_weights(self, action: Action) -> None:
        """Predict the updates that the batches in flight end. A single one ends just before the action's batch."""
        in_flight = [*self.stage.in_flight, *(microbatch for microbatch, _ in self._empty)]
        delay = sum(map(self._ends_update, in_flight))
        self.stage.predict_weights(lambda: self._learning_rate(action.microbatch - 1), delay=delay)

    def _learning_rate(self, microbatch: int) -> float:
        """Return the learning rate of the next update, which follows this micro-batch."""
        hooks = self.hooks
        return hooks.rate_at(microbatch) if hooks.rate_at else hooks.learning_rate(self.stage.updates)

    def _borrowed_on(self, link: int) -> list[BorrowedParameter]:
        return [
            borrowed
            for name in self._tied_names[link]
            for borrowed in self.stage.borrowed
            if borrowed.owner_name == name
        ]

    def _send_tied_gradient(self, action: Action) -> None:
        gradients = tuple(borrowed.take_gradient() for borrowed in self._borrowed_on(action.link))
        self.transport.send(self._links[action.link][0], "T", action.microbatch, gradients)

    def _recv_tied_gradient(self, action: Action) -> None:
        gradients = self.transport.recv(self._links[action.link][1], "T", action.microbatch)
        for name, gradient in zip(self._tied_names[action.link], gradients, strict=True):
            self.stage.add_tied_gradient(name, gradient)

    def _send_tied_weight(self, action: Action) -> None:
        values = tuple(self.stage.value_of(name).clone() for name in self._tied_names[action.link])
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
