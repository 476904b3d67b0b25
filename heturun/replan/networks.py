"""How the launcher and the members reach each other: directly, or through the launcher's relay."""

import ipaddress
import threading
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import override

from heturun.agent.main import LOOPBACK
from heturun.launch.supervisor.control_server import ControlServer
from heturun.replan.admission import Member, in_parallel
from heturun.replan.host import requests
from heturun.replan.host.assignment import number
from heturun.replan.host.network import machine_id
from heturun.replan.relay import hub
from pipeline.cluster.relay.protocol import HOST_SERVICE, ServiceName
from pipeline.cluster.secure import channel as wire

REACH_S = 3 * requests.CONNECT_S
UNREACHABLE_REMEDY = (
    "start the launcher with --relay, which needs only one open port; "
    "without it, all hosts must reach each other on any TCP port: open the firewall, or use a VPN and pass --interface"
)


class Network(ABC):
    """The connections of a job's hosts. Each host is sent a roster of the hosts that it may dial. Thread-safe."""

    is_relayed = False

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._members: list[Member] = []
        self._candidates: list[Member] = []  # hosts that have proved the key; the members are trying to reach them
        self._roster_number = 0

    def greet(self, host: Member) -> str | None:
        """Tell a newly connected host how to listen, and note its port; return why it refuses, or None."""
        message = {"type": "listen", "relay": self.is_relayed, "launcher_ip": self.control_ip(host)}
        reply = requests.request(host.channel, message)
        if "problem" in reply:
            return f"{reply['problem']!s:.200}"
        host.port = number(reply["port"], 65535)
        return None

    def add(self, member: Member) -> None:
        with self._lock:
            self._members.append(member)
            self._send_rosters()

    def remove(self, member: Member) -> None:
        with self._lock:
            self._members.remove(member)
            self._send_rosters()

    def _send_rosters(self) -> None:
        self._roster_number += 1
        hosts = [*self._members, *self._candidates]
        for host in hosts:
            addresses = {peer.id: self.address(peer, seen_from=host) for peer in hosts}
            with suppress(OSError):  # this host's reader thread notices the broken connection
                host.channel.send({"type": "roster", "number": self._roster_number, "addresses": addresses})

    def ask(self, member: Member, message: wire.ControlMessage, *, timeout_s: float) -> wire.ControlMessage:
        """Return a host's reply to a request; raises `OSError`, also after `timeout_s` without a reply."""
        with closing(self.connect(member, timeout_s=timeout_s, lost_s=requests.SILENT_S)) as channel:
            channel.set_timeout(timeout_s)
            return requests.request(channel, {**message, "roster": self._roster_number})

    @abstractmethod
    def connect(self, member: Member, *, timeout_s: float, lost_s: int) -> wire.Channel:
        """Connect the launcher to a host's service; raises `OSError`."""

    @abstractmethod
    def address(self, member: Member, *, seen_from: Member | None = None) -> str:
        """Return the address at which the members, and the candidate `seen_from`, reach a host's service."""

    @abstractmethod
    def workers_ip(self, member: Member) -> str:
        """Return where a member's workers listen."""

    @abstractmethod
    def control_ip(self, member: Member) -> str:
        """Return where the control server must listen for a member's agents."""

    @abstractmethod
    def is_here(self, member: Member) -> bool:
        """Return whether a member runs on the launcher's machine."""

    @abstractmethod
    def share_machine(self, one: Member, other: Member) -> bool: ...

    @abstractmethod
    def why_unreachable(self, newcomer: Member) -> str | None:
        """Return which connection fails between a newcomer and the launcher or a member, with the remedy."""

    def begin_attempt(self, attempt: int) -> None:  # noqa: B027
        """Take note that earlier attempts are over."""

    def set_control_server(self, control: ControlServer) -> None:  # noqa: B027
        """Let the agents and workers of this attempt reach its control server."""

    def take_over(self, first_message: wire.ControlMessage, channel: wire.Channel) -> bool:
        """Serve a connection to the launcher's port and return True, unless it comes from a host that joins."""
        return False


class DirectNetwork(Network):
    """Every host dials every other."""

    def __init__(self, key: bytes) -> None:
        super().__init__()
        self._key = key

    @override
    def connect(self, member: Member, *, timeout_s: float, lost_s: int) -> wire.Channel:
        return wire.connect(member.address, self._key, timeout_s=min(timeout_s, requests.CONNECT_S), lost_s=lost_s)

    @override
    def address(self, member: Member, *, seen_from: Member | None = None) -> str:
        return wire.join_address(self._public_ip(member, seen_from or member), member.port)

    @override
    def workers_ip(self, member: Member) -> str:
        return self._public_ip(member, member)

    def _public_ip(self, member: Member, seen_from: Member) -> str:
        """Return a member's address; for the launcher's own machine, the address that other hosts have dialled."""
        if not _is_loopback(member.ip):
            return member.ip
        for other in (*self._members, seen_from):
            if not _is_loopback(other.launcher_ip):
                return other.launcher_ip
        return member.ip

    @override
    def control_ip(self, member: Member) -> str:
        if _is_loopback(member.launcher_ip):
            return LOOPBACK
        return member.launcher_ip

    @override
    def is_here(self, member: Member) -> bool:
        return _is_loopback(member.ip) or member.ip == member.launcher_ip

    @override
    def share_machine(self, one: Member, other: Member) -> bool:
        return self.workers_ip(one) == self.workers_ip(other)

    @override
    def why_unreachable(self, newcomer: Member) -> str | None:
        def check(member: Member) -> str | None:
            try:
                problem = self._why_cannot_reach(member, newcomer)
            except OSError:  # a member that does not answer the launcher is not held against the newcomer
                return None
            return problem or self._why_cannot_reach(newcomer, member)

        try:
            # No member hears of the newcomer's address until the key has been proved there.
            if self.ask(newcomer, {"type": "ping"}, timeout_s=REACH_S)["id"] != newcomer.id:
                raise OSError("another host has that address")
            with self._on_roster(newcomer):
                return next(filter(None, in_parallel(check, list(self._members))), None)
        except OSError as error:
            reason = error.strerror or error
            return f"the launcher cannot reach {newcomer.name} at {newcomer.address} ({reason}); {UNREACHABLE_REMEDY}"

    def _why_cannot_reach(self, source: Member, target: Member) -> str | None:
        problem = self.ask(source, {"type": "reach", "peer": target.id}, timeout_s=REACH_S)["problem"]
        if not problem:
            return None
        address = self.address(target, seen_from=source)
        return f"{source.name} cannot reach {target.name} at {address} ({problem}); {UNREACHABLE_REMEDY}"

    @contextmanager
    def _on_roster(self, candidate: Member) -> Iterator[None]:
        with self._lock:
            self._candidates.append(candidate)
            self._send_rosters()
        try:
            yield
        finally:
            with self._lock:
                self._candidates.remove(candidate)
                self._send_rosters()


class RelayNetwork(Network):
    """Hosts dial only the launcher's port. Their IP addresses mean nothing: two hosts may have the same address."""

    is_relayed = True

    def __init__(self) -> None:
        super().__init__()
        self._hub = hub.Hub()

    @override
    def add(self, member: Member) -> None:
        token = self._hub.admit(member.id, on_lost=member.channel.close)
        with suppress(OSError):  # this host's reader thread notices the broken connection
            member.channel.send({"type": "token", "token": token})
        super().add(member)

    @override
    def remove(self, member: Member) -> None:
        self._hub.revoke(member.id)
        super().remove(member)

    @override
    def connect(self, member: Member, *, timeout_s: float, lost_s: int) -> wire.Channel:
        channel = self._hub.connect(member.id, timeout_s=timeout_s)
        channel.set_lost_after(lost_s)
        return channel

    @override
    def address(self, member: Member, *, seen_from: Member | None = None) -> str:
        return str(ServiceName(member.id, HOST_SERVICE))

    @override
    def workers_ip(self, member: Member) -> str:
        return LOOPBACK

    @override
    def control_ip(self, member: Member) -> str:
        return LOOPBACK

    @override
    def is_here(self, member: Member) -> bool:
        return member.machine == machine_id()

    @override
    def share_machine(self, one: Member, other: Member) -> bool:
        return one.machine == other.machine

    @override
    def why_unreachable(self, newcomer: Member) -> str | None:
        return None  # the newcomer has reached the launcher, which is all that it needs

    @override
    def begin_attempt(self, attempt: int) -> None:
        self._hub.begin_attempt(attempt)

    @override
    def set_control_server(self, control: ControlServer) -> None:
        self._hub.set_control_server(control.serve_connection)

    @override
    def take_over(self, first_message: wire.ControlMessage, channel: wire.Channel) -> bool:
        if first_message.get("type") not in hub.REQUESTS:
            return False
        self._hub.serve(first_message, channel)
        return True


def _is_loopback(ip: str) -> bool:
    return ipaddress.ip_address(ip).is_loopback
