"""Pipelines of unequal depth on simulated GPUs, over NCCL, against a plain PyTorch loop on the CPU."""

import os

import pytest

from tests import simulated_gpu
from tests.conftest import thorough
from tests.helpers.scripts.unequal_script import check, train

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]
STEPS = 3


def train_rank(directory, options):
    os.chdir(directory)
    train("trained", [], device="cuda", tf32="off", backend="nccl", epochs=STEPS, **options)
    return bool(simulated_gpu.counters.pcie)


@thorough
@pytest.mark.parametrize(
    ("ranks", "options"),
    [
        (4, {"placement": "1+3", "microbatches": (3, 1)}),
        (5, {"placement": "2+3", "partition": "3,4/2,3,2", "microbatches": (2, 6)}),
    ],
    ids=["1+3", "2+3"],
)
def test_unequal_pipelines_train_on_gpus_as_a_plain_loop_does(tmp_path, monkeypatch, ranks, options):
    machine = simulated_gpu.Machine(serial_nccl=True)
    preload = ("pipeline.api.fit",)
    assert all(
        simulated_gpu.run_ranks(ranks, train_rank, tmp_path, options, machine=machine, timeout_s=240, preload=preload)
    )
    monkeypatch.chdir(tmp_path)
    check("trained", ranks, STEPS)
