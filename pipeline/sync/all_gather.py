"""All-gather: every member of a group tells all others the same, and has what all have said."""

from __future__ import annotations

from pipeline.core.peers import Group
from pipeline.sync.comm_ops import CommGenerator, Payload, exchange


def all_gather(group: Group, payload: Payload, stream: str, *, mine: int) -> CommGenerator[list[Payload]]:
    """The payloads of the members, in their order; that of `mine` is the payload itself, others' lie in host memory.

    It may stand beside the one `average` of a group, and beside others of other streams.

    Raises:
        GroupBroken: a member was lost meanwhile.
    """
    others = {member: payload for member in group.members if member != mine}
    said = {mine: payload, **(yield from exchange(others, stream, group.round, generations=group.generations))}
    came = [each for each in map(said.__getitem__, group.members) if each is not None]
    assert len(came) == len(group.members), "nobody declines an exchange with a number"
    return came
