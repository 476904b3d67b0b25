"""Two hosts on one machine: network namespaces with hostnames w0 and w1, their own sshd and their own addresses.

    with two_hosts() as net:                         # or the pytest fixture `hosts` of test_two_hosts.py
        net.run_in("w0", ["hostname"]).wait()        # a subprocess.Popen, on that host
        net.processes_in("w1")                       # {pid: command line}, sshd itself left out
        net.carried("w1")                            # bytes sent and received
    with two_hosts("s0") as net:                     # a third one, s0
    with two_hosts(outer_card=True) as net:          # each host's first network card is behind a firewall
    with two_hosts(ssh=False, private=True) as net:  # no sshd, and no shared disk:
        net.local                                    # one path, with other contents on each host; also its TMPDIR
        net.private("w1")                            # where the test finds those of w1; no host can

Names and addresses are random, so test runs never collide. Everything is removed when the block ends, or by a watchdog
process if the test process is killed. Leftovers of a machine crash are removed after an hour.
"""

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from random import SystemRandom
from typing import Any

RANDOM = SystemRandom()  # the global generator is reseeded for every test
PREFIX = "hrt"
NAMES = ("w0", "w1")
OUTER_CARD = "outer"
OLD_S = 3600.0
SO_RCVBUFFORCE = 33
SSHD_CONFIG = """Port 22
HostKey {folder}/host_key
AuthorizedKeysFile {folder}/key.pub
PidFile {folder}/sshd.{name}.pid
StrictModes no
UsePAM no
PermitRootLogin yes
PasswordAuthentication no
MaxStartups {max_startups}
{more}
"""
SSH_CLIENT_CONFIG = "Host *\n  StrictHostKeyChecking no\n  UserKnownHostsFile /dev/null\n  LogLevel ERROR\n"


def why_not() -> str | None:
    """Return why this machine cannot create the hosts, or None if it can."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "network namespaces need Linux and root"
    for tool in ("ip", "sshd", "ssh", "ssh-keygen", "unshare"):
        if find(tool) is None:
            return f"no `{tool}` on this machine (apt-get install openssh-server iproute2)"
    name = f"{PREFIX}{RANDOM.getrandbits(24):06x}try"
    made = subprocess.run(["ip", "netns", "add", name], capture_output=True, text=True, timeout=20)
    subprocess.run(["ip", "netns", "del", name], capture_output=True, timeout=20)
    return None if made.returncode == 0 else f"no network namespaces here: {made.stderr.strip()}"


def find(tool: str) -> str | None:
    return shutil.which(tool, path=os.environ.get("PATH", "") + ":/usr/sbin:/sbin")


@dataclass
class TwoHosts:
    """The hosts w0 and w1, and any extra ones.

    key: the ssh identity that all hosts accept. addresses, addresses6: each host's IPv4 and IPv6 address.
    """

    tag: str
    folder: Path
    addresses: dict[str, str]
    addresses6: dict[str, str]
    sshds: list[subprocess.Popen[bytes]] = field(default_factory=list)
    has_private_disks: bool = False

    @property
    def key(self) -> Path:
        return self.folder / "key"

    @property
    def local(self) -> Path:
        """The path at which each host sees its private directory."""
        return self.folder / "local"

    def private(self, host: str) -> Path:
        """The private directory of `host`, as the test sees it."""
        return self.folder / "disks" / host

    def namespace(self, host: str) -> str:
        return f"{PREFIX}{self.tag}{host}"

    def run_in(self, host: str, argv: list[str], **popen: Any) -> subprocess.Popen[Any]:
        """Start `argv` on `host`; keywords go to Popen."""
        return subprocess.Popen(self.command(host, argv), **popen)

    def command(self, host: str, argv: list[str]) -> list[str]:
        named = f'hostname {host}; exec "$@"'
        if self.has_private_disks:  # `ip netns exec` has made a mount namespace
            mounts = f"mount --bind {self.private(host)} {self.local} && mount -t tmpfs none {self.folder / 'disks'}"
            named = f"{mounts} || exit; export TMPDIR={self.local}; {named}"
        return ["ip", "netns", "exec", self.namespace(host), "unshare", "-u", "sh", "-c", named, host, *argv]

    def processes_in(self, host: str) -> dict[int, str]:
        """The processes of `host` and their command lines; the ssh server is left out."""
        shown = subprocess.run(
            ["ip", "netns", "pids", self.namespace(host)], capture_output=True, text=True, timeout=20
        )
        lines = {int(pid): command_line(int(pid)) for pid in shown.stdout.split()}
        return {pid: line for pid, line in lines.items() if line and not line.startswith(("sshd", "/usr/sbin/sshd"))}

    def wait_until_empty(self, *, within_s: float = 40.0) -> dict[str, dict[int, str]]:
        """Wait until no host has a process left. Return the remaining processes by host."""
        deadline = time.monotonic() + within_s
        while True:
            left = {host: found for host in self.addresses if (found := self.processes_in(host))}
            if not left or time.monotonic() >= deadline:
                return left
            time.sleep(0.05)

    def limit(self, host: str, rate: str) -> None:
        """Limit the outgoing bandwidth of `host` to `rate`, e.g. "100mbit"."""
        inside = ["ip", "netns", "exec", self.namespace(host), "tc", "qdisc", "replace", "dev", "e0", "root", "tbf"]
        shell(*inside, "rate", rate, "burst", "256kbit", "latency", "400ms")

    def carried(self, host: str) -> int:
        """Return the bytes that `host` has sent and received."""
        counts = [f"/sys/class/net/e0/statistics/{direction}_bytes" for direction in ("rx", "tx")]
        shown = subprocess.run(self.command(host, ["cat", *counts]), capture_output=True, text=True, timeout=20)
        return sum(map(int, shown.stdout.split()))

    def unplug(self, host: str) -> None:
        shell("ip", "-n", self.namespace(host), "link", "set", "e0", "down")

    def plug(self, host: str) -> None:
        shell("ip", "-n", self.namespace(host), "link", "set", "e0", "up")
        shell("ip", "-n", self.namespace(host), "addr", "replace", f"{self.addresses6[host]}/64", "dev", "e0", "nodad")

    @contextlib.contextmanager
    def one_way(self, source: str, to: str) -> Iterator[None]:
        """Silently drop what `source` sends to `to`, by misaddressing its frames; the other direction still works."""
        entry = [self.addresses[to], "dev", "e0"]
        neighbours = ["ip", "-n", self.namespace(source), "neigh"]
        shell(*neighbours, "replace", *entry, "lladdr", "02:00:00:00:00:01", "nud", "permanent")
        try:
            yield
        finally:
            shell(*neighbours, "del", *entry)

    @contextlib.contextmanager
    def ordinary_logins(self) -> Iterator[None]:
        """Have every login print a greeting without a last newline, and use tcsh if that is installed."""
        authorised = self.folder / "key.pub"
        key = authorised.read_text()
        shell_name = "tcsh -f" if find("tcsh") else "sh"
        login = self.folder / "login.sh"
        login.write_text(f"""printf 'Gr\\374ezi\\nready\\nquota: ok'; exec {shell_name} -c "$SSH_ORIGINAL_COMMAND"\n""")
        authorised.write_text(f'command="exec sh {login}" {key}')
        try:
            yield
        finally:
            authorised.write_text(key)

    @contextlib.contextmanager
    def one_login_at_a_time(self, host: str) -> Iterator[None]:
        """Have a host's sshd drop every connection that comes while another is logging in, and also the first."""
        self.kill(host)
        (self.folder / f"sshd.{host}.pid").unlink()
        start_sshd(self, host, max_startups="1")
        log = self.folder / f"sshd.{host}.log"
        hold = f"exec 3<>/dev/tcp/{self.addresses[host]}/22; head -1 <&3; "
        hold += f"until grep -q MaxStartups {log}; do sleep 0.1; done"
        holder = self.run_in(host, ["bash", "-c", hold], stdout=subprocess.PIPE)
        try:
            assert holder.stdout is not None and holder.stdout.readline().startswith(b"SSH-")
            yield
        finally:
            self.kill(host)
            holder.communicate()
            self.switch_on(host)

    def lower_switch_mtu(self) -> None:
        """Give the hosts jumbo frames, which the switch silently drops; those of a login still pass."""
        for port, host in enumerate(self.addresses):
            shell("ip", "link", "set", f"{PREFIX}{self.tag}{port}", "mtu", "4000")
            shell("ip", "-n", self.namespace(host), "link", "set", "e0", "mtu", "9000", "gso_max_segs", "1")

    def switch_on(self, host: str) -> None:
        """Bring back a host that was unplugged and killed."""
        self.plug(host)
        (self.folder / f"sshd.{host}.pid").unlink()
        start_sshd(self, host)

    def kill(self, host: str) -> None:
        """Kill all processes of a host at once; its peers see their connections close, and it can be used again."""
        kill_all_in(self.namespace(host))

    def switch_off(self, host: str) -> None:
        """Remove a host abruptly, without its peers seeing any connection close."""
        self.unplug(host)
        remove_host(self.tag, host)


class PacketCapture:
    """Captures every packet on the link of w0."""

    def __init__(self, net: TwoHosts) -> None:
        self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
        self._socket.bind((f"{PREFIX}{net.tag}0", 0))
        self._socket.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 16 << 20)
        self._socket.settimeout(0.2)
        self._over = threading.Event()
        self.heard = bytearray()
        self._thread = threading.Thread(target=self._listen, daemon=True)
        self._thread.start()

    def _listen(self) -> None:
        while not self._over.is_set():
            try:
                self.heard += self._socket.recv(1 << 16)
            except TimeoutError:
                continue

    def cut(self) -> bytes:
        self._over.set()
        self._thread.join(10)
        self._socket.close()
        return bytes(self.heard)


@contextlib.contextmanager
def two_hosts(*more: str, ssh: bool = True, private: bool = False, outer_card: bool = False) -> Iterator[TwoHosts]:
    """Create w0, w1 and `more` hosts, or skip the test if that is not possible.

    `ssh`: each has an ssh server. `private`: each has a directory that no other host sees. `outer_card`: each has
    the card `OUTER_CARD` before e0, which silently drops all packets; the hosts' names lead to e0.
    """
    reason = why_not()
    if reason is not None:
        import pytest

        pytest.skip(reason)
    remove_leftovers()
    tag = f"{RANDOM.getrandbits(24):06x}"
    folder = Path(tempfile.mkdtemp(prefix=f"{PREFIX}{tag}-"))
    # With -I it is not forked. A fork would be killed together with the test process.
    watcher = subprocess.Popen(
        [sys.executable, "-I", __file__, tag, str(folder)],
        stdin=subprocess.PIPE,
        start_new_session=True,
        close_fds=True,
    )
    assert watcher.stdin is not None
    os.set_inheritable(watcher.stdin.fileno(), False)
    net = TwoHosts(tag, folder, *random_addresses((*NAMES, *more)), has_private_disks=private)
    try:
        build(net, outer_card=outer_card)
        for host in net.addresses if ssh else ():
            start_sshd(net, host)
        yield net
    finally:
        clean(tag, folder)
        for sshd in net.sshds:
            sshd.wait(10)
        watcher.stdin.close()
        watcher.wait(30)


def random_addresses(names: Sequence[str]) -> tuple[dict[str, str], dict[str, str]]:
    """Return addresses by host in an unused subnet of 10.0.0.0/8, and in a private IPv6 subnet."""
    used = subprocess.run(["ip", "-o", "addr"], capture_output=True, text=True, timeout=20).stdout
    while True:
        a = RANDOM.randrange(64, 250)
        b = RANDOM.randrange(1, 250)
        if f" 10.{a}.{b}." not in used:
            break
    v6 = f"fd{RANDOM.getrandbits(8):02x}:{RANDOM.getrandbits(16):x}:{RANDOM.getrandbits(16):x}::"
    return (
        {host: f"10.{a}.{b}.{10 + i}" for i, host in enumerate(names)},
        {host: f"{v6}1{i}" for i, host in enumerate(names)},
    )


def build(net: TwoHosts, *, outer_card: bool) -> None:
    """Create the bridge, namespaces, links, /etc/hosts and keys, and the private directories."""
    bridge = f"{PREFIX}{net.tag}b"
    Path("/run/sshd").mkdir(mode=0o755, exist_ok=True)
    for name in ("key", "host_key"):
        shell("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(net.folder / name))
    shell("ip", "link", "add", bridge, "type", "bridge")
    shell("ip", "link", "set", bridge, "up")
    for i, host in enumerate(net.addresses):
        space = net.namespace(host)
        veth = f"{PREFIX}{net.tag}{i}"
        shell("ip", "netns", "add", space)
        if outer_card:  # without ARP, its frames are addressed to nobody, and its other end discards them
            shell("ip", "-n", space, "link", "add", OUTER_CARD, "type", "veth", "peer", "name", "veth-firewall")
            shell("ip", "-n", space, "addr", "add", f"203.0.113.{10 + i}/24", "dev", OUTER_CARD)
            shell("ip", "-n", space, "link", "set", "veth-firewall", "up")
            shell("ip", "-n", space, "link", "set", OUTER_CARD, "arp", "off", "up")
        shell("ip", "link", "add", veth, "type", "veth", "peer", "name", "e0", "netns", space)
        shell("ip", "link", "set", veth, "master", bridge, "up")
        shell("ip", "-n", space, "addr", "add", f"{net.addresses[host]}/24", "dev", "e0")
        shell("ip", "-n", space, "addr", "add", f"{net.addresses6[host]}/64", "dev", "e0", "nodad")
        shell("ip", "-n", space, "link", "set", "e0", "up")
        shell("ip", "-n", space, "link", "set", "lo", "up")
        write_etc(net, host)
        net.private(host).mkdir(parents=True)
    net.local.mkdir()


def write_etc(net: TwoHosts, host: str) -> None:
    """Write the files that `ip netns exec` mounts over /etc. As on Debian, a host's own name is also 127.0.1.1."""
    etc = Path("/etc/netns") / net.namespace(host)
    (etc / "ssh").mkdir(parents=True)
    lines = ["127.0.0.1 localhost", f"127.0.1.1 {host}"]
    lines += [f"{net.addresses[name]} {name} {name}.example.org" for name in net.addresses]
    (etc / "hosts").write_text("\n".join(lines) + "\n")
    (etc / "ssh" / "ssh_config").write_text(SSH_CLIENT_CONFIG)


def start_sshd(net: TwoHosts, host: str, *, max_startups: str = "100:30:200") -> None:
    config = net.folder / f"sshd.{host}.conf"
    log = net.folder / f"sshd.{host}.log"
    more = f"SetEnv TMPDIR={net.local}" if net.has_private_disks else f"SetEnv XDG_STATE_HOME={net.folder}"
    config.write_text(SSHD_CONFIG.format(folder=net.folder, name=host, more=more, max_startups=max_startups))
    argv = [str(find("sshd")), "-D", "-e", "-f", str(config)]
    with log.open("wb") as out:
        net.sshds.append(net.run_in(host, argv, stdin=subprocess.DEVNULL, stdout=out, stderr=out))
    deadline = time.monotonic() + 20
    while not (net.folder / f"sshd.{host}.pid").exists():
        if net.sshds[-1].poll() is not None or time.monotonic() > deadline:
            raise RuntimeError(f"sshd of {host} did not start: {log.read_text()}")
        time.sleep(0.02)


def clean(tag: str, folder: Path | None) -> None:
    """Kill the processes of all hosts and remove what `build` created. Idempotent."""
    known = {path.name for kept in ("/run/netns", "/etc/netns") for path in Path(kept).glob(f"{PREFIX}{tag}*")}
    for space in sorted(known):
        remove_host(tag, space.removeprefix(f"{PREFIX}{tag}"))
    for link in sorted(Path("/sys/class/net").glob(f"{PREFIX}{tag}*")):
        subprocess.run(["ip", "link", "del", link.name], capture_output=True, timeout=20)
    if folder is not None:
        shutil.rmtree(folder, ignore_errors=True)


def remove_host(tag: str, host: str) -> None:
    """Kill a host's processes and delete its namespace."""
    space = f"{PREFIX}{tag}{host}"
    kill_all_in(space)
    subprocess.run(["ip", "netns", "del", space], capture_output=True, timeout=20)
    shutil.rmtree(Path("/etc/netns") / space, ignore_errors=True)


def kill_all_in(space: str) -> None:
    """Kill the processes of a namespace. They are stopped first, so that none reacts to the death of another."""
    deadline = time.monotonic() + 10
    while (pids := pids_in(space)) and time.monotonic() < deadline:
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
        time.sleep(0.02)


def pids_in(space: str) -> list[int]:
    shown = subprocess.run(["ip", "netns", "pids", space], capture_output=True, text=True, timeout=20)
    return [int(pid) for pid in shown.stdout.split()]


def remove_leftovers() -> None:
    """Remove hosts that another test run left more than an hour ago."""
    spaces = Path("/run/netns").glob(f"{PREFIX}*w0") if Path("/run/netns").is_dir() else iter(())
    for space in list(spaces):
        with contextlib.suppress(FileNotFoundError):
            if time.time() - space.stat().st_mtime > OLD_S:
                tag = space.name[len(PREFIX) : -2]
                folders = list(Path(tempfile.gettempdir()).glob(f"{PREFIX}{tag}-*"))
                clean(tag, folders[0] if folders else None)


def command_line(pid: int) -> str:
    """The command line of a process; "" when it has just ended or is a zombie."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace").strip()
    except FileNotFoundError, ProcessLookupError:
        return ""


def shell(*argv: str) -> None:
    done = subprocess.run(argv, capture_output=True, text=True, timeout=30)
    if done.returncode != 0:
        raise RuntimeError(f"{' '.join(argv)}: {done.stderr.strip()}")


def watch(tag: str, folder: Path) -> None:
    """Wait until the test process closes its end of the pipe or is killed, then clean up."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    sys.stdin.buffer.read()
    clean(tag, folder)


if __name__ == "__main__":
    watch(sys.argv[1], Path(sys.argv[2]))
