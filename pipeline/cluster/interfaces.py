"""The address that a host advertises, and the network interfaces that Gloo and NCCL use. Does not import torch."""

import ipaddress
import socket
from collections.abc import Collection, Mapping, MutableMapping, Sequence

from pipeline.cluster.addresses import resolve
from pipeline.core.nccl_config import is_configured
from pipeline.errors import UserError

LOCAL_ADDRESS = "127.0.0.1"
NCCL_INTERFACES = "NCCL_SOCKET_IFNAME"
_INFINIBAND = "ib"  # NCCL prefers the interfaces whose names have this prefix
# Name prefixes of the interfaces that are not wired network cards. NCCL itself knows only the first three.
_NO_CARDS = (
    *("lo", "docker", "virbr"),
    *("br-", "veth", "podman", "lxcbr", "lxdbr", "vmnet", "vboxnet"),  # containers and virtual machines
    *("cni", "cali", "cilium", "flannel", "kube-", "nodelocaldns", "vxlan"),  # Kubernetes
    *("tun", "tap", "wg", "tailscale", "zt"),  # tunnels
    *("wl", "usb", "idrac"),  # wireless, and links to a management controller
)


class Networks(dict[str, tuple[str, ...]]):
    """Maps each interface that is up to its addresses, such as "192.168.1.7/24", without link-local ones."""

    def owner(self, address: str) -> str | None:
        """Return the interface that has `address`, or None."""
        wanted = ipaddress.ip_address(address)
        for name, entries in self.items():
            if any(ipaddress.ip_interface(entry).ip == wanted for entry in entries):
                return name
        return None

    def reachable(self) -> tuple[str, ...]:
        """Return the non-loopback addresses with their prefix lengths, IPv4 first."""
        entries = [entry for entries in self.values() for entry in entries]
        outside = [entry for entry in entries if not ipaddress.ip_interface(entry).is_loopback]
        return tuple(sorted(outside, key=lambda entry: ipaddress.ip_interface(entry).version))

    def reachable_by_interface(self) -> dict[str, list[str]]:
        """Return the non-loopback addresses, without prefix lengths, of each interface that has any; IPv4 first."""
        outside = {name: [_bare(entry) for entry in self.reachable() if entry in self[name]] for name in self}
        return {name: addresses for name, addresses in outside.items() if addresses}


def networks() -> Networks:
    """Return this host's network interfaces."""
    import psutil

    up = {name for name, state in psutil.net_if_stats().items() if state.isup}
    found = Networks()
    for name, entries in psutil.net_if_addrs().items():
        for entry in entries:
            if name in up and entry.family in (socket.AF_INET, socket.AF_INET6):
                address = ipaddress.ip_address(entry.address.partition("%")[0])
                if not address.is_link_local:
                    found[name] = (*found.get(name, ()), f"{address}/{_prefix(entry.netmask, address.max_prefixlen)}")
    return found


def _prefix(netmask: str | None, longest: int) -> int:
    if not netmask:
        return longest
    return bin(int(ipaddress.ip_address(netmask))).count("1")


def choose_address(environment: Mapping[str, str], here: Networks, *, one_host: bool, towards: str | None) -> str:
    """Return the address of this host to advertise to peers.

    Args:
        here: this host's interfaces.
        one_host: the whole job runs on this host, so the loopback address suffices.
        towards: an address of rank 0; the interface that routes to it is preferred.

    Raises:
        UserError: HETURUN_INTERFACE does not exist, HETURUN_ADDRESS does not resolve, or there is no network.
    """
    requested = environment.get("HETURUN_ADDRESS")
    interface = environment.get("HETURUN_INTERFACE")
    if requested:
        return _resolve(requested, here)
    if interface:
        return _address_of_interface(interface, here)
    if one_host:
        return LOCAL_ADDRESS
    routed = _route(towards) if towards else None
    if routed:
        return routed
    outside = here.reachable()
    if not outside:
        raise UserError("a multi-host job needs a network, and only the loopback interface is up")
    return _bare(outside[0])


def _resolve(given: str, here: Networks) -> str:
    """Return an IP address unchanged, or resolve a name, skipping loopback addresses such as Debian's 127.0.1.1."""
    try:
        return str(ipaddress.ip_address(given))
    except ValueError:
        pass  # a host name
    resolved = resolve(given)
    if resolved is None:
        raise UserError(f"address {given}: cannot be resolved; use an IP address such as 10.0.0.1 in the cluster file")
    if resolved.is_loopback:
        return next(map(_bare, here.reachable()), LOCAL_ADDRESS)
    return str(resolved)


def _address_of_interface(name: str, here: Networks) -> str:
    if name not in here:
        raise UserError(f"interface {name} is not up on this host; set `interface` to one of {', '.join(here)}")
    return _bare(here[name][0])


def _route(towards: str) -> str | None:
    """Return the local address that routes to `towards`; None if it is the loopback or there is no route."""
    try:
        family, kind, protocol, _, place = socket.getaddrinfo(towards, 9, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind, protocol) as probe:
            probe.connect(place)  # connecting a UDP socket sends nothing
            source_address = str(probe.getsockname()[0])
    except OSError:
        return None
    return None if ipaddress.ip_address(source_address.partition("%")[0]).is_loopback else source_address


def _bare(entry: str) -> str:
    return entry.partition("/")[0]


def common_address(everyone: Sequence[Sequence[str]]) -> str:
    """Return rank 0's address in a subnet that all ranks share, else its first. Each rank lists "address/prefix".

    >>> common_address([["10.9.0.1/24", "192.168.7.1/24"], ["172.17.0.1/16", "192.168.7.2/24"]])
    '192.168.7.1'
    """
    for entry in everyone[0]:
        network = ipaddress.ip_interface(entry).network
        if all(any(ipaddress.ip_interface(other).network == network for other in rank) for rank in everyone):
            return _bare(entry)
    if not everyone[0]:
        raise UserError("a multi-host job needs a network, and rank 0's host has only the loopback interface")
    return _bare(everyone[0][0])


def set_interface(environment: MutableMapping[str, str], address: str, here: Networks) -> None:
    """Point Gloo at the interface that has `address`, and NCCL at `nccl_interfaces`, unless the site has chosen.

    Raises:
        UserError: no interface of this host has the address.
    """
    interface = environment.get("HETURUN_INTERFACE") or here.owner(address)
    if interface is None:
        have = ", ".join(f"{name} {_bare(entry)}" for name, entries in here.items() for entry in entries)
        raise UserError(f"address {address} is not on this host (found: {have}); correct `address` or `interface`")
    environment.setdefault("GLOO_SOCKET_IFNAME", interface)
    if is_configured(NCCL_INTERFACES, environment):
        return
    names = [interface] if environment.get("HETURUN_INTERFACE") else nccl_interfaces(interface, here)
    if names:
        environment[NCCL_INTERFACES] = ",".join(names)


def nccl_interfaces(meeting: str, here: Collection[str]) -> list[str]:
    """Return the interfaces for NCCL, if the ranks meet on the interface `meeting`; none if NCCL is to choose.

    By itself, NCCL takes InfiniBand's interfaces, or else nearly all, and hangs if other hosts cannot reach one of
    them, such as a container's bridge. So only the interfaces that are not wired cards are withheld.

    >>> here = ["lo", "eth0", "eth1", "br-5d1e", "wg0"]
    >>> nccl_interfaces("eth1", here), nccl_interfaces("wg0", here), nccl_interfaces("lo", here)
    (['eth0', 'eth1'], ['wg0'], ['lo'])
    """
    if meeting != "lo" and any(name.startswith(_INFINIBAND) for name in here):
        return []
    if meeting.startswith(_NO_CARDS):  # the hosts' cards may then be in networks that do not reach each other
        return [meeting]
    return [name for name in here if not name.startswith(_NO_CARDS)]
