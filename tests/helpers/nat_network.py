"""Three hosts behind NAT, with the same private address, their own disks and no privileges.

    w0 ── router: maps OUTER_PORT to INNER_PORT ──┐
    w1 ── router ─────────────────────────────────┤ bridge
    w2 ── router ─────────────────────────────────┘

The routers are the hosts of `netns.two_hosts`. They pass only connections to the mapped port, and count and drop
whatever else their host sends.
"""

import os
import re
import shlex
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.helpers.heturun_jobs import ROOT
from tests.helpers.netns import TwoHosts, find, shell, two_hosts
from tests.helpers.plugins.forking.plugin import ENABLED

HOSTS = ("w0", "w1", "w2")
GATEWAY = "192.168.77.1"
PRIVATE_ADDRESS = "192.168.77.2"
INNER_PORT = 7000
OUTER_PORT = 40123
NOBODY = 65534
RULES = """
table ip router {{
    chain from_host {{
        type filter hook prerouting priority -300
        iifname lan {allowed} accept
        iifname lan counter drop
    }}
    chain mapped_port {{
        type nat hook prerouting priority -100
        {mapping}
    }}
    chain outgoing {{
        type nat hook postrouting priority 100
        oifname e0 masquerade
    }}
    chain no_replies {{
        type filter hook output priority 0; policy drop
    }}
}}
"""


class NatHosts(TwoHosts):
    """The hosts behind `routers`; `addresses` are the routers'."""

    def __init__(self, routers: TwoHosts) -> None:
        super().__init__(routers.tag, routers.folder, routers.addresses, {}, has_private_disks=True)
        self.routers = routers

    def namespace(self, host: str) -> str:
        return f"{super().namespace(host)}in"

    def command(self, host: str, argv: list[str]) -> list[str]:
        unprivileged = f'exec setpriv --reuid {NOBODY} --regid {NOBODY} --clear-groups --no-new-privs "$@"'
        scratch = self.folder / "disks"
        script = " && ".join([*_mount_of_fork_servers(scratch), *_mounts_of_programs(scratch), unprivileged])
        return super().command(host, ["sh", "-c", script, host, *argv])

    def limit(self, host: str, rate: str) -> None:
        self.routers.limit(host, rate)

    def unplug(self, host: str) -> None:
        """Cut the link beyond the router, so that the host gets no error either."""
        self.routers.unplug(host)

    def plug(self, host: str) -> None:
        self.routers.plug(host)

    def stray_packets(self, host: str) -> int:
        """Return how many packets `host` has sent outside the connections of the mapped port."""
        rules = _output(self.routers.namespace(host), str(find("nft")), "list", "ruleset")
        (count,) = re.findall(r"counter packets (\d+)", rules)
        return int(count)

    def open_ports(self, host: str) -> set[int]:
        """Return the TCP and UDP ports on which `host` listens outside loopback."""
        sockets = _output(self.namespace(host), "ss", "--no-header", "--listening", "--numeric", "--tcp", "--udp")
        ports = set()
        for line in sockets.splitlines():
            address, _, port = line.split()[4].rpartition(":")
            if not address.startswith(("127.", "[::1]", "[::ffff:127.")):
                ports.add(int(port))
        return ports


@contextmanager
def nat_hosts() -> Iterator[NatHosts]:
    """Create the hosts, or skip the test if that is not possible."""
    if find("nft") is None:
        pytest.skip("no `nft` on this machine (apt-get install nftables)")
    with two_hosts("w2", ssh=False, private=True) as routers:
        net = NatHosts(routers)
        net.folder.chmod(0o755)
        for host in HOSTS:
            _add_host(net, host)
            _set_up_router(net, host)
        yield net


def _add_host(net: NatHosts, host: str) -> None:
    space = net.namespace(host)
    router = net.routers.namespace(host)
    shell("ip", "netns", "add", space)
    shell("ip", "-n", router, "link", "add", "lan", "up", "type", "veth", "peer", "name", "e0", "netns", space)
    shell("ip", "-n", router, "addr", "add", f"{GATEWAY}/24", "dev", "lan")
    shell("ip", "-n", space, "addr", "add", f"{PRIVATE_ADDRESS}/24", "dev", "e0")
    for link in ("lo", "e0"):
        shell("ip", "-n", space, "link", "set", link, "up")
    shell("ip", "-n", space, "route", "add", "default", "via", GATEWAY)

    etc = Path("/etc/netns") / space
    etc.mkdir()
    (etc / "hosts").write_text(f"127.0.0.1 localhost\n{PRIVATE_ADDRESS} {host}\n")
    (etc / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")  # there is no name server
    os.chown(net.private(host), NOBODY, NOBODY)


def _set_up_router(net: NatHosts, host: str) -> None:
    if host == "w0":
        allowed = f"tcp sport {INNER_PORT}"
        mapping = f"iifname e0 tcp dport {OUTER_PORT} dnat to {PRIVATE_ADDRESS}:{INNER_PORT}"
    else:
        allowed = f"ip daddr {net.addresses['w0']} tcp dport {OUTER_PORT}"
        mapping = ""
    router = net.routers.namespace(host)
    _output(router, str(find("nft")), RULES.format(allowed=allowed, mapping=mapping))
    _output(router, "sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")


def _mount_of_fork_servers(scratch: Path) -> list[str]:
    """Return the commands that show the fork servers to a host's user. Elsewhere, root's own directory hides them."""
    if ENABLED not in os.environ:
        return []
    servers = Path(os.environ[ENABLED])
    shown = str(scratch / "fork")
    commands = [
        ["chmod", "o+x", str(servers)],
        *(["chmod", "o+w", str(address)] for address in servers.glob("*.socket")),
        ["mkdir", shown],
        ["mount", "--bind", str(servers), shown],
        ["export", f"{ENABLED}={shown}"],
    ]
    return [shlex.join(command) for command in commands]


def _mounts_of_programs(scratch: Path) -> list[str]:
    """Return the commands that show Python and the checkout to a host's user, if they lie in root's own directories.

    In the host's mount namespace, such a directory is replaced by one that holds nothing else.
    """
    set_aside = []
    closed = set()
    put_back = []
    python = Path(sys.base_prefix)  # the environment links to this path, which may itself be a link
    needed = sorted({ROOT, Path(sys.prefix).resolve(), python, python.resolve()})
    for number, path in enumerate(needed):
        closed_parents = [parent for parent in path.parents if not parent.stat().st_mode & stat.S_IXOTH]
        if not closed_parents:
            continue
        closed.add(str(closed_parents[-1]))
        aside = str(scratch / str(number))
        set_aside += [["mkdir", aside], ["mount", "--bind", str(path), aside]]
        put_back += [["mkdir", "-p", str(path)], ["mount", "--bind", aside, str(path)]]
    covers = [["mount", "-t", "tmpfs", "-o", "mode=755", "none", directory] for directory in closed]
    return [shlex.join(command) for command in (*set_aside, *covers, *put_back)]


def _output(space: str, *argv: str) -> str:
    return subprocess.check_output(["ip", "netns", "exec", space, *argv], text=True, timeout=30)
