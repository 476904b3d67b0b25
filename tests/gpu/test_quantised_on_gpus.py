"""Parameter subclasses take their attached tensors to a simulated GPU, and back."""

import os

import pytest
import torch
from torch import nn

import heturun
from tests import simulated_gpu
from tests.conftest import thorough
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


class Generating(nn.Sequential):
    def generate(self, x):
        return self(x)


def generate_after_training(directory):
    os.chdir(directory)
    model = Generating(Layer(), Layer())
    result = heturun.fit(model, DATA, batch_size=8, device="cuda", argv=[])
    generated = result.generate(DATA[0])
    return generated, model(DATA[0]).detach()  # the second needs the scales back on the host


def test_generation_after_fit_takes_the_scales_to_the_gpu_and_back(tmp_path):
    generated, on_the_host = simulated_gpu.run(generate_after_training, tmp_path)
    torch.testing.assert_close(generated, on_the_host)


def train_llama(directory):
    os.chdir(directory)
    options = {"optimizer": "sgd", "momentum": 0, "learning_rate": 0.1, "epochs": 4, "microbatches": 2, "argv": []}
    options |= {"placement": "2x1", "partition": "2,3", "device": "cuda", "chunked_loss": True}
    return heturun.fit(llama().bfloat16(), BATCH, val=BATCH, **options).val_loss


@thorough
def test_bfloat16_weights_with_a_chunked_loss_train_as_float32_ones_on_a_cpu(tmp_path):
    loss, _ = simulated_gpu.run_ranks(2, train_llama, tmp_path, timeout_s=240, preload=("pipeline.api.fit",))
    model = llama()
    plain_training(model, torch.optim.SGD(model.parameters(), 0.1), 4)
    assert loss == pytest.approx(model(**BATCH).loss.item(), abs=2e-2)
