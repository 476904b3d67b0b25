"""Host name resolution, shared by the launcher and its agents."""

import ipaddress
import socket

Address = ipaddress.IPv4Address | ipaddress.IPv6Address


def resolve(host: str) -> Address | None:
    """Return a host's first non-loopback address, else a loopback address, else None."""
    try:
        entries = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except socket.gaierror, UnicodeError:
        return None
    addresses = [ipaddress.ip_address(str(entry[4][0]).partition("%")[0]) for entry in entries]
    return next((address for address in addresses if not address.is_loopback), addresses[0] if addresses else None)
