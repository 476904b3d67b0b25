"""A process's requests to the gateway of its host.

    expose(address)   ──► the name under which other hosts reach a local listener
    connect(name)     ──► a connected socket, for heturun's own protocols
    stand_in(name)    ──► a local address that leads to the listener, for libraries that dial by themselves

Without --relay the functions of this module leave addresses as they are. With it they never dial another host directly.
"""

import json
import os
import socket
from collections.abc import Callable
from dataclasses import dataclass

from pipeline.cluster.relay.protocol import (
    MAX_LOCAL_MESSAGE_BYTES,
    OPEN_S,
    check_same_user,
    checked_reply,
    gateway_path,
)
from pipeline.cluster.secure import channel as wire
from pipeline.core.extra_arguments import ATTEMPT, RELAY_GATEWAY

REPLY_S = 4 * OPEN_S  # the gateway's own deadlines expire first, and give clearer errors


@dataclass(frozen=True)
class Lease:
    """An address that is valid until `close`, or until this process ends. Established connections outlast it."""

    address: str
    request: socket.socket | None = None

    def close(self) -> None:
        if self.request is not None:
            self.request.close()


@dataclass(frozen=True)
class GatewayClient:
    """The gateway with this name, as a process of `attempt` uses it. Methods raise `OSError`."""

    name: str
    attempt: int = 0

    def expose(self, address: str) -> Lease:
        """Let the other hosts reach a listener on the loopback interface; the lease has the name that they need."""
        return self._lease({"type": "expose", "address": address})

    def stand_in(self, name: str, *, ip: str = "127.0.0.1") -> Lease:
        """Return a port of `ip` that leads to a service. For a service of this host, return its own address."""
        return self._lease({"type": "stand-in", "name": name, "ip": ip})

    def connect(self, name: str, *, keep: Callable[[socket.socket], object] = lambda _: None) -> socket.socket:
        """Return a connection to a service. `keep` gets a socket whose shutdown ends the wait."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as request:
            keep(request)
            _, (descriptor,) = self._ask(request, {"type": "connect", "name": name})
        os.set_inheritable(descriptor, False)
        return socket.socket(fileno=descriptor)

    def _lease(self, message: wire.ControlMessage) -> Lease:
        request = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        try:
            reply, _ = self._ask(request, message)
        except OSError:
            request.close()
            raise
        return Lease(reply["address"], request)

    def _ask(self, request: socket.socket, message: wire.ControlMessage) -> tuple[wire.ControlMessage, list[int]]:
        request.settimeout(REPLY_S)
        request.connect(gateway_path(self.name))
        check_same_user(request)
        request.send(json.dumps({**message, "attempt": self.attempt}).encode())
        text, descriptors, _, _ = socket.recv_fds(request, MAX_LOCAL_MESSAGE_BYTES, 1)
        return checked_reply(json.loads(text or b"null")), descriptors


def local_gateway() -> GatewayClient | None:
    """Return the gateway of this agent's or worker's host; None without --relay."""
    name = os.environ.get(RELAY_GATEWAY)
    if not name:
        return None
    return GatewayClient(name, int(os.environ[ATTEMPT]))


def is_relayed() -> bool:
    return local_gateway() is not None


def expose(address: str) -> Lease:
    """Return what to publish, so that other hosts reach this process's listener at `address`."""
    gateway = local_gateway()
    if gateway is None:
        return Lease(address)
    return gateway.expose(address)


def stand_in(published: str) -> Lease:
    """Return the "host:port" at which this process reaches a listener that another process has published."""
    gateway = local_gateway()
    if gateway is None:
        return Lease(published)
    return gateway.stand_in(published)


def connect_channel(
    published: str, key: bytes, gateway: GatewayClient | None, *, timeout_s: float, lost_s: int = wire.LOST_S
) -> wire.Channel:
    """Connect as `channel.connect` does, but through the gateway if there is one."""
    if gateway is None:
        return wire.connect(published, key, timeout_s=timeout_s, lost_s=lost_s)
    sock = gateway.connect(published)
    sock.settimeout(max(timeout_s, OPEN_S))
    return wire.connected(sock, key, published, lost_s=lost_s)
