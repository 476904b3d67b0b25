"""The client's ZeroMQ socket to the coordinator, with a monitor that detects reconnections and failures.

connect ──► handshake ──► messages ──cut──► handshake: `reconnected`, pending requests are sent again
   │            └─ never: `key_rejected`, the other end has another key
   └─ nobody listens: `broke` and `refused`
"""

import socket
from typing import Any

import zmq
from zmq.utils.monitor import parse_monitor_message

from pipeline.cluster.relay import client as relay
from pipeline.cluster.secure.channel import split_address

PROBE_S = 0.5
MAX_FAILED_HANDSHAKES = 20  # connections closed before their handshake; about 2 s

_EVENTS = zmq.Event.DISCONNECTED | zmq.Event.CONNECT_RETRIED | zmq.Event.HANDSHAKE_SUCCEEDED
_EVENTS |= zmq.Event.HANDSHAKE_FAILED_PROTOCOL | zmq.Event.HANDSHAKE_FAILED_AUTH


class Connection:
    """A DEALER socket with CURVE keys, and its monitor. Not thread-safe."""

    def __init__(
        self, context: zmq.Context[zmq.Socket[bytes]], address: str, identity: bytes, server_key: bytes, keys: Any
    ) -> None:
        self._context = context
        self._stand_in = relay.stand_in(address)
        self._address = self._stand_in.address
        self._identity = identity
        self._server_key = server_key
        self._keys = keys
        self.key_rejected = False  # the other end does not share our key
        self._ever_connected = False  # a handshake has succeeded before
        self._failed_handshakes = 0  # connections closed before the first handshake
        self._reconnected = False
        self._connect()

    def _connect(self) -> None:
        self._poller: zmq.Poller | None = None
        self._socket = self._context.socket(zmq.DEALER)
        self._socket.identity = self._identity
        self._socket.curve_serverkey = self._server_key
        self._socket.curve_publickey, self._socket.curve_secretkey = self._keys
        self._socket.linger = 0
        self._socket.sndhwm = 0
        self._socket.ipv6 = self._address.startswith("[")
        self._monitor = self._socket.get_monitor_socket(_EVENTS)
        self._socket.connect(f"tcp://{self._address}")
        self._handshake_done = False  # whether this socket has completed a handshake
        self._broke = False

    def renew(self) -> None:
        """Drop the connection and open a new one."""
        self._disconnect()
        self._connect()

    def close(self) -> None:
        self._disconnect()
        self._stand_in.close()

    def _disconnect(self) -> None:
        self._socket.disable_monitor()
        self._monitor.close(linger=0)
        self._socket.close(linger=0)

    def send(self, payload: bytes) -> None:
        self._socket.send(payload, zmq.NOBLOCK)

    def wait(self, fd: int, pause_s: float) -> list[bytes]:
        """Wait for a message, a socket event or data on `fd`; return all received messages."""
        if self._poller is None:
            self._poller = zmq.Poller()
            for one in (self._socket, self._monitor, fd):
                self._poller.register(one, zmq.POLLIN)
        ready = dict(self._poller.poll(int(pause_s * 1000) + 1))
        if self._monitor in ready:
            self._read_monitor()
        return self._receive() if self._socket in ready else []

    def _receive(self) -> list[bytes]:
        payloads = []
        while True:
            try:
                payloads.append(self._socket.recv(zmq.NOBLOCK))
            except zmq.Again:
                return payloads

    def reconnected(self) -> bool:
        """Return whether the socket has reconnected since the last call."""
        again = self._reconnected
        self._reconnected = False
        return again

    def broke(self) -> bool:
        """Return whether the connection broke, or could not be made, since the last call."""
        broke = self._broke
        self._broke = False
        return broke

    def refused(self) -> bool:
        """Return whether the coordinator's port refuses connections."""
        try:
            socket.create_connection(split_address(self._address), timeout=PROBE_S).close()
        except ConnectionRefusedError:
            return True
        except OSError:
            return False  # a network outage looks like this
        return False

    def _read_monitor(self) -> None:
        while True:
            try:
                event = parse_monitor_message(self._monitor.recv_multipart(zmq.NOBLOCK))["event"]
            except zmq.Again:
                return
            if event == zmq.Event.HANDSHAKE_SUCCEEDED:
                self._reconnected = self._reconnected or self._handshake_done
                self._handshake_done = self._ever_connected = True
            elif event in (zmq.Event.DISCONNECTED, zmq.Event.CONNECT_RETRIED):
                self._broke = True
                self._failed_handshakes += event == zmq.Event.DISCONNECTED
                self.key_rejected = self.key_rejected or (
                    not self._ever_connected and self._failed_handshakes > MAX_FAILED_HANDSHAKES
                )
            elif not self._ever_connected:
                self.key_rejected = True
