"""A worker's check for --require-encryption, before it sends any tensor."""

import os

from pipeline.cluster.relay.client import is_relayed
from pipeline.cluster.secure.authenticated_store import job_key
from pipeline.cluster.tunnel import TUNNEL_VARIABLE, check_tunnels
from pipeline.errors import UserError
from pipeline.replicas.collectives import Collectives
from pipeline.settings import Settings


def check_encryption(settings: Settings, collectives: Collectives) -> None:
    """Connect to the other ranks; raise `UserError` if the job has no secret key, or tensors would travel in clear."""
    world = collectives.world
    has_tunnel = bool(os.environ.get(TUNNEL_VARIABLE))
    is_mpi_private = has_tunnel or world.identity.one_host
    key_from_mpi = world.mpi and world.identity.store_address is None and is_mpi_private
    if world.size > 1 and job_key(os.environ) is None and not key_from_mpi:
        raise UserError(
            f"--require-encryption: under {world.launcher} this job has no secret key; "
            "set the same HETURUN_KEY for every process, e.g. from `openssl rand -hex 32`, or start it with heturun"
        )
    collectives.connect()
    if is_relayed():  # the relay encrypts everything that leaves a host
        return
    traffic = f"the activations of pipeline {world.pipeline}" if collectives.is_elastic else "gradients or activations"
    check_tunnels(traffic, [peer.host for peer in world.peers], [peer.tunnel for peer in world.peers])
    if collectives.is_elastic and (settings.replica_transport == "nccl" or not settings.encrypts):
        cause = "--replica-transport nccl" if settings.encrypts else "--no-encryption"
        stays_on_host = world.identity.one_host and not world.identity.servers
        if not has_tunnel and not stays_on_host:
            raise UserError(
                f"--require-encryption with {cause}: weights would leave {world.host} unencrypted, since no tunnel "
                f"is configured for it; remove {cause}, or set {TUNNEL_VARIABLE}"
            )
