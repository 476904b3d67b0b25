"""`Weights` alone: which version a module sees, and what is written where."""

import pytest
import torch
from torch import nn

from pipeline.stage.weights import Weights


@pytest.fixture
def layer():
    layer = nn.Linear(1, 1, bias=False)
    nn.init.ones_(layer.weight)
    return layer


@pytest.fixture
def weights(layer):
    return Weights([("", layer)])


def update(weights, value):
    weights.make_writable()
    weights.newest.leaves[0].data.fill_(value)


def test_the_newest_version_is_not_reused_as_a_copy_of_itself(weights):
    weights.release(weights.hold())
    held = weights.hold()
    update(weights, 2.0)
    assert (held.leaves[0].item(), weights.value("weight").item()) == (1.0, 2.0)


def test_a_pass_keeps_its_version_while_another_thread_writes_a_newer_one(layer, weights):
    with weights.installed(weights.hold()):
        update(weights, 2.0)
        assert layer.weight.item() == 1.0
    assert layer.weight.item() == 2.0


def test_reading_a_value_completes_its_deferred_update(weights):
    leaf = weights.newest.leaves[0]
    awaited = []
    weights.pending = awaited.append
    weights.change(lambda slots: leaf.data.fill_(2.0))
    assert leaf.item() == 1.0
    assert weights.value("weight").item() == 2.0 and awaited == [1]


def test_a_backward_adds_to_a_gradient_that_came_from_elsewhere_before_it(layer, weights):
    weights.add_gradient(0, torch.tensor([[5.0]]))
    weights.lend_gradients()
    layer(torch.tensor([3.0])).backward()
    weights.collect_gradients()
    assert weights.gradients[0].item() == 8.0
