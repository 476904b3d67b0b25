"""Emulated hosts with rate-limited links, built from anonymous network namespaces.

    worker ── 1 Gbit/s ─────┐              with network() as add_host:
    server ── 100 Mbit/s ───┤ switch           server = add_host("100mbit")      # `tc tbf` on both ends
    server ── 100 Mbit/s ───┘                  server.start([...]); server.address

Every host has a name of its own, so that its processes use the link and not shared memory.
No failure leaves anything behind: the kernel removes a namespace and its links when its last process exits.
"""

import ctypes
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from heturun.agent.main import die_with_parent

BURST, LATENCY = "128kb", "50ms"  # a burst holds a whole GSO packet; the maximum queueing delay

CONGESTION = "cubic"  # the Linux default, whatever this machine is set to


class Host(NamedTuple):
    """A host to run processes on; `enter` is the command prefix that enters its namespace."""

    address: str = "127.0.0.1"
    enter: tuple[str, ...] = ()

    def start(self, argv: Sequence[str], **popen: Any) -> subprocess.Popen[Any]:
        """Start a command on this host that dies with this process; keyword arguments go to Popen."""
        return subprocess.Popen([*self.enter, *argv], preexec_fn=die_with_parent, **popen)

    def move_here(self) -> None:
        """Move the calling process to this host."""
        for kind in ("net", "uts"):
            with Path(f"/proc/{self.enter[-1]}/ns/{kind}").open() as namespace:
                if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
                    raise OSError(ctypes.get_errno(), f"cannot enter the {kind} namespace of {self.address}")

    def shell(self, line: str) -> None:
        subprocess.run([*self.enter, *line.split()], check=True, timeout=20)


def why_not() -> str | None:
    """Return why hosts cannot be emulated on this machine, or None if they can."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "emulated links need Linux and root"
    try:
        with network() as add_host:
            add_host("1gbit")
    except (OSError, RuntimeError, subprocess.SubprocessError) as error:
        return f"cannot emulate network links here: {error}"
    return None


@contextmanager
def network(*, burst: str = BURST, latency: str = LATENCY) -> Iterator[Callable[[str | None], Host]]:
    """Create a switch; yield a function that adds a host with a link of the given `tc` rate each way, or None.

    Args:
        burst: what an idle link passes at once, at no cost in time.
        latency: how long a packet may wait in a link's queue.
    """
    with ExitStack() as processes:
        _, switch = _namespace(processes, "switch")
        switch.shell("ip link add switch type bridge")
        switch.shell("ip link set switch up")
        hosts: list[Host] = []

        def add_host(rate: str | None) -> Host:
            pid, host = _namespace(processes, f"host{len(hosts)}")
            port = f"port{len(hosts)}"
            address = f"10.0.0.{len(hosts) + 1}"
            switch.shell(f"ip link add {port} type veth peer name cable netns {pid}")
            switch.shell(f"ip link set {port} master switch up")
            host.shell(f"ip addr add {address}/24 dev cable")
            host.shell("ip link set cable up")
            host.shell(f"ip route change 10.0.0.0/24 dev cable src {address} congctl {CONGESTION}")
            if rate is not None:
                for end, name in ((switch, port), (host, "cable")):
                    end.shell(f"tc qdisc add dev {name} root tbf rate {rate} burst {burst} latency {latency}")
            hosts.append(Host(address, host.enter))
            return hosts[-1]

        yield add_host


def _namespace(processes: ExitStack, hostname: str) -> tuple[int, Host]:
    """Create a namespace, held open by a process that ends with this one or when `processes` is closed."""
    argv = ["unshare", "--net", "--uts", "sh", "-c", f"hostname {hostname} && ip link set lo up && echo up && exec cat"]
    keeper = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    processes.callback(keeper.communicate, timeout=20)  # which closes its input
    assert keeper.stdout is not None and keeper.stderr is not None
    if keeper.stdout.readline() != b"up\n":
        raise RuntimeError(keeper.stderr.read().decode().strip())
    return keeper.pid, Host(enter=("nsenter", "--net", "--uts", "--target", str(keeper.pid)))
