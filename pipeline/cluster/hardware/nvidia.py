"""Find this host's NVIDIA GPUs and the torch wheel that fits them, without importing torch."""

import os
import re
import shutil
import subprocess
from collections.abc import Collection, Mapping, Sequence
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

Capability = tuple[int, int]  # compute capability, such as (7, 0) for a V100

NVIDIA_SMI_TIMEOUT_S = 3.0  # nvidia-smi is slow where the persistence daemon does not run
WSL_NVIDIA_SMI = "/usr/lib/wsl/lib/nvidia-smi"  # not on the PATH of an ssh session
MIN_DRIVER = {12: 525, 13: 580}  # CUDA major version -> the oldest driver that runs it
OLDEST_FOR_CUDA_13 = (7, 5)  # no later CUDA compiles for an older GPU either
WHEEL_INDEX = "https://download.pytorch.org/whl"
INIT_REMEDIES = {  # CUDA's error number -> remedy
    802: "on a host with NVSwitch, install nvidia-fabricmanager with the same version as the driver, and run "
    "`systemctl start nvidia-fabricmanager`",
    803: "the loaded driver and libcuda have different versions; reboot if the driver was upgraded, and remove other "
    "copies of libcuda, such as cuda/compat, from LD_LIBRARY_PATH",
    804: "libcuda is newer than the loaded driver, which these GPUs do not support; reboot if the driver was "
    "upgraded, or remove the cuda-compat package",
}


class Wheel(NamedTuple):
    """A CUDA build of torch, and the range of compute capabilities that it has kernels for."""

    tag: str
    cuda: tuple[int, int]
    oldest: Capability
    newest: Capability = (99, 0)

    def covers(self, capability: Capability) -> bool:
        return self.oldest <= capability <= self.newest


WHEELS = (  # the wheels that a remedy names, in order of preference
    Wheel("cu130", (13, 0), OLDEST_FOR_CUDA_13),
    Wheel("cu126", (12, 6), (5, 0), (9, 0)),  # the cu126 index ends with torch 2.14
)
KNOWN_WHEELS = (*WHEELS, Wheel("cu132", (13, 2), OLDEST_FOR_CUDA_13))


class GpuInfo(NamedTuple):
    """What nvidia-smi reports for one GPU. Drivers before 510 do not report the compute capability."""

    name: str
    memory: str
    driver: str
    capability: Capability | None


def count_gpus(environ: Mapping[str, str], devices: Path = Path("/dev")) -> int:
    """Return the number of NVIDIA GPUs that this process may use, from the device files and CUDA_VISIBLE_DEVICES.

    Device files that the process may not open do not count: Slurm hides the GPUs of other jobs that way.
    """
    files = [path for path in devices.glob("nvidia*") if path.name.removeprefix("nvidia").isdigit()]
    if not files and (devices / "dxg").exists():  # WSL2 has this one file for any number of GPUs of any vendor
        return len(query_gpus(environ))
    present = sum(os.access(path, os.R_OK | os.W_OK) for path in files)
    visible = visible_devices(environ)
    return present if visible is None else min(present, len(visible))


def visible_devices(environ: Mapping[str, str], variable: str = "CUDA_VISIBLE_DEVICES") -> list[str] | None:
    """Return the GPUs that a variable lists, up to the first invalid one, such as -1; None if it is unset."""
    text = environ.get(variable)
    if text is None:
        return None
    entries = (entry.strip() for entry in text.split(","))
    return list(takewhile(lambda entry: entry.isdecimal() or entry.startswith(("GPU-", "MIG-")), entries))


def query_gpus(environ: Mapping[str, str]) -> list[GpuInfo]:
    """Ask nvidia-smi about the visible GPUs; the list is empty if nvidia-smi is missing or does not answer."""
    fields = "uuid,name,memory.free,memory.total,driver_version"
    rows = _nvidia_smi(f"{fields},compute_cap") or [[*row, ""] for row in _nvidia_smi(fields)]
    visible = visible_devices(environ)
    gpus = []
    for index, (uuid, name, free, total, driver, capability) in enumerate(row for row in rows if len(row) == 6):
        if visible is None or any(entry == str(index) or uuid.startswith(entry) for entry in visible):
            gpus.append(GpuInfo(name, f"{free} of {total} free", driver, parse_version(capability)))
    return gpus


def _nvidia_smi(fields: str) -> list[list[str]]:
    program = shutil.which("nvidia-smi") or WSL_NVIDIA_SMI
    command = [program, f"--query-gpu={fields}", "--format=csv,noheader"]
    try:
        text = subprocess.run(command, capture_output=True, text=True, timeout=NVIDIA_SMI_TIMEOUT_S, check=True).stdout
    except OSError, subprocess.SubprocessError:
        return []
    return [[cell.strip() for cell in line.split(",")] for line in text.splitlines()]


def parse_version(text: str | None) -> tuple[int, int] | None:
    """Return the first two numbers of a version, or None if there is none.

    >>> parse_version("535.104.05"), parse_version("[N/A]")
    ((535, 104), None)
    """
    match = re.match(r"(\d+)\.(\d+)", text or "")
    return None if match is None else (int(match[1]), int(match[2]))


def has_kernels(architectures: Collection[str], capability: Capability) -> bool:
    """Whether a build for `architectures`, as `torch.cuda.get_arch_list` names them, runs on such a GPU.

    Machine code runs on later GPUs of the same major version, and PTX on all later ones. Other names, such as ROCm's,
    are not judged.

    >>> has_kernels(["sm_75", "sm_80"], (8, 6)), has_kernels(["sm_75", "compute_80"], (7, 0))
    (True, False)
    """
    matches = filter(None, (re.match(r"(sm|compute)_(\d+)(\d)", name) for name in architectures))
    built = [(match[1], (int(match[2]), int(match[3]))) for match in matches]
    return not built or any(
        target <= capability and (kind == "compute" or target[0] == capability[0]) for kind, target in built
    )


def wheel_problem(
    cuda: str | None,
    driver: str | None,
    capabilities: Sequence[Capability],
    architectures: Collection[str] | None = None,
) -> str:
    """Return why a torch built for this CUDA version cannot use these GPUs, or "" if no reason is known.

    Args:
        architectures: the build's architectures. If None, the official wheel of that CUDA version is assumed.
    """
    version = parse_version(cuda)
    driver_version = parse_version(driver)
    if version is None:
        return "torch was built without CUDA"
    needed = MIN_DRIVER.get(min(version[0], max(MIN_DRIVER)), 0)  # a later CUDA needs at least the newest listed driver
    if driver_version is not None and driver_version[0] < needed:
        return f"torch was built for CUDA {cuda}, which needs driver {needed} or newer, but the driver is {driver}"
    official = [wheel for wheel in KNOWN_WHEELS if wheel.cuda == version]
    for capability in capabilities:
        if architectures is None:
            is_too_old = version[0] >= 13 and capability < OLDEST_FOR_CUDA_13
            supported = not is_too_old and all(wheel.covers(capability) for wheel in official)
        else:
            supported = has_kernels(architectures, capability)
        if not supported:
            return f"torch for CUDA {cuda} has no kernels for compute capability {capability[0]}.{capability[1]}"
    return ""


def is_known_wheel(cuda: str | None) -> bool:
    """Whether `KNOWN_WHEELS` says which GPUs torch for this CUDA version supports."""
    return any(wheel.cuda == parse_version(cuda) for wheel in KNOWN_WHEELS)


def wheel_remedy(driver: str | None, capabilities: Sequence[Capability]) -> str:
    """Return what to install for this driver and these GPUs."""
    fitting = [wheel for wheel in WHEELS if all(map(wheel.covers, capabilities))]
    if not fitting:
        return "no torch wheel supports all of these GPUs: hide some with CUDA_VISIBLE_DEVICES, or build torch for them"
    version = parse_version(driver)
    runnable = [wheel for wheel in fitting if version is not None and version[0] >= MIN_DRIVER[wheel.cuda[0]]]
    wheel = runnable[0] if runnable else fitting[-1]
    update = "" if runnable or version is None else f"update the driver to {MIN_DRIVER[wheel.cuda[0]]} or newer and "
    command = f"pip install --force-reinstall torch torchvision --index-url {WHEEL_INDEX}/{wheel.tag}"
    return f"{update}install the {wheel.tag} wheel ({command})"
