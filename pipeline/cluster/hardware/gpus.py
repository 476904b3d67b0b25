"""Count this host's GPUs of either vendor, and tell which vendor torch was built for, without importing torch."""

import importlib.util
import re
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from pipeline.cluster.hardware import amd, nvidia


class TorchBuild(NamedTuple):
    """The versions of torch, and of the CUDA or of ROCm's HIP that it was built for; None where there is none."""

    version: str | None = None
    cuda: str | None = None
    hip: str | None = None


def installed_torch() -> TorchBuild:
    """Return the installed build of torch, read from its files: importing it takes seconds."""
    spec = importlib.util.find_spec("torch")
    if spec is None or spec.origin is None:
        return TorchBuild()
    text = Path(spec.origin).with_name("version.py").read_text(encoding="utf-8")
    values = dict(re.findall(r"^(\w+)[^=\n]*= '([^']+)'", text, re.M))
    return TorchBuild(values.get("__version__"), values.get("cuda"), values.get("hip"))


def count_rocm_gpus(environ: Mapping[str, str], devices: Path = Path("/dev")) -> int:
    """Return the number of AMD GPUs if torch was built for ROCm, else 0: many CPUs have an integrated AMD GPU."""
    count = amd.count_gpus(environ, devices)
    if count and installed_torch().hip is None:
        return 0
    return count


def count_gpus(environ: Mapping[str, str], devices: Path = Path("/dev")) -> int:
    """Return the number of GPUs that a worker with these variables would see."""
    return count_rocm_gpus(environ, devices) or nvidia.count_gpus(environ, devices)
