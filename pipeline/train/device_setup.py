"""Apply `--device`, `--tf32` and `--cudnn-benchmark` to a rank before it builds or profiles anything."""

from __future__ import annotations

from pipeline.cluster.devices import configure_cuda
from pipeline.cluster.world import World
from pipeline.settings import Settings


def set_up_device(settings: Settings, world: World) -> None:
    """Select the rank's device, unless the script has done so, and configure CUDA; raises as `World.select_device`."""
    world.select_device(settings.device)
    if world.device.type == "cuda":
        configure_cuda(tf32=settings.tf32, cudnn_benchmark=settings.cudnn_benchmark)
