"""Per-block RNG: blocks that draw random numbers are detected, seeded for recomputation, and hold the RNG lock."""

import threading
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional
from torchvision.ops import StochasticDepth

from pipeline.models import Block, LayeredModel
from pipeline.models.layered import build_blocks
from pipeline.stage.rng import GENERATOR_LOCK, WATCHED, SeededCaller, generators_of
from pipeline.stage.stage import StageOptions
from pipeline.transport.local import local_transports
from pipeline.zoo import make_model
from tests.helpers.pipeline_harness import Job, Unsplit, assert_equal, classification_batch, cuts, run_threads
from tests.unit.zoo.test_bert import NO_DROPOUT, tiny

CPU = torch.device("cpu")
LARGE = 50.0


class FunctionalDropout(nn.Module):
    """Functional dropout, which inspecting the modules does not reveal."""

    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(12, 12)

    def forward(self, x: Tensor) -> Tensor:
        return functional.dropout(torch.tanh(self.linear(x)), 0.4, training=self.training)


class StochasticDepthBlock(nn.Module):
    """A residual branch with stochastic depth."""

    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(12, 12)
        self.depth = StochasticDepth(0.5, "row")

    def forward(self, x: Tensor) -> Tensor:
        return x + self.depth(torch.tanh(self.linear(x)))


class LayerDrop(nn.Module):
    """A layer that is skipped depending on a CPU random number, like LayerDrop in transformers."""

    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(12, 12)

    def forward(self, x: Tensor) -> Tensor:
        return x + torch.tanh(self.linear(x)) * float(not self.training or torch.rand([]) > 0.5)


class LateDropout(nn.Module):
    """Applies dropout only to large inputs, which arrive after the detection phase."""

    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(12, 12)

    def forward(self, x: Tensor) -> Tensor:
        dropping = self.training and bool(x.abs().max() > LARGE)
        return functional.dropout(torch.tanh(self.linear(x)), 0.4, training=dropping)


class Deterministic(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(12, 12)

    def forward(self, x: Tensor) -> Tensor:
        return torch.tanh(self.linear(x))


KINDS: dict[str, Callable[[], nn.Module]] = {
    "functional": FunctionalDropout, "deep": StochasticDepthBlock, "skipped": LayerDrop,
    "late": LateDropout, "quiet": Deterministic,
}  # fmt: skip


def model_of(kind: str) -> LayeredModel:
    """Return a model with two pairs of a `kind` block and a deterministic one, and a head."""
    bodies = [KINDS[kind], Deterministic, KINDS[kind], Deterministic]
    blocks = [Block(f"b{n}", f"b{n}.", build) for n, build in enumerate(bodies)]
    blocks.append(Block("head", "head.", lambda: nn.Sequential(OrderedDict(linear=nn.Linear(12, 5)))))
    return LayeredModel(kind, tuple(blocks), 0, 1, lambda batch: classification_batch(0, size=batch)[0])


@pytest.mark.parametrize("schedule", ["gpipe", "1f1b"])
@pytest.mark.parametrize("kind", ["functional", "deep", "skipped"])
def test_random_numbers_do_not_depend_on_recomputation_or_partition(kind: str, schedule: str) -> None:
    model = model_of(kind)
    expected = None
    for stages, recompute in ((1, False), (1, True), (3, False), (3, True)):
        counts = cuts(len(model.blocks), stages)
        options = StageOptions(recompute=recompute)
        job = Job(model=model, counts=counts, schedule=schedule, microbatches=3, batches=3, options=options)
        _, state = run_threads(job, local_transports(stages, timeout_s=60))
        expected = expected or Unsplit(job).train()
        assert_equal(state, expected, tolerance=0)
    still = Job(model=model_of("quiet"), counts=(5,), schedule="gpipe", microbatches=3)
    assert not torch.equal(expected["model.head.linear.weight"], Unsplit(still).train()["model.head.linear.weight"])


def test_block_that_starts_using_the_rng_late_is_recomputed_identically() -> None:
    def batch(microbatch: int) -> tuple[tuple[Tensor, ...], tuple[Tensor, ...]]:
        (x,), targets = classification_batch(microbatch)
        return (x if microbatch < 2 * WATCHED else x.sign() * 2 * LARGE,), targets

    states = []
    for recompute in (False, True):
        job = Job(
            model=model_of("late"), counts=(5,), schedule="gpipe", microbatches=4, batches=3, batch=batch,
            options=StageOptions(recompute=recompute),
        )  # fmt: skip
        _, state = run_threads(job, local_transports(1))
        states.append(state)
        assert_equal(state, Unsplit(job).train(), tolerance=0)
    assert_equal(states[1], states[0], tolerance=0)


# --- detection of RNG use


def run(
    draws: SeededCaller, part: int, function: Callable[..., Any], *arguments: Any, times: int = WATCHED
) -> list[Any]:
    return [draws.call(part, number, function, *arguments) for number in range(times)]


@pytest.mark.parametrize("kind", KINDS)
def test_rng_use_is_detected_by_running_the_block(kind: str) -> None:
    draws = SeededCaller(generators_of(CPU))
    run(draws, 3, KINDS[kind]().train(), torch.ones(2, 12))
    assert draws.drawing == (set() if kind in ("quiet", "late") else {3})


@pytest.mark.parametrize("dropout", [True, False])
def test_bert_blocks_except_the_head_use_the_rng_only_with_dropout(dropout: bool) -> None:
    model = tiny() if dropout else tiny(NO_DROPOUT)
    draws = SeededCaller(generators_of(CPU))
    tensors = model.sample(2)
    for index, block in enumerate(build_blocks(model, 0, 4, 0)):
        tensors = run(draws, index, block.train(), *tensors)[-1]
        tensors = tensors if isinstance(tensors, tuple) else (tensors,)
    assert draws.drawing == ({0, 1, 2} if dropout else set())


def test_mlp_blocks_use_the_rng_only_with_dropout() -> None:
    for dropout, drawing in ((0.1, {0, 1}), (0.0, set())):
        model = make_model("mlp", inputs=4, width=4, depth=3, num_classes=4, dropout=dropout)
        draws = SeededCaller(generators_of(CPU))
        x = torch.ones(2, 4)
        for index, block in enumerate(build_blocks(model, 0, 3, 0)):
            x = run(draws, index, block.train(), x)[-1]
        assert draws.drawing == drawing


class Philox:
    """A fake CUDA generator, whose state is a seed and an offset."""

    def __init__(self) -> None:
        self.seed = self.offset = 0

    def manual_seed(self, seed: int) -> None:
        self.seed = seed
        self.offset = 0

    def get_state(self) -> Tensor:
        return torch.tensor([self.seed, self.offset])

    def draw(self) -> tuple[int, int]:
        self.offset += 4
        return self.seed, self.offset


def test_on_a_gpu_both_generators_are_seeded_and_watched() -> None:
    host = Philox()
    device = Philox()
    draws = SeededCaller((host, device))
    assert run(draws, 0, host.draw) == [(0, 4), (1, 4)]
    assert run(draws, 1, device.draw) == [(0, 4), (1, 4)]
    assert run(draws, 2, lambda: (host.seed, device.seed)) == [(0, 0), (1, 1)]
    assert draws.drawing == {0, 1}


def test_only_blocks_that_use_the_rng_take_the_generator_lock() -> None:
    draws = SeededCaller(generators_of(CPU))
    assert run(draws, 0, GENERATOR_LOCK.locked, times=WATCHED + 2) == [True] * WATCHED + [False] * 2
    noisy = run(draws, 1, lambda: (torch.rand(1), GENERATOR_LOCK.locked()), times=WATCHED + 2)
    assert all(locked for _, locked in noisy)
    assert len({float(number) for number, _ in noisy}) == WATCHED + 2
    with GENERATOR_LOCK:  # a deterministic block neither waits for the lock nor touches the RNG
        before = torch.get_rng_state()
        assert draws.call(0, 99, lambda: "done") == "done"
        assert torch.equal(torch.get_rng_state(), before)


def test_deterministic_stages_in_threads_run_concurrently() -> None:
    meeting = threading.Barrier(2, timeout=20)
    met = []

    def stage() -> None:
        draws = SeededCaller(generators_of(CPU))
        run(draws, 0, lambda: None)
        met.append(draws.call(0, 5, meeting.wait))

    threads = [threading.Thread(target=stage) for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert sorted(met) == [0, 1]
