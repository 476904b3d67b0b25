"""Measuring a model changes nothing in it."""

import copy
from dataclasses import make_dataclass
from functools import partial
from itertools import count

import pytest
import torch
from torch import nn

import heturun
from pipeline.models.layered import Block, LayeredModel
from pipeline.models.profiler import SizeProbe, block_sizes, profile_blocks
from pipeline.models.replay.cut import CutOptions, cut
from tests.helpers.model_families import FAMILIES

PackingNote = make_dataclass("PackingNote", [("is_packed", bool, False)])
PackingNote.__module__ = "numpy"  # an installed library


def profile(model):
    def make_step(named):
        return torch.optim.SGD([each for _, each in named], 1.0).step

    return profile_blocks(model, batch=2, device="cpu", clock=count().__next__, repeats=1, make_step=make_step)


def with_checkpointing(model):
    model.gradient_checkpointing_enable()


def with_a_closure(model):
    head = model.lm_head
    model.model.layers[1].register_forward_hook(lambda layer, inputs, output: head.weight.shape and None)


@pytest.mark.parametrize("habit", [with_checkpointing, with_a_closure])
def test_profiling_a_cut_model_leaves_its_weights_alone(habit):
    model = FAMILIES["llama"].model().train()
    before = copy.deepcopy(model.state_dict())
    habit(model)
    assert len(profile(heturun.cut(model, FAMILIES["llama"].batch(2, False)))) > 4
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
    assert all(each.grad is None for each in model.parameters())


@pytest.mark.parametrize("measure", [profile, partial(block_sizes, batch=2), lambda model: SizeProbe(model).sizes(2)])
def test_measuring_blocks_that_cannot_be_copied_leaves_no_trace(measure):
    parts = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))
    calls = []

    def hook(layer, inputs, output):
        calls.append(1)
        layer.seen = len(calls)
        return output + parts[0].bias.sum()

    for part in parts:
        part.register_forward_hook(hook)
    parts[0].weight.grad = gradient = torch.ones(4, 4)
    parts[2].weight.register_post_accumulate_grad_hook(lambda weight: pytest.fail("a hook of a weight has run"))
    before = copy.deepcopy(parts.state_dict())
    blocks = tuple(Block(str(index), f"{index}.", partial(parts.__getitem__, index)) for index in range(3))
    assert len(measure(LayeredModel("parts", blocks, 0, 0, lambda size: (torch.randn(size, 4),)))) == 3
    torch.testing.assert_close(parts.state_dict(), before, rtol=0, atol=0)
    assert calls == [] and not any(hasattr(part, "seen") for part in parts)
    assert parts[0].weight.grad is gradient and gradient.eq(1).all() and parts[0].bias.grad is None
    assert len(parts[2].weight._post_accumulate_grad_hooks) == 1


def test_state_in_a_librarys_objects_and_on_parameters_is_restored():
    """bitsandbytes repacks a weight in a forward, and notes that in an object on it."""

    class Repacking(nn.Linear):
        def forward(self, x):
            if not self.weight.note.is_packed:
                self.weight.data = -self.weight.data
                self.weight.is_repacked = True
                self.weight.note.is_packed = True
            return super().forward(x)

    model = nn.Sequential(Repacking(4, 4), nn.Linear(4, 2))
    model[0].weight.note = note = PackingNote()
    cut(model, (torch.randn(2, 4), torch.arange(2)), options=CutOptions(in_place=True))
    assert not note.is_packed and not hasattr(model[0].weight, "is_repacked")
