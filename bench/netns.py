"""Hosts with links of their own, on this machine: network namespaces without names, which end with their processes.

    worker ── 1 Gbit/s ─────┐              with network() as cable:
    server ── 100 Mbit/s ───┤ switch           server = cable("100mbit")      # `tc tbf` on both ends
    server ── 100 Mbit/s ───┘                  server.start([...]); server.address

Nothing is left whatever fails: the kernel removes a namespace, and the cables in it, when its last process has ended.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

from heturun.agent.main import die_with_parent

BURST, LATENCY = "128kb", "50ms"  # a whole packet of the kernel's, so that it need not be cut up; the longest queue

CONGESTION = "cubic"  # Linux' own choice, whatever this machine has


class Host(NamedTuple):
    """Where a process may run: `enter` is what its command begins with there."""

    address: str = "127.0.0.1"
    enter: tuple[str, ...] = ()

    def start(self, argv: Sequence[str], **popen: Any) -> subprocess.Popen[Any]:
        """Starts a command there that ends with this process; keywords go to Popen."""
        return subprocess.Popen([*self.enter, *argv], preexec_fn=die_with_parent, **popen)

    def shell(self, line: str) -> None:
        subprocess.run([*self.enter, *line.split()], check=True, timeout=20)


def why_not() -> str | None:
    """Why there can be no such hosts here; None when there can."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "links of their own need Linux and root"
    try:
        with network() as cable:
            cable("1gbit")
    except (OSError, RuntimeError, subprocess.SubprocessError) as error:
        return f"no hosts with links of their own here: {error}"
    return None


@contextmanager
def network() -> Iterator[Callable[[str], Host]]:
    """A switch; what it gives makes a new host with a link of that rate, both ways, in the words of `tc`."""
    with ExitStack() as processes:
        _, switch = _namespace(processes)
        switch.shell("ip link add switch type bridge")
        switch.shell("ip link set switch up")
        hosts: list[Host] = []

        def cable(rate: str) -> Host:
            pid, host = _namespace(processes)
            port, address = f"port{len(hosts)}", f"10.0.0.{len(hosts) + 1}"
            switch.shell(f"ip link add {port} type veth peer name cable netns {pid}")
            switch.shell(f"ip link set {port} master switch up")
            host.shell(f"ip addr add {address}/24 dev cable")
            host.shell("ip link set cable up")
            host.shell(f"ip route change 10.0.0.0/24 dev cable src {address} congctl {CONGESTION}")
            for end, name in ((switch, port), (host, "cable")):
                end.shell(f"tc qdisc add dev {name} root tbf rate {rate} burst {BURST} latency {LATENCY}")
            hosts.append(Host(address, host.enter))
            return hosts[-1]

        yield cable


def _namespace(processes: ExitStack) -> tuple[int, Host]:
    """A new one, and the process that keeps it until this one ends, or `processes` are."""
    argv = ["unshare", "--net", "sh", "-c", "ip link set lo up && echo up && exec cat"]
    keeper = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    processes.callback(keeper.communicate, timeout=20)  # which closes its input
    assert keeper.stdout is not None and keeper.stderr is not None
    if keeper.stdout.readline() != b"up\n":
        raise RuntimeError(keeper.stderr.read().decode().strip())
    return keeper.pid, Host(enter=("nsenter", "--net", "--target", str(keeper.pid)))
