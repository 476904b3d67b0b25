"""`--amp auto`: the 16-bit format that all devices of a job compute fast."""

import torch

from pipeline.cluster.world import World
from pipeline.core.log import get_logger
from pipeline.replicas.collectives import Collectives
from pipeline.settings import Settings
from pipeline.train.checks.precision import lacks_bfloat16
from pipeline.train.decisions import Decided

logger = get_logger(__name__, rank_zero_only=True)

VOLTA = (7, 0)  # the first GPUs with tensor cores
REASONS = {  # a device that supports a format also supports all earlier entries
    "off": "float32, since a worker has no GPU with tensor cores",
    "fp16": "fp16, since not all GPUs support bf16",
    "bf16": "bf16",
}


def choose_amp(
    settings: Settings, world: World, collectives: Collectives | None, *, elsewhere: bool = False
) -> Decided:
    """Return the value that replaces `auto`. All ranks call it; a rank that joins late gets the job's value.

    Args:
        collectives: None in a dry run, where this rank decides alone.
        elsewhere: the dry run is for other hosts, whose GPUs are assumed to have bfloat16.
    """
    if settings.amp != "auto":
        return Decided()
    amp = best_format(world.device)
    if elsewhere and all(worker.device.kind == "gpu" for worker in world.placement.workers()):
        amp = "bf16"
    if collectives is not None:
        collectives.connect()
        if not collectives.joined_late:
            formats = collectives.gather_to_zero(amp) or [amp]
            amp = min(formats, key=list(REASONS).index)
        amp = collectives.broadcast_from_zero(amp)
    if amp == "fp16" and not settings.supports_float16:
        logger.info(f"--amp auto: float32, since not all GPUs support bf16 and {settings.synchroniser} cannot use fp16")
        return Decided(amp="off")
    logger.info(f"--amp auto: {REASONS[amp]}")
    return Decided(amp=amp)


def best_format(device: torch.device) -> str:
    """Return the value of --amp that suits one device."""
    if device.type != "cuda" or torch.cuda.get_device_capability(device) < VOLTA:
        return "off"
    return "fp16" if lacks_bfloat16(device) else "bf16"
