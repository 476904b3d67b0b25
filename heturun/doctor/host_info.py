"""Collect a host's versions, network, GPUs and limits, on that host."""

import os
import platform
import resource
import shutil
import socket
from dataclasses import dataclass, field
from pathlib import Path

from heturun.agent.main import advertised_address
from heturun.launch.backends.mpi import find_mpirun
from pipeline.cluster.hardware import nvidia
from pipeline.cluster.hardware.gpus import count_rocm_gpus, installed_torch
from pipeline.cluster.interfaces import networks
from pipeline.cluster.version_check import version_string

SHARED_MEMORY = "/dev/shm"
PORTS = Path("/proc/sys/net/ipv4/ip_local_port_range")


@dataclass(frozen=True, kw_only=True)
class HostInfo:
    """What a probe reports about its host. None means absent or unknown.

    Attributes:
        version_string: heturun's version and source hash.
        torch, cuda: the versions of torch and of the CUDA that it was built for.
        mpirun: Open MPI's major version.
        address, no_address: the address that other hosts are given, or why there is none.
        networks: interface -> its addresses.
        ports: the number of free ephemeral ports.
        gpus, driver, capabilities: a line per GPU, the NVIDIA driver's version, and the compute capabilities.
        shared_bytes: free space in /dev/shm.
        directory: whether the working directory exists.
        rocm: the ROCm version that torch was built for, if the GPUs are AMD's.
    """

    hostname: str
    version_string: str
    python: str
    torch: str | None
    cuda: str | None
    mpirun: int | None
    address: str | None
    no_address: str | None
    networks: dict[str, list[str]]
    ports: int | None
    gpus: list[str]
    driver: str | None
    capabilities: list[str]
    open_files: int
    shared_bytes: int | None
    directory: bool
    rocm: str | None = None

    @property
    def interface(self) -> str | None:
        """The network interface that has `address`; None for the loopback."""
        return next((name for name, addresses in self.networks.items() if self.address in addresses), None)

    def wheel_problem(self) -> str:
        """Return why the installed torch cannot use the GPUs and what to install; "" if no reason is known."""
        if not self.gpus or self.torch is None or self.rocm is not None:
            return ""
        capabilities = list(filter(None, map(nvidia.parse_version, self.capabilities)))
        problem = nvidia.wheel_problem(self.cuda, self.driver, capabilities)
        return problem and f"{problem}; {nvidia.wheel_remedy(self.driver, capabilities)}"


@dataclass(frozen=True, kw_only=True)
class Inventory:
    """What a process that has imported torch finds on a host, in the environment of a worker.

    Attributes:
        gpus: the names of the GPUs that torch can use.
        problem: why the host cannot train on all its GPUs, or at all.
        versions: the versions of the installed libraries, by name.
    """

    gpus: list[str] = field(default_factory=list)
    vendor: str = ""
    problem: str = ""
    versions: dict[str, str] = field(default_factory=dict)


def look(*, address: str | None, interface: str | None, connected: str, directory: str) -> HostInfo:
    """Inspect this host.

    Args:
        address, interface: from the cluster file.
        connected: this host's address on the route to the launcher.
        directory: the job's working directory.
    """
    build = installed_torch()
    amd_count = count_rocm_gpus(os.environ)
    gpus = []
    gpu_lines = ["an AMD GPU"] * amd_count
    if not amd_count and (count := nvidia.count_gpus(os.environ)):
        gpus = nvidia.query_gpus(os.environ)[:count]
        gpu_lines = [f"{gpu.name}, {gpu.memory}" for gpu in gpus] or ["a GPU whose driver does not answer"] * count
    mpirun = find_mpirun()
    advertised = None
    why = None
    try:
        advertised = advertised_address(address, interface, connected)
    except (OSError, ValueError) as error:
        why = str(error)
    return HostInfo(
        hostname=socket.gethostname(),
        version_string=version_string(),
        python=platform.python_version(),
        torch=build.version,
        cuda=build.cuda,
        rocm=build.hip if amd_count else None,
        mpirun=None if mpirun is None else mpirun.major,
        address=advertised,
        no_address=why,
        networks=networks().reachable_by_interface(),
        ports=free_ports(),
        gpus=gpu_lines,
        driver=gpus[0].driver if gpus else None,
        capabilities=["{}.{}".format(*gpu.capability) for gpu in gpus if gpu.capability],
        open_files=resource.getrlimit(resource.RLIMIT_NOFILE)[1],  # heturun raises the soft limit to this hard limit
        shared_bytes=shutil.disk_usage(SHARED_MEMORY).free if os.path.isdir(SHARED_MEMORY) else None,
        directory=os.path.isdir(directory),
    )


def free_ports() -> int | None:
    """Return the number of unused ephemeral ports, or None if the kernel does not report it."""
    import psutil

    try:
        first, last = map(int, PORTS.read_text().split())
        used = {connection.laddr.port for connection in psutil.net_connections("tcp") if connection.laddr}
    except OSError, ValueError, psutil.Error:
        return None
    return last - first + 1 - sum(first <= port <= last for port in used)
