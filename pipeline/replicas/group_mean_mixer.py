"""The mixer of plain partial reduce and matched AD-PSGD on CPUs, whose round is one blocking average of the weights.

It averages small weights in place; large ones are written only once the means of all slices have arrived. Under
partial reduce it also hides the coordinator's round trip behind a backward pass that is about as short:

    short backward    F  J B  U W X        the reply arrives during B; partners wait for B, which costs them little
    long backward     F  B  J U W X        partners must not wait for a backward that takes long, or pauses at times
"""

from __future__ import annotations

from collections import deque
from typing import Any

from torch import Tensor
from typing_extensions import override

from pipeline.core.peers import Group
from pipeline.errors import GroupBroken
from pipeline.replicas.mixers import DirectMixer
from pipeline.replicas.shm.carrier import SharedMemoryCarrier
from pipeline.replicas.sync_driver import DEFERRED_ERRORS

SHORT_BACKWARD_S = 0.005  # about the time that forming a group takes on a busy host
HISTORY_SIZE = 64  # backward passes whose durations are kept


class BackwardTimes:
    """The durations of a replica's recent backward passes, without the first, which includes warming up."""

    def __init__(self) -> None:
        self._recent: deque[float] = deque(maxlen=HISTORY_SIZE)
        self._warm = False

    def record(self, seconds: float) -> None:
        if self._warm:
            self._recent.append(seconds)
        self._warm = True

    @property
    def short(self) -> bool:
        """Whether the recent passes are short on average, pauses included, and the latest was no outlier."""
        recent = self._recent
        return bool(recent) and sum(recent) <= SHORT_BACKWARD_S * len(recent) and recent[-1] <= 2 * SHORT_BACKWARD_S


class GroupMeanMixer(DirectMixer):
    """A `Mixer` for weights on a CPU and a blocking synchroniser with `mix_is_mean`; its results equal `Mixer`'s.

    Args:
        asks_early: whether a group may be requested before a short backward pass.
    """

    def __init__(self, *values: Any, asks_early: bool, **options: Any) -> None:
        super().__init__(*values, **options)
        self._asks_early = asks_early
        self._backwards = BackwardTimes()
        self._backward_began: float | None = None
        self._asked_early = False

    @override
    def before_last_backward(self) -> None:
        if self._asks_early and self._backwards.short:
            super()._ask()
            self._asked_early = True
        self._backward_began = self._now()

    @override
    def _ask(self) -> None:
        if self._backward_began is not None:
            self._backwards.record(self._now() - self._backward_began)
        if not self._asked_early:
            super()._ask()
        self._backward_began = None
        self._asked_early = False

    @override
    def _start(self) -> None:
        context = self._comm_context
        if self.overlaps or not self._weights.is_one_buffer:
            super()._start()
            return
        asked = self._asked
        self._asked = None
        self._health.before_round(self._weights.flat_weights(), self.step)
        try:
            group = context.record_group(asked or context.groups.ready(self.step))
        except DEFERRED_ERRORS:
            return
        if len(group.members) == 1 or context.groups.fenced:
            return
        with self._guard:
            x = self._weights.writable_weights()
        try:
            self._average_in_place(x, group)
        except GroupBroken:
            context.stats.record_broken()
        else:
            with self._guard:
                self._weights.saturate()
            self._health.after_round(x)
            self._unlogged.append((self.step, group.members))
            self._log_rounds()
            self._momentum.mixed(self._rate)

    def _average_in_place(self, x: Tensor, group: Group) -> None:
        """Replace x with the group's mean; if that raises, x is unchanged."""
        context = self._comm_context
        carrier = context.carrier
        travels_whole = x.nbytes <= context.min_slice_bytes and context.rounding is None
        if isinstance(carrier, SharedMemoryCarrier) and travels_whole:
            carrier.average_in_place(x, group.members, group.round, generations=group.generations, guard=self._guard)
            return
        mean = context.average(group, x)
        with self._guard:
            x.copy_(mean)
