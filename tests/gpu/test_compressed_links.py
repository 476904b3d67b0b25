"""`--activation-compression` between the simulated GPUs of two hosts, over NCCL and through host memory."""

import os
import socket

import pytest

from tests import simulated_gpu
from tests.conftest import thorough
from tests.helpers.gpu_jobs import difference
from tests.simulated_gpu import Machine, jobs

pytestmark = [pytest.mark.xdist_group("simulated_gpu"), pytest.mark.integration]
FLAGS = ("--partition", "2,3", "--lr-schedule", "constant")


def _run_on_own_host(script, flags, run=jobs._run_main):
    socket.gethostname = lambda: f"w{os.environ['RANK']}"
    run(script, flags)


@pytest.fixture(scope="module")
def exact(tmp_path_factory):
    return simulated_gpu.train(tmp_path_factory.mktemp("cpu"), "2x1", *FLAGS, devices="cpu").check()


@thorough(except_cases=["int8-nccl"])
@pytest.mark.parametrize(
    ("compression", "backend"),
    [("int8", "nccl"), ("bf16", "nccl"), ("int8", "gloo")],
)
def test_compressed_stages_follow_the_uncompressed_losses(tmp_path, monkeypatch, exact, compression, backend):
    monkeypatch.setattr(jobs, "_run_main", _run_on_own_host)
    flags = (*FLAGS, "--activation-compression", compression, "--backend", backend)
    job = simulated_gpu.train(tmp_path, "2x1", *flags, machine=Machine(serial_nccl=True)).check()
    assert "applies to stage boundaries between hosts: 1 of 1" in job.output
    assert 1e-6 < difference(job.losses, exact.losses) < 0.03
    assert any("host_staging.py" in key for key in job.pcie) == (backend == "gloo")
