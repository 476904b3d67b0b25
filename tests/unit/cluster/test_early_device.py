"""The GPU that a worker expects from its launcher's variables and its flags."""

import pytest

from pipeline.cluster.early_device import ExpectedDevice, expected_device
from pipeline.placement import Placement, cpu, gpu, grid

THIRD_OF_FOUR = {"RANK": "2", "WORLD_SIZE": "4", "LOCAL_RANK": "2", "LOCAL_WORLD_SIZE": "4"}
TORCHRUN = {**THIRD_OF_FOUR, "MASTER_ADDR": "localhost"}
MPIRUN = {"OMPI_COMM_WORLD_SIZE": "8", "OMPI_COMM_WORLD_LOCAL_RANK": "2", "OMPI_COMM_WORLD_LOCAL_SIZE": "4"}
SRUN = {"SLURM_STEP_ID": "0", "SLURM_PROCID": "2", "SLURM_LOCALID": "2", "SLURM_STEP_NUM_TASKS": "4"}
ON_CPU = ExpectedDevice(trains_on_cpu=True)


def under_heturun(third_device=None):
    layout = grid(4, 1) if third_device is None else Placement("mine", ((gpu(0), gpu(1), third_device, gpu(2)),))
    return {**THIRD_OF_FOUR, "HETURUN_CONTROL": "unused", "HETURUN_PLACEMENT": layout.to_json()}


@pytest.mark.parametrize(
    ("environment", "flags", "gpus", "expected"),
    [
        (under_heturun(), "--device_map auto -d --help", 4, ExpectedDevice(2)),
        (under_heturun(), "--device cuda", 2, ExpectedDevice(0)),
        (under_heturun(), "", 3, ExpectedDevice(2, trains_on_cpu=True)),
        (under_heturun(), "--device=cpu", 4, ON_CPU),
        (under_heturun(), "", 0, ON_CPU),
        (under_heturun(gpu(3)), "", 4, ExpectedDevice(3)),
        (under_heturun(gpu(7)), "", 4, ExpectedDevice()),
        (under_heturun(cpu(0)), "", 4, ON_CPU),
        (TORCHRUN, "--placement 2x2", 4, ExpectedDevice(2)),
        (TORCHRUN, "--placement mine.py", 4, ExpectedDevice()),
        (MPIRUN, "", 4, ExpectedDevice(2)),
        (SRUN, "", 4, ExpectedDevice(2)),
    ],
)
def test_a_worker_expects_the_gpu_of_its_layout_or_its_local_rank(environment, flags, gpus, expected):
    assert expected_device(environment, flags.split(), gpus=gpus) == expected
