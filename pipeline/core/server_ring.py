"""Placement of replicated parameter shards: each server's shard is also stored on the next servers in a ring.

3 servers, 2 copies      server 0   1   2
shard of server 0               x   x           every write goes to all live copies;
shard of server 1                   x   x       the first of them replies
shard of server 2               x       x
"""

from typing import NamedTuple

from pipeline.errors import UserError


class ServerRing(NamedTuple):
    """A ring of `servers` servers with `copies` copies of each shard; the servers in `lost` are unavailable."""

    servers: int
    copies: int = 1
    lost: frozenset[int] = frozenset()

    def places(self, primary: int) -> tuple[int, ...]:
        """Return the servers that store the shard of server `primary`, starting with itself."""
        return tuple((primary + number) % self.servers for number in range(self.copies))

    def live_copies(self, primary: int) -> tuple[int, ...]:
        """Return the live servers that store the shard of server `primary`; the first one replies to requests.

        >>> ServerRing(3, copies=2).live_copies(2), ServerRing(3, copies=2).without(2).live_copies(2)
        ((2, 0), (0,))
        """
        return tuple(place for place in self.places(primary) if place not in self.lost)

    @property
    def whole(self) -> bool:
        """Whether every shard has a live copy."""
        return all(map(self.live_copies, range(self.servers)))

    def without(self, number: int) -> ServerRing:
        """Return the ring with this server marked as lost."""
        return self._replace(lost=self.lost | {number})

    def with_restored(self, number: int) -> ServerRing:
        """Return the ring with this server available again."""
        return self._replace(lost=self.lost - {number})


def check_server_replicas(copies: int, servers: int) -> None:
    """Raise `UserError` if there are more copies than servers."""
    if copies > servers:
        there = f"{servers} server{'' if servers == 1 else 's'}"
        raise UserError(
            f"--server-replicas {copies}: each copy needs its own server, but the job has {there}; "
            f"pass -s {copies} to heturun, or add more `servers` to the cluster file"
        )
