"""A hub and the gateways of some hosts, in threads of the test and on the loopback interface."""

import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from typing import Any

from heturun.replan.relay.gateway import Gateway
from heturun.replan.relay.hub import Hub
from pipeline.cluster.relay.client import GatewayClient, Lease
from pipeline.cluster.secure import channel as wire
from pipeline.cluster.secure.pending_connections import PendingConnections

KEY = bytes(range(32))
WAIT_S = 30.0


def address_of(listener: socket.socket) -> str:
    return wire.join_address(*listener.getsockname())


class LocalRelay:
    """The relay of a job. `lost` has the hosts that the hub has reported, and `services` each host's own listener."""

    def __init__(self, stack: ExitStack, lost_s: int, port: int) -> None:
        self._stack = stack
        self.hub = Hub()
        self.attempt = 0
        self.gateways: dict[str, Gateway] = {}
        self.services: dict[str, socket.socket] = {}
        self.tokens: dict[str, str] = {}
        self.lost: list[str] = []
        listener = socket.create_server(("", port)) if port else wire.listen(local_only=True)
        self.address = wire.join_address("127.0.0.1", listener.getsockname()[1])
        pending = self.closed_later(PendingConnections(listener))
        threading.Thread(target=partial(pending.serve, KEY, self._serve, lost_s=lost_s), daemon=True).start()

    def _serve(self, channel: wire.Channel) -> None:
        request = channel.receive()
        if request is None:
            channel.close()
        else:
            self.hub.serve(request, channel)

    def closed_later(self, resource: Any) -> Any:
        return self._stack.enter_context(closing(resource))

    def admit(self, host: str) -> None:
        """Give a host a token, but no gateway."""
        self.tokens[host] = self.hub.admit(host, partial(self.lost.append, host))
        self._stack.callback(self.hub.revoke, host)

    def add(self, host: str) -> None:
        self.admit(host)
        self.services[host] = self.listener()
        gateway = Gateway(host, KEY, service_address=address_of(self.services[host]), serve_launcher=wire.Channel.close)
        gateway.attach(self.address, self.tokens[host])
        self.gateways[host] = self.closed_later(gateway)

    def relaunch(self) -> None:
        self.attempt += 1
        self.hub.begin_attempt(self.attempt)
        for gateway in self.gateways.values():
            gateway.begin_attempt(self.attempt)

    def client(self, host: str) -> GatewayClient:
        return GatewayClient(self.gateways[host].name, self.attempt)

    def listener(self) -> socket.socket:
        listener = wire.listen(local_only=True)
        listener.settimeout(WAIT_S)
        return self.closed_later(listener)

    def exposed(self, host: str) -> tuple[socket.socket, Lease]:
        listener = self.listener()
        return listener, self.closed_later(self.client(host).expose(address_of(listener)))

    def stream(self, caller: str, called: str) -> tuple[socket.socket, socket.socket]:
        """Return both ends of a new stream."""
        listener, lease = self.exposed(called)
        with listener, closing(lease):
            calling_end = self.closed_later(self.client(caller).connect(lease.address))
            called_end = self.closed_later(listener.accept()[0])
        calling_end.settimeout(WAIT_S)
        called_end.settimeout(WAIT_S)
        return calling_end, called_end

    def request(self, kind: str, host: str, **fields: Any) -> wire.Channel:
        """Send the hub a first message, with the host's token if it has one."""
        channel = self.closed_later(wire.connect(self.address, KEY, timeout_s=WAIT_S))
        channel.set_timeout(WAIT_S)
        channel.send({"type": kind, "token": self.tokens.get(host, ""), **fields})
        return channel


@contextmanager
def local_relay(*hosts: str, lost_s: int = 15, port: int = 0) -> Iterator[LocalRelay]:
    """Yield the relay of these hosts, in its first attempt. With `port`, other hosts can reach it there."""
    with ExitStack() as stack:
        relay = LocalRelay(stack, lost_s, port)
        for host in hosts:
            relay.add(host)
        relay.relaunch()
        yield relay
