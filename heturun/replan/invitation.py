"""The file of --invite: a job's key, and the address at which its launcher is reached.

    heturun-invite/203.0.113.5:41022/KEY        the key has 64 hexadecimal digits
    listen/7000                                 the port on the launcher's own host, for a rerun

White space and any surrounding text are ignored, so an invitation may be pasted from a message.
"""

import ipaddress
import os
import re
import socket
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from heturun.replan.host.keys import INVITATION, read_secret, squeezed, write_secret
from pipeline.cluster.interfaces import networks
from pipeline.cluster.secure import channel as wire
from pipeline.errors import UserError

DEFAULT_PORT = 7000
_PORTS = range(1, 65536)
_LISTEN = re.compile(r"listen/([0-9]{1,5})")
_HOST = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9_.-]{0,252})")
_ROUTES = Path("/proc/net/route")


class Endpoint(NamedTuple):
    """The address at which hosts reach a launcher, and the port on the launcher's host to which that address leads."""

    address: str
    port: int


def read_address(path: Path, *, option: str, remedy: str) -> Endpoint | None:
    """Return an invitation's endpoint, or None for any other text; raises `UserError` if the file cannot be read."""
    text = squeezed(read_secret(path, option=option, remedy=remedy))
    invitation = INVITATION.search(text)
    if invitation is None:
        return None
    try:
        _, public_port = wire.split_address(invitation["address"])
    except ValueError:
        return None
    if public_port not in _PORTS:
        return None
    listen = _LISTEN.match(text, invitation.end())
    if listen is None or int(listen[1]) not in _PORTS:
        return Endpoint(invitation["address"], public_port)
    return Endpoint(invitation["address"], int(listen[1]))


def write_invitation(path: Path, key: bytes, endpoint: Endpoint, *, is_new: bool = False) -> None:
    """Write an invitation as `write_secret` does, unless the file has that endpoint already."""
    if not is_new and path.exists() and read_address(path, option="--invite", remedy="use another path") == endpoint:
        return
    lines = (
        "# Keep this as secret as a password. To use it: heturun join FILE -- COMMAND",
        f"heturun-invite/{endpoint.address}/{key.hex()}",
        f"listen/{endpoint.port}",
    )
    write_secret(path, "\n".join(lines), option="--invite", is_new=is_new)


def choose_endpoint(path: Path, *, listen: int | None, public_address: str | None) -> Endpoint:
    """Return a launcher's endpoint: what its options say, else what its invitation says, else this host's address.

    Raises:
        UserError: the address is invalid, or the file cannot be read.
    """
    earlier = None
    if os.path.lexists(path):
        earlier = read_address(path, option="--invite", remedy="use a new file name")
    port = listen or (earlier and earlier.port)
    if public_address is not None:
        host, public_port = _parse_address(public_address)
        port = port or DEFAULT_PORT
        return Endpoint(wire.join_address(host, public_port or port), port)
    if earlier is None:
        port = port or _free_port()
        return Endpoint(wire.join_address(_own_address(), port), port)
    assert port
    host, public_port = wire.split_address(earlier.address)
    if public_port == earlier.port:  # the port is not mapped to another port, so it follows --listen
        public_port = port
    return Endpoint(wire.join_address(host, public_port), port)


def is_private(address: str) -> bool:
    """Return whether an address can be reached only from its own network."""
    host, _ = wire.split_address(address)
    with suppress(ValueError):  # the host is a name, not an IP address
        return not ipaddress.ip_address(host).is_global
    return "." not in host


def _parse_address(text: str) -> tuple[str, int | None]:
    """Return the host and the port of --public-address, which may leave out the port.

    >>> _parse_address("pc.example.org:41022"), _parse_address("2001:db8::1"), _parse_address("[2001:db8::1]:80")
    (('pc.example.org', 41022), ('2001:db8::1', None), ('2001:db8::1', 80))
    """
    bare = text.removeprefix("[").removesuffix("]")
    if _is_host(bare):
        return bare, None
    with suppress(ValueError):
        host, port = wire.split_address(text)
        if _is_host(host) and port in _PORTS:
            return host, port
    raise UserError(f"--public-address {text}: expected HOST or HOST:PORT, as in 203.0.113.5:41022")


def _is_host(text: str) -> bool:
    with suppress(ValueError):
        ipaddress.ip_address(text)
        return True
    with suppress(ValueError):
        text.encode("idna")
        return _HOST.fullmatch(text) is not None and not text.isdigit()
    return False


def _free_port() -> int:
    """Return `DEFAULT_PORT`, or another free port if that is in use."""
    try:
        listener = wire.listen(local_only=False, port=DEFAULT_PORT)
    except OSError:
        listener = wire.listen(local_only=False)
    with listener:
        return int(listener.getsockname()[1])


def _own_address() -> str:
    """Return the IPv4 address of the interface with the default route, else of any other, else this host's name."""
    default_interfaces = []
    with suppress(OSError):  # a sandbox's kernel may lack this file
        routes = [line.split() for line in _ROUTES.read_text().splitlines()[1:]]
        default_interfaces = [route[0] for route in routes if route[1] == "00000000"]
    interfaces = networks().reachable_by_interface()
    for interface in (*default_interfaces, *interfaces):
        for address in interfaces.get(interface, ()):
            if ipaddress.ip_address(address).version == 4:
                return address
    return socket.gethostname()
