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
from pipeline.sync.parameter_server.client import Slice, SliceHeading


class ServerRecovery:
    """What one replica knows of lost servers: a `watching.HealthListener`.

    Args:
        find: where the server of that number listens now.
    """

    def __init__(self, assembly: ElasticGroup, find: Callable[[int], str]) -> None:
        self._assembly, self._find = assembly, find
        self._there: set[int] = set()

    def counts(self, number: int) -> bool:
        return number not in self._assembly.client.lost_servers

    def seeks(self, number: int) -> bool:
        """Only the first pipeline's replicas do, who fill it; they find out first where it is now."""
        assembly = self._assembly
        if min(assembly.client.live, default=-1) != assembly.pipeline:
            return False
        assembly.seek_server(number, self._find(number))
        return True

    def gone(self, number: int, why: str) -> None:
        self._there.discard(number)
        if self.counts(number):
            self._assembly.client.suspect_server(number, why)
        else:
            self._assembly.seek_server(number, None)

    def there(self, number: int) -> None:
        if not self.counts(number):
            self._there.add(number)

    def fill(self, slices: Sequence[Slice]) -> None:
        """At a stop: those that are there get what others keep for them of this stage, and the coordinator is told."""
        for number in sorted(self._there):
            address = self._assembly.sought.get(number)
            if address is not None and not self.counts(number) and fill(number, slices, self._assembly.contacts):
                self._assembly.client.server_filled(number, address)


def fill(number: int, slices: Sequence[Slice], contacts: CommContext) -> bool:
    """Whether this server has now what it is to keep of the stage."""
    own = [each for each in slices if number in contacts.ring.places(each.server)]
    try:
        return bool(slices) and all(_copied(each, number, contacts) for each in own)
    except (GroupBroken, PeerLost):
        return False


def _copied(slice: Slice, number: int, contacts: CommContext) -> bool:
    """False where servers have heard that this pipeline was lost."""
    standing, keeper = contacts.standing, contacts.ring.keepers(slice.server)[0]
    life = standing.generations.get(standing.pipeline, 0)
    lives = torch.tensor([*standing.generations.items()], dtype=torch.int64)
    heading = torch.tensor(SliceHeading(standing.stage, slice.start, life, 0))
    (kept,) = contacts.wires.ask([(server(keeper), (heading,))], "copy")
    if kept is None:
        return False
    return contacts.wires.ask([(returning(number), (heading, lives, *kept))], "fill") != [None]
