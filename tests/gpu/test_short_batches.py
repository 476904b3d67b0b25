"""Empty micro-batches of a short last batch on simulated GPUs, where messages travel over NCCL."""

import os

import pytest
import torch
from safetensors.torch import load_file

import heturun
from tests import simulated_gpu
from tests.conftest import thorough
from tests.helpers.scripts.short_batch_script import EPOCHS, InOrder, Net, batches, plain_loop, sgd

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]


def train_rank(directory):
    os.chdir(directory)
    model = Net()
    options = {"placement": "2x1", "partition": "2,2", "device": "cuda", "tf32": "off", "argv": []}
    heturun.fit(model, InOrder(9), optimizer=sgd(model), epochs=EPOCHS, **options).export("trained.safetensors")
    return bool(simulated_gpu.counters.pcie)


@thorough
def test_a_last_batch_of_one_sample_is_trained_on_two_gpus(tmp_path):
    assert simulated_gpu.run_ranks(2, train_rank, tmp_path, timeout_s=240, preload=("pipeline.api.fit",)) == [True] * 2
    torch.testing.assert_close(load_file(tmp_path / "trained.safetensors"), dict(plain_loop(batches(9))))
