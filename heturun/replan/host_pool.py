"""The members that a job with --replan can plan with, and the release of those that leave."""

from __future__ import annotations

import time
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
        self._left_out_until: dict[str, float] = {}

    def alive(self) -> Sequence[Member]:
        return self._members.alive()

    def staying(self) -> list[Member]:
        return [member for member in self.alive() if not member.leaving]

    def working(self) -> list[Member]:
        """Return the hosts that may get workers. One with a full disk only serves the snapshots that it has."""
        left_out = self.left_out()
        return [member for member in self.staying() if not member.disk_problem and member.name not in left_out]

    def leave_out(self, host: str, seconds: float) -> None:
        """Give a host no worker for a time. It stays a member, and serves its snapshots."""
        self._left_out_until[host] = time.monotonic() + seconds

    def left_out(self) -> frozenset[str]:
        now = time.monotonic()
        return frozenset(host for host, until in list(self._left_out_until.items()) if now < until)

    def why_unable(self, member: Member) -> str:
        """Return why a host cannot get a worker; "" if it can."""
        if not member.node.workers:
            return "it offers no worker"
        if member.leaving:
            return "it is leaving"
        if member.disk_problem:
            return "its disk is full"
        if member.name in self.left_out():
            return "its worker has failed, and it is tried again later"
        return ""

    def named(self, host: str | None) -> Member | None:
        return next((member for member in self.alive() if member.name == host), None)

    def names(self) -> frozenset[str]:
        """Return the names of the hosts that stay."""
        return frozenset(member.name for member in self.staying())

    def availability(self) -> Availability:
        """Return a value that changes when a host comes or goes, or becomes able or unable to work."""
        working = self.working()
        return frozenset((member.id, member in working) for member in self.staying())

    def describe(self) -> str:
        left_out = self.left_out()
        names = [member.name for member in self.staying() if member.node.workers and member.name not in left_out]
        return f"the hosts that are left ({', '.join(names)})"

    def send_away(self, member: Member, reason: str, waiter: Waiter) -> None:
        """End a host's part in the job for good, once its snapshots have other copies."""
        member.leaving = True
        waiter.wait_for(in_background(self._keeper.hand_over), f"copying the snapshots of {member.name}")
        self._members.release(member.name, reason)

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
                waiter.wait_for(self._releasing, "copying the snapshots of the hosts that leave")
        waiter.wait_for(in_background(self._members.check_disks), "waiting for the hosts to check their disks")
