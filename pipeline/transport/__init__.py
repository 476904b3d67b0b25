"""Transports that move tensors between the workers of a pipeline. `choose_transport` picks one kind for all ranks:

one GPU per rank        NCCL, in a launch order that all ranks share; headers over Gloo
CPUs in an MPI world    MPI
other CPUs              Gloo
shared GPUs             MPI or Gloo, through pinned host memory
"""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping
from datetime import timedelta
from functools import partial
from types import MappingProxyType
from typing import TYPE_CHECKING

from pipeline.core.gpu_setup_errors import starting_nccl
from pipeline.core.nccl_kernels import DUPLEX_MAX_SMS, DUPLEX_REMEDY, uses_duplex
from pipeline.errors import UserError
from pipeline.transport.device_wait import DeviceWaiter
from pipeline.transport.protocol import Transport, WorkerId

if TYPE_CHECKING:
    from pipeline.cluster.world import World
    from pipeline.transport.nccl import NcclPeer

__all__ = ["Edge", "Transport", "WorkerId", "choose_transport", "device_waiter", "needs_launch_order"]

Edge = tuple[int, int, str]  # source, destination, channel
WATCHDOG_TIMEOUTS = 1.5  # NCCL's watchdog aborts the process, so our own waits get to report a hang first


def choose_transport(
    backend: str,
    world: World,
    edges: Collection[Edge],
    *,
    stages_per_worker: int = 1,
    edges_of: Mapping[int, Collection[Edge]] = MappingProxyType({}),
    reserved: Mapping[int, int] = MappingProxyType({}),
    duplex: bool = False,
) -> Transport:
    """Create the transport between the workers of `world`'s pipeline. All ranks of the job must call it.

    Args:
        backend: auto, mpi, gloo or nccl.
        edges: (source, destination, channel) of all device messages of the programs that will run.
        stages_per_worker: the number of virtual stages on each worker.
        edges_of: the `edges` of each pipeline, if they differ.
        reserved: this worker's `PipelineSpec.reserved_transfers`, for NCCL.
        duplex: --nccl-duplex, which must be the same on all ranks.

    Raises:
        UserError: the backend cannot work with this layout or launcher.
    """
    name = resolve_backend(backend, world)
    who = WorkerId(world.stage, world.pipeline, tuple(world.hosts_of_pipeline), stages_per_worker)
    peers = _nccl_peers(world, edges, edges_of, duplex=duplex) if name == "nccl" else {}
    world.uses_duplex = bool(peers) and uses_duplex(duplex, os.environ)
    if world.num_stages == 1:
        from pipeline.transport.local import local_transports

        if name == "mpi" and not world.placement.is_rectangle:
            world.pipeline_comm()  # deeper pipelines may need all ranks to create their communicators
        return local_transports(1)[0]
    if name == "mpi":
        transport: Transport = _mpi(world, who)
    else:
        from pipeline.transport.torch_dist import TorchTransport

        group = world.pipeline_group()
        assert group is not None
        transport = TorchTransport(group, who=who, timeout_s=world.timeout_s)
    if name == "nccl":
        return _nccl(transport, world, who, peers, reserved)
    if world.device.type == "cuda":
        from pipeline.transport.host_staging import StagedTransport

        return StagedTransport(transport, world.device, device_waiter(world))
    return transport


def device_waiter(world: World) -> DeviceWaiter:
    """Return a waiter for this worker's GPU, with the job's timeout."""
    return DeviceWaiter(str(WorkerId(world.stage, world.pipeline)), world.timeout_s, world.uses_duplex)


def needs_launch_order(backend: str, world: World) -> bool:
    """Whether the transport is NCCL, which needs programs in a shared launch order; a guess before `World.connect`."""
    own_gpu = world.device.type == "cuda" and not world.shares_gpu and not world.identity.threads
    return backend in ("auto", "nccl") and world.num_stages > 1 and (world.uses_nccl if world.is_connected else own_gpu)


def resolve_backend(backend: str, world: World) -> str:
    """Resolve `auto` to a transport's name; raises UserError for a named backend that cannot work."""
    on_gpu = world.device.type == "cuda"
    if backend == "nccl" and not on_gpu:
        raise UserError("--backend nccl needs a GPU for every rank; this layout computes on CPUs: choose mpi or gloo")
    if backend == "nccl" and world.uses_relay:
        raise UserError("--backend nccl cannot cross hosts under --relay; remove it, or use a WireGuard tunnel")
    if backend == "nccl" and world.mixes_vendors:
        raise UserError("--backend nccl cannot connect NVIDIA and AMD GPUs; remove it, or use the GPUs of one vendor")
    if backend == "nccl" and not world.uses_nccl:
        raise UserError("--backend nccl needs a separate GPU for every rank; choose mpi or gloo")
    if backend == "mpi" and not world.mpi:
        raise UserError(
            "--backend mpi needs an MPI world; start the job with heturun --launcher mpi, or choose gloo, "
            "which also works with --replan"
        )
    if backend != "auto":
        return backend
    if on_gpu and world.uses_nccl:
        return "nccl"
    return "mpi" if world.mpi else "gloo"


def _mpi(world: World, who: WorkerId) -> Transport:
    from pipeline.transport.mpi import MpiTransport

    return MpiTransport(
        world.pipeline_comm(),
        who=who,
        timeout_s=world.timeout_s,
        oversubscribed=world.oversubscribed,
        remote=world.remote_stages,
    )


def _nccl_peers(
    world: World, own: Collection[Edge], edges_of: Mapping[int, Collection[Edge]], *, duplex: bool
) -> dict[int, NcclPeer]:
    """Create the NCCL groups of every pair of workers with an edge, in the same order on all ranks.

    One host's environment may switch `duplex` off, so the shared group always exists. A group gets its communicator
    only when it is used.
    """
    from pipeline.transport.nccl import NcclPeer

    timeout = timedelta(seconds=WATCHDOG_TIMEOUTS * world.timeout_s)
    peers = {}
    for pipeline, ranks in world.rows_of_ranks.items():
        for low, high in sorted({(min(source, to), max(source, to)) for source, to, _ in edges_of.get(pipeline, own)}):
            pair = [ranks[low], ranks[high]]
            new_group = partial(world.group, pair, "nccl", timeout=timeout)
            shared = new_group(group_desc="stages")
            by_direction = []
            if duplex:  # torch 2.14's watchdog prints the description
                by_direction = [new_group(group_desc=f"stages; {DUPLEX_REMEDY}", max_sms=DUPLEX_MAX_SMS) for _ in pair]
            if pipeline == world.pipeline and world.stage in (low, high):
                peer = low + high - world.stage
                peers[peer] = NcclPeer(ranks[peer], shared, by_direction)
    return peers


def _nccl(
    host: Transport, world: World, who: WorkerId, peers: dict[int, NcclPeer], reserved: Mapping[int, int]
) -> Transport:
    from pipeline.transport.nccl import NcclTransport

    transport = NcclTransport(host, peers, who=who, device=world.device, timeout_s=world.timeout_s, reserved=reserved)
    with starting_nccl():
        transport.warm_up(duplex=world.uses_duplex)
    return transport
