"""Apply `--device`, `--tf32` and `--cudnn-benchmark` to a rank before it builds or profiles anything."""

from __future__ import annotations

import os
from functools import cache

import torch

from pipeline.cluster.devices import configure_cuda
from pipeline.cluster.world import World
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.settings import Settings

logger = get_logger(__name__)


def set_up_device(settings: Settings, world: World) -> None:
    """Select the rank's device, unless the script has done so, make it the current one, and configure CUDA.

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
        torch.cuda.set_device(world.device)
        configure_cuda(tf32=settings.tf32, cudnn_benchmark=settings.cudnn_benchmark)
        if settings.amp == "bf16":
            _warn_if_bf16_is_emulated(world.device, world.host)


@cache  # once for each GPU
def _warn_if_bf16_is_emulated(device: torch.device, host: str) -> None:
    if torch.cuda.get_device_capability(device) < (8, 0):
        logger.warning(
            f"warning: --amp bf16: {device} of {host} ({torch.cuda.get_device_name(device)}) is older than Ampere and "
            "only emulates bfloat16, which is slow; give --amp fp16"
        )
