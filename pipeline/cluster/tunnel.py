"""Encryption of the traffic that heturun does not carry itself: MPI, Gloo and NCCL go through a declared tunnel.

A tunnel is a network interface that encrypts, such as WireGuard's. heturun cannot verify that it does.
"""

import sys
from collections.abc import MutableMapping, Sequence

from pipeline.errors import UserError

TUNNEL_VARIABLE = "HETURUN_TUNNEL"


def tunnel_variables(interface: str) -> dict[str, str]:
    """Return the variables that confine a process to `interface`. RDMA is switched off, since it bypasses IP."""
    return {
        **dict.fromkeys((TUNNEL_VARIABLE, "HETURUN_INTERFACE", "GLOO_SOCKET_IFNAME"), interface),
        "NCCL_SOCKET_IFNAME": f"={interface}",  # without "=", NCCL reads the name as a prefix
        "NCCL_NET": "Socket",
        "NCCL_IB_DISABLE": "1",
        "NCCL_MNNVL_ENABLE": "0",
        "OMPI_MCA_pml": "ob1",
        "OMPI_MCA_btl": "^openib,ofi,uct,usnic,portals4,ugni",
        "OMPI_MCA_btl_tcp_if_include": interface,
        "OMPI_MCA_coll": "^hcoll,ucc,portals4",
        "FI_PROVIDER": "tcp",  # MPICH and Intel MPI use libfabric or UCX
        "FI_TCP_IFACE": interface,
        "UCX_TLS": "tcp,sm,self",
        "UCX_NET_DEVICES": interface,
    }


def bind_to_tunnel(environment: MutableMapping[str, str]) -> None:
    """Confine this process to the tunnel that HETURUN_TUNNEL names, if any, whatever the user's variables say.

    Raises:
        UserError: MPI has already chosen its network.
    """
    if not (interface := environment.get(TUNNEL_VARIABLE)):
        return
    variables = tunnel_variables(interface)
    if "mpi4py.MPI" in sys.modules and environment.get("OMPI_MCA_btl_tcp_if_include") != interface:
        raise UserError(
            f"{TUNNEL_VARIABLE}={interface}: the script has started MPI before heturun could bind it to the tunnel; "
            "import mpi4py later, or start the job with heturun"
        )
    environment.update(variables)
    for name in ("HETURUN_ADDRESS", "OMPI_MCA_btl_tcp_if_exclude"):
        environment.pop(name, None)


def check_tunnels(what: str, hosts: Sequence[str], tunnels: Sequence[bool]) -> None:
    """Raise `UserError` if processes that exchange unencrypted tensors span hosts, and one of them has no tunnel.

    Args:
        what: the traffic, as in "all-reduce".
        hosts, tunnels: each process's host, and whether it has a tunnel.
    """
    outside = dict.fromkeys(host for host, tunnel in zip(hosts, tunnels, strict=True) if not tunnel)
    if outside and len(set(hosts)) > 1:
        raise UserError(
            f"--require-encryption: {what} would cross hosts unencrypted, since no tunnel is configured for "
            f"{', '.join(outside)}; set up WireGuard, and set `tunnel: wg0` for each host in the cluster file, or set "
            f"{TUNNEL_VARIABLE}=wg0"
        )
