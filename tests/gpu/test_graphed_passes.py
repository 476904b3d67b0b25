"""A stage with CUDA graphs, mostly on the simulated GPU: it equals an eager stage, or finds out that it would not."""

import itertools
import random
from collections import deque
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

from pipeline.errors import UserError
from pipeline.models.criterion import Classification
from pipeline.models.labels import LateChecks
from pipeline.models.layered import Block, LayeredModel
from pipeline.stage.blocks import GraphOptions, StageOptions
from pipeline.stage.build import make_stage
from pipeline.stage.graphs import memory, passes
from tests import cuda_stand_in, simulated_gpu
from tests.conftest import thorough

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]

GPU = torch.device("cuda", 0)
WIDTH = 6
BATCHES = 14


class Layer(nn.Module):
    """A linear layer with BatchNorm and dropout, after which `extra(layer, hidden)` runs."""

    def __init__(self, extra):
        super().__init__()
        self.inner = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.BatchNorm1d(WIDTH), nn.Dropout(0.3))
        self.scale = 1.0
        self.extra = extra

    def forward(self, hidden):
        return self.extra(self, self.inner(hidden).tanh() * self.scale)


def middle_stage(extra, *, graphs, window=3, compile=False, **graph_options):
    """Return the second of three stages; it has two layers, of which the last has the `extra`."""
    extras = [plain, plain, extra, plain]
    blocks = tuple(Block(str(n), f"{n}.", partial(Layer, extra)) for n, extra in enumerate(extras))
    model = LayeredModel("layers", blocks, 0, 0, lambda size: (torch.zeros(size, WIDTH),))
    graphs = GraphOptions(**graph_options) if graphs else None
    options = StageOptions(graphs=graphs, compile=compile, compile_backend="aot_eager")
    sgd = partial(torch.optim.SGD, lr=0.1, momentum=0.9)
    return make_stage(
        model, (1, 2, 1), 1, sgd, seed=3, criterion=None, in_flight={1: window}, device=GPU, options=options
    )


def train(stage, *, after_update=lambda stage, batch: None, rows=lambda batch: 4, gradients=None, batches=BATCHES):
    """Run PipeDream's order; return all messages, each as late as it may be read, and the final state."""
    random.seed(0)
    np.random.seed(0)
    generator = torch.Generator().manual_seed(1)
    messages = []
    in_flight = deque()

    def backward():
        batch, outputs = in_flight.popleft()
        messages.extend(output.clone() for output in outputs)  # the next stage has them before it sends a gradient
        upstream = tuple(torch.randn(output.shape, generator=generator).to(GPU) for output in outputs)
        messages.extend(stage.backward(batch, upstream if gradients is None else gradients(batch, upstream)))
        stage.update(0.1)
        after_update(stage, batch)
        stage.passes.expect_changes()

    for batch in range(batches):
        outputs = stage.forward(batch, (torch.randn(rows(batch), WIDTH, generator=generator).to(GPU),))
        in_flight.append((batch, outputs))
        if len(in_flight) == stage.chunks[0].window:
            backward()
    while in_flight:
        backward()
    generators = [torch.get_rng_state(), torch.cuda.get_rng_state()]
    return [tensor.cpu() for tensor in (*messages, *stage.state.model_state().values(), *generators)]


def compared(make_extra, *, window=3, **options):
    """Return whether graphs give the eager results, how many forwards they served, and why the stage gave them up."""
    expected = train(middle_stage(make_extra(), graphs=False, window=window), **options)
    stage = middle_stage(make_extra(), graphs=True, window=window)
    actual = train(stage, **options)
    is_equal = all(torch.equal(one, other) for one, other in zip(actual, expected, strict=True))
    return is_equal, stage.passes.replayed, stage.passes.eager_reason


def plain(layer, hidden):
    return hidden


def counts_in_an_attribute(layer, hidden):
    layer.scale *= 0.99
    return hidden


def counts_in_a_closure():
    calls = []
    return lambda layer, hidden: calls.append(1) or hidden / len(calls)


def counts_in_c():
    calls = itertools.count(1)
    return lambda layer, hidden: hidden * next(calls)


def differs_in_a_capture(layer, hidden):
    return hidden * (1.01 if torch.cuda.is_current_stream_capturing() else 1.0)


def fails_in_a_capture(error):
    def extra(layer, hidden):
        if torch.cuda.is_current_stream_capturing():
            raise error
        return hidden

    return extra


def clamps_a_weight(layer, hidden):
    layer.inner[1].bias.data.mul_(0.9)
    return hidden


class KeptWeight:
    """Uses a weight that it has taken from the layer once."""

    weight = None

    def __call__(self, layer, hidden):
        if self.weight is None:
            self.weight = layer.inner[0].weight
        return hidden + 1e-4 * self.weight.sum()


def with_hook(layer, hidden):
    weight = layer.inner[0].weight
    if not weight._backward_hooks:
        weight.register_hook(lambda gradient: 0.5 * gradient)
    return hidden


OBSTACLES = {
    "LayerDrop": (lambda: lambda layer, hidden: hidden * float(torch.rand(()) < 0.9), "random numbers on the CPU"),
    "random": (lambda: lambda layer, hidden: hidden * random.random(), "random numbers on the CPU"),
    "NumPy": (lambda: lambda layer, hidden: hidden * np.random.rand(), "random numbers on the CPU"),
    "attribute": (lambda: counts_in_an_attribute, "its passes change 2.scale"),
    "closure": (counts_in_a_closure, "its passes change calls"),
    "object in C": (counts_in_c, "its code uses calls, in which"),
    "read": (lambda: lambda layer, hidden: hidden / hidden.abs().max().item(), "its capture failed"),
    "frozen number": (lambda: differs_in_a_capture, "a replay differs"),
    "error": (lambda: fails_in_a_capture(ValueError("no")), "its capture failed (no)"),
    "memory": (lambda: fails_in_a_capture(torch.OutOfMemoryError()), "do not fit"),
    "written weight": (lambda: clamps_a_weight, "writes to trained weights"),
    "kept weight": (KeptWeight, "other than through the attribute"),
    "hook": (lambda: with_hook, "gradient hooks"),
}


def try_obstacles():
    return {name: compared(make_extra) for name, (make_extra, _) in OBSTACLES.items()}


def test_a_stage_that_a_replay_would_get_wrong_stays_eager_and_its_trials_leave_no_trace():
    for name, (is_equal, replayed, reason) in simulated_gpu.run(try_obstacles).items():
        assert (is_equal, replayed) == (True, 0) and OBSTACLES[name][1] in reason, (name, is_equal, replayed, reason)


def set_scale(batches, stage, batch):
    if batch in batches:
        stage.modules[0][1].scale *= 0.5


def move_buffer(stage, batch):
    if batch == 6:
        norm = stage.modules[0][1].inner[1]
        norm.running_mean.data = norm.running_mean + 1


def load_buffer(stage, batch):
    if batch == 6:
        stage.state.restore({"model.1.inner.1.running_var": torch.full((WIDTH,), 3.0)})


def rejoin(stage, batch):
    if batch == 6:
        stage.state.restore({name: value / 2 for name, value in stage.state.model_state().items() if value.dim()})


def freeze(stage, batch):
    if batch == 6:
        stage.modules[0][1].inner[1].eval()


def two_outputs():
    return lambda layer, hidden: (hidden, hidden.square())


def without_second(batches, batch, gradients):
    return (gradients[0], torch.empty(0, device=GPU)) if batch in batches else gradients


def try_changes():
    unchanged = partial(compared, lambda: plain)
    return {
        "none": unchanged(),
        "one version": unchanged(window=1),
        "short batch": unchanged(rows=lambda batch: 3 if batch == 9 else 4),
        "two layouts": unchanged(rows=lambda batch: 3 + batch % 2, batches=20),
        "no layout recurs": unchanged(rows=lambda batch: 2 + batch),
        "a number": unchanged(after_update=partial(set_scale, [6])),
        "a number, always": unchanged(after_update=partial(set_scale, range(30)), batches=30),
        "an address": unchanged(after_update=move_buffer),
        "a loaded buffer": unchanged(after_update=load_buffer),
        "loaded weights": unchanged(after_update=rejoin, window=1),
        "the mode": unchanged(after_update=freeze),
        "an unused output": compared(two_outputs, gradients=partial(without_second, range(BATCHES))),
        "a gradient goes": compared(two_outputs, gradients=partial(without_second, [8])),
        "a gradient comes": compared(two_outputs, gradients=partial(without_second, range(8))),
    }


def test_graphs_follow_changes_of_shapes_and_of_the_model():
    found = simulated_gpu.run(try_changes)
    assert {name for name, (is_equal, *_) in found.items() if not is_equal} == set()
    replayed = {name: count for name, (_, count, _) in found.items()}
    assert replayed["none"] == replayed["one version"] == replayed["an unused output"] == BATCHES - 3
    assert (replayed["short batch"], replayed["two layouts"], replayed["no layout recurs"]) == (BATCHES - 4, 14, 0)
    assert replayed["a number"] == replayed["an address"] == replayed["the mode"] == BATCHES - 5  # two are in flight
    assert {name: reason for name, (*_, reason) in found.items() if reason} == {
        "a number, always": "1.scale keeps changing",
        "a gradient goes": passes.CHANGING_GRADIENTS,
        "a gradient comes": passes.CHANGING_GRADIENTS,
    }


def try_planted_faults():
    backward = passes.GraphedPasses.backward

    def without_clones(self, microbatch, gradients, chunk):
        replay = self._replays.get((chunk, microbatch))
        cloned = backward(self, microbatch, gradients, chunk)
        return cloned if replay is None else tuple(replay.pair.gradients.of_inputs)

    found = {}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(passes.GraphedPasses, "backward", without_clones)
        found["an overwritten message"] = compared(lambda: plain)[0]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(passes.GraphedPasses, "expect_changes", lambda self: None)
        found["a stale address"] = compared(lambda: plain, after_update=move_buffer)[0]
        found["a frozen number"] = compared(lambda: plain, after_update=partial(set_scale, [6]))[0]
    with pytest.MonkeyPatch.context() as patch:
        load = memory.FixedWeights.load
        patch.setattr(memory.FixedWeights, "load", lambda self, entry: self._loaded or load(self, entry))
        found["a stale version"] = compared(lambda: plain)[0]
    return found


def test_the_simulated_gpu_shows_faults_that_are_planted_in_the_graphs():
    found = simulated_gpu.run(try_planted_faults)
    assert found == dict.fromkeys(
        ["an overwritten message", "a stale address", "a frozen number", "a stale version"], False
    )


def train_with_a_wrong_label():
    blocks = (Block("0", "0.", partial(Layer, plain)),)
    model = LayeredModel("layer", blocks, 0, 0, lambda size: (torch.zeros(size, WIDTH),))
    criterion = Classification()
    options = StageOptions(graphs=GraphOptions())
    stage = make_stage(model, (1,), 0, torch.optim.SGD, seed=0, criterion=criterion, device=GPU, options=options)
    with pytest.raises(UserError) as error, LateChecks(lambda event: event.synchronize()).collecting():
        for batch in range(BATCHES):
            labels = (torch.tensor([0, 1, 77 if batch == 8 else 2]).to(GPU),)
            stage.forward(batch, (torch.randn(3, WIDTH),), labels, criterion.count(labels))
            stage.backward(batch)
            stage.update(0.1)
    return str(error.value), stage.passes.replayed


def test_a_replay_checks_its_labels():
    message, replayed = simulated_gpu.run(train_with_a_wrong_label)
    assert "the label 77 is out of range" in message and replayed > 5


def train_with_little_free_memory():
    reserved = itertools.count(step=1000)
    torch.cuda.memory_reserved = lambda device: next(reserved)
    torch.cuda.mem_get_info = lambda device: (999, 10**9)
    return compared(lambda: plain)


def test_graphs_are_given_up_unless_an_eager_pass_fits_beside_them():
    is_equal, replayed, reason = simulated_gpu.run(train_with_little_free_memory)
    assert (is_equal, replayed) == (True, 0) and "too little memory" in reason


def reads_a_value(layer, hidden):
    return hidden / hidden.abs().max().item()


def keeps_much_memory(layer, hidden):
    """Keeps 300 MB for its backward. Three of them fit into 1 GB, but no pool fits beside the passes in flight."""
    return hidden * torch.ones(75 * 10**6, device=hidden.device)[:WIDTH]


def try_torchs_own_graphs():
    found = {}
    for name, extra in {"plain": plain, "compiled": plain, "read": reads_a_value, "memory": keeps_much_memory}.items():
        stage = middle_stage(extra, graphs=True, compile=name == "compiled", window=3)
        launched = []

        def count(stage, batch, launched=launched):
            counts = cuda_stand_in.counts()
            launched.append(counts.kernels + counts.library_calls)

        train(stage, after_update=count)
        found[name] = stage.passes.replayed, stage.passes.eager_reason, launched[-4] - launched[-5]
        stage.passes.close()
        torch.cuda.empty_cache()
    return found, torch.cuda.memory_reserved()


@thorough
def test_torchs_own_graphs_replay_compiled_blocks_and_a_failed_capture_frees_its_memory():
    hardware = cuda_stand_in.Hardware(memory_bytes=11 * 10**8)
    ((found, reserved_bytes),) = cuda_stand_in.run_ranks(1, try_torchs_own_graphs, hardware=hardware)
    assert found["plain"][:2] == found["compiled"][:2] == (BATCHES - 3, None)
    assert found["read"][0] == 0 and "its capture failed" in found["read"][1]
    assert "memory" in found["memory"][1]
    assert found["plain"][2] < found["read"][2] / 3
    assert reserved_bytes < 2 * 10**8
