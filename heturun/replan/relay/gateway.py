"""A host's part of the relay: the table of its listeners, and the Unix socket at which its processes ask for streams.

Only processes of this host and user add to the table, and the hub can reach nothing outside it. Each request
of `pipeline.cluster.relay.client` has a connection of its own; an entry or a stand-in lasts as long as that connection.

The gateway runs in the host's service, so what a worker has sent is still delivered after that worker has exited.
"""

import ipaddress
import json
import secrets
import select
import socket
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from itertools import count

from heturun.replan.host.assignment import number
from heturun.replan.relay.streams import start_thread
from heturun.replan.relay.uplink import Uplink
from pipeline.cluster.relay.protocol import (
    CONTROL_SERVER,
    HOST_SERVICE,
    MAX_LOCAL_MESSAGE_BYTES,
    OPEN_S,
    ServiceName,
    check_same_user,
    failure_reply,
    gateway_path,
)
from pipeline.cluster.secure import channel as wire
from pipeline.cluster.secure.pending_connections import RETRY_S, hang_up, raise_file_limit

BACKLOG = 1024


class Gateway:
    """Serves a host's processes until `close`. Thread-safe.

    Args:
        service_address: where the host's resident service listens.
        serve_launcher: as for `Uplink`.

    Attributes:
        name: the name by which a `GatewayClient` finds this gateway.
    """

    def __init__(
        self, member_id: str, key: bytes, *, service_address: str, serve_launcher: Callable[[wire.Channel], None]
    ) -> None:
        self.name = secrets.token_hex(16)
        self._member_id = member_id
        self._key = key
        self._service_address = service_address
        self._serve_launcher = serve_launcher
        self._addresses: dict[tuple[int, int], str] = {}  # keyed by (service, attempt)
        self._service_numbers = count(HOST_SERVICE + 1)
        self._attempt = 0
        self._uplink: Uplink | None = None
        self._closed = False
        raise_file_limit()
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._listener.bind(gateway_path(self.name))
        self._listener.listen(BACKLOG)
        threading.Thread(target=self._accept, name="relay-gateway", daemon=True).start()

    def attach(self, address: str, token: str) -> None:
        """Use the hub of the launcher at `address`, which has admitted this host with `token`."""
        self.detach()
        self._uplink = Uplink(
            address, self._key, token, connect_locally=self._connect_locally, serve_launcher=self._serve_launcher
        )

    def detach(self) -> None:
        """Break all streams, since the launcher is lost."""
        if self._uplink is not None:
            self._uplink.close()

    def begin_attempt(self, attempt: int) -> None:
        """Break the streams of earlier attempts, and refuse new streams for those attempts."""
        self._attempt = attempt
        if self._uplink is not None:
            self._uplink.streams.begin_attempt(attempt)

    def close(self) -> None:
        self._closed = True
        self.detach()
        hang_up(self._listener)
        self._listener.close()

    # --- the table

    def _address_of(self, service: int, attempt: int) -> str:
        if service == HOST_SERVICE:
            return self._service_address
        address = self._addresses.get((service, attempt))
        if address is None or attempt != self._attempt:
            raise ConnectionRefusedError(f"the host has no service {service} in launch {attempt} of the job")
        return address

    def _connect_locally(self, service: int, attempt: int) -> socket.socket:
        return socket.create_connection(wire.split_address(self._address_of(service, attempt)), timeout=OPEN_S)

    # --- requests of local processes

    def _accept(self) -> None:
        while not self._closed:
            try:
                request, _ = self._listener.accept()
            except OSError:  # the gateway has closed, or descriptors have run out
                time.sleep(RETRY_S)
                continue
            try:
                start_thread(self._serve, request)
            except OSError:
                request.close()

    def _serve(self, request: socket.socket) -> None:
        handlers = {"expose": self._expose, "connect": self._connect, "stand-in": self._stand_in}
        with request:
            try:
                check_same_user(request)
                message = json.loads(request.recv(MAX_LOCAL_MESSAGE_BYTES))
                handlers[message["type"]](request, message, number(message["attempt"]))
            except (OSError, KeyError, TypeError, ValueError) as error:
                with suppress(OSError):  # the process has gone
                    _reply(request, failure_reply(error))

    def _expose(self, request: socket.socket, message: wire.ControlMessage, attempt: int) -> None:
        ip, port = wire.split_address(message["address"])
        service = next(self._service_numbers)
        self._addresses[service, attempt] = wire.join_address(_loopback(ip), port)
        try:
            _reply(request, {"address": str(ServiceName(self._member_id, service))})
            request.recv(1)  # returns when the lease ends
        finally:
            del self._addresses[service, attempt]

    def _connect(self, request: socket.socket, message: wire.ControlMessage, attempt: int) -> None:
        target = ServiceName.parse(message["name"])
        if target.member == self._member_id:
            _hand_over(request, self._connect_locally(target.service, attempt))
            return
        uplink = self._attached()
        channel = uplink.open(target, attempt)
        if target == CONTROL_SERVER:
            _hand_over(request, channel.sock)
            return
        with closing(channel):
            gateway_end, process_end = socket.socketpair()
            with gateway_end:
                _hand_over(request, process_end)
                uplink.carry(gateway_end, channel, target.service, attempt)

    def _stand_in(self, request: socket.socket, message: wire.ControlMessage, attempt: int) -> None:
        target = ServiceName.parse(message["name"])
        own_address = self._addresses.get((target.service, attempt))
        if target.member == self._member_id and own_address is not None:
            _reply(request, {"address": own_address})
            return
        with socket.create_server((_loopback(message["ip"]), 0), backlog=BACKLOG) as listener:
            _reply(request, {"address": wire.join_address(*listener.getsockname())})
            events = select.poll()
            # In this order, a connection that was made before the lease ended is never missed.
            events.register(request, select.POLLIN)
            events.register(listener, select.POLLIN)
            while listener.fileno() in dict(events.poll()):
                local, _ = listener.accept()
                try:
                    start_thread(self._forward, local, target, attempt, request)
                except OSError:
                    local.close()

    def _forward(self, local: socket.socket, target: ServiceName, attempt: int, lease: socket.socket) -> None:
        """Carry a connection that a stand-in has accepted."""
        with local, suppress(OSError):  # the process finds its connection closed
            uplink = self._attached()
            try:
                channel = uplink.open(target, attempt)
            except ConnectionRefusedError:
                hang_up(lease)  # the stand-in closes, so that it refuses connections as its service would
                return
            with closing(channel):
                uplink.carry(local, channel, target.service, attempt)

    def _attached(self) -> Uplink:
        if self._uplink is None:
            raise ConnectionError("this host is not a member of the job")
        return self._uplink


def _loopback(ip: str) -> str:
    if not ipaddress.ip_address(ip).is_loopback:
        raise ValueError(f"expected a loopback address, found {ip}")
    return ip


def _reply(request: socket.socket, message: wire.ControlMessage) -> None:
    request.send(json.dumps(message).encode())


def _hand_over(request: socket.socket, connection: socket.socket) -> None:
    """Answer a request with a connection, which then belongs to the process alone."""
    with request, connection:
        connection.settimeout(None)
        socket.send_fds(request, [b"{}"], [connection.fileno()])
