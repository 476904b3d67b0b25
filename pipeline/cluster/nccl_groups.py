"""The arguments that bind a new NCCL process group to its rank's GPU, for heturun's jobs and for the DDP hook."""

from typing import Any

import torch
import torch.distributed as dist


def nccl_group_arguments(device: torch.device, *, max_sms: int = 0) -> dict[str, Any]:
    """Return the arguments of `dist.new_group` with which an NCCL group connects at its first use, on `device`.

    Without them, torch 2.15 and later connect the group at once, on the GPU whose number is LOCAL_RANK.

    Args:
        max_sms: if not 0, the most SMs that a kernel of the group may take.
    """
    options: Any = dist.ProcessGroupNCCL.Options()
    if max_sms:
        options.config.max_ctas = max_sms
    if not hasattr(options, "lazy_init"):  # in this torch, a `device_id` would make the group connect at once
        return {"pg_options": options} if max_sms else {}
    options.lazy_init = True
    return {"pg_options": options, "device_id": device}
