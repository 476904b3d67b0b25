"""Whether HetPipe's weights are ever older than it allows, in whatever order the workers of uneven pipelines get on.

    pipeline 0   F0 B0 F1 B1 ─ ─ ─ ─ ─ ─ ─ F2       waits until all have pushed a wave
    pipeline 1   F0 ─ ─ ─ ─ B0 ─ ─ F1 ─ B1          whoever need not wait may be the next to do something

Programs, synchroniser and clock of waves are the real ones; nothing takes time, and a server is a sum. So it looks at
many more orders than whole jobs on a virtual clock (`pipeline.simulation.fuzz.jobs`), in which other things happen too.

    python -m pipeline.simulation.fuzz.hetpipe_staleness --orders 100000
"""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from random import Random

import torch
from torch import Tensor

from pipeline.coordination.state.wave_clock import WaveClock
from pipeline.core.actions import Action, Op
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import program
from pipeline.sync.comm_ops import CommGenerator, Locate, ReadClock, ReplicaContext, WaveDone
from pipeline.sync.parameter_server.client import ParameterServerClient
from pipeline.sync.parameter_server.hetpipe import HetPipe, Waves
from pipeline.sync.timing import Timing

MAX_FAILURES = 10  # complaints; the others are probably the same


@dataclass(frozen=True, kw_only=True)
class StalenessCase:
    """What they have to do, and how often each is the next to get on.

    counts: micro-batches of each. speeds: of each, in any unit. timing: when weights have what a push has brought.
    """

    seed: int
    waves: Waves
    timing: Timing
    counts: tuple[int, ...]
    speeds: tuple[float, ...]


def random_staleness_case(seed: int) -> StalenessCase:
    """Small ones that have enough to do to come as far apart as they may."""
    rng = Random(seed)
    stages = rng.choice((1, 1, 2, 3))
    waves = Waves(stages=stages, length=rng.choice((stages, 1, 2, 3)), staleness=rng.choice((0, 0, 1, 2)))
    pipelines, most = rng.choice((2, 2, 3)), int(waves.bound) + 4
    return StalenessCase(
        seed=seed,
        waves=waves,
        counts=tuple(rng.randint(most // 2, most) for _ in range(pipelines)),
        speeds=tuple(rng.choice((1.0, 3.0, 30.0)) for _ in range(pipelines)),
        timing=rng.choice(("blocking", "background")),
    )


def max_staleness(job: StalenessCase, make: Callable[..., HetPipe] = HetPipe) -> int:
    """How many of the first p - 1 micro-batches of another pipeline the weights of any forward p lack, at the most.

    Of a pipeline that has less to do nothing more can be wanted. The paper allows `job.waves.bound`.

    Raises:
        RuntimeError: workers wait for ever, weights lack too many of the own micro-batches, or servers lost an update.
    """
    course = _StalenessRun(job, make)
    places = [(pipeline, stage) for pipeline in range(len(job.counts)) for stage in range(job.waves.stages)]
    stuck = _get_on({place: course.worker(*place) for place in places}, job)
    if stuck:
        raise RuntimeError(f"seed {job.seed}: (pipeline, stage) {stuck} wait for ever")
    for stage, server in enumerate(course.servers):
        if server.x.tolist() != list(job.counts):
            raise RuntimeError(f"seed {job.seed}: of {job.counts} updates stage {stage} has {server.x.tolist()}")
    return course.lacking


def _get_on(workers: dict[tuple[int, int], Iterator[bool]], job: StalenessCase) -> list[tuple[int, int]]:
    """Lets them get on in a random order; who waits when nobody can go on any more."""
    rng, waiting = Random(job.seed), dict[tuple[int, int], Iterator[bool]]()
    while workers:
        (place,) = rng.choices(list(workers), [job.speeds[pipeline] for pipeline, _ in workers])
        got_on = next(workers[place], None)
        if got_on is False:
            waiting[place] = workers.pop(place)
            continue
        if got_on is None:  # it has come to its end
            del workers[place]
        workers |= waiting
        waiting.clear()
    return sorted(waiting)


class _Sum(ParameterServerClient):
    """One stage's weights on a server to which no wire leads; number q counts the updates of pipeline q."""

    def __init__(self, pipelines: int) -> None:
        super().__init__()
        self.x = torch.zeros(pipelines, dtype=torch.float64)

    def start(self, x: Tensor) -> CommGenerator[Tensor]:
        return self.x
        yield

    def read(self, like: Tensor) -> CommGenerator[Tensor]:
        return self.x
        yield

    def add(
        self, delta: Tensor, *, factor: float, unit: float = 1.0, reply: bool = True, update: int = 0
    ) -> CommGenerator[Tensor]:
        self.x = self.x + factor * delta
        return self.x
        yield


@lru_cache
def _actions(stages: int, stage: int, count: int) -> tuple[Action, ...]:
    return tuple(program(SCHEDULES["hetpipe"], PipelineSpec(stages=stages, mixing=1, paced=True), stage, range(count)))


class _StageWeights:
    """Those of one stage, x, and an answer of the servers that is not in them yet, as a mixer has them."""

    def __init__(self, x: Tensor, sync: HetPipe) -> None:
        self.x, self._sync = x, sync
        self._coming: Tensor | None = None

    def become(self, result: Tensor) -> None:
        """This, with all that is added to x meanwhile, as soon as it is adopted."""
        self._coming = result - self.x

    def adopt(self) -> None:
        if self._coming is not None:
            self.x, self._coming = self.x + self._coming, None
            self._sync.adopted()

    @property
    def complete(self) -> bool:
        return self._coming is None


class _StalenessRun:
    """What the workers have in common. `lacking`: the answer of `max_staleness` so far."""

    def __init__(self, job: StalenessCase, make: Callable[..., HetPipe]) -> None:
        self._job, self._make = job, make
        self.servers = [_Sum(len(job.counts)) for _ in range(job.waves.stages)]
        self._clock = WaveClock(job.waves.stages)
        self._clock.begin(range(len(job.counts)))
        self._chance = Random(job.seed)
        self._sent = Counter[tuple[str, int, int]]()  # channel, pipeline, stage that it is for
        self.lacking = 0

    def worker(self, pipeline: int, stage: int) -> Iterator[bool]:
        """Gets on until others may notice it, which is true, or it has to wait for them."""
        waves, server, timing = self._job.waves, self.servers[stage], self._job.timing
        sync = self._make(server, length=waves.length, staleness=waves.staleness, mean=False, timing=timing)
        standing = ReplicaContext(stage, pipeline, tuple(range(len(self._job.counts))), waves.stages)
        weights, step = _StageWeights(server.x, sync), 0
        sync.begin(server.x, standing=standing)
        for op, microbatch, _ in _actions(waves.stages, stage, self._job.counts[pipeline]):
            if op.traits.receives:
                while self._sent[op.traits.receives, pipeline, stage] <= microbatch:
                    yield False
            elif op.traits.sends:
                self._sent[op.traits.sends, pipeline, stage + op.traits.hop] += 1
                yield True
            elif op is Op.PACE and sync.renews(microbatch):
                weights.adopt()
                if sync.renews(microbatch):
                    weights.become((yield from self._talk(sync.renew(weights.x, step), standing)))
                    weights.adopt()
            elif op is Op.FORWARD:
                self._look(weights.x, pipeline, microbatch)
            elif op is Op.UPDATE:
                weights.x, step = weights.x.clone(), step + 1
                weights.x[pipeline] += 1
            elif op is Op.MIX and (weights.complete or self._chance.random() < 0.5):  # else that is still under way
                weights.adopt()
                if sync.scope(step) is not None:
                    weights.become((yield from self._talk(sync.mix(weights.x, step, None), standing)))
                if timing == "blocking":
                    weights.adopt()
        weights.adopt()
        yield from self._talk(sync.wind_up(weights.x, step), standing)
        self._clock.drained(pipeline, stage)

    def _talk(self, dialogue: CommGenerator[Tensor], standing: ReplicaContext) -> Generator[bool, None, Tensor]:
        answer: object = None
        while True:
            try:
                request = dialogue.send(answer)
            except StopIteration as end:
                x: Tensor = end.value
                return x
            if isinstance(request, ReadClock):
                while self._clock.time < request.at_least:
                    yield False
            elif isinstance(request, WaveDone):
                self._clock.pushed(standing.pipeline, standing.stage, request.wave)
                yield True
            answer = standing if isinstance(request, Locate) else self._clock.time

    def _look(self, x: Tensor, pipeline: int, before: int) -> None:
        """At the weights of a forward, before which this pipeline had so many."""
        there = x.tolist()
        if before - there[pipeline] > self._job.waves.local:
            raise RuntimeError(f"seed {self._job.seed}: forward {before} of pipeline {pipeline} has {there} updates")
        counts = zip(self._job.counts, there, strict=True)
        others = (min(before, count) - had for other, (count, had) in enumerate(counts) if other != pipeline)
        self.lacking = max(self.lacking, *map(int, others))


def violation(job: StalenessCase) -> str:
    """What is wrong with this order, in words; "" for nothing."""
    try:
        lacking = max_staleness(job)
    except RuntimeError as error:
        return str(error)
    return "" if lacking <= job.waves.bound else f"seed {job.seed}: weights lack {lacking} micro-batches: {job}"


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--orders", type=int, default=1000, metavar="N", help="how many (default: %(default)s)")
    parser.add_argument("--first", type=int, default=0, metavar="SEED", help="the first seed (default: %(default)s)")
    options = parser.parse_args(arguments)
    found = 0
    for seed in range(options.first, options.first + options.orders):
        wrong = violation(random_staleness_case(seed))
        if wrong:
            found += 1
            print(wrong, flush=True)
        if found == MAX_FAILURES:
            break
    print(f"{seed + 1 - options.first} orders, {found} with weights that are too old")
    sys.exit(1 if found else 0)


if __name__ == "__main__":
    main()
