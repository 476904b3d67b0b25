"""The members that a job with --replan can plan with, and the release of those that leave."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import Future

from heturun.replan.admission import Member
from heturun.replan.members import Members
from heturun.replan.policy import (
    Availability,
)
from heturun.replan.snapshot_keeper import SnapshotKeeper
from heturun.replan.waiting import Waiter, in_background


class HostPool:
    """The job's live members, by what they can do for the next attempt."""

    def __init__(self, members: Members, keeper: SnapshotKeeper) -> None:
        self._members = members
        self._keeper = keeper
        self._releasing: Future[None] | None = None

    def alive(self) -> Sequence[Member]:
        return self._members.alive()

    def staying(self) -> list[Member]:
        return [member for member in self.alive() if not member.leaving]

    def working(self) -> list[Member]:
        """Return the hosts that may get workers. One with a full disk only serves the snapshots that it has."""
        return [member for member in self.staying() if not member.disk_problem]

    def names(self) -> frozenset[str]:
        """Return the names of the hosts that stay."""
        return frozenset(member.name for member in self.staying())

    def availability(self) -> Availability:
        """Return a value that changes when a host comes or goes, or its disk fills or is freed."""
        return frozenset((member.id, bool(member.disk_problem)) for member in self.staying())

    def describe(self) -> str:
        names = [member.name for member in self.staying() if member.node.workers]
        return f"the hosts that are left ({', '.join(names)})"

    def release(self, leaving: list[str]) -> None:
        """Have these hosts hand over their snapshots and exit, unless others are still doing so."""

        def release() -> None:
            self._keeper.hand_over()
            for name in leaving:
                self._members.release(name)

        if leaving and (self._releasing is None or self._releasing.done()):
            self._releasing = in_background(release)

    def refresh(self, waiter: Waiter) -> None:
        """Wait until all hosts that leave are gone, and the others have checked their disks."""
        for _ in range(2):  # a release may be under way that began during the attempt
            self.release([member.name for member in self.alive() if member.leaving])
            if self._releasing is not None:
                waiter.wait_for(self._releasing)
        waiter.wait_for(in_background(self._members.check_disks))
