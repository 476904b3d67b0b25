"""Start jobs of 16 workers in seconds, on this machine or on two hosts in network namespaces.

Workers do not each import torch: they are forked from a server that has (`tests/helpers/plugins/forking/`).
"""

import os
import pwd
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import product
from pathlib import Path

from pipeline.report.recording import read_recordings
from pipeline.report.summary import RankReport
from tests.helpers.netns import NAMES, TwoHosts, shell, two_hosts
from tests.helpers.plugins.forking import plugin, proxy

ROOT = Path(__file__).resolve().parent.parent
START_S = 120
BURST_BYTES = 8192
PRELOADED = ("torch", "torch._dynamo", "torch.utils.tensorboard", "train_resnet", "pipeline.train.run")
ENVIRONMENT = {
    "PATH": os.environ["PATH"],
    "HOME": pwd.getpwuid(os.getuid()).pw_dir,
    "LANG": "C.UTF-8",
    "LC_CTYPE": "C.UTF-8",  # else Python sets it under ssh, and a server forks only for its own environment
    "OMP_NUM_THREADS": "1",
    "PYTHONPATH": str(ROOT),
}


@contextmanager
def fork_server(
    directory: Path, *, prefix: Sequence[str] = (), seen_as: Path | None = None, preloaded: Sequence[str] = PRELOADED
) -> Iterator[None]:
    """Start a server that listens in a new `directory`, without waiting for it.

    Args:
        prefix, seen_as: the command that runs it on another host, and the path of `directory` there.
    """
    directory.mkdir()
    for number in range(1, proxy.SERVERS):
        (directory / f"{number}.socket").symlink_to("0.socket")
    address = (seen_as or directory) / "0.socket"
    argv = [
        *prefix,
        sys.executable,
        "-m",
        "tests.helpers.plugins.forking.server",
        str(address),
        str(os.getpid()),
        *preloaded,
    ]
    with subprocess.Popen(argv, cwd=ROOT, env={**ENVIRONMENT, "PADDING": " " * 65536}) as server:
        try:
            yield
        finally:
            server.kill()


def wait_for_server(directory: Path) -> None:
    """Wait until the server listens; if it never does, scripts start by themselves."""
    deadline = time.monotonic() + START_S
    while time.monotonic() < deadline and not (directory / "0.socket").exists():
        time.sleep(0.1)


def forking_environment(directory: Path) -> dict[str, str]:
    """Return the environment of a launcher whose scripts are forked by the server in `directory`."""
    return {**ENVIRONMENT, "PYTHONPATH": os.pathsep.join([str(ROOT), str(plugin.SITE)]), plugin.ENABLED: str(directory)}


class Cluster:
    """The hosts of config/w0_w1.yml."""

    def __init__(self, net: TwoHosts) -> None:
        self._net = net

    def on(self, host: str) -> list[str]:
        """Return the prefix of a command that runs in the namespaces of a host's ssh server."""
        sshd = self._net.sshds[NAMES.index(host)]
        return ["nsenter", "--target", str(sshd.pid), "--net", "--mount", "--uts", f"--wd={ROOT}"]

    def limit(self, rate: str) -> None:
        """Limit what each host sends, and let small packets pass the others.

        On a real link, a message to the coordinator queues for well under a millisecond. Here the same queue of bytes
        would hold it up for half an update, since TCP's windows are not shrunk.
        """
        limits = f"ceil {rate} burst {BURST_BYTES} cburst {BURST_BYTES} quantum {BURST_BYTES}"
        commands = (
            f"ip link set e0 gso_max_size {BURST_BYTES}",
            "tc qdisc replace dev e0 root pfifo",
            "tc qdisc replace dev e0 root handle 1: htb default 20",
            f"tc class add dev e0 parent 1: classid 1:1 htb rate {rate} {limits}",
            f"tc class add dev e0 parent 1:1 classid 1:10 htb prio 0 rate 8kbit {limits}",
            f"tc class add dev e0 parent 1:1 classid 1:20 htb prio 1 rate 8kbit {limits}",
            "tc filter add dev e0 parent 1: protocol ip u32 match u16 0 0xfe00 at 2 flowid 1:10",  # under 512 bytes
        )
        for host, command in product(NAMES, commands):
            shell("ip", "netns", "exec", self._net.namespace(host), *command.split())

    def train(self, command: Sequence[str], directory: Path, *, timeout_s: float) -> list[RankReport]:
        """Run `heturun` with these arguments, put its log and trace into `directory`, and return the ranks' reports."""
        launcher = [sys.executable, "-m", "heturun", "-c", "config/w0_w1.yml", "-i", str(self._net.key)]
        outputs = ["--trace", str(directory / "trace"), "--out", str(directory), "--runs", str(directory / "runs")]
        log = directory / "log.txt"
        with log.open("w") as output:
            job = subprocess.run(
                [*self.on(NAMES[0]), *launcher, "--launcher", "ssh", *command, "--no-plots", *outputs],
                env=forking_environment(self._net.local / "fork"),
                stdout=output,
                stderr=subprocess.STDOUT,
                timeout=START_S + timeout_s,
            )
        if job.returncode:
            raise SystemExit(f"the job ended with status {job.returncode}:\n{log.read_text()[-4000:]}")
        return [recording.report for recording in read_recordings(directory / "trace")]


@contextmanager
def open_cluster() -> Iterator[Cluster]:
    """Create the two hosts, each with a fork server; this needs root."""
    with two_hosts(private=True) as net, ExitStack() as servers:
        cluster = Cluster(net)
        for host in NAMES:
            server = fork_server(net.private(host) / "fork", prefix=cluster.on(host), seen_as=net.local / "fork")
            servers.enter_context(server)
        for host in NAMES:
            wait_for_server(net.private(host) / "fork")
        yield cluster
