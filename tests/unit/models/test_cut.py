"""A model split by `cut` has the same loss and gradients as the unsplit model in plain PyTorch."""

import copy
from contextlib import nullcontext
from functools import partial
from itertools import pairwise

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from pipeline.errors import UserError
from pipeline.models.layered import build_blocks, full_state
from pipeline.models.replay.blocks import fused
from pipeline.models.replay.cut import cut
from tests.conftest import thorough
from tests.helpers.blocks import named_parameters
from tests.helpers.model_families import FAMILIES, Stack, vectors


def plain_loss(family, model, batch):
    if family.loss is not None:
        return family.loss(model, batch)
    return model(**batch).loss if isinstance(batch, dict) else F.cross_entropy(model(batch[0]).float(), batch[1])


def in_stages(stages, tensors):
    """Run the stages with detached autograd graphs, as on separate workers; return the loss and a backward function."""
    boundaries = []
    for index, stage in enumerate(stages):
        if index:
            received = [each.detach().clone().requires_grad_(each.is_floating_point()) for each in tensors]
            boundaries.append((tensors, received))
            tensors = [each.clone() for each in received]
        tensors = stage(tuple(tensors))
    loss = tensors[0]

    def backward():
        loss.backward()
        for sent, received in reversed(boundaries):
            pairs = [(a, b.grad) for a, b in zip(sent, received, strict=True) if a.requires_grad and b.grad is not None]
            if pairs:
                torch.autograd.backward(*zip(*pairs, strict=True))

    return loss, backward


# (samples, another length or size, training, bf16 autocast)
SITUATIONS = [(2, False, True, False), (3, True, True, False), (1, True, False, False), (4, False, True, True)]


@thorough(
    except_cases=[
        "gpt2",
        "llama+checkpointing",
        "llama+lora",
        "mixtral",
        "bert",
        "t5",
        "vit",
        "unet*",
        "aux-in-attribute",
        "loose_state",
        "written_buffer",
        "repeated_layers",
        "custom_function",
        "checkpointed",
        "per_sample",
    ]
)
@pytest.mark.parametrize("name", FAMILIES)
def test_three_stages_have_the_loss_gradients_and_state_of_the_whole_model(name):
    family = FAMILIES[name]
    model = family.model()
    reference = copy.deepcopy(model)
    layered = cut(model, family.batch(2, False), loss=family.loss)
    blocks = build_blocks(layered, 0, len(layered.blocks), 0)
    assert len(blocks) >= (2 if name in ("custom_function", "checkpointed") else 4)
    assert bool(layered.why_uneven(3)) == (name in ("custom_function", "checkpointed"))
    ends = sorted({0, len(blocks) // 3, 2 * len(blocks) // 3, len(blocks)})
    stages = [fused(blocks[start:stop]) for start, stop in pairwise(ends)]
    for seed, (samples, other, training, autocast) in enumerate(SITUATIONS):
        batch = family.batch(samples, other)
        tolerance = 3e-2 if autocast else 2e-5
        for module in (reference, *blocks):
            module.train(training).zero_grad()
        with torch.autocast("cpu", torch.bfloat16) if autocast else nullcontext():
            torch.manual_seed(seed)
            expected = plain_loss(family, reference, batch)
            torch.manual_seed(seed)
            loss, backward = in_stages(stages, layered.recipe.batches.flatten(batch))
        expected.backward()
        backward()
        torch.testing.assert_close(loss, expected, rtol=tolerance, atol=0)
        wanted = dict(reference.named_parameters(remove_duplicate=False))
        for parameter_name, parameter in named_parameters(layered, blocks):
            gradient = wanted[parameter_name].grad
            assert (parameter.grad is None) == (gradient is None), parameter_name
            if gradient is not None:
                limit = tolerance * max(1e-2, float(gradient.abs().max()))
                torch.testing.assert_close(parameter.grad, gradient, rtol=0, atol=limit, msg=parameter_name)
    torch.testing.assert_close(full_state(layered, blocks), dict(reference.state_dict()))


def test_cutting_leaves_the_model_and_the_random_state_as_they_were():
    family = FAMILIES["efficientnet"]
    model = family.model().eval()
    batch = family.batch(2, False)
    state = copy.deepcopy(model.state_dict())
    random_state = torch.get_rng_state()
    cut(model, batch)
    torch.testing.assert_close(model.state_dict(), state, rtol=0, atol=0)
    assert torch.equal(torch.get_rng_state(), random_state)
    assert not any(module.training for module in model.modules())
    assert all(parameter.grad is None for parameter in model.parameters())


def test_only_the_tensors_that_are_still_needed_cross_a_cut():
    family = FAMILIES["llama"]
    layered = cut(family.model(), family.batch(2, False))
    blocks = build_blocks(layered, 0, len(layered.blocks), 0)
    outputs = fused(blocks[:3])(layered.sample(2))
    assert [tuple(each.shape) for each in outputs if each.is_floating_point()] == [(2, 12, 32)]


def counting_calls(model, x):
    """Depends on a Python counter inside a layer, which a stage that skips the layer cannot know."""
    for layer in model.layers:
        x = layer(x) * (1 + len(model.layers[0].calls))
    return x


class Counting(nn.Linear):
    def __init__(self, *sizes):
        super().__init__(*sizes)
        self.calls = []

    def forward(self, x):
        self.calls.append(1)
        return super().forward(x)


def test_cut_rejects_a_model_whose_split_loss_differs():
    with pytest.raises(
        UserError, match=r"Stack cannot be cut: when run in stages, its training loss is .* changes layers.0.calls"
    ):
        cut(Stack(counting_calls, Counting), vectors(2, False))


def long_skip_in_large_batches(model, x):
    first = model.layers[0](x)
    x = model.layers[3](model.layers[2](model.layers[1](first)))
    return x + first if len(x) > 2 else x


def test_changed_control_flow_is_reported_with_its_source_line():
    layered = cut(Stack(long_skip_in_large_batches), vectors(2, False))
    stages = [fused([block]) for block in build_blocks(layered, 0, len(layered.blocks), 0)]
    with pytest.raises(
        UserError, match=r"a different path .* at .*test_cut.py:\d+ it needs a result of layers.0 for add"
    ):
        in_stages(stages, vectors(3, False))


def test_extra_metrics_of_the_loss_function_are_returned_after_the_loss():
    def loss(model, batch):
        scores = model(batch[0])
        return F.cross_entropy(scores, batch[1]), {"accuracy": (scores.argmax(1) == batch[1]).float().mean()}

    model = FAMILIES["per_sample"].model()
    batch = vectors(16, False)
    layered = cut(model, batch, loss=loss)
    tensors = batch
    for block in build_blocks(layered, 0, len(layered.blocks), 0):
        tensors = block(*tensors)
    expected, values = loss(model, batch)
    assert layered.recipe.plan.metrics == ("accuracy",)
    torch.testing.assert_close(tensors, (expected, values["accuracy"]))


ORIGINAL = nn.Linear(6, 10)


@pytest.mark.parametrize(
    ("make", "example", "loss", "message"),
    [
        (
            partial(nn.LazyLinear, 10),
            vectors(2, False),
            None,
            "weight is lazy and has no shape yet; run the model once",
        ),
        (partial(nn.Linear, 6, 10), ["a", "b"], None, "pass a batch of tensors"),
        (partial(nn.Linear, 6, 10), vectors(2, False), lambda m, b: m(b[0]), r"returns a .* of shape \(2, 10\)"),
        (
            lambda: ORIGINAL,
            vectors(2, False),
            lambda m, b: ORIGINAL(b[0]).sum(),
            "through the loss function's `model` argument",
        ),
        (FAMILIES["gpt2"].model, {"input_ids": torch.ones(2, 4).long()}, None, "no `loss` .*; add `labels`"),
    ],
)
def test_unsupported_model_or_batch_is_rejected_with_a_remedy(make, example, loss, message):
    with pytest.raises(UserError, match=message):
        cut(make(), example, loss=loss)
