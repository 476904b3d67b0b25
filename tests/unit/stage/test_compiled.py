"""Which code a compiled block runs for which shapes."""

import pytest
import torch
from torch import nn

from pipeline.stage.compiled import MAX_DYNAMIC_COMPILATIONS, MAX_FIXED_COMPILATIONS, STEADY_CALLS, CompiledBlock
from tests.conftest import thorough

pytestmark = thorough


class Backend:
    """Notes for each graph, and for each call of one, whether its shapes are fixed."""

    def __init__(self):
        self.graphs = []
        self.calls = []

    def __call__(self, graph, inputs):
        kind = "dynamic" if any(isinstance(value, torch.SymInt) for value in inputs) else "fixed"
        self.graphs.append(kind)
        return lambda *values: self.calls.append(kind) or graph(*values)


@pytest.fixture
def backend():
    torch.compiler.reset()
    yield Backend()
    torch.compiler.reset()


class Layer(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.inner = nn.Linear(width, width)

    def forward(self, hidden, scale=1.0):
        return self.inner(hidden).tanh() * scale


def test_blocks_share_their_code_and_a_short_batch_leaves_the_full_ones_on_fixed_code(backend):
    first, second, wider = (CompiledBlock(Layer(width), backend=backend) for width in (4, 4, 5))
    wider(torch.ones(20, 5))
    for rows in (20, 7, 9, 11, 20):
        second(first(torch.ones(rows, 4, requires_grad=True)))
    assert backend.graphs == ["fixed", "fixed", "dynamic"]
    assert backend.calls == ["fixed"] * 3 + ["dynamic"] * 6 + ["fixed"] * 2


def test_full_batches_get_fixed_code_after_a_short_first_one(backend):
    block = CompiledBlock(Layer(4), backend=backend)
    for rows in (7, *[20] * STEADY_CALLS):
        block(torch.ones(rows, 4))
    assert backend.graphs == ["fixed", "dynamic", "fixed"]


def test_a_number_that_keeps_changing_ends_the_compilation_of_fixed_code():
    torch.compiler.reset()
    layer = Layer(4)
    block = CompiledBlock(layer, backend="aot_eager")
    before = torch._dynamo.utils.counters["stats"]["unique_graphs"]
    for step in range(20):
        torch.testing.assert_close(block(torch.ones(3, 4), step + 0.5), layer(torch.ones(3, 4), step + 0.5))
    assert torch._dynamo.utils.counters["stats"]["unique_graphs"] - before <= MAX_FIXED_COMPILATIONS + 2


class Scheduled(nn.Module):
    def __init__(self):
        super().__init__()
        self.step = 0
        self.dropout = nn.Dropout(0.0)

    def forward(self, hidden):
        return self.dropout(hidden) * self.step


@pytest.mark.parametrize("changed", ["an integer", "the rate of dropout"])
def test_a_number_that_dynamic_code_is_fixed_to_ends_the_compilations_of_all_blocks_of_its_class(backend, changed):
    layers = [Scheduled() for _ in range(3)]
    exhausted = set()
    blocks = [CompiledBlock(layer, backend=backend, exhausted=exhausted) for layer in layers]

    def run(step):
        for layer, block in zip(layers, blocks, strict=True):
            layer.step, layer.dropout.p = (step, 0.0) if changed == "an integer" else (1, step / 100)
            torch.manual_seed(step)
            found = block(torch.ones(3, 4))
            torch.manual_seed(step)
            torch.testing.assert_close(found, layer(torch.ones(3, 4)))

    for step in range(2, 40):
        run(step)
    # The second block is the first to need dynamic code, so one compilation does not count against the first block.
    assert len(backend.graphs) == MAX_FIXED_COMPILATIONS + MAX_DYNAMIC_COMPILATIONS + 1
    backend.calls.clear()
    run(2)
    assert backend.calls == ["fixed"] * 3  # the code that exists is still used
