"""Fuzz HetPipe's staleness bound over random interleavings of the workers of pipelines of unequal speed.

    pipeline 0   F0 B0 F1 B1 ─ ─ ─ ─ ─ ─ ─ F2       waits until all have pushed a wave
    pipeline 1   F0 ─ ─ ─ ─ B0 ─ ─ F1 ─ B1          any worker that is not blocked may run next

The programs, the synchroniser and the wave clock are the real ones; nothing takes time, and a server is a sum. So this
covers many more interleavings than the job fuzzer (`tests.fuzz.jobs`).

    python -m tests.fuzz.hetpipe_staleness --orders 100000
"""

import argparse
import sys
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from math import ceil
from random import Random
from typing import override

import torch
from torch import Tensor

from pipeline.coordination.state.wave_clock import WaveClock
from pipeline.core.actions import Action, Op
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import program
from pipeline.schedules.waves import Waves
from pipeline.sync.comm_ops import CommGenerator, Locate, ReadClock, ReplicaContext, WaveDone
from pipeline.sync.parameter_server.client import ParameterServerClient
from pipeline.sync.parameter_server.hetpipe import HetPipe
from pipeline.sync.timing import Timing

MAX_FAILURES = 10  # further failures probably have the same cause


@dataclass(frozen=True, kw_only=True)
class StalenessCase:
    """One test case.

    Attributes:
        timing: when the reply to a push is applied to the weights.
        looks_ahead: whether the servers average the pushes, and the replies get the look-ahead.
        counts: the batches of each pipeline.
        speeds: the relative probability that a pipeline's workers run next.
    """

    seed: int
    waves: Waves
    timing: Timing
    counts: tuple[int, ...]
    speeds: tuple[float, ...]
    looks_ahead: bool = False

    @property
    def updates(self) -> list[int]:
        """The updates of each pipeline; a pipeline's last update may have fewer batches."""
        return [ceil(count / self.waves.accumulate) for count in self.counts]


def random_staleness_case(seed: int) -> StalenessCase:
    """Return a small case with enough work for the pipelines to drift apart as far as the bound allows."""
    rng = Random(seed)
    stages = rng.choice((1, 1, 2, 3))
    waves = Waves(
        stages=stages,
        length=rng.choice((stages, 1, 2, 3)),
        staleness=rng.choice((0, 0, 1, 2)),
        accumulate=rng.choice((1, 1, 2, 3)),
        extra_in_flight=rng.choice((0, 0, stages - 1)),
    )
    pipelines = rng.choice((2, 2, 3))
    most = (int(waves.bound) + 4) * waves.accumulate
    return StalenessCase(
        seed=seed,
        waves=waves,
        counts=tuple(rng.randint(most // 2, most) for _ in range(pipelines)),
        speeds=tuple(rng.choice((1.0, 3.0, 30.0)) for _ in range(pipelines)),
        timing=rng.choice(("blocking", "background")),
        looks_ahead=rng.choice((False, True)),
    )


def max_staleness(job: StalenessCase, make: Callable[..., HetPipe] = HetPipe) -> int:
    """Return the most updates, among another pipeline's first u - 1, that any forward of update u lacks.

    A pipeline with fewer updates counts only the updates that it has. The paper's bound is `job.waves.bound`.

    Raises:
        RuntimeError: a deadlock, a violation of the local staleness bound, or an update missing on a server.
    """
    run = _StalenessRun(job, make)
    places = [(pipeline, stage) for pipeline in range(len(job.counts)) for stage in range(job.waves.stages)]
    stuck = _interleave({place: run.worker(*place) for place in places}, job)
    if stuck:
        raise RuntimeError(f"seed {job.seed}: the workers at (pipeline, stage) {stuck} are deadlocked")
    for stage, server in enumerate(run.servers):
        if _counts(server.x) != job.updates:
            raise RuntimeError(f"seed {job.seed}: stage {stage} applied {server.x.tolist()} updates, not {job.updates}")
    return run.lacking


def _counts(x: Tensor) -> list[float]:
    """Return the updates of each pipeline that `x` contains, without the rounding errors of a mean."""
    return [round(count, 6) for count in x.tolist()]


def _interleave(workers: dict[tuple[int, int], Iterator[bool]], job: StalenessCase) -> list[tuple[int, int]]:
    """Advance the workers in a random order; return those that are blocked when none can advance."""
    rng = Random(job.seed)
    waiting = dict[tuple[int, int], Iterator[bool]]()
    while workers:
        (place,) = rng.choices(list(workers), [job.speeds[pipeline] for pipeline, _ in workers])
        advanced = next(workers[place], None)
        if advanced is False:
            waiting[place] = workers.pop(place)
            continue
        if advanced is None:  # the worker has finished
            del workers[place]
        workers |= waiting
        waiting.clear()
    return sorted(waiting)


class _Sum(ParameterServerClient):
    """An in-memory server of one stage; element q counts the updates of pipeline q."""

    def __init__(self, pipelines: int) -> None:
        super().__init__()
        self.x = torch.zeros(pipelines, dtype=torch.float64)

    @override
    def start(self, x: Tensor) -> CommGenerator[Tensor]:
        return self.x.clone()
        yield

    @override
    def read(self, like: Tensor) -> CommGenerator[Tensor]:
        return self.x.clone()
        yield

    @override
    def add(
        self, delta: Tensor, *, factor: float, unit: float = 1.0, reply: bool = True, update: int = 0
    ) -> CommGenerator[Tensor]:
        self.x = self.x + factor * delta
        return self.x.clone()
        yield


@lru_cache
def _actions(waves: Waves, stage: int, count: int) -> tuple[Action, ...]:
    spec = PipelineSpec(
        stages=waves.stages, accumulate=waves.accumulate, extra_in_flight=waves.extra_in_flight, mixing=1, paced=True
    )
    return tuple(program(SCHEDULES["hetpipe"], spec, stage, range(count)))


class _StageWeights:
    """A stage's weights `x`, and a server reply not yet applied to them, as in a mixer."""

    def __init__(self, x: Tensor, sync: HetPipe) -> None:
        self.x = x
        self._sync = sync
        self._coming: Tensor | None = None

    def become(self, result: Tensor) -> None:
        """Stage `result`; updates made to `x` until `adopt` are preserved."""
        self._coming = result - self.x

    def adopt(self) -> None:
        if self._coming is not None:
            self.x = self.x + self._coming
            self._coming = None
            self._sync.adopted()

    @property
    def complete(self) -> bool:
        return self._coming is None


class _StalenessRun:
    """The state shared by the workers of a case; `lacking` is the maximum staleness so far."""

    def __init__(self, job: StalenessCase, make: Callable[..., HetPipe]) -> None:
        self._job = job
        self._make = make
        self.servers = [_Sum(len(job.counts)) for _ in range(job.waves.stages)]
        self._clock = WaveClock(job.waves.stages)
        self._clock.begin(range(len(job.counts)))
        self._chance = Random(job.seed)
        self._sent = Counter[tuple[str, int, int]]()  # (channel, pipeline, receiving stage)
        self.lacking = 0

    def worker(self, pipeline: int, stage: int) -> Iterator[bool]:
        """Run a worker, yielding True after each step visible to others, and False while it is blocked."""
        waves = self._job.waves
        server = self.servers[stage]
        timing = self._job.timing
        looks_ahead = self._job.looks_ahead
        update_size = len(self._job.counts) if looks_ahead else 1  # so that the servers count each update as 1
        sync = self._make(
            server,
            length=waves.length,
            staleness=waves.staleness,
            accumulate=waves.accumulate,
            in_flight=lambda stages: waves.in_flight,
            mean=looks_ahead,
            looks_ahead=looks_ahead and waves.staleness > 0,
            timing=timing,
        )
        context = ReplicaContext(stage, pipeline, tuple(range(len(self._job.counts))), waves.stages)
        weights = _StageWeights(server.x, sync)
        step = 0
        sync.begin(server.x, (), context)
        for op, microbatch, _ in _actions(waves, stage, self._job.counts[pipeline]):
            if op.traits.receives:
                while self._sent[op.traits.receives, pipeline, stage] <= microbatch:
                    yield False
            elif op.traits.sends:
                self._sent[op.traits.sends, pipeline, stage + op.traits.hop] += 1
                yield True
            elif op is Op.PACE and sync.needs_refresh(microbatch):
                weights.adopt()
                if sync.needs_refresh(microbatch):
                    weights.become((yield from self._drive(sync.refresh(weights.x, step), context)))
                    weights.adopt()
            elif op is Op.FORWARD:
                self._check_forward(weights.x, pipeline, microbatch // waves.accumulate)
            elif op is Op.UPDATE:
                weights.x = weights.x.clone()
                step = step + 1
                weights.x[pipeline] += update_size
            # A pending reply has arrived half of the time; otherwise it is still in flight.
            elif op is Op.MIX and (weights.complete or self._chance.random() < 0.5):
                weights.adopt()
                if sync.scope(step) is not None:
                    weights.become((yield from self._drive(sync.mix(weights.x, step, None), context)))
                if timing == "blocking":
                    weights.adopt()
        weights.adopt()
        yield from self._drive(sync.flush(weights.x, step), context)
        self._clock.drained(pipeline, stage)

    def _drive(self, generator: CommGenerator[Tensor], context: ReplicaContext) -> Generator[bool, None, Tensor]:
        answer: object = None
        while True:
            try:
                request = generator.send(answer)
            except StopIteration as end:
                x: Tensor = end.value
                return x
            if isinstance(request, ReadClock):
                while self._clock.time < request.at_least:
                    yield False
            elif isinstance(request, WaveDone):
                self._clock.pushed(context.pipeline, context.stage, request.wave)
                yield True
            answer = context if isinstance(request, Locate) else self._clock.time

    def _check_forward(self, x: Tensor, pipeline: int, before: int) -> None:
        """Check the weights of a forward whose update follows `before` earlier updates of this pipeline."""
        there = _counts(x)
        if before - there[pipeline] > self._job.waves.local:
            raise RuntimeError(
                f"seed {self._job.seed}: the weights of pipeline {pipeline} are too stale at update {before} "
                f"(updates included, per pipeline: {there})"
            )
        counts = zip(self._job.updates, there, strict=True)
        others = (min(before, count) - had for other, (count, had) in enumerate(counts) if other != pipeline)
        self.lacking = max(self.lacking, *map(int, others))


def violation(job: StalenessCase) -> str:
    """Describe the violation in this case, or return ""."""
    try:
        lacking = max_staleness(job)
    except RuntimeError as error:
        return str(error)
    return "" if lacking <= job.waves.bound else f"seed {job.seed}: weights lack {lacking} updates: {job}"


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--orders", type=int, default=1000, metavar="N", help="number of interleavings (default: %(default)s)"
    )
    parser.add_argument("--first", type=int, default=0, metavar="SEED", help="the first seed (default: %(default)s)")
    options = parser.parse_args(arguments)
    failures = 0
    for seed in range(options.first, options.first + options.orders):
        wrong = violation(random_staleness_case(seed))
        if wrong:
            failures += 1
            print(wrong, flush=True)
        if failures == MAX_FAILURES:
            break
    print(f"{seed + 1 - options.first} interleavings, {failures} violated the staleness bound")
    sys.exit(1 if failures else 0)


if __name__ == "__main__":
    main()
