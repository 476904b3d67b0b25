"""HetPipe in virtual time, with the real servers, coordinator and programs: staleness bounds and update rule."""

from collections import defaultdict
from collections.abc import Callable
from math import ceil, inf
from typing import Any, ClassVar

import pytest
import torch
from torch import Tensor

from pipeline.core.stateless_rng import draw
from pipeline.hetero.parse import parse_profile
from pipeline.schedules.waves import Waves
from pipeline.settings import Settings
from pipeline.simulation.events.fake_weights import FakeWeights
from pipeline.sync import make_synchroniser
from pipeline.sync.parameter_server.client import ParameterServerClient
from pipeline.sync.parameter_server.hetpipe import HetPipe
from pipeline.sync.protocol import CommGenerator
from pipeline.sync.timing import Timing
from tests.conftest import quick, thorough
from tests.fuzz.hetpipe_staleness import max_staleness, random_staleness_case
from tests.fuzz.jobs import HETPIPES, Case, first_violation
from tests.fuzz.run import CheckedRun
from tests.fuzz.spec import CheckedJob, Fault

MAX_PIPELINES = 5  # pipelines


class CountingWeights(FakeWeights):
    """Fake weights whose element q counts the updates of pipeline q that they contain.

    Attributes:
        seen: Maps (pipeline, stage) to the weights at each forward, in order.
    """

    seen: ClassVar[dict[tuple[int, int], list[Tensor]]]

    def __init__(self, seed: int, stage: int, pipeline: int) -> None:
        super().__init__(seed, stage, pipeline)
        self.x = torch.zeros(MAX_PIPELINES, dtype=torch.float64)
        self._own = (pipeline, stage)

    def forward(self, microbatch: int, *more: Any, **rest: Any) -> Any:
        self.seen[self._own].append(self.x.clone())
        return super().forward(microbatch, *more, **rest)

    def update(self, rate: float) -> None:
        self.updates += 1
        self.x = self.x.clone()
        self.x[self._own[0]] += 1


def staleness(
    *,
    stages: int,
    pipelines: int,
    length: int,
    allowed: float,
    hetero: str,
    timing: Timing = "blocking",
    seed: int = 0,
    batches: int = 20,
    accumulate: int = 1,
) -> list[float]:
    """Run a job and return the global staleness of every forward with respect to every other pipeline.

    For a forward of update u, that is how many of the other pipeline's first u - 1 updates the weights lack, counting
    only updates that it ever makes. Also asserts the local staleness bound.
    """
    CountingWeights.seen = defaultdict(list)
    job = CheckedJob(
        sync=lambda: HetPipe(
            ParameterServerClient(),
            length=length,
            staleness=allowed,
            mean=False,
            timing=timing,
            checks=seed % 2 == 1,
            accumulate=accumulate,
        ),
        numbers=CountingWeights,
        stages=stages,
        pipelines=pipelines,
        servers=2,
        accumulate=accumulate,
        samples=2 * batches * pipelines,
        batch_size=2,
        epochs=1,
        hetero=parse_profile(hetero),
        delay_s=0.002 * (seed % 3),
        seed=seed,
    )
    run = CheckedRun(job).run()
    assert not run.unfinished()
    done = {place: worker.numbers.updates for place, worker in run.workers.items()}
    lacking = [0.0]
    for (pipeline, stage), forwards in CountingWeights.seen.items():
        for batch, x in enumerate(forwards):
            before = batch // accumulate
            assert before - x[pipeline] <= ceil((stages - 1) / accumulate)
            others = [q for q in range(pipelines) if q != pipeline]
            lacking += [min(before, done[q, stage]) - float(x[q]) for q in others]
    final = [worker.numbers.x for worker in run.workers.values()]
    counts = [float(done[q, 0]) for q in range(pipelines)]
    assert all(x.tolist()[:pipelines] == counts for x in final), "all that was pushed was applied, and once"
    return lacking


@thorough(except_cases=["0"])
@pytest.mark.parametrize("part", range(16))
def test_staleness_stays_within_the_papers_bound(part: int) -> None:
    """s_global = (D + 1) N + s_local - 1, over random shapes and speeds."""
    for seed in range(part * 15, part * 15 + 15):
        chance = iter(range(1000))

        def pick(*choices: Any, seed: int = seed, chance: Any = chance) -> Any:
            return choices[draw(seed, next(chance)) % len(choices)]

        stages = pick(1, 2, 3)
        allowed = pick(0, 0, 1, 2, 4)
        length = pick(stages, 1, 2, 5)
        hetero = pick("0", "slow:pipeline=0,factor=5", "random:probability=0.3,seconds=0.02", "slow:stage=0,factor=2")
        shape = {"stages": stages, "pipelines": pick(2, 3, 5), "length": length, "allowed": allowed}
        found = staleness(**shape, hetero=hetero, timing=pick("blocking", "background"), seed=seed)
        assert max(found) <= Waves(stages=stages, length=length, staleness=allowed).bound, seed


@thorough
def test_random_interleavings_respect_the_bound_and_most_reach_it() -> None:
    """No time, network or failures are modelled; half use --overlap-sync. `make search` runs 100,000 cases."""
    jobs = [random_staleness_case(seed) for seed in range(1000)]
    left = [job.waves.bound - max_staleness(job) for job in jobs]
    assert [seed for seed, less in enumerate(left) if less < 0] == []
    assert left.count(0) > 500


class Hasty(HetPipe):
    """A faulty HetPipe that waits for one wave too few."""

    def needs_refresh(self, microbatch: int) -> bool:
        must = super().needs_refresh(microbatch)
        self._needed_clock -= 1
        return must and (not self._has_server_weights or self._contained_clock < self._needed_clock)


class Early(HetPipe):
    """A faulty HetPipe that counts pulled weights as adopted before they are applied."""

    def _pulled(self, x: Tensor, weights: Tensor, *, clock: int) -> Tensor:
        pulled = super()._pulled(x, weights, clock=clock)
        self.adopted()
        return pulled


@pytest.mark.parametrize("wrong", [Hasty, Early])
def test_fuzzer_detects_a_pipeline_that_waits_too_little(wrong: type[HetPipe]) -> None:
    jobs = [random_staleness_case(seed) for seed in range(100)]
    assert any(max_staleness(job, wrong) > job.waves.bound for job in jobs)


@quick
def test_a_fast_pipeline_waits_for_a_slow_one() -> None:
    found = staleness(stages=2, pipelines=2, length=2, allowed=1, hetero="slow:pipeline=1,factor=4", batches=12)
    assert max(found) == 4  # (D + 1) N + s_local - 1


def test_overlapped_pull_counts_only_once_it_is_applied() -> None:
    """With --overlap-sync, the servers' reply is applied later than it arrives."""
    shape = {"stages": 2, "pipelines": 2, "length": 3, "allowed": 1}
    assert max(staleness(**shape, hetero="0", timing="background", seed=1)) <= 6


@pytest.mark.parametrize(
    ("stages", "length", "allowed"), [(1, 1, 0), (1, 4, 1), (2, 2, 0), (2, 2, 1), (3, 3, 2), (2, 5, 4)]
)
def test_the_bound_is_reached(stages: int, length: int, allowed: int) -> None:
    """A fast pipeline next to a slow one reaches the staleness bound."""
    slow = "slow:pipeline=1,factor=4"
    found = staleness(stages=stages, pipelines=2, length=length, allowed=allowed, hetero=slow, batches=60)
    assert max(found) == Waves(stages=stages, length=length, staleness=allowed).bound


@pytest.mark.parametrize(
    ("stages", "accumulate", "length", "allowed", "bound"), [(1, 3, 1, 0, 0), (2, 4, 2, 1, 4), (4, 2, 1, 0, 2)]
)
def test_waves_and_the_bound_count_updates_under_accumulation(
    stages: int, accumulate: int, length: int, allowed: int, bound: int
) -> None:
    shape = {"stages": stages, "pipelines": 2, "length": length, "allowed": allowed, "accumulate": accumulate}
    assert max(staleness(**shape, hetero="slow:pipeline=1,factor=4", batches=31, seed=3)) == bound


@pytest.mark.parametrize(
    ("options", "length", "bound"),
    [
        ({}, 4, 10),
        ({"extra_in_flight": 2}, 4, 12),
        ({"accumulate": 8}, 2, 4),
        ({"accumulate": 8, "in_flight": 10}, 2, 5),
        ({"accumulate": 8, "extra_in_flight": 3, "wave": 1, "staleness": 0}, 1, 1),
    ],
)
def test_the_start_up_line_gives_the_wave_and_the_bound(options: dict[str, Any], length: int, bound: int) -> None:
    line = make_synchroniser(Settings(pipeline="hetpipe", **options)).describe(4, 2)
    updates = "1 update" if length == 1 else f"{length} updates"
    assert line == f"waves of {updates}, with a staleness of at most {bound} updates per other pipeline"


@pytest.mark.parametrize("sync", HETPIPES)
def test_unequal_pipelines_accumulate_and_survive_a_loss(sync: str) -> None:
    layout = {"partitions": ((6,), (1, 2, 3)), "stages": 3}
    faults = (Fault(0.04, "killed", 1, 1, 0.01),)
    assert not first_violation(Case.of(sync=sync, accumulate=3, samples=250, faults=faults, **layout))


@pytest.mark.parametrize(("allowed", "ideal_s"), [(1, 400 * 0.015 / 2), (inf, 400 * 0.003 / 1.2)])
def test_straggler_limits_throughput_unless_staleness_is_unbounded(allowed: float, ideal_s: float) -> None:
    """With a bound, both pipelines run equally many waves, apart from the lead that the fast one is allowed."""
    job = CheckedJob(
        sync=lambda: HetPipe(ParameterServerClient(), length=2, staleness=allowed),
        pipelines=2,
        samples=800,
        batch_size=2,
        epochs=1,
        hetero=parse_profile("slow:pipeline=1,factor=5"),
    )
    assert CheckedRun(job).run().engine.now == pytest.approx(ideal_s, rel=0.05)


class NoWaveClient(ParameterServerClient):
    """A faulty client that never reports a wave to the servers."""

    def note(self, like: Tensor, segment: int, wave: int) -> CommGenerator[None]:
        return (yield from super().note(like, segment, min(wave, 0)))


class ReadCountingClient(ParameterServerClient):
    """A client that counts pulls that are not part of a push."""

    times = 0

    def read(self, like: Tensor) -> CommGenerator[Tensor]:
        type(self).times += 1
        return super().read(like)


@pytest.mark.parametrize("stages", [1, 2])
def test_equally_fast_pipelines_pull_once_per_wave(stages: int) -> None:
    """The reply to a push already has the weights that the next forward needs."""
    ReadCountingClient.times = 0
    waves = 50
    job = CheckedJob(
        sync=lambda: HetPipe(ReadCountingClient()),
        stages=stages,
        pipelines=4,
        samples=8 * waves * stages,
        epochs=1,
        delay_s=0.0005,
    )
    assert not CheckedRun(job).run().unfinished()
    assert ReadCountingClient.times < 0.1 * 4 * stages * waves


def test_wave_clock_ahead_of_the_servers_is_detected() -> None:
    job = CheckedJob(sync=lambda: HetPipe(NoWaveClient(), length=2, checks=True), pipelines=2, samples=40, batch_size=2)
    with pytest.raises(RuntimeError, match="the servers have only 0 of 1 waves from pipeline"):
        CheckedRun(job).run()


ZERO_STATE = (torch.zeros(2, dtype=torch.float64),) * 2
OptimizerState = tuple[Tensor, Tensor]  # optimiser state, (2,) each
Rule = Callable[[Tensor, Tensor, OptimizerState, int], tuple[Tensor, OptimizerState]]


def momentum(x: Tensor, g: Tensor, memory: OptimizerState, step: int) -> tuple[Tensor, OptimizerState]:
    m = 0.9 * memory[0] + g
    return x - 0.01 * m, (m, m)


def adamw(x: Tensor, g: Tensor, memory: OptimizerState, step: int) -> tuple[Tensor, OptimizerState]:
    m = 0.9 * memory[0] + 0.1 * g
    v = 0.999 * memory[1] + 0.001 * g * g
    adapted = m / (1 - 0.9**step) / ((v / (1 - 0.999**step)).sqrt() + 1e-8)
    return x - 0.01 * (adapted + 0.1 * x), (m, v)


class Quadratic(FakeWeights):
    """SGD with momentum on a per-pipeline quadratic, with gradients taken at the forward's weights."""

    rule: ClassVar[Rule] = staticmethod(momentum)

    def __init__(self, seed: int, stage: int, pipeline: int) -> None:
        super().__init__(seed, stage, pipeline)
        self.x = torch.ones(2, dtype=torch.float64)
        self._pipeline = pipeline
        self._kept: dict[int, Tensor] = {}
        self._memory = ZERO_STATE

    def forward(self, microbatch: int, *more: Any, **rest: Any) -> Any:
        self._kept[microbatch] = self.x
        return super().forward(microbatch, *more, **rest)

    def backward(self, microbatch: int, *more: Any, **rest: Any) -> Any:
        self._gradient = gradient(self._kept.pop(microbatch), self._pipeline)
        return super().backward(microbatch, *more, **rest)

    def update(self, rate: float) -> None:
        self.updates += 1
        self.x, self._memory = self.rule(self.x, self._gradient, self._memory, self.updates)


class Adaptive(Quadratic):
    rule = staticmethod(adamw)


def gradient(x: Tensor, pipeline: int) -> Tensor:
    return torch.tensor([1.0, 3.0], dtype=torch.float64) * (x - pipeline)


def final_weights(job: dict[str, Any], numbers: type[Quadratic] = Quadratic, **sync: Any) -> Tensor:
    made = CheckedJob(
        sync=lambda: HetPipe(ParameterServerClient(), **sync), numbers=numbers, batch_size=2, epochs=1, **job
    )
    found: Tensor = CheckedRun(made).run().workers[0, 0].numbers.x
    return found


@pytest.mark.parametrize("numbers", [Quadratic, Adaptive])
@pytest.mark.parametrize("mean", [True, False])
def test_waves_match_the_papers_recurrence(mean: bool, numbers: type[Quadratic]) -> None:
    """One stage, D = 0: w(c + 1) = w(c) + sum over pipelines of the N updates that each makes from w(c)."""
    w = torch.ones(2, dtype=torch.float64)
    memories = [ZERO_STATE] * 3
    for wave in range(5):
        updates = []
        for pipeline in range(3):
            x = w
            for step in range(4 * wave + 1, 4 * wave + 5):
                x, memories[pipeline] = numbers.rule(x, gradient(x, pipeline), memories[pipeline], step)
            updates.append(x - w)
        w = w + sum(updates, torch.zeros(2, dtype=torch.float64)) / (3 if mean else 1)
    found = final_weights({"pipelines": 3, "samples": 120}, numbers, length=4, staleness=0, mean=mean)
    torch.testing.assert_close(found, w, rtol=1e-12, atol=0)


def own_counts(*, allowed: float, hetero: str = "0", faults: tuple[Fault, ...] = ()) -> list[float]:
    """Return what each forward of pipeline 0 has of its own updates, with 4 pipelines and waves of 2."""
    CountingWeights.seen = defaultdict(list)
    job = CheckedJob(
        sync=lambda: HetPipe(ParameterServerClient(), length=2, staleness=allowed, looks_ahead=True),
        numbers=CountingWeights,
        pipelines=4,
        samples=96,
        epochs=1,
        hetero=parse_profile(hetero),
        faults=faults,
    )
    run = CheckedRun(job).run()
    first = run.workers[0, 0].numbers
    if not faults:
        assert first.x[0] == first.updates / 4, "the final weights have no look-ahead, and none was pushed"
    return [float(x[0]) for x in CountingWeights.seen[0, 0]]


def test_the_reply_to_a_push_adds_a_share_of_that_wave() -> None:
    """The servers have 2 / 4 of each wave, and the look-ahead is 2 * 3 / 8."""
    assert own_counts(allowed=inf)[:7] == [0, 1, 0.5 + 0.75, 2.25, 1.0 + 0.75, 2.75, 1.5 + 0.75]


def test_a_pull_that_waits_for_the_clock_drops_the_look_ahead() -> None:
    found = own_counts(allowed=1, hetero="slow:pipeline=1,factor=8")
    assert found[:7] == [0, 1, 0.5 + 0.75, 2.25, 1.0, 2.0, 1.5]


def test_the_look_ahead_counts_only_live_pipelines() -> None:
    """Once two pipelines are lost, the servers get 2 / 2 of a wave, and the look-ahead is 2 * 1 / 4."""
    faults = (Fault(0.002, "killed", 2, 0, inf), Fault(0.002, "killed", 3, 0, inf))
    assert own_counts(allowed=inf, faults=faults)[:5] == [0, 1, 1.0 + 0.5, 2.5, 2.0 + 0.5]


@pytest.mark.parametrize(
    ("options", "looks_ahead"),
    [
        ({}, True),
        ({"staleness": inf, "overlap_sync": True}, True),
        ({"predict_weights": False}, False),
        ({"staleness": 0}, False),
        ({"push_scale": "sum"}, False),
        ({"wave": "reference"}, False),
        ({"model_ema": True}, False),
    ],
)
def test_which_options_give_the_look_ahead(options: dict[str, Any], looks_ahead: bool) -> None:
    settings = Settings(pipeline="hetpipe", **{"predict_weights": True, **options})
    assert ("look-ahead" in make_synchroniser(settings).describe(4, 4)) == looks_ahead


@pytest.mark.parametrize("allowed", [0, 1, inf])
@pytest.mark.parametrize("stages", [1, 2, 3])
def test_single_pipeline_equals_pipedream(stages: int, allowed: float) -> None:
    """The first of S stages takes each gradient at weights that are S - 1 updates stale."""
    history = [torch.ones(2, dtype=torch.float64)]
    memory = ZERO_STATE
    for update in range(50):
        old = history[max(0, update - (stages - 1))]
        x, memory = momentum(history[-1], gradient(old, 0), memory, update + 1)
        history.append(x)
    found = final_weights({"pipelines": 1, "stages": stages, "samples": 100}, staleness=allowed)
    torch.testing.assert_close(found, history[-1], rtol=1e-12, atol=0)
