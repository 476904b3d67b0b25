"""Mixers with blocking, overlapped and asynchronous timing; replicas are threads that share an in-memory network."""

import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import nullcontext
from functools import partial
from time import monotonic
from typing import Any

import pytest
import torch
from torch import Tensor

from pipeline.core.peers import Group, Peer
from pipeline.errors import Fenced, GroupBroken
from pipeline.replicas.background import InlineRunner, ThreadRunner
from pipeline.replicas.flat_params import StageVector
from pipeline.replicas.mixers import Mixer
from pipeline.replicas.round_devices import OverNccl, RoundDevice
from pipeline.replicas.sync_driver import CommContext, MixStats, mean_of
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import program
from pipeline.stage.build import make_stage
from pipeline.stage.executor import Executor
from pipeline.stage.stage import Stage
from pipeline.sync.comm_ops import Payload
from pipeline.sync.model_averaging.adpsgd import AdPsgd
from pipeline.sync.model_averaging.local_sgd import LocalSgd, LocalSteps
from pipeline.sync.model_averaging.outer_optimizers import OuterOptimiser, SlowMo
from pipeline.sync.model_averaging.partial_reduce import PartialReduce
from pipeline.sync.protocol import BaseSynchroniser
from pipeline.sync.timing import Timing
from pipeline.train.lr.schedules import cosine, warm_up
from pipeline.transport.local import local_transports
from tests.helpers.executor_parts import fed
from tests.helpers.pipeline_harness import Job, Unsplit, assert_equal, small_mlp
from tests.unit.replicas.test_background_mixer import normalised_stage

WAIT_S = 20.0


class Room:
    """State shared by all replicas of a job: every group has all of them, and averages and swaps go through memory."""

    def __init__(self, size: int) -> None:
        self.live = tuple(range(size))
        self.lock = threading.Condition()
        self.given: dict[int, dict[int, Tensor]] = {}
        self.servers: dict[tuple[int, str], Callable[[Peer, Payload], Payload | None]] = {}


class VirtualNetwork:
    """One replica's fake coordinator client and peer-to-peer communicator."""

    def __init__(self, room: Room, pipeline: int, error: Exception | None = None) -> None:
        self.room = room
        self.pipeline = pipeline
        self.error = error
        self.live = room.live
        self.fenced = False
        self.generations = dict.fromkeys(room.live, 0)

    def ready(self, step: int, scope: str = "") -> Future[Group]:
        answer: Future[Group] = Future()
        if isinstance(self.error, Fenced):
            answer.set_exception(self.error)
        else:
            answer.set_result(Group(step, self.live, "everybody"))
        return answer

    def average(
        self, x: Tensor, members: tuple[int, ...], round: int, *, part: int = 0, generations: Any = None
    ) -> Tensor:
        if self.error is not None:
            raise self.error
        with self.room.lock:
            given = self.room.given.setdefault(round, {})
            given[self.pipeline] = x.clone()
            self.room.lock.notify_all()
            assert self.room.lock.wait_for(lambda: len(given) == len(members), WAIT_S)
        return torch.stack([given[member] for member in members]).mean(0)

    def exchange(
        self, payloads: dict[Peer, Payload], stream: str, number: int | None = None, *, generations: Any = None
    ) -> dict[Peer, Payload | None]:
        return {
            peer: self.room.servers[peer, stream](self.pipeline, tuple(x.clone() for x in payload))
            for peer, payload in payloads.items()
        }

    def serve(self, stream: str, answer: Callable[[Peer, Payload], Payload | None]) -> None:
        self.room.servers[self.pipeline, stream] = answer


class Weights:
    """A stand-in for `StageVector` that needs no stage."""

    def __init__(self, x: Tensor) -> None:
        self.x = x
        self.size = x.numel()

    def read(self) -> Tensor:
        return self.x.clone()

    def read_into(self, x: Tensor) -> None:
        x.copy_(self.x)

    def write(self, x: Tensor) -> None:
        self.x.copy_(x)

    def add(self, delta: Tensor, group_size: int | None = None) -> None:
        self.x.add_(delta)


def comm_context(room: Room, pipeline: int, error: Exception | None = None) -> CommContext:
    communicator: Any = VirtualNetwork(room, pipeline, error)
    return CommContext(communicator, communicator, MixStats(), 0, pipeline)


def mixer_of(weights: Any, sync: BaseSynchroniser, ways: CommContext) -> Mixer:
    background = InlineRunner() if sync.timing == "blocking" else ThreadRunner("mixing", longest_s=WAIT_S)
    return Mixer(weights, sync, ways, guard=nullcontext(), background=background)


def step(mixer: Any, weights: Weights, change: float = 0.0) -> None:
    mixer.request(0.1)
    weights.add(torch.full_like(weights.x, change))
    mixer.updated()
    mixer.wait()
    mixer.mix()


def run_concurrently(*acts: Callable[[], object]) -> None:
    threads = [threading.Thread(target=act) for act in acts]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(WAIT_S)
        assert not thread.is_alive()


def replicas(size: int) -> list[Weights]:
    return [Weights(torch.randn(7, generator=torch.Generator().manual_seed(n))) for n in range(size)]


def mean(all_weights: list[Weights]) -> Tensor:
    return torch.stack([weights.x for weights in all_weights]).mean(0)


def test_blocking_replicas_are_equal_after_a_group_of_all() -> None:
    room = Room(3)
    models = replicas(3)
    before = mean(models)
    mixers = [
        mixer_of(weights, PartialReduce(timing="blocking"), comm_context(room, n)) for n, weights in enumerate(models)
    ]
    run_concurrently(*(lambda m=m, w=w: step(m, w, 1.0) for m, w in zip(mixers, models, strict=True)))  # type: ignore[misc]
    for weights in models:
        torch.testing.assert_close(weights.x, before + 1.0)


def test_step_without_an_average_keeps_the_weights() -> None:
    (weights,) = replicas(1)
    before = weights.read()
    sync = LocalSgd(LocalSteps(local_steps=2))
    mixer = mixer_of(weights, sync, comm_context(Room(1), 0))
    step(mixer, weights)
    assert torch.equal(weights.x, before)


@pytest.mark.parametrize("error", [GroupBroken(1), Fenced("away")])
def test_broken_group_keeps_the_weights(error: Exception) -> None:
    (weights,) = replicas(1)
    before = weights.read()
    broken = comm_context(Room(2), 0, error)
    mixer = mixer_of(weights, PartialReduce(timing="blocking"), broken)
    step(mixer, weights)
    assert torch.equal(weights.x, before)
    assert broken.stats.now().broken == isinstance(error, GroupBroken)


def test_overlapped_corrections_come_later_and_preserve_the_mean() -> None:
    room = Room(2)
    models = replicas(2)
    before = mean(models)
    mixers = [
        mixer_of(weights, PartialReduce(timing="background"), comm_context(room, n)) for n, weights in enumerate(models)
    ]
    step(mixers[0], models[0])
    only_own = models[0].read()
    step(mixers[1], models[1])
    for mixer in mixers:  # updates made during the exchange are kept
        mixer.request(0.1)
        mixer.updated()
    models[0].add(torch.ones(7))
    assert torch.equal(models[0].x, only_own + 1)
    run_concurrently(*(mixer.drain for mixer in mixers))
    torch.testing.assert_close(mean(models), before + 0.5)
    torch.testing.assert_close(models[0].x - 1, models[1].x)
    for mixer in mixers:
        mixer.close()


def test_a_late_correction_of_the_whole_vector_leaves_variances_their_share_of_a_blocking_mean() -> None:
    room = Room(3)
    vectors = [StageVector(normalised_stage("adam"), state=True, buffers=True) for _ in range(3)]
    mixers = [mixer_of(vectors[n], PartialReduce(timing="alongside"), comm_context(room, n)) for n in range(3)]
    for vector, mixer, sent in zip(vectors, mixers, (90.0, 0.0, 0.0), strict=True):
        vector.write(torch.full((128,), sent))
        mixer.updated()
        mixer.mix()
    vectors[0].write(torch.full((128,), 6.0))
    for mixer in mixers:
        mixer.drain()
        mixer.close()
    assert vectors[0].read()[::16].tolist() == [-54, -54, -54, 2, -54, 2, -54, 2]


class RecordingMomentum:
    """A momentum policy that only records the weights before the update and after mixing."""

    def __init__(self, weights: Weights) -> None:
        self._weights = weights
        self.ways = list[list[Tensor]]()

    def before(self) -> None:
        self.ways.append([self._weights.read()])

    def mixed(self, learning_rate: float) -> None:
        self.ways[-1].append(self._weights.read())


@pytest.mark.parametrize("sync", [PartialReduce(), LocalSgd(LocalSteps(local_steps=2))], ids=["preduce", "local_sgd"])
def test_a_group_is_requested_only_when_the_pipelines_transfers_are_complete(sync: BaseSynchroniser) -> None:
    """A replica's NCCL round would queue behind a transfer that is still running, and stall the whole group."""
    weights = Weights(torch.ones(4))
    context = comm_context(Room(1), 0)
    launched = []
    at_requests = []
    ready = context.groups.ready
    context.groups.ready = lambda *args: at_requests.append(len(launched)) or ready(*args)
    device = OverNccl(RoundDevice(), launched.clear)
    mixer = Mixer(weights, sync, context, guard=nullcontext(), background=InlineRunner(), device=device)
    for _ in range(4):
        launched.append("gradients for the previous stage")
        step(mixer, weights)
    assert len(at_requests) >= 2 and not any(at_requests)


def test_momentum_policy_sees_overlapped_corrections() -> None:
    """Quasi-global momentum needs this to work with overlapped gossip such as CHOCO-SGD."""
    room = Room(2)
    models = replicas(2)
    apart = models[1].read() - models[0].read()
    ways = [RecordingMomentum(weights) for weights in models]
    mixers = [
        Mixer(
            *(weights, PartialReduce(timing="alongside"), comm_context(room, n)),
            guard=nullcontext(),
            background=ThreadRunner("mixing", longest_s=WAIT_S),
            momentum=ways[n],
        )
        for n, weights in enumerate(models)
    ]
    for _ in range(2):
        run_concurrently(*(lambda m=m, w=w: step(m, w, 1.0) for m, w in zip(mixers, models, strict=True)))  # type: ignore[misc]
    run_concurrently(*(mixer.drain for mixer in mixers))
    before, after, *_ = ways[0].ways[1]
    torch.testing.assert_close(after - before, 1 + apart / 2)
    for mixer in mixers:
        mixer.close()


def test_asynchronous_swaps_preserve_the_mean_and_bring_replicas_together() -> None:
    room = Room(3)
    models = replicas(3)
    before = mean(models)
    apart = max(float((w.x - mean(models)).norm()) for w in models)
    links = [comm_context(room, n) for n in range(3)]
    mixers = [mixer_of(weights, AdPsgd(seed=1), links[n]) for n, weights in enumerate(models)]

    def record_group() -> int:
        return sum(one.stats.now().sizes[2] for one in links)

    def train(n: int) -> None:
        until = monotonic() + WAIT_S / 2
        while record_group() < 12 and monotonic() < until:  # a fast machine runs many steps before a swap happens
            step(mixers[n], models[n])

    run_concurrently(*(lambda n=n: train(n) for n in range(3)))  # type: ignore[misc]
    for mixer in mixers:
        mixer.drain()
    for mixer in mixers:  # a passive replica declines requests that arrive after its drain
        mixer.close()
    torch.testing.assert_close(mean(models), before, atol=1e-5, rtol=1e-5)
    assert max(float((w.x - before).norm()) for w in models) < apart
    assert record_group() >= 12


def test_statistics_snapshot_is_unaffected_by_later_updates() -> None:
    stats = MixStats()
    stats.record_group(2)
    known = stats.now()
    for size in known.sizes:  # the logger iterates while another thread serves a swap
        stats.record_group(size + 1)
        stats.record_staleness(size)
    assert known.sizes == {2: 1} and not known.staleness
    stats.add_time(waiting_s=0.5, mixing_s=0.25)
    stats.record_broken()
    assert stats.now() == (Counter({2: 1, 3: 1}), Counter({2: 1}), 0.5, 0.25, 1)
    assert stats.now().mixed == 2 and mean_of(stats.now().sizes) == 2.5


# --- the learning rate at the time of mixing

RATE = warm_up(0.2, updates=3, then=cosine(0.2, start=3, end=9))
UPDATES = 8


def small_job() -> Job:
    model = small_mlp()
    return Job(model=model, counts=(len(model.blocks),), schedule="dp", batches=2 * UPDATES, seed=3)


def plain_stage(job: Job) -> Stage:
    """Build a stage with SGD without momentum."""
    make = partial(torch.optim.SGD, lr=1.0)
    return make_stage(job.model, job.counts, 0, make, seed=job.seed, criterion=job.criterion)


def train(job: Job, stage: Stage, mixer: Any, samples: Callable[[int], int]) -> None:
    """Run all updates of one replica; `samples` maps its micro-batch numbers to those of the job."""
    feed = fed(
        inputs=lambda m: job.batch(samples(m))[0],
        targets=lambda m: (job.batch(samples(m))[1], job.criterion.count(job.batch(samples(m))[1])),
        learning_rate=RATE,
    )
    end = local_transports(1)[0]
    shape = PipelineSpec(stages=1, mixing=True)
    executor = Executor(stage, end, position=0, spec=shape, mixer=mixer)
    executor.run(program(SCHEDULES["dp"], shape, 0, range(UPDATES)), feed)
    mixer.drain()
    mixer.close()


class RecordingPartialReduce(PartialReduce):
    """Partial reduce that records the step and learning rate of every `mix` call."""

    def mix(self, x: Tensor, step: int, group: Group | None, *, learning_rate: float = 1.0) -> Any:
        mix_calls.append((step, learning_rate))
        return super().mix(x, step, group, learning_rate=learning_rate)


mix_calls: list[tuple[int, float]] = []


@pytest.mark.parametrize("timing", ["blocking", "background"])
def test_mix_gets_the_learning_rate_of_its_update(timing: Timing) -> None:
    mix_calls.clear()
    job = small_job()
    stage = plain_stage(job)
    sync = RecordingPartialReduce(timing=timing)
    train(job, stage, mixer_of(StageVector(stage), sync, comm_context(Room(1), 0)), lambda m: m)
    assert mix_calls and mix_calls[0] == (1, RATE(0)), "the first update has a rate too"
    assert all(rate == RATE(step - 1) for step, rate in mix_calls)
    assert timing == "background" or len(mix_calls) == UPDATES


def test_slowmo_after_every_step_equals_its_recurrence() -> None:
    """x <- a - alpha lr u, u <- beta u + (a - mean of the replicas' steps from a) / lr, with lr of that very step."""
    alpha = 0.8
    beta = 0.6
    job = small_job()
    room = Room(2)
    stages = [plain_stage(job) for _ in range(2)]
    mixers = []
    for number, stage in enumerate(stages):
        vector = StageVector(stage)
        sync = LocalSgd(LocalSteps(local_steps=1), OuterOptimiser(SlowMo(alpha=alpha, beta=beta)))
        sync.begin(vector.read())
        mixers.append(mixer_of(vector, sync, comm_context(room, number)))
    run_concurrently(*(lambda n=n: train(job, stages[n], mixers[n], lambda m: 2 * m + n) for n in range(2)))  # type: ignore[misc]

    unsplit = Unsplit(job)
    weights = [p for module in unsplit.modules for p in module.parameters()]
    slow = [torch.zeros_like(p) for p in weights]
    for step in range(UPDATES):
        for number in range(2):  # the mean of the two steps from a is one step along the mean of the gradients
            (unsplit.loss(unsplit.modules, 2 * step + number) / 2).backward()
        for p, u in zip(weights, slow, strict=True):
            u.mul_(beta).add_(p.grad)
            p.data.sub_(u, alpha=alpha * RATE(step))
            p.grad = None
    for stage in stages:
        assert_equal(stage.state.model_state(), unsplit.state(), tolerance=2e-5)
