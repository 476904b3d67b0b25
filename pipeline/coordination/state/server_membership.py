"""Membership of the parameter servers: one whose shards have other copies may be lost, and may come back.

    live ── a replica reports it ──► lost ── every stage restores its shards at one sync point ──► live

Weights change between sync points, so a partial restore is discarded when the next segment begins.
"""

from __future__ import annotations

from pipeline.core.server_ring import ServerRing


class ServerMembership:
    """The parameter servers of a job.

    Attributes:
        ring: the placement of the shards' copies, and the lost servers.
        returned: the addresses of the servers that came back after a loss.
    """

    def __init__(self, servers: int, copies: int, *, stages: int) -> None:
        self.ring = ServerRing(servers, copies)
        self.returned: dict[int, str] = {}
        self._all_stages = frozenset(range(stages))
        self._filled: dict[tuple[int, str], frozenset[int]] = {}  # (server, its address) -> stages

    def lose(self, number: int) -> bool:
        """Mark a server as lost, unless it holds the last copy of a shard; return whether that changed anything."""
        left = self.ring.without(number)
        if left == self.ring or not left.whole:
            return False
        self.ring = left
        return True

    def filled(self, number: int, address: str, stage: int) -> bool:
        """Record that `stage` has restored its shards on a lost server; return whether the server is now live again."""
        if number not in self.ring.lost:
            return False
        stages = self._filled[number, address] = self._filled.get((number, address), frozenset()) | {stage}
        if stages < self._all_stages:
            return False
        self.ring, self.returned[number] = self.ring.with_restored(number), address
        return True

    def begin(self) -> None:
        """Discard partial restores, since a new segment changes the weights."""
        self._filled.clear()
