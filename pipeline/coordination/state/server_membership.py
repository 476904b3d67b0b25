"""Which of the servers that keep weights count: one that others have copies for may be lost, and may come back.

    counts ── a replica finds it gone ──► lost ── at one stop, every stage has filled it ──► counts

Weights change between two stops, so what was copied to it at one of them is worth nothing at the next.
"""

from __future__ import annotations

from pipeline.core.server_ring import ServerRing


class ServerMembership:
    """The servers of a job.

    Attributes:
        ring: who has copies of what, and who is lost.
        returned: where those listen that were lost and counted again.
    """

    def __init__(self, servers: int, copies: int, *, stages: int) -> None:
        self.ring = ServerRing(servers, copies)
        self.returned: dict[int, str] = {}
        self._everybody = frozenset(range(stages))
        self._filled: dict[tuple[int, str], frozenset[int]] = {}  # (server, its address) -> stages

    def lose(self, number: int) -> bool:
        """Whether this server is lost from now on, and was not before; never one with the last copy of anything."""
        left = self.ring.without(number)
        if left == self.ring or not left.whole:
            return False
        self.ring = left
        return True

    def filled(self, number: int, address: str, stage: int) -> bool:
        """Whether a lost server, which has this stage's weights now, has everything with them, and counts again."""
        if number not in self.ring.lost:
            return False
        stages = self._filled[number, address] = self._filled.get((number, address), frozenset()) | {stage}
        if stages < self._everybody:
            return False
        self.ring, self.returned[number] = self.ring.with_restored(number), address
        return True

    def begin(self) -> None:
        """Weights change from now on."""
        self._filled.clear()
