"""Carries out a synchroniser's dialogues for one stage, when its timing says (`sync/timing.py`).

What a dialogue makes of the weights x is adopted where nothing has changed them meanwhile; else the difference is added
to what they are by then. Both sides of an average add differences that cancel, so the mean of the replicas is preserved
whatever is trained in between. What cannot be had (a group that broke, a pipeline that was declared lost) leaves the
weights as they are.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager
from time import perf_counter
from typing import Any, Protocol

import torch
from torch import Tensor

from pipeline.core.peers import Group, Peer
from pipeline.replicas.background import BackgroundRunner
from pipeline.replicas.comm_overlap import EarlyGradientsFactory, IncomingVector
from pipeline.replicas.flat_params import StageVector
from pipeline.replicas.momentum import KeepMomentum, MomentumPolicy
from pipeline.replicas.sync_driver import DEFERRED_ERRORS, CommContext, drive_generator
from pipeline.stage.executor import NoMixer
from pipeline.sync.comm_ops import CommGenerator, Payload
from pipeline.sync.protocol import ParameterMixing, PeerServing, StalenessGating, UsesServers
from pipeline.sync.timing import TIMINGS, MixOp, MixPoint


class FlatWeights(Protocol):
    """The newest weights of a stage as one vector, (n,): `flat_state.StageVector`."""

    @property
    def size(self) -> int: ...
    def read(self) -> Tensor: ...
    def read_into(self, x: Tensor) -> None: ...
    def write(self, x: Tensor) -> None: ...
    def add(self, delta: Tensor) -> None: ...


class MixingSynchroniser(ParameterMixing, PeerServing, StalenessGating, UsesServers, Protocol):
    """The protocols that a `Mixer` calls."""


class Mixer:
    """Mixes the weights of one stage with those of its replicas.

    Args:
        guard: held while weights change. background: where dialogues are carried out.
        momentum: what becomes of the optimiser's when weights were replaced by a mean.
        early: makes what hands gradients over while the backward runs, where updates are made elsewhere.
        settle: waits until the pipeline's launched transfers are complete; called before a group is asked for.

    Attributes:
        step: updates that were made; a synchroniser's steps count from 1.
    """

    def __init__(
        self,
        weights: FlatWeights,
        sync: MixingSynchroniser,
        comm_context: CommContext,
        *,
        guard: AbstractContextManager[Any],
        background: BackgroundRunner,
        momentum: MomentumPolicy | None = None,
        early: EarlyGradientsFactory | None = None,
        now: Callable[[], float] = perf_counter,
        settle: Callable[[], object] = lambda: None,
    ) -> None:
        self._settle = settle
        self._weights, self._sync, self._comm_context, self._guard = weights, sync, comm_context, guard
        self._background, self._momentum, self._now = background, momentum or KeepMomentum(), now
        self._policy = TIMINGS[sync.timing]
        self.step = 0
        self._rate = 0.0  # of the last update
        self._early = None if early is None else early(self._send_early)
        self._requested = 0  # the step whose gradients those are
        self._asked: Future[Group] | None = None
        self._x = weights.read()  # what a dialogue begins with
        self._result: Tensor | None = None
        self._talk: Future[None] | None = None
        self._lock = threading.Lock()
        self._shown: Tensor | None = (
            None  # the weights as peers see them: those of the last X and all corrections since
        )
        self._correction: Tensor | None = None  # that the weights have not had yet
        self._since = 0  # the step of its oldest part
        self._moves: dict[MixOp, Callable[[], object]] = {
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
            comm_context.communicator.serve(
                stream, lambda peer, payload, stream=stream: self._answer(peer, payload, stream)
            )  # type: ignore[misc]

    # --- what the program says

    def pace(self, microbatch: int) -> None:
        if self._sync.renews(microbatch):
            started = self._now()
            self._carry_out(MixPoint.DRAIN)
            if self._sync.renews(microbatch):  # else what was under way is enough
                self._at_once(lambda x: self._sync.renew(x, self.step))
            self._comm_context.stats.add_time(waiting_s=self._now() - started)

    def request(self, rate: float) -> None:
        """Before an update at this rate."""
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

    def updated(self) -> None:
        self.step += 1

    def wait(self) -> None:
        self._carry_out(MixPoint.WAIT)
        if self._early is not None:
            started = self._now()
            self._early.wait()
            self._comm_context.stats.add_time(mixing_s=self._now() - started)

    def mix(self) -> None:
        started = self._now()
        self._carry_out(MixPoint.MIX)
        self._comm_context.stats.add_time(mixing_s=self._now() - started)

    def drain(self) -> None:
        """Returns when nothing is under way any more, and the weights have all corrections."""
        started = self._now()
        self._carry_out(MixPoint.DRAIN)
        self._at_once(lambda x: self._sync.wind_up(x, self.step, learning_rate=self._rate))
        self._comm_context.stats.add_time(waiting_s=self._now() - started)

    def close(self) -> None:
        self._background.close()

    def _carry_out(self, moment: MixPoint) -> None:
        for move in self._policy(moment, self._talk is not None and not self._talk.done()):
            self._moves[move]()

    def _at_once(self, talk: Callable[[Tensor], CommGenerator[Tensor]]) -> None:
        """Carries a dialogue out while nothing else goes on, and adopts its result."""
        x = self._begin_with()
        result = drive_generator(talk(x), self._comm_context)
        if result is not None and result is not x:
            self._result = result
            self._adopt()

    # --- moves

    def _ask(self) -> None:
        """For the group of the update that is to come."""
        scope = self._sync.scope(self.step + 1)
        grouped = scope is not None and self._sync.partners != "none"
        if grouped:
            self._settle()
        if grouped and self._sync.partners == "partial" and self._x.is_cuda:  # whose host runs ahead of it
            self._comm_context.communicator.waiter.wait_stream(
                torch.cuda.current_stream(self._x.device), "a backward pass"
            )
        self._asked = self._comm_context.groups.ready(self.step + 1, scope or "") if grouped else None

    def _meet(self) -> None:
        if self._asked is not None:
            started = self._now()
            self._asked.exception()
            self._comm_context.stats.add_time(waiting_s=self._now() - started)

    def _start(self) -> None:
        step, rate, asked, self._asked = self.step, self._rate, self._asked, None
        scope = self._sync.scope(step)
        if scope is None:
            return
        x = self._begin_with()
        self._talk = self._background.start(lambda: self._converse(x, step, rate, scope, asked))

    def _begin_with(self) -> Tensor:
        """The weights as they are now, in memory that is used again where no peer can hold it."""
        if self._shown is not None:
            return self._shown
        if self._x.numel() != self._weights.size:  # the optimiser's state has come into being
            self._x = self._weights.read()
        else:
            self._weights.read_into(self._x)
        return self._x

    def _converse(self, x: Tensor, step: int, rate: float, scope: str, asked: Future[Group] | None) -> None:
        group = None
        if self._sync.partners != "none":
            try:
                group = self._comm_context.record_group(asked or self._comm_context.groups.ready(step, scope))
            except DEFERRED_ERRORS:
                return
        result = drive_generator(self._sync.mix(x, step, group, learning_rate=rate), self._comm_context)
        if result is None or result is x:
            return
        if self._sync.timing == "blocking":
            self._result = result
        else:
            self._add(result.sub_(x), step)

    def _finish(self) -> None:
        if self._talk is not None:
            self._talk.exception()

    def _adopt(self) -> None:
        self._raise_error()
        result, self._result = self._result, None
        if result is not None:
            with self._guard:
                self._weights.write(result)
            self._sync.adopted()
            self._momentum.mixed(self._rate)

    def _correct(self) -> None:
        self._raise_error()
        with self._lock:
            correction, self._correction = self._correction, None
        if correction is not None:
            with self._guard:
                self._weights.add(correction)
            self._sync.adopted()
            self._comm_context.stats.record_staleness(self.step - self._since)
            self._momentum.mixed(self._rate)

    def _raise_error(self) -> None:
        """That of the dialogue that has ended, if it failed."""
        if self._talk is not None and self._talk.done():
            talk, self._talk = self._talk, None
            talk.result()

    def _add(self, delta: Tensor, step: int) -> None:
        """What peers see has this at once, the weights in the next X."""
        with self._lock:
            self._add_locked(delta, step)

    def _add_locked(self, delta: Tensor, step: int) -> None:
        if self._shown is not None:
            self._shown = self._shown + delta
        if self._correction is None:
            self._correction, self._since = delta, step
        else:
            self._correction = self._correction + delta

    # --- peers that ask

    def _show(self) -> None:
        if self._sync.serves:
            newest = self._weights.read()
            with self._lock:
                self._shown = newest if self._correction is None else newest + self._correction

    def _hide(self) -> None:
        with self._lock:
            self._shown = None

    def _answer(self, peer: Peer, payload: Payload, stream: str) -> Payload | None:
        """On a thread of the mesh; None while there is nothing to show."""
        with self._lock:
            if self._shown is None:
                return None
            given, delta = self._sync.answer(self._shown, payload, stream)
            self._add_locked(delta, self.step)
        self._comm_context.stats.record_group(2, (self._comm_context.pipeline, peer))
        return given


class ReceivingMixer(Mixer):
    """That of a synchroniser that `gives_early`: the next forward begins when its first weights have come."""

    _weights: StageVector

    def mix(self) -> None:
        started, step, rate = self._now(), self.step, self._rate
        x = self._begin_with()  # which waits for all that was still to come
        arriving, talk = IncomingVector(x[: self._weights.weights]), self._sync.mix(x, step, None, learning_rate=rate)
        arriving.fill_with(
            lambda: arriving.complete(drive_generator(talk, self._comm_context, arriving)), self._background
        )
        arriving.wait(1)
        with self._guard:
            self._weights.receive(arriving.x, self._comm_context.stats.counted(arriving.wait, self._now))
        self._comm_context.stats.add_time(mixing_s=self._now() - started)


class NullMixer(NoMixer):
    """Replicas that share gradients (all-reduce) have nothing to mix."""

    def drain(self) -> None:
        return None

    def close(self) -> None:
        return None
