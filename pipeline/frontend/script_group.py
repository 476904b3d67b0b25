"""What `fit` and `Pipeline` do with the rest of a DDP script: its process group, and the wrapper of its model.

With one stage, heturun's ranks are DDP's. The script then keeps its group for its own barriers and collectives, and
the job creates its own groups in addition.
"""

from typing import cast

import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from pipeline.cluster.rendezvous import adopt_store
from pipeline.cluster.world import World
from pipeline.core.log import get_logger, logging_rank
from pipeline.errors import UserError
from pipeline.torch_internals import default_store, private

logger = get_logger(__name__, rank_zero_only=True)


def without_ddp[Model](model: Model) -> tuple[Model, DistributedDataParallel | None]:
    """Return (the module inside DDP's wrapper, the wrapper), or (model, None) for a model without DDP."""
    wrapper = getattr(model, "_orig_mod", model)  # `torch.compile` may have wrapped it again
    if isinstance(wrapper, DistributedDataParallel):
        return cast(Model, wrapper.module), wrapper
    return model, None


def join_script_group(world: World, wrapper: DistributedDataParallel | None) -> None:
    """Let the job use the default process group, which the script has made, and switch off DDP's `wrapper`.

    Raises:
        UserError: the group's ranks are not the replicas of the job.
    """
    _check_ranks(world)
    if world.size > 1 and not world.identity.threads:
        world.uses_script_group = True
        adopt_store(world.identity, default_store())
    if wrapper is not None:
        private(wrapper, "_remove_autograd_hooks")()
        with logging_rank(world.rank):
            logger.info("heturun takes over gradient averaging from DDP, so DDP's settings and hooks have no effect")


def _check_ranks(world: World) -> None:
    stages = max(world.placement.depths)
    group_size = dist.get_world_size()
    if world.size == 1 or world.identity.threads:
        if group_size > 1:
            raise UserError(
                f"the script's process group has {group_size} ranks, but no launcher has started this process, so "
                "each rank would train alone; start the script with heturun --ddp or torchrun, without "
                "multiprocessing.spawn"
            )
    elif stages > 1:
        raise UserError(
            f"the script has created a process group, but layout {world.placement.name} has {stages} stages, so a "
            f"sampler would mistake stages for replicas and data would be lost; use --placement 1x{world.size}, or "
            "remove init_process_group, DistributedDataParallel and DistributedSampler"
        )
    elif (dist.get_rank(), group_size) != (world.rank, world.size):
        raise UserError(
            f"this process is rank {dist.get_rank()} of {group_size} in the script's process group, but rank "
            f"{world.rank} of {world.size} under {world.launcher}; do not pass rank= or world_size= to "
            "init_process_group"
        )
