"""Apply `--device`, `--tf32` and `--cudnn-benchmark` to a rank before it builds or profiles anything."""

from __future__ import annotations

import os

from pipeline.cluster.devices import configure_cuda
from pipeline.cluster.world import World
from pipeline.errors import UserError
from pipeline.settings import Settings


def set_up_device(settings: Settings, world: World) -> None:
    """Select the rank's device, unless the script has done so, and configure CUDA.

    Raises:
        UserError: as `World.select_device`; or a GPU is reserved for this rank, but it would run on a CPU.
    """
    world.select_device(settings.device)
    if world.device.type != "cuda" and os.environ.get("HETURUN_REQUIRE_GPU"):
        raise UserError(
            f"a GPU is reserved for rank {world.rank}, but it would train on a CPU of {world.host}; check that "
            "nvidia-smi works there (GKE needs LD_LIBRARY_PATH=/usr/local/nvidia/lib64) and give --device cuda, or "
            "print the manifest with --device cpu"
        )
    if world.device.type == "cuda":
        configure_cuda(tf32=settings.tf32, cudnn_benchmark=settings.cudnn_benchmark)
