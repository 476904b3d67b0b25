"""What a host has of all that a job needs, as it says so itself."""

from __future__ import annotations

import contextlib
import importlib.util
import os
import platform
import re
import resource
import shutil
import socket
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from heturun.agent.main import advertised_address
from heturun.launch import hosts
from heturun.launch.backends.mpi import find_mpirun
from pipeline.cluster.version_check import edition

GPU_S = 3.0  # for nvidia-smi, which is slow where its daemon does not run
SHARED_MEMORY = "/dev/shm"
PORTS = Path("/proc/sys/net/ipv4/ip_local_port_range")
CONNECTIONS = (Path("/proc/net/tcp"), Path("/proc/net/tcp6"))


@dataclass(frozen=True, kw_only=True)
class HostInfo:
    """One host.

    Attributes:
        torch, cuda: torch's version and the CUDA that it was built for. mpirun: Open MPI's major version.
        address: what others are told; no_address: why there is none. networks: interface -> its addresses.
        ports: that are free for connections. gpus: one line each. directory: whether the working directory is there.
        shared_bytes: free in /dev/shm. None, everywhere: there is none, or it cannot be told.
    """

    hostname: str
    edition: str
    python: str
    torch: str | None
    cuda: str | None
    mpirun: int | None
    address: str | None
    no_address: str | None
    networks: dict[str, list[str]]
    ports: int | None
    gpus: list[str]
    open_files: int
    shared_bytes: int | None
    directory: bool


def look(*, address: str | None, interface: str | None, connected: str, directory: str) -> HostInfo:
    """This host.

    Args:
        address, interface: as the cluster file has them. connected: its address on the way to the launcher.
        directory: where the job would run.
    """
    version, cuda = installed_torch()
    mpirun, own, why = find_mpirun(), None, None
    try:
        own = advertised_address(address, interface, connected)
    except (OSError, ValueError) as error:
        why = str(error)
    return HostInfo(
        hostname=socket.gethostname(),
        edition=edition(),
        python=platform.python_version(),
        torch=version,
        cuda=cuda,
        mpirun=None if mpirun is None else mpirun.major,
        address=own,
        no_address=why,
        networks=_networks(),
        ports=free_ports(),
        gpus=_gpus(),
        open_files=resource.getrlimit(resource.RLIMIT_NOFILE)[1],  # heturun raises the soft limit to this one
        shared_bytes=shutil.disk_usage(SHARED_MEMORY).free if os.path.isdir(SHARED_MEMORY) else None,
        directory=os.path.isdir(directory),
    )


def installed_torch() -> tuple[str | None, str | None]:
    """The version of torch and the CUDA that it was built for, from its files: to load it takes seconds."""
    found = importlib.util.find_spec("torch")
    if found is None or found.origin is None:
        return None, None
    text = Path(found.origin).with_name("version.py").read_text(encoding="utf-8")
    version, cuda = (re.search(rf"^{name}\b[^=\n]*= '([^']+)'", text, re.M) for name in ("__version__", "cuda"))
    return (None if version is None else version[1]), (None if cuda is None else cuda[1])


def free_ports() -> int | None:
    """How many ports the kernel still has for connections; None where it does not say."""
    try:
        first, last = map(int, PORTS.read_text().split())
    except (OSError, ValueError):
        return None
    used: set[int] = set()
    for path in CONNECTIONS:
        with contextlib.suppress(OSError):
            used |= {int(line.split()[1].rpartition(":")[2], 16) for line in path.read_text().splitlines()[1:]}
    return last - first + 1 - sum(first <= port <= last for port in used)


def _networks() -> dict[str, list[str]]:
    """Interfaces that are up, but not the loopback, and their addresses but those of the link alone."""
    import psutil

    up = {name for name, state in psutil.net_if_stats().items() if state.isup}
    families = (socket.AF_INET, socket.AF_INET6)
    found = {
        name: [entry.address for entry in entries if entry.family in families]
        for name, entries in psutil.net_if_addrs().items()
        if name in up
    }
    kept = {
        name: [address for address in addresses if not address.startswith(("127.", "::1", "fe80:"))]
        for name, addresses in found.items()
    }
    return {name: addresses for name, addresses in kept.items() if addresses}


def _gpus() -> list[str]:
    """A line per NVIDIA GPU: its name and its free memory, if its driver says so."""
    count = hosts.num_gpus(os.environ)
    if not count:
        return []
    asked = ["nvidia-smi", "--query-gpu=name,memory.free,memory.total", "--format=csv,noheader"]
    lines: list[str] = []
    with contextlib.suppress(OSError, subprocess.SubprocessError):
        shown: Any = subprocess.run(asked, capture_output=True, text=True, timeout=GPU_S, check=True).stdout
        lines = [line.strip() for line in shown.splitlines() if line.strip()]
    return lines[:count] or ["a GPU whose driver does not answer"] * count
