"""Models partitioned by `heturun.cut`, trained in the real engine and compared with plain PyTorch loops."""

import copy
import gc
from dataclasses import replace

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import heturun
from pipeline.models.profiler import profile_blocks
from pipeline.models.replay.criterion import WeightedMean
from pipeline.stage.blocks import StageOptions
from pipeline.transport.local import local_transports
from tests.conftest import thorough
from tests.helpers.model_families import FAMILIES
from tests.helpers.pipeline_harness import OPTIMIZERS, Job, run_threads
from tests.unit.models.test_cut import plain_loss


def make_job(name, schedule, *, dropout=False, stages=3, **more):
    """Return the model, its micro-batches of changing size and length, and the job that trains them."""
    family = FAMILIES[name]
    model = family.model()
    if not dropout:
        for module in model.modules():
            if isinstance(module, nn.Dropout):
                module.p = 0.0
            elif isinstance(getattr(module, "dropout", None), float):
                module.dropout = 0.0
    batches = [family.batch(2 + index % 2, index % 3 == 1) for index in range(6)]
    layered = heturun.cut(model, batches[0], loss=family.loss)

    def batch(index):
        inputs = layered.recipe.batches.flatten(batches[index])
        return inputs, (torch.ones(2 + index % 2),)

    blocks = len(layered.blocks)
    counts = tuple((stage + 1) * blocks // stages - stage * blocks // stages for stage in range(stages))
    microbatches = 1 if schedule == "pipedream" else 2
    job = Job(
        model=layered, counts=counts, schedule=schedule, microbatches=microbatches, batches=6 // microbatches,
        criterion=WeightedMean(), batch=batch, **more,
    )  # fmt: skip
    return model, batches, job


def train(job):
    state = run_threads(job, local_transports(job.workers))[1]
    return {name.removeprefix("model."): tensor for name, tensor in state.items() if name.startswith("model.")}


def assert_trained_like(state, reference):
    expected = reference.state_dict()
    assert {id(each) for each in reference.parameters()} == {
        id(parameter) for name, parameter in reference.named_parameters(remove_duplicate=False) if name in state
    }
    torch.testing.assert_close(state, {name: expected[name] for name in state}, rtol=1e-4, atol=2e-5)


@thorough(except_cases=["gpt2-*", "unet-*", "llama+lora-*", "loose_state-*", "repeated_layers-*"])
@pytest.mark.parametrize(
    ("name", "options"),
    [
        *((name, {}) for name in ("gpt2", "t5", "mixtral", "llava", "unet", "loose_state", "repeated_layers")),
        ("llama+lora", {}),
        ("gpt2", {"recompute": True}),
        ("unet", {"recompute": True}),
        ("per_sample", {"compile": True, "compile_backend": "eager"}),
    ],
)
def test_1f1b_equals_gradient_accumulation_on_the_whole_model(name, options):
    model, batches, job = make_job(name, "1f1b", options=StageOptions(**options))
    untouched = copy.deepcopy(model.state_dict())
    state = train(job)
    torch.testing.assert_close(model.state_dict(), untouched, rtol=0, atol=0)
    optimizer = OPTIMIZERS["sgd"](model.train().parameters())
    for first in range(0, 6, 2):
        optimizer.zero_grad()
        for index in (first, first + 1):
            (plain_loss(FAMILIES[name], model, batches[index]) * (2 + index % 2) / 5).backward()
        optimizer.step()
    assert_trained_like(state, model)


@pytest.mark.parametrize("name", ["llama", "llama+checkpointing", "checkpointed"])
def test_pipedream_uses_each_stages_stashed_weights(name):
    model, batches, job = make_job(name, "pipedream", stages=2)
    state = train(job)
    first_stage = {name for block in job.model.skeletons[: job.counts[0]] for name, _ in block.named_parameters()}
    optimizer = OPTIMIZERS["sgd"](model.train().parameters())
    history = [copy.deepcopy(model.state_dict())]
    for index, batch in enumerate(batches):
        stale = copy.deepcopy(model)  # the first stage is one update behind
        stale.load_state_dict({key: history[max(0, index - 1)][key] for key in first_stage}, strict=False)
        stale.zero_grad()
        plain_loss(FAMILIES[name], stale, batch).backward()
        for parameter, used in zip(model.parameters(), stale.parameters(), strict=True):
            parameter.grad = used.grad
        optimizer.step()
        history.append(copy.deepcopy(model.state_dict()))
    assert_trained_like(state, model)


@pytest.mark.parametrize("name", ["gpt2", "whisper+layerdrop"])
def test_dropout_does_not_depend_on_the_partition(name):
    _, _, job = make_job(name, "gpipe", dropout=True)
    whole = replace(job, counts=(len(job.model.blocks),))
    torch.testing.assert_close(train(job), train(whole), rtol=1e-5, atol=1e-6)


def test_every_block_can_be_profiled():
    model, _, job = make_job("llama", "1f1b")
    costs = profile_blocks(job.model, batch=3, device="cpu", clock=iter(range(10_000)).__next__, repeats=1, warmup=0)
    assert [cost.name for cost in costs][1:4] == [f"model.layers.{index}" for index in range(3)]
    assert sum(cost.parameter_bytes for cost in costs) == sum(each.nbytes for each in model.parameters())
    assert all(cost.output_bytes >= 3 * 12 * 32 * 4 for cost in costs[:-1])


def test_a_kept_reference_to_a_parameter_has_the_stashed_version():
    class Kept(nn.Linear):
        def __init__(self, *sizes):
            super().__init__(*sizes)
            self.kept = [self.weight]

        def forward(self, x):
            return F.linear(x, self.kept[0], self.bias)

    def trained(kind):
        torch.manual_seed(0)
        model = nn.Sequential(*(part for _ in range(3) for part in (kind(6, 6), nn.Tanh())))
        batches = [(torch.randn(2, 6), torch.arange(2)) for _ in range(6)]
        job = Job(
            model=heturun.cut(model, batches[0]), counts=(2, 1), schedule="pipedream", microbatches=1, batches=6,
            criterion=WeightedMean(), batch=lambda index: (batches[index], (torch.ones(2),)),
        )  # fmt: skip
        return train(job)

    torch.testing.assert_close(trained(Kept), trained(nn.Linear), rtol=0, atol=0)


@pytest.mark.parametrize("name", ["llama", "unet"])
def test_a_forward_leaves_no_tensor_to_the_garbage_collector(name):
    layered = make_job(name, "1f1b")[2].model
    with layered.scratch(torch.device("cpu")) as blocks:
        tensors = layered.sample(2)
        for block in blocks:
            block(*tensors)  # the first call may import modules
            gc.collect()
            gc.set_debug(gc.DEBUG_SAVEALL)
            try:
                tensors = block(*tensors)
                gc.collect()
                assert not [each.shape for each in gc.garbage if type(each) is torch.Tensor]
            finally:
                gc.set_debug(0)
                gc.garbage.clear()
