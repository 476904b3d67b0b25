"""Sliced rounds that run on a thread, beside a pipeline's NCCL transfers, on the simulated GPU."""

from functools import partial

import pytest
from torch import nn

from tests import simulated_gpu
from tests.conftest import thorough

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]
WIDTH = 1200  # a layer is two slices


def perceptron(num_classes):
    first = [partial(nn.AdaptiveAvgPool2d, 1), nn.Flatten, partial(nn.Linear, 3, WIDTH)]
    return [*first, *[partial(nn.Linear, WIDTH, WIDTH)] * 2, partial(nn.Linear, WIDTH, num_classes)]


@thorough
@pytest.mark.parametrize("schedule", ["pipedream", "2bw --microbatches 2"])
def test_rounds_beside_the_pipeline_give_the_losses_of_the_cpu(tmp_path, schedule):
    flags = f"--model {__file__}:perceptron --partition 4,2 --local-sgd --local-steps 1 --pipeline {schedule}".split()
    flags += ["--heartbeat-timeout", "60"]
    gpu = simulated_gpu.train(tmp_path / "gpu", "2x2", *flags, machine=simulated_gpu.Machine(serial_nccl=True)).check()
    cpu = simulated_gpu.train(tmp_path / "cpu", "2x2", *flags, devices="cpu").check()
    assert any("p2p/slices.py" in place and "H2D pinned side" in place for place in gpu.pcie)
    assert gpu.validation_losses and gpu.validation_losses == pytest.approx(cpu.validation_losses, rel=1e-5)
