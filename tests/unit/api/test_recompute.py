"""--recompute repeats each layer in its backward, on every stage, and changes no result."""

import copy
import random

import pytest
import torch
from torch import nn

import heturun
from pipeline.models.memory_tracker import LiveBytes
from tests.helpers.tiny_llama import BATCH, llama, plain_training, train_threads

SGD = {"optimizer": "sgd", "learning_rate": 0.1, "momentum": 0}


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_the_last_stage_keeps_the_activations_of_one_layer_at_a_time():
    ids = torch.randint(60, (8, 64))
    batch = {"input_ids": ids, "labels": ids}
    peaks = []
    for recompute in (False, True):
        model = llama(num_hidden_layers=8, use_cache=False)
        with heturun.Pipeline(model, torch.optim.SGD(model.parameters()), recompute=recompute) as pipe:
            pipe.step(batch)
            with LiveBytes(*model.parameters()) as live:
                pipe.step(batch)
        peaks.append(live.most)
    assert peaks[1] < 0.4 * peaks[0]


@pytest.mark.parametrize(
    ("stages", "options"), [(1, {}), (2, {"pipeline": "zb-h1"}), (2, {"pipeline": "gpipe", "microbatches": 16})]
)
def test_a_model_with_a_cache_of_keys_trains_as_in_a_plain_loop(stages, options):
    """With 16 micro-batches in flight, whole forwards are repeated as well."""
    model = llama(use_cache=True)
    data = {key: torch.cat([ids, ids.flip(1)]) for key, ids in BATCH.items()}
    plain = copy.deepcopy(model)
    plain_training(plain, torch.optim.SGD(plain.parameters(), lr=0.1), 1, data)
    (weights,) = train_threads(model, data, stages=stages, batch_size=16, recompute=True, **SGD, **options)
    torch.testing.assert_close(weights, plain.state_dict(), atol=1e-6, rtol=0)


class Unruly(nn.Module):
    """Changes its input, a buffer, a frozen parameter, an attribute and a list, and draws from two generators."""

    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(6, 6)
        self.norm = nn.BatchNorm1d(6)
        self.calls = 0
        self.average = nn.Parameter(torch.ones(6), requires_grad=False)

    def forward(self, x, earlier):
        self.calls += 1
        self.average.data.lerp_(x.detach().mean(0), 0.5)
        x = self.linear(x.mul_(0.5) + 1) * self.average.clone() * (self.calls + random.random())
        x = nn.functional.dropout(self.norm(x + sum(earlier)), 0.3)
        earlier.append(x.tanh())
        return x * x


class UnrulyModel(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.Linear(6, 6)
        self.head = nn.Linear(6, 3)
        self.layers = nn.ModuleList(Unruly() for _ in range(3))

    def forward(self, x):
        x = self.first(x)
        earlier = []
        for layer in self.layers:
            x += layer(x, earlier)
        return self.head(x)


def with_gradient_penalty(model, batch):
    inputs = batch[0].clone().requires_grad_()
    loss = nn.functional.cross_entropy(model(inputs), batch[1])
    return loss + torch.autograd.grad(loss, inputs, create_graph=True)[0].square().sum()


@pytest.mark.parametrize("loss", [None, with_gradient_penalty])
def test_layers_with_side_effects_give_the_same_bits(loss):
    data = (torch.randn(16, 6), torch.arange(16) % 3)
    start = UnrulyModel()
    results = []
    for recompute in (False, True):
        model = copy.deepcopy(start)
        random.seed(0)
        heturun.fit(model, data, loss=loss, microbatches=2, recompute=recompute)
        results.append((model.state_dict(), [layer.calls for layer in model.layers], random.random()))
    torch.testing.assert_close(*results, atol=0, rtol=0)
