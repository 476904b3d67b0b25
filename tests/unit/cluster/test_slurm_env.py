"""Ranks, cores, memory and GPUs of a process that Slurm started."""

import math
from pathlib import Path

import pytest
import torch

from pipeline.cluster.hardware import cpu_limits, devices
from pipeline.cluster.rank_info import identify
from pipeline.placement import gpu, grid

BATCH_SCRIPT = {
    "SLURM_JOB_ID": "42", "SLURM_JOB_NODELIST": "n[1-2]", "SLURM_NTASKS": "8", "SLURM_TASKS_PER_NODE": "4(x2)",
    "SLURM_PROCID": "0", "SLURM_LOCALID": "0",
}  # fmt: skip
TASK = {**BATCH_SCRIPT, "SLURM_STEP_ID": "0", "SLURM_PROCID": "3", "SLURM_LOCALID": "3"}


def test_only_a_task_of_srun_is_a_rank() -> None:
    assert identify(TASK, hostname="n1").size == 8
    assert identify(BATCH_SCRIPT, hostname="n1").size == 1
    assert identify({**BATCH_SCRIPT, "SLURM_STEP_ID": str(0xFFFFFFFA)}, hostname="n1").size == 1  # salloc's shell


def test_master_addr_and_port_override_what_follows_from_the_job() -> None:
    assert identify({**TASK, "MASTER_ADDR": "10.0.0.1"}, hostname="n1").store_address == ("10.0.0.1", 20042)
    assert identify({**TASK, "MASTER_PORT": "1234"}, hostname="n1").store_address == ("n1", 1234)


@pytest.mark.parametrize(
    ("environment", "affinity", "allocated", "threads"),
    [(TASK, 8, 32, 8), (TASK, 32, 32, 8), (TASK, 64, 12, 3), (BATCH_SCRIPT, 64, 8, 2), (BATCH_SCRIPT, 8, 8, 2)],
    ids=["bound tasks", "a cpuset for the step", "no binding", "a script without binding", "a bound script"],
)
def test_four_workers_share_the_allocated_cores(
    environment: dict[str, str], affinity: int, allocated: int, threads: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {**environment, "SLURM_CPUS_ON_NODE": str(allocated)}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr("os.cpu_count", lambda: 64)
    monkeypatch.setattr(cpu_limits, "available_cores", lambda: tuple(range(affinity)))
    monkeypatch.setattr(cpu_limits, "cgroup_cpu_quota", lambda: math.inf)
    assert cpu_limits.threads_per_worker(4) == threads


@pytest.mark.parametrize(
    ("membership", "file"),
    [("0::/slurm/job_7/step_0", "slurm/job_7/memory.max"), ("4:memory:/j/s", "memory/j/memory.limit_in_bytes")],
)
def test_memory_is_the_least_of_the_cgroups_and_the_request(
    membership: str, file: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "cgroup").write_text(f"{membership}\n")
    (tmp_path / file).parent.mkdir(parents=True)
    (tmp_path / file).write_text(f"{500 << 20}\n")
    assert cpu_limits.host_memory(tmp_path, tmp_path / "cgroup") == 500 << 20
    monkeypatch.setenv("SLURM_MEM_PER_CPU", "100")
    monkeypatch.setenv("SLURM_CPUS_ON_NODE", "3")
    assert cpu_limits.host_memory(tmp_path, tmp_path / "cgroup") == 300 << 20


@pytest.mark.parametrize("option", [None, "cuda", "auto"])
def test_a_task_with_a_gpu_of_its_own_takes_that_one(option: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(devices, "cuda_device_count", lambda: 1)
    monkeypatch.setattr(devices, "cuda_problem", lambda _: "")
    me = identify({**TASK, "SLURM_GPUS_PER_TASK": "1", "CUDA_VISIBLE_DEVICES": "3"}, hostname="n1")
    choice = devices.choose_device(option, grid(2, 4, gpu), me)
    assert (choice.device, choice.shared) == (torch.device("cuda", 0), False)
    one_for_all = {**TASK, "SLURM_GPUS_ON_NODE": "1", "CUDA_VISIBLE_DEVICES": "0"}
    assert not identify(one_for_all, hostname="n1").own_gpu
