"""How servers that were lost come back: at a stop, when nobody changes anything, from the copies that others have.

    lost ── it answers again ──► there ── the next stop: the first replica of each stage ─┬─ copy ◄── who has it too
                                          counts for all when every stage is there ◄──────┴─ fill ──► the lost one

It may have thawed, have its cable back, or be a new process at another address; whatever it kept is replaced.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch

from pipeline.core.peers import returning, server
from pipeline.errors import GroupBroken, PeerLost
from pipeline.replicas.elastic_group import ElasticGroup
from pipeline.replicas.sync_driver import CommContext
from pipeline.sync.parameter_server.client import SliceHeading
from pipeline.sync.protocol import Slice


class ServerRecovery:
    """What one replica knows of lost servers: a `watching.HealthListener`.

    Args:
        find: where the server of that number listens now.
    """

    def __init__(self, elastic_group: ElasticGroup, find: Callable[[int], str]) -> None:
        self._elastic_group, self._find = elastic_group, find
        self._there: set[int] = set()

    def counts(self, number: int) -> bool:
        return number not in self._elastic_group.client.lost_servers

    def seeks(self, number: int) -> bool:
        """Only the first pipeline's replicas do, who fill it; they find out first where it is now."""
        elastic_group = self._elastic_group
        if min(elastic_group.client.live, default=-1) != elastic_group.pipeline:
            return False
        elastic_group.seek_server(number, self._find(number))
        return True

    def gone(self, number: int, why: str) -> None:
        self._there.discard(number)
        if self.counts(number):
            self._elastic_group.client.suspect_server(number, why)
        else:
            self._elastic_group.seek_server(number, None)

    def there(self, number: int) -> None:
        if not self.counts(number):
            self._there.add(number)

    def fill(self, slices: Sequence[Slice]) -> None:
        """At a stop: those that are there get what others keep for them of this stage, and the coordinator is told."""
        for number in sorted(self._there):
            address = self._elastic_group.sought.get(number)
            if (
                address is not None
                and not self.counts(number)
                and fill(number, slices, self._elastic_group.comm_context)
            ):
                self._elastic_group.client.server_filled(number, address)


def fill(number: int, slices: Sequence[Slice], comm_context: CommContext) -> bool:
    """Whether this server has now what it is to keep of the stage."""
    own = [each for each in slices if number in comm_context.ring.places(each.server)]
    try:
        return bool(slices) and all(_copied(each, number, comm_context) for each in own)
    except (GroupBroken, PeerLost):
        return False


def _copied(slice: Slice, number: int, comm_context: CommContext) -> bool:
    """False where servers have heard that this pipeline was lost."""
    standing, keeper = comm_context.standing, comm_context.ring.keepers(slice.server)[0]
    life = standing.generations.get(standing.pipeline, 0)
    lives = torch.tensor([*standing.generations.items()], dtype=torch.int64)
    heading = torch.tensor(SliceHeading(standing.stage, slice.start, life, 0))
    (kept,) = comm_context.communicator.ask([(server(keeper), (heading,))], "copy")
    if kept is None:
        return False
    return comm_context.communicator.ask([(returning(number), (heading, lives, *kept))], "fill") != [None]
