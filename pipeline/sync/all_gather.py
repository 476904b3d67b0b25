"""All-gather within a group, built on `comm_ops.exchange`."""

from __future__ import annotations

from pipeline.core.peers import Group
from pipeline.sync.comm_ops import CommGenerator, Payload, exchange


def all_gather(group: Group, payload: Payload, stream: str, *, mine: int) -> CommGenerator[list[Payload]]:
    """Return all members' payloads in member order: `payload` itself for pipeline `mine`, the others in host memory.

    A group's round may hold one `average`, and one all-gather per stream.

    Raises:
        GroupBroken: a member was lost meanwhile.
    """
    others = {member: payload for member in group.members if member != mine}
    by_member = {mine: payload, **(yield from exchange(others, stream, group.round, generations=group.generations))}
    gathered = [
        member_payload for member_payload in map(by_member.__getitem__, group.members) if member_payload is not None
    ]
    assert len(gathered) == len(group.members), "a numbered exchange cannot be declined"
    return gathered
