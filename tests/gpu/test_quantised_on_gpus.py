"""Parameter subclasses take their attached tensors to a simulated GPU, and back."""

import os

import pytest
import torch
from torch import nn

import heturun
from tests import simulated_gpu
from tests.conftest import thorough
from tests.helpers import torchao_script
from tests.helpers.tiny_llama import BATCH, llama, plain_training

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]
DATA = (torch.randn(8, 4, generator=torch.Generator().manual_seed(0)), torch.arange(8) % 4)


class Packed(nn.Parameter):
    """A weight of integers, with a scale for each row."""


class Layer(nn.Linear):
    def __init__(self):
        super().__init__(4, 4)
        self.weight = Packed(torch.randint(-8, 8, (4, 4), dtype=torch.int8), requires_grad=False)
        self.weight.scale = torch.rand(4, 1) / 8

    def forward(self, x):
        assert type(self.weight) is Packed
        return nn.functional.linear(x, self.weight * self.weight.scale, self.bias)


def build():
    torch.manual_seed(0)
    model = nn.Sequential(Layer(), Layer())
    return model, torch.optim.SGD([layer.bias for layer in model], lr=0.5)


def train_rank(directory):
    os.chdir(directory)
    model, optimizer = build()
    options = {"placement": "2x1", "device": "cuda", "tf32": "off", "microbatches": 2, "argv": []}
    heturun.fit(model, DATA, optimizer=optimizer, epochs=2, **options)
    layer = model[int(os.environ["RANK"])]
    return layer.bias.tolist(), layer.weight.scale.device.type


@thorough
def test_the_state_of_a_parameter_subclass_moves_with_it(tmp_path):
    found = simulated_gpu.run_ranks(2, train_rank, tmp_path, timeout_s=240, preload=("pipeline.api.fit",))
    model, optimizer = build()
    for _ in range(2):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(DATA[0]), DATA[1]).backward()
        optimizer.step()
    assert found == [(pytest.approx(layer.bias.tolist(), abs=1e-5), "cpu") for layer in model]


def bfloat16_llama():
    return llama().bfloat16()


def train_llama(directory, make):
    os.chdir(directory)
    options = {**torchao_script.OPTIONS, "placement": "2x1", "device": "cuda", "tf32": "off", "argv": []}
    return heturun.fit(make(), BATCH, val=BATCH, chunked_loss=True, **options).val_loss


@thorough
@pytest.mark.parametrize(("make", "tolerance"), [(bfloat16_llama, 2e-2), (torchao_script.quantised, 1e-4)])
def test_low_precision_weights_train_as_on_a_cpu(make, tolerance, tmp_path):
    loss, _ = simulated_gpu.run_ranks(2, train_llama, tmp_path, make, timeout_s=240, preload=("pipeline.api.fit",))
    model = make().float() if make is bfloat16_llama else make()
    plain_training(model, torch.optim.SGD(model.parameters(), 0.1), 4)
    assert loss == pytest.approx(model(**BATCH).loss.item(), abs=tolerance)
