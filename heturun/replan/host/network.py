"""Where a host's service listens, and whom it may dial. The launcher that the host obeys decides both.

Requests name other hosts by their ids. Only the roster, which comes over the host's own connection to the launcher,
turns an id into an address, so no request can make a host dial anything else.
"""

import hashlib
import os
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from heturun.agent.main import LOOPBACK
from heturun.replan.host import requests
from heturun.replan.host.assignment import ip_address, number
from heturun.replan.relay.gateway import Gateway
from pipeline.cluster.secure import channel as wire
from pipeline.cluster.secure.pending_connections import PendingConnections
from pipeline.cluster.snapshots.store import Peers

NETWORK_MESSAGES = ("listen", "roster", "token")
KEEPS_RELAY = (
    "it joined through a relay, so it opens no port; start the launcher with --relay, and run heturun join again"
)


class HostNetwork:
    """The port, the gateway and the roster of a service, which answers the requests of a channel in `serve`.

    Attributes:
        gateway: None unless the launcher has --relay.
        launcher_ip: the address at which agents reach the control server without --relay.
    """

    def __init__(self, member_id: str, key: bytes, serve: Callable[[wire.Channel], None], *, local_only: bool) -> None:
        self._member_id = member_id
        self._key = key
        self._serve = serve
        self._local_only = local_only
        self._pending: PendingConnections | None = None
        self._port = 0
        self._roster_changed = threading.Condition()
        self._roster_number = 0
        self._addresses: dict[str, str] = {}  # service address of each host id
        self.gateway: Gateway | None = None
        self.launcher_ip = LOOPBACK

    @property
    def is_relayed(self) -> bool:
        return self.gateway is not None

    def obey(self, message: wire.ControlMessage, launcher: wire.Channel) -> None:
        """Act on one of `NETWORK_MESSAGES`, from this host's own connection to the launcher."""
        if message["type"] == "listen" and self.is_relayed and message["relay"] is not True:
            launcher.send({"problem": KEEPS_RELAY})  # the host's owner counts on having no open port
        elif message["type"] == "listen":
            self.launcher_ip = ip_address(message["launcher_ip"])
            launcher.send({"port": self._listen(relay=message["relay"] is True)})
        elif message["type"] == "roster":
            self._set_roster(message)
        elif self.gateway is not None:
            dialled_port = launcher.sock.getpeername()[1]
            self.gateway.attach(wire.join_address(launcher.peer_address, dialled_port), str(message["token"]))

    def begin_attempt(self, attempt: int) -> None:
        if self.gateway is not None:
            self.gateway.begin_attempt(attempt)

    def _listen(self, *, relay: bool) -> int:
        """Open the service's port if necessary, and return it. Under --relay it is on the loopback interface."""
        if self._pending is not None and relay == self.is_relayed:
            return self._port
        self.close()
        listener = wire.listen(local_only=relay or self._local_only)
        self._port = int(listener.getsockname()[1])
        self._pending = PendingConnections(listener)
        accept = partial(self._pending.serve, self._key, self._serve, lost_s=wire.OUTAGE_S)
        threading.Thread(target=accept, daemon=True).start()
        if relay:
            address = wire.join_address(LOOPBACK, self._port)
            self.gateway = Gateway(self._member_id, self._key, service_address=address, serve_launcher=self._serve)
        return self._port

    def _set_roster(self, roster: wire.ControlMessage) -> None:
        with self._roster_changed:
            self._addresses = {str(peer): str(address) for peer, address in dict(roster["addresses"]).items()}
            self._roster_number = number(roster["number"])
            self._roster_changed.notify_all()

    def forget_launcher(self) -> None:
        """Drop the roster and the streams of a launcher that is lost."""
        self._set_roster({"number": 0, "addresses": {}})
        if self.gateway is not None:
            self.gateway.detach()

    def peers(self, request: wire.ControlMessage) -> Peers:
        """Return the hosts in a request's "peers" that are on the roster."""
        needed = number(request.get("roster", 0))
        with self._roster_changed:
            # The request may have overtaken the roster that it refers to.
            self._roster_changed.wait_for(lambda: self._roster_number >= needed, requests.CONNECT_S)
            addresses = [self._addresses[peer] for peer in request["peers"] if peer in self._addresses]
        if self.gateway is None:
            return Peers(addresses, self._key.hex())
        return Peers(addresses, self._key.hex(), self.gateway.name)

    def connect(self, request: wire.ControlMessage) -> wire.Channel:
        """Connect to the service of a request's "peer"; raises `OSError`."""
        peers = self.peers({**request, "peers": [request["peer"]]})
        if not peers.addresses:
            raise ConnectionRefusedError(f"{request['peer']!r:.60} is not a host of this job")
        return peers.connect(peers.addresses[0], lost_s=requests.SILENT_S)

    def close(self) -> None:
        if self._pending is not None:
            self._pending.close()
        if self.gateway is not None:
            self.gateway.close()


def machine_id() -> str:
    """Return a name that the processes of one machine or container share. Behind NAT, addresses are ambiguous."""
    facts = [socket.gethostname()]
    with suppress(OSError):  # a sandbox may hide these files
        facts.append(Path("/proc/sys/kernel/random/boot_id").read_text())
        facts.append(os.readlink("/proc/self/ns/net"))
    return hashlib.sha256(" ".join(facts).encode()).hexdigest()[:16]
