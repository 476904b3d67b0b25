"""Stock Gloo groups whose connections between hosts pass through the relay.

Each rank of a group writes its listener's address to the store, and reads the others'. This module sits in between:

    set:  127.77.0.2:40001 ──► expose ──► the service's name, and the value ──► signed store
    get:  127.77.0.2:51234 ◄── a stand-in for that name replaces the port  ◄──

Every rank has a loopback address of its own, which is not translated: Gloo compares two addresses to decide which side
dials, and both sides must come to the same result.
"""

import ipaddress
import os
import re
import socket
import struct
from contextlib import ExitStack, closing
from datetime import timedelta
from typing import Any, NamedTuple, override

import torch
import torch.distributed as dist

from pipeline.cluster.relay.client import GatewayClient, local_gateway
from pipeline.cluster.secure.authenticated_store import AuthenticatedStore, job_key
from pipeline.cluster.secure.channel import join_address, split_address
from pipeline.core import patches
from pipeline.core.tested_versions import tested_range
from pipeline.errors import PeerLost, UserError

BACKEND = "relayed_gloo"
FIRST_IP = ipaddress.IPv4Address("127.77.0.1")
CHECK_TIMEOUT = timedelta(seconds=30)

_LENGTH = struct.Struct("N")
_SOCKADDR = re.compile(re.escape(struct.pack("H", socket.AF_INET)) + rb"(?P<port>..)(?P<ip>\x7f\x4d..)\x00{8}", re.S)


class GlooAddress(NamedTuple):
    """The listener that a rank's value in the store names, and where in the value its port is."""

    ip: str
    port: int
    port_offset: int


def find_address(value: bytes) -> GlooAddress:
    """Return the address in a rank's value: | length | host name | length | sockaddr_in ... | sequence numbers |.

    Raises:
        UserError: the value has another form, or does not hold exactly one address of the relay.
    """
    matches = list(_SOCKADDR.finditer(value))
    if len(matches) == 1:
        match = matches[0]
        (name_bytes,) = _LENGTH.unpack_from(value)
        if match.start() == name_bytes + 2 * _LENGTH.size:
            port = int.from_bytes(match["port"], "big")
            return GlooAddress(socket.inet_ntoa(match["ip"]), port, match.start("port"))
    raise _unsupported("Gloo publishes its address in an unknown format")


class TranslatingStore(AuthenticatedStore):
    """The store of one Gloo group while it connects. The leases that it takes from the gateway join `leases`."""

    def __init__(self, inner: Any, key: bytes, gateway: GatewayClient, leases: ExitStack) -> None:
        super().__init__(inner, key)
        self._gateway = gateway
        self._leases = leases

    @override
    def set(self, name: str, value: str | bytes) -> None:
        assert isinstance(value, bytes)
        listener = find_address(value)
        exposed = self._leases.enter_context(closing(self._gateway.expose(join_address(listener.ip, listener.port))))
        super().set(name, exposed.address.encode() + b" " + value)

    @override
    def get(self, name: str) -> bytes:
        service, _, value = super().get(name).partition(b" ")  # the signature is verified first
        listener = find_address(value)
        stand_in = self._leases.enter_context(closing(self._gateway.stand_in(service.decode(), ip=listener.ip)))
        _, port = split_address(stand_in.address)
        return value[: listener.port_offset] + port.to_bytes(2, "big") + value[listener.port_offset + 2 :]

    @override
    def clone(self) -> TranslatingStore:
        return self


def connect_group(store: Any, rank: int, size: int, timeout: timedelta, *, gateway: GatewayClient, key: bytes) -> Any:
    """Return a `ProcessGroupGloo` that has connected through `gateway`, and leaves no port open to other hosts.

    Raises:
        UserError: this version of torch cannot be relayed.
        PeerLost: the gateway has gone.
    """
    with ExitStack() as leases:
        translating = TranslatingStore(store, key, gateway, leases)
        leases.callback(translating.detach)
        try:
            return _gloo_group(translating, rank, size, timeout)
        except OSError as error:
            raise PeerLost(f"Gloo cannot connect through the relay: {error}") from error


def relayed_group(store: Any, rank: int, size: int, timeout: timedelta) -> Any:
    """Take the place of `ProcessGroupGloo` in a worker of a relayed job."""
    gateway = local_gateway()
    key = job_key(os.environ)
    assert gateway is not None and key is not None
    return connect_group(store, rank, size, timeout, gateway=gateway, key=key)


def register_backend() -> str:
    """Return the name under which torch.distributed creates relayed groups."""
    if BACKEND not in dist.Backend.backend_list:
        # Gloo copies the tensors of a GPU through host memory.
        dist.Backend.register_backend(BACKEND, relayed_group, devices=["cpu", "cuda"])
    return BACKEND


def check_translation() -> None:
    """Raise `UserError` unless this host's Gloo can be relayed. The check contacts no other process."""
    store = _CheckingStore(dist.HashStore(), b"")  # type: ignore[attr-defined]
    _gloo_group(store, 0, 1, CHECK_TIMEOUT)
    if not store.num_keys():
        raise _unsupported("Gloo does not publish its address in the store")


class _CheckingStore(AuthenticatedStore):
    @override
    def set(self, name: str, value: str | bytes) -> None:
        assert isinstance(value, bytes)
        find_address(value)
        super().set(name, value)

    @override
    def clone(self) -> _CheckingStore:
        return self


def _gloo_group(store: Any, rank: int, size: int, timeout: timedelta) -> Any:
    gloo: Any = dist.ProcessGroupGloo
    ip = str(FIRST_IP + rank)
    try:
        # A lazy device would connect after the stand-ins have closed.
        device = gloo.create_device(hostname=ip, lazy_init=False)
    except (AttributeError, TypeError, RuntimeError) as error:
        raise _unsupported(f"Gloo cannot be configured to listen on {ip}") from error
    options = patches.GLOO_OPTIONS.original(gloo, "_Options")()
    patches.GLOO_OPTIONS.set(options, _devices=[device], _timeout=timeout)
    return gloo(store, rank, size, options)


def _unsupported(problem: str) -> UserError:
    return UserError(
        f"--relay: under torch {torch.__version__}, {problem}; install a tested version ({tested_range('torch')}) on "
        "every host, or use a WireGuard tunnel instead of --relay"
    )
