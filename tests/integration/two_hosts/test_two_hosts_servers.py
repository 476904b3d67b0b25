"""Parameter servers on several hosts: traffic as counted by the kernel, and link outages (tests/helpers/netns.py)."""

import os
import re
import signal
import subprocess
import time
from collections import Counter
from pathlib import Path

import pytest

from tests.conftest import thorough
from tests.helpers.netns import NAMES, TwoHosts, two_hosts
from tests.helpers.plugins.forking.proxy import script_pid
from tests.integration.two_hosts.test_two_hosts_elastic import END_S, LAYOUT, OUTAGE_S, job, worker_on

pytestmark = pytest.mark.forkable

SERVER = "-m pipeline.replicas.parameter_server.main"
WEIGHTS_MB = 2  # of a stage
HANDSHAKE_BYTES = 1000  # upper bound on the bytes of a connection that only authenticates
AFTER_60_BATCHES = r"^\[w\d/\d/0\] Epoch\[0\] Batch \[6\d\]"  # by then, an exchange in flight barely affects the totals
BOTH_STAGES = """
from pipeline.placement import rcpu
pair = [[rcpu("w0", 0), rcpu("w0", 1)], [rcpu("w1", 0), rcpu("w1", 1)]]  # a host is a stage of two pipelines
"""


def carried(net: TwoHosts, host: str) -> Counter[str]:
    """Return the bytes that the server on `host` has sent and received, by client address."""
    servers = [script_pid(pid) for pid, line in net.processes_in(host).items() if SERVER in line]
    listening = socket_lines(net, host, "-tlnpHO", servers)
    ports = {re.split(r"\s+", line)[3].rpartition(":")[2] for line in listening}
    found = Counter[str]()
    for line in socket_lines(net, host, "-tinpHO", servers):
        here, there = re.split(r"\s+", line)[3:5]
        if here.rpartition(":")[2] in ports:
            found[there.rpartition(":")[0]] += sum(map(int, re.findall(r"bytes_(?:acked|received):(\d+)", line)))
    return found


def socket_lines(net: TwoHosts, host: str, options: str, pids: list[int]) -> list[str]:
    """Return the lines of `ss` for the sockets of these processes."""
    shown = subprocess.run(net.command(host, ["ss", options]), capture_output=True, text=True, timeout=20, check=True)
    return [line for line in shown.stdout.splitlines() if any(f"pid={pid}," in line for pid in pids)]


def words(balance: str, *more: str) -> list[str]:
    emulated = ["--emulate", f"15,15,{WEIGHTS_MB}", "--max-steps", "2000"]
    countable = "--no-shared-memory"  # `carried` sees only sockets
    return ["--kvstore", "dist_async", "--server-balance", balance, countable, *emulated, *more]


@thorough
@pytest.mark.parametrize("alone", [1, 2])
def test_mixed_servers_carry_byteps_shares(tmp_path: Path, alone: int) -> None:
    """n hosts with a worker and a server each, k with a server only."""
    n = 2
    k = alone
    servers = [f"s{number}" for number in range(k)]
    others = "".join(f", {{host: {name}, servers: 1}}" for name in servers)
    cluster = (
        f"nodes: [{{host: w0, workers: 1, servers: 1, chief: true}}, {{host: w1, workers: 1, servers: 1}}{others}]"
    )
    with (
        two_hosts(*servers) as net,
        job(net, tmp_path, "ssh", cluster=cluster, layout=LAYOUT, words=words("mixed")) as running,
    ):
        running.until(AFTER_60_BATCHES)
        for host in NAMES:
            os.kill(script_pid(worker_on(net, host)), signal.SIGSTOP)  # or the hosts measured last would count more
        bytes_of = {host: carried(net, host).total() for host in net.addresses}
        running.process.terminate()
        running.process.communicate(timeout=END_S)
    whole = sum(bytes_of.values())
    total = n * n + k * n - 2 * k
    assert whole > 2 * 2 * 60 * WEIGHTS_MB * 1e6 * 0.9, "two replicas have pushed and pulled sixty times"
    shares = {host: (n - k if host.startswith("w") else 2 * (n - 1)) / total for host in bytes_of}
    assert {host: count / whole for host, count in bytes_of.items()} == pytest.approx(shares, rel=0.05, abs=0.002)


@thorough
@pytest.mark.parametrize("host", ["s0", "w1"])
def test_server_rejoins_at_the_next_sync_point_after_a_link_outage(tmp_path: Path, host: str) -> None:
    """The server is alone on its host or shares it with a pipeline. After it rejoins, the other server is killed."""
    others = (
        ", {host: w1, workers: 1}, {host: s0, servers: 1}" if host == "s0" else ", {host: w1, workers: 1, servers: 1}"
    )
    cluster = f"nodes: [{{host: w0, workers: 1, servers: 1, chief: true}}{others}]"
    options = ["--kvstore", "dist_async", "--server-replicas", "2"]
    options += ["--checkpoint", str(tmp_path / "ck"), "--checkpoint-every", "10"]
    with (
        two_hosts(*(["s0"] if host == "s0" else [])) as net,
        job(net, tmp_path, "ssh", cluster=cluster, layout=LAYOUT, words=options) as running,
    ):
        net.unplug(host)
        try:
            since = time.monotonic()
            running.until(r"server 1 was declared lost: it was silent")
            running.until(r"^\[w0/0/0\] Epoch\[0\] Batch ")
            time.sleep(max(0.0, OUTAGE_S - (time.monotonic() - since)))
        finally:
            net.plug(host)
        running.until(r"server 1 has recovered all its shards, and is back in service")
        (first,) = (pid for pid, line in net.processes_in("w0").items() if SERVER in line)
        os.kill(first, signal.SIGKILL)
        running.until(r"server 0 was declared lost: it no longer accepts connections")
        running.until(r"^\[w0/0/0\] Epoch\[0\] Batch ")
        lines = running.end()
    assert lines[-1] == "heturun: the job succeeded, but lost server0 (w0)"


@thorough
def test_local_servers_send_no_parameter_to_another_host(tmp_path: Path) -> None:
    """Each stage has its replicas on one host; activations pass between the two."""
    cluster = "nodes: [{host: w0, workers: 2, servers: 1, chief: true}, {host: w1, workers: 2, servers: 1}]"
    options = words("local", "--pipeline", "pipedream")
    with two_hosts() as net, job(net, tmp_path, "ssh", cluster=cluster, layout=BOTH_STAGES, words=options) as running:
        running.until(AFTER_60_BATCHES)
        clients = {host: carried(net, host) for host in net.addresses}
        link_bytes = net.carried("w0")
        running.process.terminate()
        running.process.communicate(timeout=END_S)
    own = {host: counts.pop(net.addresses[host]) for host, counts in clients.items()}
    assert min(own.values()) > 2 * 2 * 60 * WEIGHTS_MB * 1e6 * 0.9
    assert all(counts.total() < HANDSHAKE_BYTES for counts in clients.values()), clients
    assert link_bytes < WEIGHTS_MB * 1e6, "not as much as a stage's weights once"
