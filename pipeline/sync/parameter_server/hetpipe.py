"""HetPipe: pipelines push each wave's summed updates to servers, and run at most D waves ahead of the slowest.

Park et al., "HetPipe: Enabling Large DNN Training on (Whimpy) Heterogeneous GPU Clusters through Integration of
Pipelined Model Parallelism and Data Parallelism", ATC 2020, section 4. A wave is N micro-batches, S is the number of
stages, and the clock c counts the waves that every pipeline has pushed.

    wave of a pipeline    1 1 2 2 3 3 4 4        w <- w + factor (sum of the wave's N updates)       on the servers
    pushed after            ^   ^   ^   ^        x <- w + the updates not yet pushed                 here, at a pull

Micro-batch p (from 1) may start when  p <= N (c + D + 1) + s_local,  where s_local = S - 1 are in flight before it. So
its weights lack at most the last  s_global = (D + 1) N + s_local - 1  micro-batches of any pipeline. `factor` is 1 in
the paper, and 1 / P for the mean over P pipelines. A segment is the part of a run between two sync points.

Unequal pipelines share N, by default the depth of the deepest, and each has its own S.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from math import ceil, inf

from torch import Tensor, cat, sub
from typing_extensions import override

from pipeline.core.peers import Group
from pipeline.sync.comm_ops import CommGenerator, ReplicaContext, locate, read_clock, wave_done
from pipeline.sync.parameter_server.base import ParameterServerSynchroniser
from pipeline.sync.parameter_server.client import ParameterServerClient
from pipeline.sync.protocol import Part, Partners
from pipeline.sync.timing import Timing

NO_MORE = 1 << 40  # the wave that a pipeline records when it has no work left


@dataclass(frozen=True, kw_only=True)
class Waves:
    """The staleness bounds for pipelines of this many stages; `length` is N, and `staleness` is D, possibly infinite.

    >>> waves = Waves(stages=4, length=4, staleness=1)
    >>> waves.local, waves.bound
    (3, 10)
    """

    stages: int
    length: int
    staleness: float = 1

    @property
    def local(self) -> int:
        """s_local: how many of its own pipeline's updates a forward may lack."""
        return self.stages - 1

    @property
    def bound(self) -> float:
        """s_global: how many micro-batches of any other pipeline a forward may lack."""
        return (self.staleness + 1) * self.length + self.local - 1

    def needed(self, microbatch: int) -> float:
        """Return the clock that this micro-batch (from 1) waits for: the number of waves that its weights must contain.

        >>> [Waves(stages=2, length=2, staleness=0).needed(p) for p in range(1, 8)]
        [-1, 0, 0, 1, 1, 2, 2]
        """
        if self.staleness == inf:
            return -inf
        return ceil((microbatch - self.local) / self.length) - int(self.staleness) - 1


class HetPipe(ParameterServerSynchroniser):
    """HetPipe's wave synchronous parallel (WSP) protocol, for one stage of one pipeline.

    Args:
        length: micro-batches per wave; the number of stages by default.
        staleness: D.
        mean: whether the servers scale each wave by 1 / P instead of summing.
        push_every: updates between pushes, if not one wave (SDPipe pushes every update).
        batch_size: the compressor sees updates in units of lr / batch_size, that is, as sums of gradients.
        checks: verify before every pull that the servers have the waves that the clock claims, and check the staleness
            of every forward against the bound.
    """

    partners: Partners = "none"
    bounds_staleness: bool = True
    borrows_weights: bool = True

    def __init__(
        self,
        weights: ParameterServerClient,
        *,
        length: int | None = None,
        staleness: float = 1,
        mean: bool = True,
        push_every: int | None = None,
        batch_size: int = 1,
        timing: Timing = "blocking",
        checks: bool = False,
    ) -> None:
        super().__init__(weights)
        self._length = length
        self._staleness = staleness
        self._mean = mean
        self._push_every = push_every
        self._batch_size = batch_size
        self.timing = timing
        self._checks = checks
        self._lends_result = False
        self._stage = 0
        self.waves = self._waves_of(1)
        self._max_staleness = 0.0  # the largest staleness of any forward, in micro-batches
        self._learning_rate = 0.0  # learning rate of the last push
        self._pushed: Tensor | None = None  # the weights without unpushed updates; None before the first pull
        self._begin_segment(clock=None)

    def _waves_of(self, stages: int) -> Waves:
        return Waves(stages=stages, length=self._length or stages, staleness=self._staleness)

    @override
    def describe(self, stages: int, pipelines: int) -> str:
        waves = self._waves_of(stages)
        bound = "unbounded" if waves.bound == inf else f"{waves.bound:g}"
        return f"waves of {waves.length}, D = {self._staleness:g}: s_local {waves.local}, s_global {bound}"

    @override
    def attach_stage(self, *, unused: Callable[[], Sequence[Part]], copies_results: bool) -> None:
        self._lends_result = copies_results

    # --- segments

    @override
    def begin(self, x: Tensor, parts: Sequence[Part] = (), context: ReplicaContext | None = None) -> None:
        super().begin(x, parts, context)
        if context is not None and context.workers:
            self._stage = context.workers[context.stage][context.pipeline]
            last = context.workers[-1]
            self.waves = replace(self._waves_of(max(last) + 1), stages=last[context.pipeline] + 1)
        elif context is not None:
            self._stage = context.stage
            self.waves = self._waves_of(context.stages)
        self._begin_segment(clock=None)

    def _begin_segment(self, *, clock: int | None) -> None:
        """Reset the counters. `clock` is the wave clock, which the local weights contain, or None if it is unknown."""
        self._base_clock = self._clock = self._contained_clock = self._incoming_clock = clock
        self._first: int | None = None  # the segment's first micro-batch
        self._segment_start: int | None = None
        self._forwards = 0  # forwards in this segment
        self._needed_clock: float = -inf  # the clock that the last forward needs
        self._renewed = False  # the next forward starts once the pulled weights are adopted
        self._pushed_after = 0  # updates in this segment at the last push

    # --- before forwards

    @override
    def needs_refresh(self, microbatch: int) -> bool:
        if self._first is None:
            self._first = microbatch
        self._forwards = microbatch - self._first + 1
        if self._base_clock is None or self._contained_clock is None:
            return True
        self._needed_clock = self._base_clock + self.waves.needed(self._forwards)
        if self._contained_clock < self._needed_clock:
            return True
        self._forward_begins()
        return False

    @override
    def refresh(self, x: Tensor, step: int) -> CommGenerator[Tensor]:
        # `_contained_clock` alone is None if the first pull of the segment was cut short by a fence
        if self._base_clock is None or self._clock is None or self._pushed is None or self._contained_clock is None:
            self._base_clock = self._clock = yield from read_clock()
            weights = yield from self._served.start(x[: self._count])
            yield from self._record_wave(x, self._base_clock, segment_start=step)
            return self._pulled(x, weights, clock=self._clock)
        segment_start = step if self._segment_start is None else self._segment_start
        updates = step - segment_start
        if updates // self.waves.length > self._pushed_after // self.waves.length:  # else it would wait for itself
            yield from self._push(x, updates, self._learning_rate, reply=False)
            yield from self._end_wave(x, self._base_clock + updates // self.waves.length, segment_start)
        if (self._stage == 0 or self._checks) and self._needed_clock > self._clock:
            self._clock = yield from read_clock(int(self._needed_clock))
        self._clock = max(self._clock, int(self._needed_clock))  # the first stage has already waited for it
        yield from self._check_waves(x, self._clock, segment_start)
        pulled = self._pulled(x, (yield from self._served.read(x[: self._count])), clock=self._clock)
        self._renewed = True
        return pulled

    def _pulled(self, x: Tensor, weights: Tensor, *, clock: int) -> Tensor:
        """Return x with the servers' weights (all waves before `clock`) plus the updates not yet pushed."""
        before = self._pushed
        self._pushed = weights
        self._incoming_clock = clock
        if before is not None and before is not weights:  # they are the same after a push, which leaves nothing pending
            weights = sub(x[: self._count], before, out=before).add_(weights)
        elif not self._lends_result:
            return cat([weights, x[self._count :]])
        return weights if x.numel() == self._count else cat([weights, x[self._count :]])

    @override
    def adopted(self) -> None:
        self._contained_clock = self._incoming_clock
        if self._renewed:
            self._renewed = False
            self._forward_begins()

    @override
    def notes(self) -> Mapping[str, float]:
        """Add the waves pushed by this stage, and those that its last forward needed and contained."""
        known = super().notes()
        if self._base_clock is None or self._contained_clock is None:
            return known
        pushed = self._base_clock + self._pushed_after // self.waves.length
        checked = {"lacked": self._max_staleness, "allowed": self.waves.bound} if self._checks else {}
        return {
            **known,
            "pushed": pushed,
            "needed": max(self._needed_clock, 0),
            "contained": self._contained_clock,
            **checked,
        }

    # --- after updates

    @override
    def scope(self, step: int) -> str | None:
        if self._segment_start is None:
            self._segment_start = step - 1
        return None if (step - self._segment_start) % (self._push_every or self.waves.length) else ""

    @override
    def mix(self, x: Tensor, step: int, group: Group | None, *, learning_rate: float = 1.0) -> CommGenerator[Tensor]:
        assert self._segment_start is not None
        if self._base_clock is None or self._clock is None or self._pushed is None:
            return x  # this pipeline was declared lost before it had the servers' weights
        known = self._clock
        segment_start = self._segment_start
        updates = step - self._segment_start
        ends = updates % self.waves.length == 0
        next_wave = self._base_clock + self.waves.needed(self._forwards + self.waves.length)
        if ends and self._staleness > 0 and known < next_wave:  # avoids a second pull during the next wave
            known = yield from read_clock()  # it may have advanced
        if ends and self._staleness > 0:
            yield from self._check_waves(x, known, segment_start)
        weights = yield from self._push(x, updates, learning_rate, reply=ends and self._staleness > 0)
        if not ends:
            return x
        try:
            clock = yield from self._end_wave(x, self._base_clock + updates // self.waves.length, segment_start)
        except Exception:
            self._pushed = x[: self._count].clone()  # the servers' weights are not adopted
            raise
        self._clock = max(known, clock)
        return x if weights is None else self._pulled(x, weights, clock=known)

    def _push(self, x: Tensor, updates: int, rate: float, *, reply: bool) -> CommGenerator[Tensor | None]:
        """Push this segment's unpushed updates; with `reply`, return the servers' weights.

        The update is computed in the memory of `_pushed`, since new memory costs more than the arithmetic.
        """
        local_weights = x[: self._count]
        assert self._pushed is not None
        update = sub(local_weights, self._pushed, out=self._pushed)
        self._pushed = None
        self._pushed_after = updates
        self._learning_rate = rate
        factor = 1 / len((yield from locate()).live) if self._mean else 1.0
        unit = (rate or 1.0) / self._batch_size
        step = (self._segment_start or 0) + updates
        try:
            weights = yield from self._served.add(update, factor=factor, unit=unit, reply=reply, update=step)
        except Exception:
            self._pushed = local_weights.clone()  # an abandoned send may still read the update
            raise
        self._pushed = weights if reply else update.copy_(local_weights)
        self._changes += 1
        return weights if reply else None

    def _end_wave(self, x: Tensor, wave: int, segment_start: int) -> CommGenerator[int]:
        """Report that the servers have this wave, and return the clock."""
        yield from self._record_wave(x, wave, segment_start=segment_start)
        return (yield from wave_done(wave))

    # --- staleness checks

    def _forward_begins(self) -> None:
        """Check the staleness of the weights that a forward starts with.

        Raises:
            RuntimeError: it exceeds the bound.
        """
        if not self._checks or self._base_clock is None or self._contained_clock is None:
            return
        lacking = self._forwards - 1 - (self._contained_clock - self._base_clock) * self.waves.length
        if lacking > self.waves.bound:
            raise RuntimeError(
                f"weights lack {lacking} micro-batches of other pipelines; the bound is {self.waves.bound:g}"
            )
        self._max_staleness = max(self._max_staleness, lacking)

    def _record_wave(self, x: Tensor, wave: int, *, segment_start: int) -> CommGenerator[None]:
        """Record this wave on the servers, for `_check_waves`; `segment_start` is the step before the segment."""
        if self._checks:
            yield from self._served.note(x[: self._count], segment_start, wave)

    def _check_waves(self, x: Tensor, clock: int, segment_start: int) -> CommGenerator[None]:
        """Check that the servers have `clock` waves of every live pipeline that has work.

        Raises:
            RuntimeError: they do not, so forwards would exceed the staleness bound.
        """
        if not self._checks or not self._count:
            return
        noted = yield from self._served.waves(x[: self._count])
        context = yield from locate()
        for pipeline in context.live:
            generation, segment, wave = noted.get(pipeline, (0, -1, 0))
            if segment != segment_start or generation != context.generations.get(pipeline, 0):
                wave = clock if context.generations.get(pipeline, 0) else 0  # a rejoined pipeline starts here
            if pipeline != context.pipeline and wave < clock:
                raise RuntimeError(
                    f"the wave clock is {clock}, but the servers have {wave} waves of pipeline {pipeline}"
                )

    # --- sync points

    @override
    def flush(self, x: Tensor, step: int, *, learning_rate: float = 1.0) -> CommGenerator[Tensor]:
        """Push an unfinished wave, and record that this pipeline has no more work, even if it got no batch at all."""
        updates = 0 if self._segment_start is None else step - self._segment_start
        if updates > self._pushed_after and self._pushed is not None:
            yield from self._push(x, updates, learning_rate, reply=False)
        if self._pushed is None:  # the replicas that got batches may be lost before they initialise the servers
            yield from self._served.start(x[: self._count])
        yield from self._record_wave(x, NO_MORE, segment_start=step - updates)
        return x

    @override
    def final_average(self, x: Tensor, group: Group) -> CommGenerator[Tensor]:
        """Return the servers' weights, and the group's mean of the rest of x."""
        self._pushed, rest = yield from self._settled(x, group)
        self._begin_segment(clock=0)
        return cat([self._pushed, rest])

    # --- state

    @override
    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        """Load the state and restart the segment, since the weights have been replaced."""
        super().load_state(tensors)
        self._pushed = None
        self._begin_segment(clock=None)
