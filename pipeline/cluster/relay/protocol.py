"""What all parts of the relay share: the names of services, the form of a refusal, and the gateway's Unix socket."""

import os
import re
import socket
import struct
from typing import NamedTuple, override

from pipeline.cluster.secure.channel import ControlMessage

HOST_SERVICE = 0  # number of a member's resident service; all other services belong to one attempt
OPEN_S = 30.0  # timeout for each step of opening a stream; longer than it takes to notice a lost host
MAX_LOCAL_MESSAGE_BYTES = 4096

_NAME = re.compile(r"(\w{1,64})\.relay:(\d{1,9})", re.ASCII)
_CREDENTIALS = struct.Struct("iII")  # struct ucred: process, user and group


class ServiceName(NamedTuple):
    """A listener of a member. Its text takes the place of "host:port", but only that member knows the port.

    >>> ServiceName.parse(str(ServiceName("9f01c2ab", 3)))
    ServiceName(member='9f01c2ab', service=3)
    """

    member: str
    service: int

    @staticmethod
    def parse(text: str) -> ServiceName:
        """The inverse of `str`; raises `ValueError` for other text, such as a network address."""
        match = _NAME.fullmatch(text)
        if match is None:
            raise ValueError(f"expected the name of a relayed service, found {text!r:.60}")
        return ServiceName(match[1], int(match[2]))

    @override
    def __str__(self) -> str:
        return f"{self.member}.relay:{self.service}"


CONTROL_SERVER = ServiceName("launcher", 1)


def is_service_name(address: str) -> bool:
    return _NAME.fullmatch(address) is not None


def failure_reply(error: Exception) -> ControlMessage:
    """Return the reply from which `checked_reply` raises."""
    text = str(error)
    if isinstance(error, KeyError):
        text = f"missing or unknown {error}"
    return {"error": text[:300], "refused": isinstance(error, ConnectionRefusedError)}


def checked_reply(reply: ControlMessage | None) -> ControlMessage:
    """Return a reply, unless it is missing or reports a failure.

    Raises:
        ConnectionRefusedError: the service is gone, or the caller may not reach it.
        ConnectionError: any other failure, which may be temporary.
    """
    if reply is None:
        raise ConnectionError("the relay did not answer")
    if reply.get("refused"):
        raise ConnectionRefusedError(str(reply.get("error")))
    if "error" in reply:
        raise ConnectionError(str(reply["error"]))
    return reply


def gateway_path(gateway: str) -> str:
    """Return where a gateway listens. An abstract socket leaves no file after a kill, but needs `check_same_user`."""
    return f"\0heturun-relay-{gateway}"


def check_same_user(sock: socket.socket) -> None:
    """Raise `PermissionError` unless the other end of a Unix socket belongs to this process's user."""
    _, user, _ = _CREDENTIALS.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
    if user != os.geteuid():
        raise PermissionError("the relay serves only the user who started it")
