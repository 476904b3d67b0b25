"""Runs the overlapped rounds of partial reduce for one section: on a thread, part by part.

    training    U4 X4   U5 X5   U6 X6   U7 X7        X adds the corrections that have arrived, and starts a round
    thread          [ 0 1 2 3 4 5 6 7 8 ][ 0 1 ...   if none is running

A round has one group, and averages all parts in order, so all parts are averaged equally often. Each part is read from
the live weights when its turn comes (`live_weights.py`). A part's correction is the group's mean minus what was sent,
so the corrections of a group cancel. If the round breaks, the parts that have not returned stay as they are.

After a round that is longer than an update (`sync/model_averaging/round_parts.py`), all members request the next round
at once. A slow pipeline, which would otherwise come late for that round, thus attends rounds between its updates.
"""

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager
from statistics import median
from typing import Any, override

import torch
from torch import Tensor

from pipeline.core.peers import Group
from pipeline.errors import GroupBroken
from pipeline.replicas.background import BackgroundRunner
from pipeline.replicas.carrier import Carrier
from pipeline.replicas.flat_params import StageVector
from pipeline.replicas.health import NO_CHECKS, ReplicaHealth
from pipeline.replicas.live_weights import LiveWeights, PartAverage, Reading
from pipeline.replicas.mixers import NullMixer
from pipeline.replicas.p2p.slices import SlicedVector, count_parts
from pipeline.replicas.sync_driver import DEFERRED_ERRORS, CommContext
from pipeline.report.event_log import EventLog
from pipeline.stage.profiler_ranges import profiler_range
from pipeline.sync.model_averaging.round_parts import PARTS_PER_UPDATE, is_long, propose_parts

HISTORY_SIZE = 5  # number of intervals between updates that are remembered
MAX_ROUNDS_PER_UPDATE = 3  # a pipeline that hangs must stop its rounds, or the coordinator would not notice the hang


class LiveParts(SlicedVector):
    """The vector of one round, whose slices are read from the live weights. `x` and `inputs` hold no values.

    Attributes:
        began: when the first part was ready to travel.
        sent_samples, mean_samples: elements that the health check samples from each part, before and after averaging.
    """

    def __init__(
        self,
        weights: LiveWeights,
        shape: Tensor,
        group: Group,
        context: CommContext,
        health: ReplicaHealth,
        *,
        count: int,
        now: Callable[[], float],
    ) -> None:
        super().__init__(shape, context.communicator.memory, count=count)
        self.rounding = context.rounding
        self._weights = weights
        self._group = group
        self._pipeline = context.pipeline
        self._health = health
        self._now = now
        length = len(self.inputs[0])
        self.spans = [slice(start, min(start + length, len(shape))) for start in range(0, len(shape), length)]
        self._unread = deque(self.spans)
        self._readings: deque[Reading] = deque()
        self._travelling: dict[int, tuple[int, Tensor]] = {}  # part -> the step and the values that were read
        self.began = now()
        self.sent_samples: list[Tensor] = []
        self.mean_samples: list[Tensor] = []

    @override
    def read(self, number: int) -> Tensor:
        """Return a part's present values.

        Raises:
            GroupBroken: the values are not finite.
        """
        ahead = 0
        if self._weights.is_on_gpu:
            # Copies wait behind the updates that the GPU has queued, so request enough parts to cover that wait.
            ahead = 1 + PARTS_PER_UPDATE * self._weights.queued_updates()
        while self._unread and len(self._readings) <= ahead:
            self._readings.append(self._weights.start_reading(self._unread.popleft()))
        reading = self._readings.popleft()
        sent = self._weights.finish_reading(reading)
        if not self._health.screen_part(sent, reading.span.start):
            raise GroupBroken(self._pipeline)
        if number == 0:
            self.began = self._now()
        self._travelling[number] = reading.step, sent
        return sent

    @override
    def buffer(self, number: int) -> Tensor:
        return self._weights.buffer(self.spans[number])

    @override
    def write(self, number: int, mean: Tensor) -> None:
        span = self.spans[number]
        step, sent = self._travelling.pop(number)
        if self._health.is_on:
            self.sent_samples.append(self._health.sample(sent, span.start))
            self.mean_samples.append(self._health.sample(mean, span.start))
        self._weights.keep(PartAverage(self._group, span, step), mean.sub_(sent))


class BackgroundMixer(NullMixer):
    """Averages the weights of one section while it trains; most arguments are those of `Mixer` and `LiveWeights`.

    Args:
        is_hooked: whether a hook follows the optimiser's step at present. It may clamp the weights, so corrections are
            then added before the step, and not after it.
    """

    def __init__(
        self,
        weights: StageVector,
        comm_context: CommContext,
        *,
        guard: AbstractContextManager[Any],
        background: BackgroundRunner,
        now: Callable[[], float],
        health: ReplicaHealth = NO_CHECKS,
        event_log: EventLog | None = None,
        sections: int = 1,
        is_hooked: Callable[[], bool] = lambda: False,
    ) -> None:
        super().__init__()
        self._vector = weights
        self._is_hooked = is_hooked
        self._weights = LiveWeights(weights, comm_context.communicator.copier, guard, sections=sections)
        self._comm_context = comm_context
        self._guard = guard
        self._background = background
        self._now = now
        self._health = health
        self._event_log = event_log or EventLog(None)
        self._rounds: Future[None] | None = None
        self._is_draining = False
        self._mixed_at: float | None = None
        self._intervals_s: deque[float] = deque(maxlen=HISTORY_SIZE)
        self._round_s: float | None = None  # duration of the last complete round

    # --- on the training thread

    @override
    def before_update(self) -> None:
        if self._is_hooked():
            self._add_corrections(self.step + 1)

    @override
    def updated(self) -> None:
        with self._guard:
            super().updated()
            self.round_count.updates += 1
            self._weights.changed(self.step)

    @override
    def mix(self) -> None:
        started = self._now()
        with self._guard:
            if self._mixed_at is not None:
                self._intervals_s.append(started - self._mixed_at)
        self._mixed_at = started
        if self._rounds is not None and self._rounds.done():
            self._finish_rounds()
        if not self._is_hooked():
            self._add_corrections(self.step)
        if self._rounds is None:
            self._is_draining = False
            self._rounds = self._background.start(self._run_rounds)
        self._comm_context.stats.add_time(mixing_s=self._now() - started)

    @override
    def drain(self) -> None:
        """Wait until no round is running, and add all corrections."""
        started = self._now()
        self._is_draining = True
        self._mixed_at = None
        self._finish_rounds()
        self._add_corrections(self.step)
        self._weights.release_buffers()
        self._comm_context.stats.add_time(waiting_s=self._now() - started)

    @override
    def close(self) -> None:
        self._is_draining = True
        self._background.close()

    def _finish_rounds(self) -> None:
        """Wait for the thread, and raise its error if it had one."""
        rounds = self._rounds
        self._rounds = None
        if rounds is not None:
            rounds.result()

    def _add_corrections(self, applied: int) -> None:
        """Add the corrections that have arrived; the first passes to use them follow update number `applied`."""
        averages = self._weights.add_corrections(self.step)
        for average in averages:
            self._comm_context.stats.record_staleness(applied - average.step)
        if not self._event_log.open:
            return
        for group, span, step in sorted(averages, key=lambda average: (average.group.round, average.span.start)):
            self._event_log.note(
                "round",
                round=group.round,
                members=group.members,
                part=(span.start, span.stop),
                step=step,
                applied=applied,
                age=applied - step,
                weights=self._vector.elements_in(span),
            )

    # --- on the thread of the rounds

    def _run_rounds(self) -> None:
        """Run one round, and continue with further rounds while each lasts longer than an update."""
        step = self.step
        rounds_at_step = 1
        while self._run_round() and not self._is_draining:
            if self.step != step:
                step = self.step
                rounds_at_step = 0
            if rounds_at_step == MAX_ROUNDS_PER_UPDATE:
                return
            rounds_at_step += 1

    def _run_round(self) -> bool:
        """Run a round, and return whether its members request the next round at once."""
        context = self._comm_context
        try:
            group = context.record_group(context.groups.ready(self.step, parts=self._proposed_parts()))
        except DEFERRED_ERRORS:
            return False
        shape = self._weights.begin_round()
        if len(group.members) == 1 or context.groups.fenced or not len(shape):
            self.round_count.alone += 1
            return False
        count = count_parts(self._vector.nbytes, group.parts, context.min_slice_bytes)
        parts = LiveParts(self._weights, shape, group, context, self._health, count=count, now=self._now)
        carrier: Carrier = context.carrier or context.communicator
        try:
            with profiler_range("background_round"):
                carrier.average_slices(parts, group.members, group.round, generations=group.generations)
        except GroupBroken:
            context.stats.record_broken()
            return False
        except DEFERRED_ERRORS:
            return False
        self._round_s = self._now() - parts.began
        self.round_count.add_round()
        if parts.sent_samples:
            samples = torch.cat(parts.sent_samples), torch.cat(parts.mean_samples)
            self._health.after_parts(*samples, self.step, context.communicator.copier)
        return is_long(group.parts)

    def _proposed_parts(self) -> int:
        with self._guard:
            if self._round_s is None or not self._intervals_s:
                return PARTS_PER_UPDATE
            return propose_parts(self._round_s, median(self._intervals_s))
