"""Peer IDs and averaging groups. A peer is another replica of the same stage, or a parameter server.

    0  1  2 ...                 the replica in that pipeline
    SERVERS + 0  SERVERS + 1    a server, which only replies to requests
    RETURNING + 0 ...           a server that restarted after being lost, and whose shards are not yet restored

A peer ID is an integer because it is part of every message header.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

Peer = int
SERVERS = 1 << 31
RETURNING = SERVERS + (1 << 30)


def server(number: int) -> Peer:
    """Return the peer ID of server `number`, counted from 0."""
    return SERVERS + number


def returning_server(number: int) -> Peer:
    """Return the peer ID that server `number` has between a restart and the restoration of its shards."""
    return RETURNING + number


def is_server(peer: Peer) -> bool:
    return peer >= SERVERS


def peer_name(peer: Peer) -> str:
    """Return the name of a peer for messages.

    >>> peer_name(3), peer_name(server(0)), peer_name(returning_server(0))
    ('pipeline 3', 'server 0', 'server 0, which was lost')
    """
    if peer >= RETURNING:
        return f"server {peer - RETURNING}, which was lost"
    return f"server {peer - SERVERS}" if is_server(peer) else f"pipeline {peer}"


def join_endpoints(addresses: Iterable[str]) -> str:
    """Return a pipeline's address for a worker with several sections, given its endpoint for each; "" if unknown."""
    return " ".join(addresses)


def endpoint_in(address: str, position: int) -> str:
    """Return the endpoint for a worker's n-th section, or "" if the pipeline has not declared it yet.

    >>> endpoint_in(join_endpoints(["a:1", "b:2"]), 1), endpoint_in("a:1", 1)
    ('b:2', '')
    """
    endpoints = address.split(" ")
    return endpoints[position] if position < len(endpoints) else ""


ALL_REPLICAS = ""  # the scope of a group that any replica may be in
COUNTS = "counts"  # the scope of a group that counts the labels of an update, before its gradients are computed


class Group(NamedTuple):
    """Replicas of one stage that average together, as assigned by the coordinator.

    Attributes:
        round: an ID that is unique in the job; -1 for a pipeline that has lost a stage and stays alone.
        members: the pipelines, in ascending order.
        generations: if known, each member's generation when the group was formed. A member that was lost since then
            will not take part.
        parts: the largest number of parts that any member has proposed for a background round.
    """

    round: int
    members: tuple[int, ...]
    reason: str = ""
    generations: Mapping[int, int] | None = None
    parts: int = 0
