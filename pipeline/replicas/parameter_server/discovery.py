"""Where the processes are that keep a job's weights."""

from __future__ import annotations

import json
from datetime import timedelta
from subprocess import Popen

from pipeline.cluster.rendezvous import read_value
from pipeline.cluster.spawn import spawn
from pipeline.cluster.world import World
from pipeline.errors import PeerLost, UntrustedMessage

MODULE = "pipeline.replicas.parameter_server.main"
OWN = "the server of rank 0"


def find_servers(world: World, key: bytes) -> tuple[list[tuple[str, str]], Popen[bytes] | None]:
    """The host and the mesh address of each: the launcher's, which start now, or one that rank 0 starts and keeps.

    The launcher has none where it could not see that the command needs them, as when that is a script of the user's.

    Raises:
        PeerLost: one did not say in time where it listens.
    """
    if world.identity.servers:
        return [(host, lookup_server(world, name)) for name, host in world.identity.servers], None
    process = None
    if world.rank == 0 and world.incarnation == 0:
        process, address = spawn(MODULE, "the server", key, world.address)
        own = json.dumps([world.host, address])
        if world.control is not None:
            world.control.publish(OWN, own)
        else:
            world.store.set(OWN, own)
    return [_of_rank_0(world)], process


def lookup_server(world: World, name: str) -> str:
    """Where the launcher knows a server of that name to listen now; raises as `find_servers`."""
    assert world.control is not None, "servers are named by the launcher"
    try:
        return world.control.lookup(name, timeout_s=world.timeout_s)
    except (TimeoutError, ConnectionError) as error:
        raise PeerLost(f"no server: {error}") from error


def _of_rank_0(world: World) -> tuple[str, str]:
    if world.control is not None:
        told = json.loads(lookup_server(world, OWN))
    else:
        world.store.wait([OWN], timedelta(seconds=world.timeout_s))
        told = read_value(world.store, OWN)
    try:
        host, address = map(str, told)
    except (TypeError, ValueError):
        raise UntrustedMessage(f"the store names {told!r:.60} as a server, which no rank 0 would") from None
    return host, address
