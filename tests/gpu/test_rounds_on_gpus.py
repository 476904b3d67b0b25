"""Sliced rounds that run on a thread, beside a pipeline's NCCL transfers, on the simulated GPU."""

import os
from functools import partial

import pytest
from torch import nn

from pipeline.core.all_reduce_codecs import PRETEND_HOSTS
from tests import simulated_gpu
from tests.conftest import thorough
from tests.helpers.scripts import rounded_finetune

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


ROUNDED = ("--local-sgd --local-steps 1", "--preduce --overlap-sync", "--adpsgd")


def fine_tune_with_int8(directory):
    """Return, on the main rank, what each synchroniser leaves of the loss."""
    os.chdir(directory)
    losses = []
    for flags in ROUNDED:
        argv = f"--placement 1x2 --pipeline dp --heartbeat-timeout 60 --no-plots {flags}".split()
        result = rounded_finetune.fit(2, compressor="int8", max_steps=12, device="cuda", tf32="off", argv=argv)
        if result.is_main:
            losses.append(rounded_finetune.remaining_loss(result.weights, 2))
    return losses


@thorough
def test_weights_on_gpus_are_rounded_in_blocking_rounds_in_parts_and_in_swaps(tmp_path):
    ranks = simulated_gpu.run_ranks(2, fine_tune_with_int8, tmp_path, env={PRETEND_HOSTS: "2"}, timeout_s=600)
    expected = rounded_finetune.remaining_loss(rounded_finetune.plain_weights(2, updates=12), 2)
    assert max(ranks, key=len) == pytest.approx([expected] * len(ROUNDED), abs=(1 - expected) / 4)
