"""A simulated NVIDIA GPU and a simulated AMD one train together through host memory, and never over NCCL."""

import os

import pytest
import torch
import torch.nn.functional as F

import heturun
from pipeline.errors import UserError
from tests import simulated_gpu
from tests.gpu.test_relay_on_gpus import INPUTS, LABELS, STEPS, build

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]


def train(**options):
    model, optimizer = build()
    data = (INPUTS, LABELS)
    return heturun.fit(model, data, optimizer=optimizer, epochs=STEPS, device="cuda", argv=[], **options).weights


def train_rank(directory):
    from tests.simulated_gpu import nccl

    os.chdir(directory)
    if os.environ["RANK"] == "1":
        torch.version.hip = "7.1"
    weights = [train(placement="2x1", batch_size=8), train(placement="1x2", batch_size=4)]
    assert simulated_gpu.counters.peak_device_bytes > 0
    assert not nccl._connections
    with pytest.raises(UserError, match="--backend nccl cannot connect NVIDIA and AMD GPUs"):
        train(placement="2x1", batch_size=8, backend="nccl")
    return weights


def test_stages_and_replicas_of_two_vendors_equal_a_plain_loop(tmp_path):
    weights, _ = simulated_gpu.run_ranks(2, train_rank, tmp_path)
    model, optimizer = build()
    for _ in range(STEPS):
        optimizer.zero_grad()
        F.cross_entropy(model(INPUTS), LABELS).backward()
        optimizer.step()
    torch.testing.assert_close(weights, [model.state_dict()] * 2, rtol=0, atol=1e-6)
