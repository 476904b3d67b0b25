"""Buffers and extra state of two pipelines on simulated GPUs, against replicas in plain PyTorch."""

import os

import pytest

from pipeline.checkpointing import dcp
from pipeline.replicas import buffers
from pipeline.stage.state_dict import unpacked
from tests import simulated_gpu
from tests.conftest import thorough
from tests.helpers.scripts.stateful_script import assert_same_state, build, own_loop, plain_training

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]


def train_rank(directory, steps):
    os.chdir(directory)
    buffers.UNCHECKED_BYTES = 16  # so that the growing buffer gets a checksum
    own_loop(build(), placement="1x2", device="cuda", tf32="off", max_steps=steps, microbatches=1, argv=[])
    return bool(simulated_gpu.counters.pcie)


@thorough
def test_the_state_follows_the_first_pipeline_and_is_resumed(tmp_path):
    for steps in (2, 4):
        used = simulated_gpu.run_ranks(2, train_rank, tmp_path, steps, timeout_s=240, preload=("pipeline.api.fit",))
        assert used == [True] * 2
    saved = dcp.read_weights(dcp.latest(tmp_path / "saved"))
    assert_same_state({name: unpacked(each) for name, each in saved.items()}, plain_training(4, pipelines=2))
