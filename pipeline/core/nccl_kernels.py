"""How NCCL's transfers share a GPU with its computations, also under --nccl-duplex. Does not import torch.

A transfer is a kernel, which holds its SMs from its start, also while it waits for the peer.
"""

from collections.abc import Mapping, MutableMapping
from typing import NamedTuple

from pipeline.core.extra_arguments import is_switched_on
from pipeline.core.nccl_config import is_configured

NO_NCCL_DUPLEX = "HETURUN_NO_NCCL_DUPLEX"
DUPLEX_REMEDY = "if NCCL hangs, remove --nccl-duplex"
DUPLEX_MAX_SMS = 4  # most SMs per transfer; NCCL's `max_ctas`

GPU_SMS = 108  # an A100's SM count; profiles do not record it
NVLINK_SMS = 16  # SMs that a transfer between two A100s or H100s uses
OTHER_LINK_SMS = 2
NVLINK_BYTES_PER_S = 64e9  # a faster link is assumed to be NVLink, since PCIe 5.0 stays below this


class TransferCost(NamedTuple):
    """A transfer's share of its GPU's SMs, and the share of its link's bandwidth that it reaches with them."""

    gpu_share: float
    link_share: float


def uses_duplex(is_asked: bool, environ: Mapping[str, str]) -> bool:
    """Return whether this process follows --nccl-duplex, which its environment can switch off."""
    return is_asked and not is_switched_on(environ, NO_NCCL_DUPLEX)


def order_communicators(environ: MutableMapping[str, str]) -> None:
    """Have NCCL start all kernels in the order of their launch, as its guide asks for concurrent communicators.

    NCCL reads the variable only once, so this must precede the first NCCL call of the process.
    """
    if not is_configured("NCCL_LAUNCH_ORDER_IMPLICIT", environ):
        environ["NCCL_LAUNCH_ORDER_IMPLICIT"] = "1"


def transfer_cost(bytes_per_s: float, *, is_duplex: bool) -> TransferCost:
    """Return the cost of a transfer over a link with this bandwidth."""
    wanted_sms = NVLINK_SMS if bytes_per_s > NVLINK_BYTES_PER_S else OTHER_LINK_SMS
    sms = min(wanted_sms, DUPLEX_MAX_SMS) if is_duplex else wanted_sms
    return TransferCost(sms / GPU_SMS, sms / wanted_sms)
