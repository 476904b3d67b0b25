"""The members that a job with --replan can plan with, and the release of those that leave."""

import time
from collections.abc import Sequence
from concurrent.futures import Future

from heturun.launch.supervisor.faults import Cause
from heturun.launch.supervisor.recovery import Kind, Part, Recovery
from heturun.replan.admission import Member
from heturun.replan.members import Members
from heturun.replan.policy import (
    Availability,
)
from heturun.replan.replanner import Launch
from heturun.replan.snapshot_keeper import SnapshotKeeper
from heturun.replan.waiting import Waiter, in_background
from pipeline.placement import Device


class HostPool:
    """The job's live members, by what they can do for the next attempt."""

    def __init__(self, members: Members, keeper: SnapshotKeeper) -> None:
        self._members = members
        self._keeper = keeper
        self._releasing: Future[None] | None = None
        self._recovery = Recovery()

    def alive(self) -> Sequence[Member]:
        return self._members.alive()

    def staying(self) -> list[Member]:
        return [member for member in self.alive() if not member.leaving]

    def working(self) -> list[Member]:
        """Return the hosts that may get workers. One with a full disk only serves the snapshots that it has."""
        return [member for member in self.staying() if not member.disk_problem and not self._is_left_out(member)]

    def with_blocked(self) -> tuple[list[Member], list[Device]] | None:
        """Return the usable hosts and the broken devices when blocked parts are tried too; None if none is blocked."""
        blocked = self._recovery.blocked(time.monotonic())
        if not blocked:
            return None
        hosts = self.working()
        for member in self.staying():
            if Part(Kind.HOST, member.name) in blocked and not member.disk_problem:
                hosts.append(member)
        hosts.sort(key=self.staying().index)
        broken = self.failed_devices(only_broken=True)
        return hosts, [device for device in broken if Part(Kind.DEVICE, device) not in blocked]

    def follow(self, recovery: Recovery) -> list[str]:
        """Apply `recovery`, and describe newly left-out parts. A left-out host stays a member to serve snapshots."""
        before = self.left_out()
        self._recovery = recovery
        return sorted(f"{part} is excluded for {recovery.of(part).delay_s:g} s" for part in self.left_out() - before)

    def left_out(self) -> frozenset[Part]:
        return self._recovery.left_out(time.monotonic())

    def _is_left_out(self, member: Member) -> bool:
        return Part(Kind.HOST, member.name) in self.left_out()

    def failed_devices(self, *, only_broken: bool = False) -> list[Device]:
        """Return the devices that are left out; `only_broken` omits devices whose error may be the script's."""
        devices = []
        for part in self.left_out():
            fault = self._recovery.of(part).fault
            is_broken = fault is not None and fault.cause is Cause.DEVICE_FAILED
            if isinstance(part.name, Device) and (is_broken or not only_broken):
                devices.append(part.name)
        return devices

    def can_run(self, launch: Launch) -> bool:
        """Return whether all hosts and devices of a layout may get workers."""
        hosts = {member.name for member in self.working()}
        # A shape such as 2x2 names CPUs even if --device puts it on GPUs, so the kinds are not compared.
        failed = {(device.host, device.index) for device in self.failed_devices()}
        return all(device.host in hosts and (device.host, device.index) not in failed for device in launch.devices)

    def why_unable(self, member: Member) -> str:
        """Return why a host cannot get a worker; "" if it can."""
        if not member.node.workers:
            return "it has no workers"
        if member.leaving:
            return "it is leaving"
        if member.disk_problem:
            return "its disk is full"
        if self._is_left_out(member):
            return "its worker has failed, and will be retried later"
        return ""

    def named(self, host: str | None) -> Member | None:
        return next((member for member in self.alive() if member.name == host), None)

    def names(self) -> frozenset[str]:
        """Return the names of the hosts that stay."""
        return frozenset(member.name for member in self.staying())

    def availability(self) -> Availability:
        """Return a value that changes when a host comes or goes, or becomes able or unable to work."""
        working = self.working()
        hosts = [(member.id, member in working) for member in self.staying()]
        devices = [(str(device), False) for device in self.failed_devices()]
        return frozenset(hosts + devices)

    def describe(self) -> str:
        names = [member.name for member in self.staying() if member.node.workers and not self._is_left_out(member)]
        return f"the remaining hosts ({', '.join(names)})"

    def send_away(self, member: Member, reason: str, waiter: Waiter) -> None:
        """Remove a host from the job permanently, once its snapshots have other copies."""
        member.leaving = True
        waiter.wait_for(in_background(self._keeper.hand_over), f"copying the snapshots of {member.name}")
        self._members.release(member.name, reason)

    def release(self, leaving: list[str]) -> None:
        """Have these hosts hand over their snapshots and exit, unless an earlier release is still under way."""

        def release() -> None:
            self._keeper.hand_over()
            for name in leaving:
                self._members.release(name)

        if leaving and (self._releasing is None or self._releasing.done()):
            self._releasing = in_background(release)

    def refresh(self, waiter: Waiter) -> None:
        """Wait until all hosts that leave are gone, and the others have checked their disks."""
        for _ in range(2):  # twice: a release that began during the attempt may still be under way
            self.release([member.name for member in self.alive() if member.leaving])
            if self._releasing is not None:
                waiter.wait_for(self._releasing, "copying the snapshots of the hosts that are leaving")
        waiter.wait_for(in_background(self._members.check_disks), "waiting for the hosts to check their disks")
