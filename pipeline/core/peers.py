"""Whom a replica talks to: the other replicas of its stage, and servers that belong to no pipeline.

    0  1  2 ...                 the replica of that pipeline
    SERVERS + 0  SERVERS + 1    a server: it never asks, it answers
    RETURNING + 0 ...           the same, when it was lost and is there again, but does not count yet

A peer is a number, because it travels in every frame.

Who averages with whom: the coordinator answers with it, and dialogues hold it in their hands.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

Peer = int
SERVERS = 1 << 31
RETURNING = SERVERS + (1 << 30)


def server(number: int) -> Peer:
    """The server of that number, from 0."""
    return SERVERS + number


def returning_server(number: int) -> Peer:
    """That server, after it was lost."""
    return RETURNING + number


def is_server(peer: Peer) -> bool:
    return peer >= SERVERS


def peer_name(peer: Peer) -> str:
    """
    >>> named(3), named(server(0)), named(returning(0))
    ('pipeline 3', 'server 0', 'server 0, which was lost')
    """
    if peer >= RETURNING:
        return f"server {peer - RETURNING}, which was lost"
    return f"server {peer - SERVERS}" if is_server(peer) else f"pipeline {peer}"


COUNTS = "counts"  # the scope of a group that counts the labels of an update, before its gradients are computed


class Group(NamedTuple):
    """Replicas of one stage that average together: pipelines in ascending order, a number used once in the job.

    `round` is -1 for a pipeline that is not whole and stays alone. `generations`, if known: how often each member had
    been lost when the group was formed; who has been lost since will not come.
    """

    round: int
    members: tuple[int, ...]
    reason: str = ""
    generations: Mapping[int, int] | None = None
