"""Which servers keep what: each slice lies on its own server and on those after it, round the ring.

3 servers, 2 copies      server 0   1   2
slices of server 0              x   x           every change is made on all copies that count;
slices of server 1                  x   x       the first of them answers
slices of server 2              x       x
"""

from __future__ import annotations

from typing import NamedTuple

from pipeline.errors import UserError


class ServerRing(NamedTuple):
    """So many servers, with so many copies of everything; those that are `lost` do not count."""

    servers: int
    copies: int = 1
    lost: frozenset[int] = frozenset()

    def places(self, own: int) -> tuple[int, ...]:
        """Where the slices of server `own` lie, on itself first."""
        return tuple((own + number) % self.servers for number in range(self.copies))

    def keepers(self, own: int) -> tuple[int, ...]:
        """Who has the slices of server `own` and counts, the one that answers first.

        >>> ServerRing(3, copies=2).keepers(2), ServerRing(3, copies=2, lost=frozenset({2})).keepers(2)
        ((2, 0), (0,))
        """
        return tuple(place for place in self.places(own) if place not in self.lost)

    @property
    def whole(self) -> bool:
        """Whether everything has a copy that counts."""
        return all(map(self.keepers, range(self.servers)))

    def without(self, number: int) -> ServerRing:
        """The same when this server is lost, too."""
        return self._replace(lost=self.lost | {number})

    def with_restored(self, number: int) -> ServerRing:
        """The same when this server counts again."""
        return self._replace(lost=self.lost - {number})


def check_server_replicas(copies: int, servers: int) -> None:
    """Raises `UserError` where there are more copies than servers."""
    if copies > servers:
        there = f"{servers} server{'' if servers == 1 else 's'}"
        raise UserError(
            f"--server-replicas {copies} with {there}: each copy needs a server of its own; give heturun -s {copies}, "
            "or more `servers` in its cluster file"
        )
