"""Runs the rounds of Streaming DiLoCo for one section: on a thread, and applied a fixed number of updates later.

    training    U4 X4  U5 X5  U6 X6  U7 X7      X4 copies the fragment that is due to host memory
    thread          '----------------------^    X7 waits for its round, and adds the correction (overlap 3)

So results do not depend on timing. A round that breaks changes nothing, and the fragment's next round makes up for it.
"""

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from typing import Any, override

from torch import Size, Tensor

from pipeline.replicas.background import BackgroundRunner
from pipeline.replicas.flat_params import StageVector
from pipeline.replicas.health import ReplicaHealth
from pipeline.replicas.mixers import NullMixer
from pipeline.replicas.sync_driver import DEFERRED_ERRORS, CommContext, drive_generator
from pipeline.sync.model_averaging.streaming_diloco import Fragment, Outcome, StreamingDiLoCo
from pipeline.sync.protocol import Part


@dataclass(eq=False)
class _Round:
    """A round that began after update `step`; it has no outcome if it broke."""

    fragment: Fragment
    step: int
    updates: int
    outcome: Outcome | None = None


class DelayedMixer(NullMixer):
    """Mixes the weights of one section; it takes the same arguments as `Mixer`."""

    def __init__(
        self,
        weights: StageVector,
        sync: StreamingDiLoCo,
        comm_context: CommContext,
        *,
        guard: AbstractContextManager[Any],
        background: BackgroundRunner,
        now: Callable[[], float],
        health: ReplicaHealth,
    ) -> None:
        super().__init__()
        self._weights = weights
        self._sync = sync
        self._comm_context = comm_context
        self._guard = guard
        self._background = background
        self._now = now
        self._health = health
        self._running: deque[tuple[_Round, Future[None]]] = deque()
        sync.lay_out(weights.parts or (Part("x", Size((weights.weights,)), 0),))

    @override
    def updated(self) -> None:
        super().updated()
        self._sync.count_update()

    @override
    def mix(self) -> None:
        started = self._now()
        oldest = self.step - self._sync.schedule.overlap
        self._finish(lambda running: running.step <= oldest)
        if (fragment := self._sync.due(self.step)) is not None:
            self._finish(
                lambda _: any(running.fragment is fragment for running, _ in self._running)
            )  # only after a rejoin
            self._start(fragment)
            self._finish(lambda running: running.step <= oldest)
        self._comm_context.stats.add_time(mixing_s=self._now() - started)

    @override
    def drain(self) -> None:
        """Wait for all rounds, and apply them."""
        started = self._now()
        self._finish(lambda _: True)
        self._comm_context.stats.add_time(waiting_s=self._now() - started)

    @override
    def close(self) -> None:
        self._background.close()

    def _start(self, fragment: Fragment) -> None:
        started = _Round(fragment, self.step, fragment.updates)
        sent = self._weights.read_parts(fragment.parts)
        earlier = self._running[-1][1] if self._running else None
        self._running.append((started, self._background.start(partial(self._run, started, sent, earlier))))

    def _run(self, running: _Round, sent: Tensor, earlier: Future[None] | None) -> None:
        if earlier is not None:  # a worker requests one group at a time
            earlier.result()
        context = self._comm_context
        sent = self._health.screen(sent)
        try:
            group = context.record_group(context.groups.ready(running.step, ""))
        except DEFERRED_ERRORS:
            return
        generator = self._sync.round(running.fragment, sent, group, updates=running.updates, step=running.step)
        running.outcome = drive_generator(generator, context)

    def _finish(self, is_due: Callable[[_Round], bool]) -> None:
        """Wait for the oldest round and apply it, as long as it is due."""
        while self._running and is_due(self._running[0][0]):
            finished, done = self._running.popleft()
            done.result()
            if finished.outcome is None:
                continue
            with self._guard:  # a replica that joins copies the weights and the anchor together
                self._sync.commit(finished.fragment, finished.outcome, step=finished.step)
                if finished.outcome.correction is not None:
                    self._weights.add_parts(finished.fragment.parts, finished.outcome.correction)
            self._comm_context.stats.record_staleness(self.step - finished.step)
