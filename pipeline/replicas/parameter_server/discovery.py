"""Finds the addresses of a job's parameter servers, and starts one if the launcher has none."""

import json
from datetime import timedelta
from subprocess import Popen

from pipeline.cluster.rendezvous import read_value
from pipeline.cluster.spawn import spawn
from pipeline.cluster.world import World
from pipeline.errors import PeerLost, UntrustedMessage

MODULE = "pipeline.replicas.parameter_server.main"
RANK_0_SERVER_KEY = "the server of rank 0"


def find_servers(world: World, key: bytes) -> tuple[list[tuple[str, str]], Popen[bytes] | None]:
    """Return each server's (host, p2p address), and the server process if this rank started it.

    The launcher starts no servers when it cannot see that the command needs them, as with a user's own script. Rank 0
    then starts one.

    Raises:
        PeerLost: a server did not publish its address in time.
    """
    if world.identity.servers:
        return [(host, lookup_server(world, name)) for name, host in world.identity.servers], None
    process = None
    if world.rank == 0 and world.incarnation == 0:
        process, address = spawn(MODULE, "the server", key, world.address)
        announcement = json.dumps([world.host, address])
        if world.control is not None:
            world.control.publish(RANK_0_SERVER_KEY, announcement)
        else:
            world.store.set(RANK_0_SERVER_KEY, announcement)
    return [_rank_0_server(world)], process


def lookup_server(world: World, name: str) -> str:
    """Ask the launcher for the current address of the named server; raises as `find_servers`."""
    assert world.control is not None, "servers are named by the launcher"
    try:
        return world.control.lookup(name, timeout_s=world.timeout_s)
    except (TimeoutError, ConnectionError) as error:
        raise PeerLost(f"no server: {error}") from error


def _rank_0_server(world: World) -> tuple[str, str]:
    if world.control is not None:
        value = json.loads(lookup_server(world, RANK_0_SERVER_KEY))
    else:
        world.store.wait([RANK_0_SERVER_KEY], timedelta(seconds=world.timeout_s))
        value = read_value(world.store, RANK_0_SERVER_KEY)
    try:
        host, address = map(str, value)
    except TypeError, ValueError:
        raise UntrustedMessage(f"the rendezvous store contains an invalid server entry: {value!r:.60}") from None
    return host, address
