"""HetPipe: pipelines push each wave's summed updates to servers, and run at most D waves ahead of the slowest.

Park et al., "HetPipe: Enabling Large DNN Training on (Whimpy) Heterogeneous GPU Clusters through Integration of
Pipelined Model Parallelism and Data Parallelism", ATC 2020, section 4. A wave is N updates, an update is A batches, F
batches are in flight, and the clock c counts the waves that every pipeline has pushed. In the paper, A is 1.

    wave of an update     1 1 2 2 3 3 4 4        w <- w + factor (sum of the wave's N updates)       on the servers
    pushed after            ^   ^   ^   ^        x <- w + the updates not yet pushed                 here, at a pull

Batch p (from 1) may start when  p <= A N (c + D + 1) + F - 1.  So its weights lack at most the last

    s_local  = ceil((F - 1) / A)             updates of its own pipeline, and
    s_global = (D + 1) N + s_local - 1       updates of any other pipeline.

`factor` is 1 in the paper, and 1 / P for the mean over P pipelines. Unequal pipelines share N, and each has its own F.
Waves are counted anew in every segment, which is the part of a run between two sync points.

When a wave arrives, the servers lack that wave of half the other pipelines on average, so their reply sets the pipeline
back. The look-ahead, which is not in the paper, lets the pipeline's own wave stand in for the missing waves:

    x <- w + (P - 1) / 2P (the wave just pushed)        at the reply to a push

The look-ahead never reaches the servers, and the next pull removes it.

The coordinator keeps the clock (`coordination/state/wave_clock.py`), and `replicas/parameter_server/` has the servers.

A lost pipeline loses the updates that it has not pushed.

Where it runs: `replicas/mixers.py` drives the pushes and pulls of `client.py`. The pipelines' updates are added up on
the servers, in `replicas/parameter_server/shard_store.py`.
"""

from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import override

from torch import Tensor, cat, sub

from pipeline.core.io.formatting import plural
from pipeline.core.peers import ALL_REPLICAS, Group
from pipeline.schedules.waves import Waves, default_wave_length
from pipeline.sync.comm_ops import CommGenerator, ReplicaContext, locate, read_clock, wave_done
from pipeline.sync.parameter_server.base import ParameterServerSynchroniser
from pipeline.sync.parameter_server.client import ParameterServerClient
from pipeline.sync.protocol import Part, Partners
from pipeline.sync.timing import Timing

NO_MORE = 1 << 40  # the wave that a pipeline records when it has no work left


class HetPipe(ParameterServerSynchroniser):
    """HetPipe's wave synchronous parallel (WSP) protocol, for one stage of one pipeline.

    Args:
        length: updates per wave; by default `default_wave_length` of the deepest pipeline.
        staleness: D.
        accumulate: batches per update.
        in_flight: a pipeline's number of stages -> the batches in flight on its first stage.
        mean: whether the servers scale each wave by 1 / P instead of summing.
        looks_ahead: whether the reply to a push gets the look-ahead, which is meant for the mean of whole waves.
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
        accumulate: int = 1,
        in_flight: Callable[[int], int] = lambda stages: stages,
        mean: bool = True,
        looks_ahead: bool = False,
        push_every: int | None = None,
        batch_size: int = 1,
        timing: Timing = "blocking",
        checks: bool = False,
    ) -> None:
        super().__init__(weights)
        self._length = length
        self._staleness = staleness
        self._accumulate = accumulate
        self._in_flight = in_flight
        self._mean = mean
        self._looks_ahead = looks_ahead
        self._push_every = push_every
        self._batch_size = batch_size
        self.timing = timing
        self._checks = checks
        self._lends_result = False
        self._is_first_stage = True
        self.waves = self._waves_of(1, deepest=1)
        self._max_staleness = 0  # the largest staleness of any forward, in updates
        self._learning_rate = 0.0  # learning rate of the last push
        self._pushed: Tensor | None = None  # the weights without unpushed updates; None before the first pull
        self._begin_segment(has_server_weights=False)

    def _waves_of(self, stages: int, *, deepest: int) -> Waves:
        return Waves(
            stages=stages,
            length=self._length or default_wave_length(deepest, self._accumulate),
            staleness=self._staleness,
            accumulate=self._accumulate,
            extra_in_flight=self._in_flight(stages) - stages,
        )

    @override
    def describe(self, stages: int, pipelines: int) -> str:
        waves = self._waves_of(stages, deepest=stages)
        length = plural(waves.length, "update")
        if self._looks_ahead and pipelines > 1:
            length += " with a look-ahead"
        if waves.bound == inf:
            return f"waves of {length}, with no bound on staleness"
        return f"waves of {length}, with a staleness of at most {waves.bound:g} updates per other pipeline"

    @override
    def attach_stage(self, *, unused: Callable[[], Sequence[Part]], copies_results: bool) -> None:
        self._lends_result = copies_results

    # --- segments

    @override
    def begin(self, x: Tensor, parts: Sequence[Part] = (), context: ReplicaContext | None = None) -> None:
        super().begin(x, parts, context)
        if context is not None and context.workers:  # the pipelines are unequal
            last_workers = context.workers[-1]
            depths = [worker + 1 for worker in last_workers]
            self.waves = self._waves_of(depths[context.pipeline], deepest=max(depths))
            self._is_first_stage = context.workers[context.stage][context.pipeline] == 0
        elif context is not None:
            self.waves = self._waves_of(context.stages, deepest=context.stages)
            self._is_first_stage = context.stage == 0
        self._begin_segment(has_server_weights=False)

    def _begin_segment(self, *, has_server_weights: bool) -> None:
        """Reset the counters. Without the servers' weights, the first forward pulls them and reads the clock."""
        self._has_server_weights = has_server_weights
        self._base_clock = 0  # the clock when this pipeline began; above 0 if it joined within the segment
        self._clock = 0  # the latest clock value that this replica knows
        self._contained_clock = 0  # the waves that the weights contain
        self._incoming_clock = 0  # the waves that the weights will contain once the last pull is adopted
        self._needed_clock: float = -inf  # the waves that the last forward needs
        self._first_microbatch: int | None = None
        self._segment_start: int | None = None  # the step before the segment; None until its first update
        self._forwards = 0  # forwards in this segment
        self._pushed_updates = 0  # updates pushed in this segment
        self._forward_awaits_pull = False

    def _updates_after(self, step: int) -> int:
        """Return how many of the updates up to `step` belong to this segment."""
        if self._segment_start is None:
            return 0
        return step - self._segment_start

    def _waves_after(self, updates: int) -> int:
        """Return this pipeline's own clock after so many updates of the segment."""
        return self._base_clock + updates // self.waves.length

    # --- before forwards

    @override
    def needs_refresh(self, microbatch: int) -> bool:
        if self._first_microbatch is None:
            self._first_microbatch = microbatch
        self._forwards = microbatch - self._first_microbatch + 1
        if not self._has_server_weights:
            return True
        self._needed_clock = self._base_clock + self.waves.needed(self._forwards)
        if self._contained_clock < self._needed_clock:
            return True
        self._check_forward()
        return False

    @override
    def refresh(self, x: Tensor, step: int) -> CommGenerator[Tensor]:
        if not self._has_server_weights or self._pushed is None:
            return (yield from self._first_pull(x, step))
        updates = self._updates_after(step)
        segment_start = step - updates

        # A wave that ended during a background round is still unpushed, and the clock would wait for it for ever.
        if self._waves_after(updates) > self._waves_after(self._pushed_updates):
            yield from self._push(x, step, self._learning_rate, reply=False)
            yield from self._end_wave(x, step)

        # Only the first stage has to wait: no other stage gets the batch before the first has it.
        needed_clock = int(self._needed_clock)
        waits = self._is_first_stage or self._checks
        if waits and needed_clock > self._clock:
            self._clock = yield from read_clock(needed_clock)
        self._clock = max(self._clock, needed_clock)

        yield from self._check_waves(x, self._clock, segment_start)
        server_weights = yield from self._served.read(x[: self._count])
        self._forward_awaits_pull = True
        return self._pulled(x, server_weights, clock=self._clock)

    def _first_pull(self, x: Tensor, step: int) -> CommGenerator[Tensor]:
        """Begin at the present clock, with the servers' weights; servers that have no weights take x."""
        self._clock = yield from read_clock()
        self._base_clock = self._clock
        server_weights = yield from self._served.start(x[: self._count])
        yield from self._record_wave(x, self._base_clock, segment_start=step)
        return self._pulled(x, server_weights, clock=self._clock)

    def _pulled(self, x: Tensor, weights: Tensor, *, clock: int) -> Tensor:
        """Return x with the servers' weights (all waves before `clock`) plus the updates not yet pushed."""
        previous = self._pushed
        self._pushed = weights
        self._incoming_clock = clock
        if previous is not None and previous is not weights:  # the reply to a push leaves nothing unpushed
            unpushed = sub(x[: self._count], previous, out=previous)
            weights = unpushed.add_(weights)

        rest = x[self._count :]
        needs_copy = weights is self._pushed and not self._lends_result
        if needs_copy or rest.numel():
            return cat([weights, rest])
        return weights

    @override
    def adopted(self) -> None:
        self._has_server_weights = True
        self._contained_clock = self._incoming_clock
        if self._forward_awaits_pull:
            self._forward_awaits_pull = False
            self._check_forward()

    @override
    def notes(self) -> Mapping[str, float]:
        """Add the waves pushed by this stage, and the waves that its last forward needed and contained."""
        notes = dict(super().notes())
        if not self._has_server_weights:
            return notes
        notes["pushed"] = self._waves_after(self._pushed_updates)
        notes["needed"] = max(self._needed_clock, 0)
        notes["contained"] = self._contained_clock
        if self._checks:
            notes["lacked"] = self._max_staleness
            notes["allowed"] = self.waves.bound
        return notes

    # --- after updates

    @override
    def scope(self, step: int) -> str | None:
        if self._segment_start is None:
            self._segment_start = step - 1
        push_interval = self._push_every or self.waves.length
        is_push_due = self._updates_after(step) % push_interval == 0
        return ALL_REPLICAS if is_push_due else None

    @override
    def mix(self, x: Tensor, step: int, group: Group | None, *, learning_rate: float = 1.0) -> CommGenerator[Tensor]:
        if not self._has_server_weights or self._pushed is None:
            return x  # this pipeline was declared lost before its first pull
        updates = self._updates_after(step)
        if updates % self.waves.length:  # a push within a wave
            yield from self._push(x, step, learning_rate, reply=False)
            return x

        # With D = 0, the next forward needs this very wave of all pipelines, which a reply would not contain yet.
        pulls = self._staleness > 0
        pulled_clock = self._clock
        if pulls:
            needed_by_next_wave = self._base_clock + self.waves.needed(self._forwards + self.waves.batches)
            if pulled_clock < needed_by_next_wave:  # if the clock has advanced, that wave needs no pull of its own
                pulled_clock = yield from read_clock()
            yield from self._check_waves(x, pulled_clock, step - updates)

        server_weights = yield from self._push(x, step, learning_rate, reply=pulls)
        try:
            clock = yield from self._end_wave(x, step)
        except Exception:
            self._pushed = x[: self._count].clone()  # the servers' weights are not adopted
            raise
        self._clock = max(pulled_clock, clock)
        if server_weights is None:
            return x
        return self._pulled(x, server_weights, clock=pulled_clock)

    def _push(self, x: Tensor, step: int, learning_rate: float, *, reply: bool) -> CommGenerator[Tensor | None]:
        """Push the unpushed updates up to `step`; with `reply`, return the servers' weights and any look-ahead.

        The updates' sum is computed in the memory of `_pushed`, since new memory costs more than the arithmetic.
        """
        local_weights = x[: self._count]
        assert self._pushed is not None
        unpushed = sub(local_weights, self._pushed, out=self._pushed)
        self._pushed = None
        self._pushed_updates = self._updates_after(step)
        self._learning_rate = learning_rate
        factor = 1.0
        if self._mean:
            context = yield from locate()
            factor = 1 / len(context.live)
        unit = (learning_rate or 1.0) / self._batch_size
        try:
            server_weights = yield from self._served.add(unpushed, factor=factor, unit=unit, reply=reply, update=step)
        except Exception:
            self._pushed = local_weights.clone()  # an abandoned send may still read `unpushed`
            raise
        self._changes += 1
        if not reply:
            self._pushed = unpushed.copy_(local_weights)
            return None
        if self._looks_ahead:  # the look-ahead becomes part of `_pushed`, so that no later push counts it as an update
            server_weights.add_(unpushed, alpha=(1 - factor) / 2)
        self._pushed = server_weights
        return server_weights

    def _end_wave(self, x: Tensor, step: int) -> CommGenerator[int]:
        """Report that the servers have the whole waves up to `step`, and return the clock."""
        updates = self._updates_after(step)
        wave = self._waves_after(updates)
        yield from self._record_wave(x, wave, segment_start=step - updates)
        return (yield from wave_done(wave))

    # --- staleness checks

    def _check_forward(self) -> None:
        """Check the staleness of the weights that a forward starts with.

        Raises:
            RuntimeError: the staleness exceeds the bound.
        """
        if not self._checks:
            return
        earlier_updates = (self._forwards - 1) // self._accumulate
        contained_updates = (self._contained_clock - self._base_clock) * self.waves.length
        lacking = earlier_updates - contained_updates
        if lacking > self.waves.bound:
            raise RuntimeError(
                f"staleness bound {self.waves.bound:g} exceeded: {lacking} updates from other pipelines are missing"
            )
        self._max_staleness = max(self._max_staleness, lacking)

    def _record_wave(self, x: Tensor, wave: int, *, segment_start: int) -> CommGenerator[None]:
        """Record this wave on the servers, for `_check_waves`; `segment_start` is the step before the segment."""
        if self._checks:
            yield from self._served.note(x[: self._count], segment_start, wave)

    def _check_waves(self, x: Tensor, clock: int, segment_start: int) -> CommGenerator[None]:
        """Check that the servers have `clock` waves of every live pipeline that has work.

        Raises:
            RuntimeError: the servers lack a wave, so forwards would exceed the staleness bound.
        """
        if not self._checks or not self._count:
            return
        records = yield from self._served.waves(x[: self._count])
        context = yield from locate()
        for pipeline in context.live:
            generation = context.generations.get(pipeline, 0)
            wave = clock if generation else 0  # a rejoined pipeline starts at the clock
            if pipeline in records:
                recorded_generation, recorded_segment, recorded_wave = records[pipeline]
                if recorded_generation == generation and recorded_segment == segment_start:
                    wave = recorded_wave
            if pipeline != context.pipeline and wave < clock:
                raise RuntimeError(
                    f"staleness check failed: the servers have only {wave} of {clock} waves from pipeline {pipeline}"
                )

    # --- sync points

    @override
    def flush(self, x: Tensor, step: int, *, learning_rate: float = 1.0) -> CommGenerator[Tensor]:
        """Push an unfinished wave, and record that this pipeline has no more work, even if it got no batch at all."""
        updates = self._updates_after(step)
        if updates > self._pushed_updates and self._pushed is not None:
            yield from self._push(x, step, learning_rate, reply=False)
        if self._pushed is None:  # the replicas that got batches may be lost before they initialise the servers
            yield from self._served.start(x[: self._count])
        yield from self._record_wave(x, NO_MORE, segment_start=step - updates)
        return x

    @override
    def final_average(self, x: Tensor, group: Group) -> CommGenerator[Tensor]:
        """Return the servers' weights, and the group's mean of the rest of x."""
        self._pushed, rest = yield from self._settled(x, group)
        self._begin_segment(has_server_weights=True)
        return cat([self._pushed, rest])

    # --- state

    @override
    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        """Load the state and restart the segment, since the weights have been replaced."""
        super().load_state(tensors)
        self._pushed = None
        self._begin_segment(has_server_weights=False)
