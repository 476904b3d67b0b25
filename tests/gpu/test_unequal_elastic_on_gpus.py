"""Local SGD and partial reduce over unequal pipelines on simulated GPUs, against a plain PyTorch loop on the CPU."""

import os

import pytest

from tests import simulated_gpu
from tests.conftest import thorough
from tests.helpers.scripts import local_steps_script
from tests.helpers.scripts.local_steps_script import check, dispatched

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]


def train_rank(flags, directory):
    os.chdir(directory)
    os.environ["HETURUN_EVENT_LOG"] = "run"
    local_steps_script.train("run", flags.split(), epochs=2, device="cuda", tf32="off", pipeline="1f1b")
    return bool(simulated_gpu.counters.pcie)


@thorough
@pytest.mark.parametrize(
    ("workers", "flags", "recurrence"),
    [
        (4, "--placement 1+3 --local-sgd --local-steps 3 --outer diloco", {"every": 3, "diloco": True}),
        (5, "--placement 2+3 --partition 3,4/2,3,2 --preduce --replica-transport nccl", {"every": 1}),
    ],
)
def test_replicas_are_equal_and_follow_a_plain_loop(tmp_path, monkeypatch, workers, flags, recurrence):
    machine = simulated_gpu.Machine(serial_nccl=True)
    outcomes = simulated_gpu.launch(
        workers, train_rank, flags, tmp_path, machine=machine, timeout_s=240, preload=("pipeline.api.fit",)
    )
    printed = "".join(each.output for each in outcomes)
    assert [each.status for each in outcomes] == [0] * workers and "falling back" not in printed, printed
    monkeypatch.chdir(tmp_path)
    check("run", workers, dispatched("run"), **recurrence)
