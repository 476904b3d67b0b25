"""--auto-compile: the trial at start-up, and the return to eager code after a failure."""

import json

import pytest
import torch
from torch._dynamo.backends.common import aot_autograd
from torch._dynamo.utils import counters
from torch._functorch.aot_autograd import make_boxed_func

from pipeline.models.criterion import BertPretraining, Classification
from pipeline.stage.auto_compile import describe_failure
from pipeline.stage.build import make_stage
from pipeline.stage.compile_trial import Mismatch
from pipeline.stage.stage import StageOptions
from pipeline.train.checks.compiled import try_blocks
from pipeline.zoo import bert
from tests.conftest import thorough
from tests.helpers.log_capture import logged_lines
from tests.helpers.pipeline_harness import small_mlp

pytestmark = thorough

MODEL = small_mlp(batchnorm=True, dropout=0.3)
BERT = {"vocab_size": 50, "hidden_size": 8, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 8}


@pytest.fixture(autouse=True)
def fresh_compiler():
    torch.compiler.reset()
    with torch._functorch.config.patch(force_non_lazy_backward_lowering=False):
        yield
    torch.compiler.reset()


class Backend:
    """Runs AOTAutograd's graphs as they are, and counts the calls. It can spoil their results, or fail."""

    def __init__(self, *, forward=lambda tensor: tensor, backward=lambda tensor: tensor):
        self.calls = 0
        self.fails_to_compile = None  # "forward" or "backward"
        self.fails_at_call = None
        compilers = self._compiler("forward", forward), self._compiler("backward", backward)
        self._backend = aot_autograd(fw_compiler=compilers[0], bw_compiler=compilers[1])

    def __call__(self, graph, inputs):
        return self._backend(graph, inputs)

    def _compiler(self, kind, spoil):
        def compile_graph(graph, inputs):
            if self.fails_to_compile == kind:
                raise RuntimeError(f"no kernel for this {kind}\nand many details")

            def run(*values):
                self.calls += kind == "forward"
                if kind == "forward" and self.calls == self.fails_at_call:
                    raise RuntimeError("the kernel cannot be launched")
                results = graph(*values)
                return [spoil(x) if torch.is_tensor(x) and x.is_floating_point() else x for x in results]

            return make_boxed_func(run)

        return compile_graph


def stage_of(backend, *, model=MODEL, criterion=None, counts=None, worker=0, window=1, **options):
    counts = counts or (len(model.blocks),)
    options = StageOptions(auto_compile=backend is not None, compile_backend=backend, **options)
    return make_stage(
        model,
        counts,
        worker,
        lambda groups: torch.optim.SGD(groups, lr=0.1),
        seed=0,
        criterion=criterion or Classification(),
        in_flight={worker: window},
        options=options,
    )


def batch(size=8):
    return MODEL.sample(size), (torch.arange(size) % 2,)


def tried(backend, **options):
    stage = stage_of(backend, **options)
    try_blocks(stage, MODEL, *batch(), timeout_s=60)
    backend.calls = 0
    return stage


def forward(stage, number, inputs, targets):
    return stage.forward(number, inputs, targets, Classification().count(targets))


def gradients_of(stage, inputs, targets, *, in_flight=1):
    for number in range(in_flight):
        forward(stage, number, inputs, targets)
    for number in range(in_flight):
        stage.backward(number)
    return stage.weights.gradients


def test_the_trial_leaves_no_trace_and_training_compiles_nothing_more():
    backend = Backend()
    stage = tried(backend)
    eager = stage_of(None)
    torch.testing.assert_close(stage.state.model_state(), eager.state.model_state(), rtol=0, atol=0)
    assert not any(weight.grad is not None for weight in stage.weights.parameters)
    frames = counters["frames"]["total"]

    torch.testing.assert_close(gradients_of(stage, *batch()), gradients_of(eager, *batch()))  # also with dropout
    assert backend.calls == len(MODEL.blocks) + 1  # and the loss
    torch.testing.assert_close(gradients_of(stage, *batch(5)), gradients_of(eager, *batch(5)))
    stage.train(False)
    stage.evaluate(*batch())
    assert (backend.calls, counters["frames"]["total"]) == (len(MODEL.blocks) + 1, frames)


@pytest.mark.parametrize("amp", [None, torch.bfloat16, torch.float16])
def test_a_later_stage_of_bert_is_tested_on_the_inputs_that_training_gives_it(amp):
    model = bert.configured("bert-base", config=json.dumps(BERT), seq_length=6, predictions=2)
    ids, segments, mask = model.sample(4)
    labels = torch.full_like(ids, -1)
    labels[:, 1] = ids[:, 1]
    inputs, targets = (ids, segments, mask + 2 * (labels >= 0)), (labels, torch.arange(4) % 2)
    backend = Backend()
    layout = {"model": model, "criterion": BertPretraining(), "counts": (2, 2), "amp": amp}
    last = stage_of(backend, worker=1, **layout)
    try_blocks(last, model, inputs, targets, timeout_s=60)
    backend.calls = 0
    frames = counters["frames"]["total"]

    last.forward(0, stage_of(None, **layout).forward(0, inputs), targets, BertPretraining().count(targets))
    last.backward(0)
    assert (backend.calls, counters["frames"]["total"]) == (3, frames)


@pytest.mark.parametrize(
    ("spoilt", "amp", "named"),
    [
        ({"forward": lambda tensor: tensor * 1.01}, None, "outputs of .* differ from the eager ones by 1.0%"),
        ({"forward": lambda tensor: tensor * 1.2}, torch.bfloat16, "outputs of .* differ"),
        ({"backward": lambda tensor: tensor * 0.5}, torch.bfloat16, "gradients of .* differ"),
        ({"backward": lambda tensor: tensor * torch.nan}, None, "gradients of .* differ"),
    ],
)
def test_the_trial_finds_wrong_results(spoilt, amp, named):
    with pytest.raises(Mismatch, match=named):
        tried(Backend(**spoilt), amp=amp)


@pytest.mark.parametrize("kind", ["forward", "backward"])
def test_a_later_compilation_that_fails_leaves_the_stage_eager_with_one_line(kind):
    backend = Backend()
    stage = tried(backend, name="stage 3")
    backend.fails_to_compile = kind
    (rows,), targets = batch()
    inputs = (rows.t().contiguous().t(),)  # other strides need other code
    with logged_lines() as lines:
        found = gradients_of(stage, inputs, targets, in_flight=2)

    torch.testing.assert_close(found, gradients_of(stage_of(None), inputs, targets, in_flight=2))
    assert backend.calls == 0
    line = f"warning: stage 3 runs uncompiled, since torch.compile has failed (no kernel for this {kind})"
    assert [message for message in lines if "uncompiled" in message] == [line]


@pytest.mark.parametrize(("recompute", "window"), [(False, 3), (True, 2), (True, 64)], ids=["kept", "layers", "whole"])
def test_micro_batches_in_flight_end_as_they_began_when_a_kernel_fails(recompute, window):
    backend = Backend()
    stage = tried(backend, recompute=recompute, window=window)
    assert (stage.chunks[0].state is not None) == (window == 64)
    backend.fails_at_call = len(MODEL.blocks) + 1 + 3  # the third block of the second micro-batch
    found = gradients_of(stage, *batch(), in_flight=3)

    torch.testing.assert_close(found, gradients_of(stage_of(None), *batch(), in_flight=3))
    assert stage.auto_compiler.eager_reason == "torch.compile has failed (the kernel cannot be launched)"
    assert (backend.calls > backend.fails_at_call) == recompute


def test_an_error_of_the_model_itself_is_raised_and_not_blamed_on_the_compiler():
    stage = tried(Backend())
    (rows,), targets = batch()
    with pytest.raises(RuntimeError, match="dtype"):
        forward(stage, 0, (rows.double(),), targets)
    assert stage.auto_compiler.eager_reason is None


def test_a_missing_c_compiler_is_named_with_its_remedy():
    error = RuntimeError("Failed to find C compiler. Please specify via CC environment variable.")
    assert describe_failure(error).endswith("apt install gcc python3-dev")
