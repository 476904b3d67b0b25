"""A communication hook and a sampler for a program that keeps torch's `DistributedDataParallel`.

    model.register_comm_hook(HookState(model), comm_hook)

torch is imported when one of the names is first used.
"""

from typing import TYPE_CHECKING

from pipeline.core.lazy_import import exports

if TYPE_CHECKING:
    from pipeline.api.ddp_hook import HookState, comm_hook
    from pipeline.api.ddp_sampler import ShareSampler

__all__ = ["HookState", "ShareSampler", "comm_hook"]
__getattr__ = exports(
    __name__,
    {
        "HookState": "pipeline.api.ddp_hook",
        "ShareSampler": "pipeline.api.ddp_sampler",
        "comm_hook": "pipeline.api.ddp_hook",
    },
)
