"""Set up `--activation-compression` on a worker's boundaries to other hosts."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import partial

import torch

from pipeline.cluster.world import World
from pipeline.core.log import get_logger
from pipeline.models.layered import LayeredModel
from pipeline.models.replay.cut import CutModel
from pipeline.models.replay.run import count_data_tensors
from pipeline.sync.compression.activations import ActivationCodec
from pipeline.transport import Edge, device_waiter
from pipeline.transport.compressed import CompressedTransport
from pipeline.transport.device_wait import DeviceWaiter
from pipeline.transport.protocol import Tensors, Transport

logger = get_logger(__name__, rank_zero_only=True)


def with_activation_compression(
    inner: Transport, compression: str | None, model: LayeredModel, world: World, edges: Collection[Edge]
) -> Transport:
    """Wrap `inner` if the option is set and the pipeline spans hosts; the world must be connected."""
    if compression is None:
        return inner
    logger.info(_describe(compression, world.hosts_of_pipeline, edges))
    if not world.remote_stages:
        return inner
    return compressed(
        inner, compression, model, peers=world.remote_stages, device=world.device, waiter=device_waiter(world)
    )


def compressed(
    inner: Transport,
    compression: str,
    model: LayeredModel,
    *,
    peers: Collection[int],
    device: torch.device,
    waiter: DeviceWaiter,
) -> Transport:
    """Return a transport that compresses what it exchanges with `peers`, except a cut model's inputs and labels."""
    synchronize: Callable[[], object] = lambda: None  # noqa: E731
    if device.type == "cuda":
        synchronize = partial(waiter.wait_stream, torch.cuda.current_stream(device), "a message to compress")

    def exact_inputs(tensors: Tensors) -> int:
        return count_data_tensors(model.recipe.plan, tensors) if isinstance(model, CutModel) else 0

    codec = ActivationCodec(compression, device=device, synchronize=synchronize)
    return CompressedTransport(inner, codec, peers=peers, exact_inputs=exact_inputs)


def _describe(compression: str, hosts: Sequence[str], edges: Collection[Edge]) -> str:
    crossing = [hosts[source] != hosts[to] for source, to, channel in edges if channel[0] == "A"]
    given = f"--activation-compression {compression}"
    if not any(crossing):
        return f"{given} does nothing in pipeline 0, whose stages are on one host"
    return f"{given} on the boundaries between hosts: {sum(crossing)} of {len(crossing)} in pipeline 0"
