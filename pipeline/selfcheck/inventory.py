"""Print the GPUs that torch can use on this host, why it cannot use others, and the versions of the libraries."""

import json
import os
import platform
from contextlib import suppress
from importlib import metadata

import torch
import torch.distributed as dist

from pipeline.cluster.hardware import amd
from pipeline.cluster.hardware.devices import cuda_device_count, cuda_problem, gpu_vendor
from pipeline.errors import first_line
from pipeline.selfcheck.scenarios import OLDEST_VERSIONS, RESULT_MARK


def gpu_problem() -> str:
    """Return why torch cannot use all GPUs of this host, with a remedy; "" if it can, or if there are none."""
    count = cuda_device_count()
    if problem := cuda_problem(range(count)):
        return problem
    if not count and amd.count_gpus(os.environ):
        return "torch was built without ROCm; install its ROCm build, or hide AMD's GPUs with HIP_VISIBLE_DEVICES=-1"
    for index in range(count):
        try:
            with torch.cuda.device(index):
                matrix = torch.ones(8, 8, device=torch.device("cuda", index))
                (matrix @ matrix).cpu()
        except RuntimeError as error:
            reason = first_line(error)
            return f"GPU {index} failed a test matmul ({reason}); free it, or hide it with CUDA_VISIBLE_DEVICES"
    return ""


def library_versions() -> dict[str, str]:
    """Return the versions of the kernel and of the installed libraries that the scenarios use."""
    versions = {platform.system(): platform.release()}
    for library in OLDEST_VERSIONS:
        with suppress(metadata.PackageNotFoundError):
            versions[library] = metadata.version(library)
    if cuda_device_count() and dist.is_nccl_available():
        versions["NCCL"] = ".".join(map(str, torch.cuda.nccl.version()))  # type: ignore[no-untyped-call]
    return versions


def main() -> None:
    """Print the fields of the launcher's `Inventory`."""
    problem = gpu_problem()
    usable_count = 0 if problem else cuda_device_count()
    gpus = [torch.cuda.get_device_name(index) for index in range(usable_count)]
    inventory = {"gpus": gpus, "vendor": gpu_vendor(), "problem": problem, "versions": library_versions()}
    print(RESULT_MARK + json.dumps(inventory), flush=True)


if __name__ == "__main__":
    main()
