"""The start-up line for a job whose gathered, compressed gradients are larger than plain all-reduce's traffic."""

from collections import Counter, defaultdict
from collections.abc import Sequence

import torch

from pipeline.core.plugins import is_plugin
from pipeline.placement import Place
from pipeline.sync.compression import make_compressor
from pipeline.sync.config import SyncConfig
from pipeline.sync.factory import compressor_name

# The synchronisers that send each replica's message to all other replicas, and their default compressors.
GATHERING = {"ef_sgd": "sign", "ef21": "sign", "dgc": "top-k", "signum": "sign", "sign_sgd": "sign"}
PROBE_SHAPE = (128, 256)  # the gradient whose message is measured; a larger one would make Numba compile kernels


def describe_excess_traffic(settings: SyncConfig, places: Sequence[Place]) -> str:
    """Return the start-up line, as a warning if the traffic is between hosts; "" if compression saves traffic."""
    if settings.synchroniser not in GATHERING:
        return ""
    compressor = compressor_name(settings) or GATHERING[settings.synchroniser]
    if is_plugin(compressor) or compressor.startswith("low-rank"):  # their compression ratio may depend on the shapes
        return ""
    hosts_by_stage: defaultdict[int, list[str]] = defaultdict(list)
    for place in places:
        if place.pipeline % settings.team == 0:
            hosts_by_stage[place.stage].append(place.host)
    replicas = len(hosts_by_stage[0])
    if replicas == 1:
        return ""

    # Over all links, an all-reduce among n parties sends 2 (n - 1) gradients.
    messages = 0
    gradients = 0
    for hosts in hosts_by_stage.values():
        per_host = Counter(hosts).values()
        messages += sum(count * (len(hosts) - count) for count in per_host)
        gradients += 2 * (len(per_host) - 1)
    crosses_hosts = gradients > 0
    messages_per_gradient = messages / gradients if crosses_hosts else replicas / 2
    factor = messages_per_gradient * _message_share(compressor, settings)
    if factor <= 1:
        return ""

    excess = (
        f"--sync {settings.synchroniser} makes each of {replicas} replicas send to all the others: with {compressor}, "
        f"that is about {factor:.3g} times the bytes of uncompressed all-reduce"
    )
    if crosses_hosts:
        return f"warning: {excess} between hosts; --sync allreduce --compressor int8 sends a quarter of that baseline"
    return f"{excess}; on a single host, pass --sync allreduce without a compressor"


def _message_share(name: str, settings: SyncConfig) -> float:
    """Return the size of a compressor's message, divided by the size of the float32 gradient."""
    compressor = make_compressor(name, settings)
    gradient = torch.randn(PROBE_SHAPE, generator=torch.Generator().manual_seed(0), dtype=torch.float32, device="cpu")
    payload, _ = compressor.encode(gradient.flatten(), compressor.init(gradient))
    return sum(tensor.nbytes for tensor in payload) / gradient.nbytes
