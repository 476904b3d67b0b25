"""A host with a simulated GPU agrees with a CPU on what a model computes, and on the checksums of frozen weights."""

from pathlib import Path

import pytest
import torch
from torch import nn

from pipeline.checkpointing.frozen_weights import FrozenWriter, restore_frozen
from pipeline.cluster.snapshots.store import SnapshotStore
from pipeline.models.replay.batch import BatchFormat, default_loss
from pipeline.models.replay.trial import Conditions
from pipeline.replan.computation import ModuleForward, computation_difference, describe_computation
from tests import simulated_gpu

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]


def describe(device, *, scale=1.0, noisy=False):
    def loss(model, batch):
        inputs, labels = batch
        assert noisy or inputs.device.type == torch.device(device).type
        if noisy:
            inputs = inputs + torch.randn_like(inputs)
        return default_loss(model, (scale * inputs, labels))

    model = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 3))
    batches = BatchFormat((torch.arange(12.0).view(2, 6).sin(), torch.arange(2)))
    conditions = Conditions(torch.device(device), torch.bfloat16)
    return describe_computation(lambda: ModuleForward(model, loss, batches, batches.example), conditions)


def on_a_gpu(directory):
    weight = torch.arange(6.0)
    index = FrozenWriter(SnapshotStore(Path(directory))).leave_out({"model.w": weight.cuda()})
    live = {"model.w": torch.zeros(6, device="cuda")}
    restore_frozen(Path(directory, "snapshot"), index, live, live)
    assert torch.equal(live["model.w"].cpu(), weight)
    assert FrozenWriter(SnapshotStore(Path(directory))).leave_out({"model.w": weight}) == index
    return describe("cuda:0"), describe("cuda:0", noisy=True)


def test_a_gpu_admits_a_cpu_unless_it_computes_something_else(tmp_path):
    ((plain, noisy),) = simulated_gpu.run_ranks(1, on_a_gpu, str(tmp_path))
    assert plain["values"].keys() == describe("cpu")["values"].keys()
    assert computation_difference(plain, describe("cpu")) is None
    assert computation_difference(noisy, describe("cpu", noisy=True)) is None
    assert "differs" in computation_difference(plain, describe("cpu", scale=1.03))
    assert "differs" in computation_difference(noisy, describe("cpu", scale=1.1, noisy=True))
