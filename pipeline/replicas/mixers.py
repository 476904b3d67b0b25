"""Runs a synchroniser's weight mixing for one stage, at the points that its timing policy sets (`sync/timing.py`).

A blocking round replaces the weights x by its result. If training continued during the round, the correction
(result - x) is added to the current weights instead. The corrections of a group cancel, so the mean over replicas is
preserved. A round that fails because a group broke or this pipeline was declared lost leaves the weights unchanged.

`mixer_table.py` chooses among the mixers, and `round_devices.py` has what depends on the device.
"""

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from math import inf
from time import perf_counter
from typing import Any, Protocol, override

from torch import Tensor

from pipeline.core.peers import Group, Peer
from pipeline.replicas.background import BackgroundRunner
from pipeline.replicas.comm_overlap import EarlyGradientsFactory, IncomingVector
from pipeline.replicas.flat_params import StageVector
from pipeline.replicas.health import NO_CHECKS, Measures, ReplicaHealth
from pipeline.replicas.momentum import KeepMomentum, MomentumPolicy
from pipeline.replicas.round_devices import RoundDevice
from pipeline.replicas.sync_driver import DEFERRED_ERRORS, UNGUARDED, CommContext, drive_generator
from pipeline.report.event_log import EventLog
from pipeline.report.long_rounds import RoundCount
from pipeline.stage.protocols import NoMixer
from pipeline.sync.comm_ops import CommGenerator, Payload
from pipeline.sync.protocol import BaseSynchroniser
from pipeline.sync.timing import TIMINGS, MixOp, MixPoint, until_needed


class FlatWeights(Protocol):
    """A stage's newest weights as one (n,) vector; `flat_params.StageVector` implements it."""

    @property
    def size(self) -> int: ...
    def read(self) -> Tensor: ...
    def read_into(self, x: Tensor) -> None: ...
    def write(self, x: Tensor) -> None: ...
    def add(self, delta: Tensor, group_size: int | None = None) -> None: ...


class Mixer:
    """Runs the synchroniser's `mix` on a copy of one stage's weights.

    Args:
        guard: held while the weights change.
        background: runs the rounds, inline or on a thread.
        momentum: adjusts the optimiser's momentum after mixing.
        early: creates the sender that pushes gradients to parameter servers during the backward pass.
        device: does what the rounds need from the device that holds the weights; by default a CPU.
        health: checks the weights before other replicas get them.
        overlaps: a blocking round runs in `background` until `wait_for_staleness`, which the executor calls before the
            new weights are needed.
        event_log: gets a "round" event when a round's result has been applied to the weights.

    Attributes:
        step: the number of updates so far; a synchroniser's steps count from 1.
    """

    def __init__(
        self,
        weights: FlatWeights,
        sync: BaseSynchroniser,
        comm_context: CommContext,
        *,
        guard: AbstractContextManager[Any],
        background: BackgroundRunner,
        momentum: MomentumPolicy | None = None,
        early: EarlyGradientsFactory | None = None,
        now: Callable[[], float] = perf_counter,
        device: RoundDevice | None = None,
        health: ReplicaHealth = NO_CHECKS,
        overlaps: bool = False,
        event_log: EventLog | None = None,
    ) -> None:
        self._event_log = event_log or EventLog(None)
        self._unlogged: list[tuple[int, Sequence[Peer]]] = []  # step and members of the rounds not yet in the weights
        self.overlaps = overlaps
        self._device = device or RoundDevice()
        self._health = health
        self._weights = weights
        self._sync = sync
        self._comm_context = comm_context
        self._guard = guard
        self._background = background
        self._momentum = momentum or KeepMomentum()
        self._now = now
        self._policy = until_needed if overlaps else TIMINGS[sync.timing]
        self.step = 0
        self.round_count = RoundCount()
        self._rate = 0.0  # learning rate of the last update
        self._early = None if early is None else early(self._send_early)
        self._requested = 0  # the step whose gradients are being pushed early
        self._asked: Future[Group] | None = None
        self._copy: Tensor | None = None  # the reused input of the rounds
        self._result: Tensor | None = None
        self._round: Future[None] | None = None
        self._ready_at = -inf  # when a blocking round last found its update complete
        self._grouped_at = -inf  # when a blocking round last had its group
        self._lock = threading.Lock()
        self._published: Tensor | None = None  # for peers: the last mix action's weights plus later corrections
        self._published_step = 0
        self._correction: Tensor | None = None  # not yet applied to the weights
        self._since = 0  # the step of the oldest pending correction
        self._handlers: dict[MixOp, Callable[[], object]] = {
            MixOp.ASK: self._ask,
            MixOp.MEET: self._meet,
            MixOp.START: self._start,
            MixOp.FINISH: self._finish,
            MixOp.ADOPT: self._adopt,
            MixOp.CORRECT: self._correct,
            MixOp.SHOW: self._show,
            MixOp.HIDE: self._hide,
        }
        for stream in sync.serves:
            comm_context.communicator.serve(stream, self._device.serving(partial(self._answer, stream=stream)))

    # --- called by the executor

    def wait_for_staleness(self, microbatch: int) -> None:
        if self.overlaps:
            self._carry_out_timed(MixPoint.DRAIN)
        elif self._sync.needs_refresh(microbatch):
            started = self._now()
            self._carry_out(MixPoint.DRAIN)
            if self._sync.needs_refresh(microbatch):  # otherwise the drained round was enough
                self._run_inline(lambda x: self._sync.refresh(x, self.step))
            self._comm_context.stats.add_time(waiting_s=self._now() - started)

    def request(self, rate: float) -> None:
        """Prepare for an update with this learning rate."""
        self._rate = rate
        self._momentum.before()
        self._carry_out(MixPoint.JOIN)
        if self._early is not None:
            self._requested = self.step + 1
            self._early.open()

    def _send_early(self, gradient: Tensor, start: int) -> None:
        drive_generator(
            self._sync.send_early(gradient, start, self._requested, learning_rate=self._rate), self._comm_context
        )

    def before_update(self) -> None:
        return None

    def updated(self) -> None:
        self.step += 1
        self.round_count.updates += 1
        if len(self._comm_context.groups.live) == 1:
            self.round_count.alone += 1

    def wait(self) -> None:
        self._carry_out(MixPoint.WAIT)
        if self._early is not None:
            started = self._now()
            self._early.wait()
            self._comm_context.stats.add_time(mixing_s=self._now() - started)

    def mix(self) -> None:
        self._carry_out_timed(MixPoint.MIX)

    def drain(self) -> None:
        """Wait until no round is running and all corrections are applied."""
        started = self._now()
        self._carry_out(MixPoint.DRAIN)
        self._run_inline(lambda x: self._sync.flush(x, self.step, learning_rate=self._rate))
        self._comm_context.stats.add_time(waiting_s=self._now() - started)

    def close(self) -> None:
        self._background.close()

    def _carry_out(self, moment: MixPoint) -> None:
        for move in self._policy(moment, self._round is not None and not self._round.done()):
            self._handlers[move]()

    def _carry_out_timed(self, moment: MixPoint) -> None:
        """Count the time as waiting until a blocking round has its group, and as mixing from then on."""
        started = self._now()
        self._carry_out(moment)
        started = max(started, self._ready_at)  # until then a GPU was computing
        grouped = max(started, self._grouped_at)
        self._comm_context.stats.add_time(waiting_s=grouped - started, mixing_s=self._now() - grouped)

    def _run_inline(self, generator: Callable[[Tensor], CommGenerator[Tensor]]) -> None:
        """Run a communication generator inline and adopt its result."""
        x = self._health.screen(self._read_weights())
        result = drive_generator(generator(x), self._comm_context)
        if result is not None and result is not x:
            self._result = result
            self._adopt()

    # --- operations of the timing policy

    def _ask(self) -> None:
        """Request the group for the next update."""
        self._asked = None
        scope = self._sync.scope(self.step + 1)
        if scope is None or self._sync.partners == "none":
            return
        if self._device.prepare_request(first_come=self._sync.partners == "partial"):
            self._asked = self._comm_context.groups.ready(self.step + 1, scope)

    def _meet(self) -> None:
        if self._asked is not None:
            started = self._now()
            self._asked.exception()
            self._comm_context.stats.add_time(waiting_s=self._now() - started)

    def _start(self) -> None:
        step = self.step
        rate = self._rate
        asked = self._asked
        self._asked = None
        scope = self._sync.scope(step)
        if scope is None:
            return
        x = self._read_weights()
        run = partial(self._run_round, x, step, rate, scope, asked)
        self._round = self._background.start(self._device.prepare_round(run, x, self._round_context()))

    def _round_context(self) -> CommContext:
        return self._comm_context

    def _read_weights(self) -> Tensor:
        """Return a copy of the weights, in a reused buffer unless peers may be reading it."""
        if self._published is not None:
            return self._published
        if not self._device.keeps_copy:
            return self._weights.read()
        if self._copy is None or self._copy.numel() != self._weights.size:  # the optimiser's state may have been added
            self._copy = self._weights.read()
        else:
            self._weights.read_into(self._copy)
        return self._copy

    def _run_round(
        self,
        x: Tensor,
        step: int,
        rate: float,
        scope: str,
        asked: Future[Group] | None,
        context: CommContext,
        measures: Measures | None,
    ) -> None:
        blocks = self._sync.timing == "blocking"
        if blocks and self._device.waits_in_round:
            self._ready_at = self._now()
        x = self._health.before_round(x, step, measures)
        group = None
        if self._sync.partners != "none":
            try:
                group = context.record_group(asked or context.groups.ready(step, scope))
            except DEFERRED_ERRORS:
                return
        if blocks and (self.overlaps or self._device.waits_in_round):
            self._grouped_at = self._now()
        # A blocking round may change the synchroniser's state in place; a joining replica must not copy half of it.
        guard = self._guard if blocks else UNGUARDED
        result = drive_generator(self._sync.mix(x, step, group, learning_rate=rate), context, guard=guard)
        if result is None or result is x:
            return
        self._health.after_round(result)
        members = context.stats.participants if group is None else group.members
        if blocks:
            self._result = result
            self._unlogged.append((step, members))
        else:
            self._add(result.sub_(x), step, members)

    def _finish(self) -> None:
        if self._round is not None:
            self._round.exception()

    def _adopt(self) -> None:
        self._raise_error()
        result = self._result
        self._result = None
        if result is not None:
            with self._guard:
                self._weights.write(result)
            self._log_rounds()
            self._sync.adopted()
            self._momentum.mixed(self._rate)

    def _correct(self) -> None:
        self._raise_error()
        with self._lock:
            correction = self._pending_correction()
            self._correction = None
            group_size = max([2, *(len(members) for _, members in self._unlogged)])
            self._log_rounds()
        if correction is not None:
            with self._guard:
                self._weights.add(correction, group_size)
            self._sync.adopted()
            self._comm_context.stats.record_staleness(self.step - self._since)
            self._momentum.mixed(self._rate)

    def _pending_correction(self) -> Tensor | None:
        """Return the correction that the weights lack, for the training thread; the lock must be held."""
        if self._correction is not None:
            self._device.take_correction(self._correction)
        return self._correction

    def _log_rounds(self) -> None:
        """Log the finished rounds, each with the step whose weights it read, as applied after the present step."""
        for step, members in self._unlogged:
            if members:  # a round with servers has no members
                self._event_log.note("round", step=step, members=sorted(members), applied=self.step)
            self.round_count.add_round()
        self._unlogged.clear()

    def _raise_error(self) -> None:
        """Raise the error of the last round, if it has ended with one."""
        if self._round is not None and self._round.done():
            ended = self._round
            self._round = None
            ended.result()

    def _add(self, delta: Tensor, step: int, members: Sequence[Peer]) -> None:
        """Record a correction: peers see it at once, and the weights get it at the next mix action."""
        with self._lock:
            self._add_locked(delta, step)
            self._unlogged.append((step, members))

    def _add_locked(self, delta: Tensor, step: int) -> None:
        if self._published is not None:
            self._published = self._published + delta
        if self._correction is None:
            self._correction = delta
            self._since = step
        else:
            self._correction = self._correction + delta
        self._device.note_correction()

    # --- serving peers

    def _show(self) -> None:
        if self._sync.serves:
            newest = self._weights.read()
            with self._lock:
                correction = self._pending_correction()
                if correction is not None:
                    newest.add_(correction)
                self._device.publish(newest)
                self._published = newest
                self._published_step = self.step

    def _hide(self) -> None:
        with self._lock:
            self._published = None

    def _answer(self, peer: Peer, payload: Payload, stream: str) -> Payload | None:
        """Serve a peer's request, on a p2p reader thread. Returns None while no weights are published."""
        pair = (self._comm_context.pipeline, peer)
        with self._lock:
            if self._published is None or not self._health.may_share(self._published):
                return None
            reply, delta = self._sync.answer(self._published, payload, stream)
            self._add_locked(delta, self.step)
            self._unlogged.append((self._published_step, pair))
        self._comm_context.stats.record_group(2, pair)
        return reply


class ReceivingMixer(Mixer):
    """Mixer for weights that stream in from servers: the next forward starts once the first weights have arrived."""

    _weights: StageVector

    @override
    def mix(self) -> None:
        started = self._now()
        step = self.step
        rate = self._rate
        x = self._read_weights()  # waits for the weights that are still arriving
        arriving = IncomingVector(x[: self._weights.weights])
        generator = self._sync.mix(x, step, None, learning_rate=rate)
        arriving.fill_with(
            lambda: arriving.complete(drive_generator(generator, self._comm_context, arriving)), self._background
        )
        arriving.wait(1)
        with self._guard:
            self._weights.receive(arriving.x, self._comm_context.stats.timed(arriving.wait, self._now))
        self._comm_context.stats.add_time(mixing_s=self._now() - started)


class DirectMixer(Mixer):
    """Mixer for blocking rounds whose synchroniser `borrows_weights`.

    Nothing changes the weights during such a round, so it reads them in place instead of from a copy. If the vector
    is not one buffer, the round gets a temporary copy and averages in place. Either way it needs one copy of the
    vector, at a time when the gradients have been freed.
    """

    _weights: StageVector

    @override
    def _adopt(self) -> None:
        super()._adopt()
        if not self._sync.uses_servers and self._sync.scope(self.step + 1) is None:  # rare rounds keep no buffers
            self._comm_context.communicator.memory.clear()

    @override
    def _round_context(self) -> CommContext:
        return self._comm_context if self._weights.is_one_buffer else replace(self._comm_context, overwrites=True)

    @override
    def _read_weights(self) -> Tensor:
        return self._weights.flat_weights() if self._weights.is_one_buffer else self._weights.read()


class NullMixer(NoMixer):
    """Mixer that does nothing, for replicas that all-reduce their gradients."""

    def __init__(self) -> None:
        super().__init__()
        self.round_count = RoundCount()

    def drain(self) -> None:
        return None

    def close(self) -> None:
        return None
