"""Find this host's AMD GPUs from the files of ROCm's kernel driver, without importing torch."""

import os
from collections.abc import Mapping
from pathlib import Path

from pipeline.cluster.hardware.nvidia import visible_devices

TOPOLOGY = Path("/sys/class/kfd/kfd/topology/nodes")  # a directory for each CPU and each GPU


def count_gpus(environ: Mapping[str, str], devices: Path = Path("/dev")) -> int:
    """Return the number of AMD GPUs that this process may use.

    A container sees the topology of the whole host, but has the device files of its own GPUs only.
    """
    if not (devices / "kfd").exists():
        return 0
    count = 0
    for node in TOPOLOGY.glob("*"):
        properties = _read_properties(node)
        is_gpu = properties.get("simd_count", "0") != "0"
        device_file = devices / "dri" / f"renderD{properties.get('drm_render_minor')}"
        if is_gpu and os.access(device_file, os.R_OK | os.W_OK):
            count += 1

    # HIP selects among the GPUs that the ROCm runtime shows it, and reads CUDA's variable if its own is not set.
    hip_variable = "HIP_VISIBLE_DEVICES" if "HIP_VISIBLE_DEVICES" in environ else "CUDA_VISIBLE_DEVICES"
    for variable in ("ROCR_VISIBLE_DEVICES", hip_variable):
        visible = visible_devices(environ, variable)
        if visible is not None:
            count = min(count, len(visible))
    return count


def _read_properties(node: Path) -> dict[str, str]:
    try:
        words = (node / "properties").read_text(encoding="utf-8").split()
    except OSError:  # a cgroup hides this GPU
        return {}
    return dict(zip(words[::2], words[1::2], strict=False))
