"""Host lookups: which hosts of a cluster file are this machine, and at which address other hosts reach it."""

import ipaddress
import socket
from collections.abc import Iterable, Mapping
from itertools import chain
from pathlib import Path

from pipeline.cluster.addresses import Address, resolve
from pipeline.cluster.hardware.gpus import count_gpus
from pipeline.cluster.interfaces import networks
from pipeline.errors import UserError

LOCAL = "localhost"


def local_names() -> frozenset[str]:
    """Return the names of this machine that need no DNS lookup: localhost, the host name and its first label."""
    name = socket.gethostname()
    return frozenset({LOCAL, name, name.partition(".")[0]})


def is_here(host: str, address: str | None = None) -> bool:
    """Return whether a cluster host is this machine, judged by `address` if given, else by its name."""
    if address is None and host in local_names():
        return True
    resolved = resolve(address or host)
    return resolved is not None and (resolved.is_loopback or can_bind(resolved))


def is_local_without_dns(host: str, address: str | None = None) -> bool:
    """Like `is_here`, but never resolves `host`, only an explicit `address`. For dry runs and planning."""
    return is_here(host, address) if address is not None else host in local_names()


def can_bind(address: Address) -> bool:
    """Return whether an address belongs to this machine."""
    family = socket.AF_INET6 if address.version == 6 else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as sock:
        try:
            sock.bind((str(address), 0))
        except OSError:
            return False
    return True


def address_towards(host: str) -> str:
    """Return the local address that routes to `host`; no packet is sent.

    Raises:
        UserError: the name does not resolve, or there is no route.
    """
    target = resolve(host)
    if target is None:
        raise UserError(
            f"cannot resolve host {host}; correct its name or set its `address:` in the cluster file; "
            "to run on this machine alone, pass -c config/local.yml, which heturun init writes"
        )
    family = socket.AF_INET6 if target.version == 6 else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as sock:
        try:
            sock.connect((str(target), 9))
        except OSError as error:
            raise UserError(f"host {host} ({target}): {error.strerror}; check the network or its `address:`") from error
        return str(sock.getsockname()[0])


def num_gpus(environ: Mapping[str, str], devices: Path = Path("/dev")) -> int:
    """Count the GPUs visible to this process, without initialising CUDA."""
    return count_gpus(environ, devices)


def common_subnet(own: str, others: Iterable[str]) -> str | None:
    """Return the subnet of the local address `own`, e.g. "10.0.0.0/24", if it also contains all `others`."""
    for entry in map(ipaddress.ip_interface, chain.from_iterable(networks().values())):
        if entry.version == 4 and str(entry.ip) == own:
            has_all = all(address is not None and address in entry.network for address in map(resolve, others))
            return str(entry.network) if has_all else None
    return None
