"""Start a probe on every host in parallel, collect their reports, and have them test their links and NCCL."""

import json
import os
import secrets
import shlex
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from queue import Empty, Queue
from typing import Any, NamedTuple

from heturun.agent.main import LOOPBACK, interface_address
from heturun.doctor.host_info import HostInfo, Inventory
from heturun.doctor.link_benchmark import TOKEN_BYTES, LinkSpeed, rounds
from heturun.doctor.probe import MARK, NcclReport
from heturun.launch import hosts
from heturun.launch.backends import ssh
from heturun.launch.backends.launchers import isolated_command
from heturun.launch.cluster_config import Cluster, Node
from heturun.launch.process_plan import common_environment
from pipeline.cluster.tunnel import tunnel_variables
from pipeline.core.clock_offset import HostClock, estimate_offset
from pipeline.errors import UserError

CONNECT_S = 5  # ssh's connection timeout
ANSWER_S = 60.0  # enough for a busy host, and for the echoes of a distant link; a blocked link fails sooner
CLOCKS = 3
NCCL_TIMEOUT_S = 120  # includes importing torch once per GPU
INVENTORY_TIMEOUT_S = 120  # includes importing torch
NCCL_VARIABLES = ("NCCL_", "TORCH_NCCL_", "LD_LIBRARY_PATH")  # forwarded from this shell, as in a job


class ProbeError(Exception):
    """A probe did not reply; the message is its output, or ssh's."""


@dataclass(frozen=True, kw_only=True)
class HostReport:
    """The result of probing one host.

    Attributes:
        facts: None if the host was unreachable; `trouble` then has ssh's error.
        skew_s, unsure_s: how far the host's clock is ahead of this machine's, and that estimate's uncertainty.
        port: where the host's link responder listens.
        inventory: what torch finds on the host; set only if it was asked for, and the host has workers.
    """

    node: Node
    here: bool
    facts: HostInfo | None = None
    trouble: str = ""
    skew_s: float = 0.0
    unsure_s: float = 0.0
    port: int = 0
    inventory: Inventory | None = None


class LinkResult(NamedTuple):
    """The measured link from `source` to `to`; if `carried` is None, `why` has the error."""

    source: str
    to: str
    carried: LinkSpeed | None
    why: str = ""


class NcclResult(NamedTuple):
    """The outcome of an NCCL round trip between `gpus` GPUs of `hosts`.

    Attributes:
        error: empty if it succeeded.
        networks: between hosts, the transport and the interfaces that NCCL chose on each host; "" if it logged none.
        bytes_per_s: between hosts, the bus bandwidth of an all-reduce.
    """

    hosts: tuple[str, ...]
    gpus: int
    error: str = ""
    networks: tuple[str, ...] = ()
    bytes_per_s: float = 0.0


class Probe:
    """A running probe process, local or behind ssh."""

    def __init__(self, argv: Sequence[str], token: bytes) -> None:
        self._process = subprocess.Popen(
            argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, errors="replace"
        )
        self._replies: Queue[dict[str, Any] | None] = Queue()  # None marks the end
        self._output: list[str] = []
        threading.Thread(target=self._listen, daemon=True).start()
        self._write(token.hex())

    def _listen(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            _, mark, reply = line.partition(MARK)  # a login's greeting may lack its last newline
            if mark:
                self._replies.put(json.loads(reply))
            elif line.strip():
                self._output.append(line.strip())
        self._replies.put(None)

    def _write(self, line: str) -> None:
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):  # the probe has exited, and its output explains why
            self._process.stdin.write(f"{line}\n")
            self._process.stdin.flush()

    def ask(self, kind: str, *, within_s: float, **request: Any) -> dict[str, Any]:
        """Send a request and return the reply.

        Raises:
            ProbeError: the probe has exited, or did not reply in time.
        """
        self._write(json.dumps({"type": kind, **request}))
        try:
            reply = self._replies.get(timeout=within_s)
        except Empty:
            raise ProbeError(f"no answer within {within_s:g} s") from None
        if reply is None:
            raise ProbeError("\n".join(self._output) or f"it exited with status {self._process.wait()}")
        return reply

    def end(self) -> None:
        """Stop the process. A remote probe exits when its input closes."""
        with suppress(BrokenPipeError):
            assert self._process.stdin is not None
            self._process.stdin.close()
        self._process.terminate()
        self._process.wait()


def examine(
    cluster: Cluster, *, identity: Path | None, directory: str, within_s: float, with_inventory: bool = False
) -> tuple[list[HostReport], list[LinkResult], list[NcclResult]]:
    """Probe a cluster's hosts and this machine, then test the links and NCCL between the hosts that replied.

    Args:
        directory: the job's working directory.
        within_s: the time limit for a host's report.
        with_inventory: also ask torch on each host, which takes seconds.
    """
    here = [node for node in cluster.nodes if hosts.is_here(node.host, node.address)]
    nodes = [*cluster.nodes, *([] if here else [Node(host=hosts.LOCAL)])]
    here = here or nodes[-1:]
    remote = [node for node in nodes if node not in here]
    token = secrets.token_bytes(TOKEN_BYTES)
    probes = dict[str, Probe]()
    with tempfile.TemporaryDirectory(prefix="heturun-") as folder, _ending(probes), ThreadPoolExecutor(32) as pool:
        config = Path(folder) / "ssh_config"
        if remote:
            ssh.write_config(config, remote, identity=identity)
        own_address = _own_address(here[0], config, remote)

        def visit(node: Node) -> HostReport:
            is_local = node in here
            try:
                probes[node.host] = Probe(_argv(None if is_local else config, node), token)
                return _report(probes[node.host], node, own_address if is_local else None, directory, within_s)
            except (ProbeError, OSError) as error:
                return HostReport(node=node, here=is_local, trouble=str(error))

        reports = list(pool.map(visit, nodes))
        if with_inventory:
            reports = list(pool.map(lambda report: _with_inventory(report, probes, cluster, directory), reports))
        env = {name: value for name, value in os.environ.items() if name.startswith(NCCL_VARIABLES)} | dict(cluster.env)
        return reports, _measure_links(reports, probes, pool.map), check_nccl(reports, probes, pool.map, env=env)


def check_nccl(
    reports: Sequence[HostReport],
    probes: Mapping[str, Probe],
    parallel_map: Callable[..., Any],
    *,
    env: Mapping[str, str],
) -> list[NcclResult]:
    """Run an NCCL round trip among the GPUs of each host, then among the first GPUs of each vendor's good hosts.

    Hosts whose driver or torch is known not to fit their GPUs are left out: another check reports them.
    """
    infos = {report.node.host: report.facts for report in reports if report.facts is not None and report.facts.gpus}
    infos = {host: info for host, info in infos.items() if info.torch is not None and not info.wheel_problem()}
    nodes = {report.node.host: report.node for report in reports}

    def run(host: str, ranks: Sequence[int], size: int, init_method: str | None = None) -> NcclReport:
        variables = {**env, **nodes[host].env}
        if init_method is None:
            variables["HETURUN_ADDRESS"] = LOOPBACK
        else:
            variables |= _network_variables(nodes[host], str(infos[host].address))
        request = {"ranks": list(ranks), "size": size, "init_method": init_method, "env": variables}
        try:
            reply = probes[host].ask("nccl", within_s=NCCL_TIMEOUT_S + ANSWER_S, timeout_s=NCCL_TIMEOUT_S, **request)
        except ProbeError as error:
            return NcclReport(str(error))
        return NcclReport(**reply)

    def within_host(host: str) -> NcclResult:
        gpus = len(infos[host].gpus)
        return NcclResult((host,), gpus, run(host, range(gpus), gpus).error)

    def between_hosts(group: tuple[str, ...]) -> NcclResult:
        address = str(infos[group[0]].address)
        try:
            port = probes[group[0]].ask("port", within_s=ANSWER_S, address=address)["port"]
        except ProbeError as error:
            return NcclResult(group, len(group), f"{group[0]}: {error}")
        meeting = f"tcp://[{address}]:{port}" if ":" in address else f"tcp://{address}:{port}"
        with ThreadPoolExecutor(len(group)) as pool:  # all ranks must run at once
            found = list(pool.map(lambda host: run(host, [group.index(host)], len(group), meeting), group))
        errors = [f"{host}, {report.error}" for host, report in zip(group, found, strict=True) if report.error]
        networks = tuple(report.network for report in found)
        bytes_per_s = min(report.bytes_per_s for report in found)
        return NcclResult(group, len(group), next(iter(errors), ""), networks, bytes_per_s)

    results: list[NcclResult] = list(parallel_map(within_host, infos))
    passed = [result.hosts[0] for result in results if not result.error and infos[result.hosts[0]].address is not None]
    nvidia_hosts = tuple(host for host in passed if infos[host].rocm is None)
    amd_hosts = tuple(host for host in passed if infos[host].rocm is not None)
    for group in (nvidia_hosts, amd_hosts):
        if len(group) > 1:
            results.append(between_hosts(group))
    return results


def _network_variables(node: Node, address: str) -> dict[str, str]:
    """Return the variables from which a job's worker on this host chooses NCCL's interfaces."""
    variables = {"HETURUN_ADDRESS": address}
    if node.interface is not None:
        variables["HETURUN_INTERFACE"] = node.interface
    if node.tunnel is not None:
        variables |= tunnel_variables(node.tunnel)
    return variables


@contextmanager
def _ending(probes: Mapping[str, Probe]) -> Iterator[None]:
    try:
        yield
    finally:
        for probe in probes.values():
            probe.end()


def _argv(config: Path | None, node: Node) -> list[str]:
    """Return the command that starts a probe; through ssh if `config`, an ssh config file, is given."""
    python = isolated_command("heturun.doctor.probe")
    if config is None:
        return python
    return ssh.command(config, node, shlex.join(["exec", *python]), options=["-o", f"ConnectTimeout={CONNECT_S}"])


def _own_address(node: Node, config: Path, remote: Sequence[Node]) -> str:
    """Return this machine's address on the route to the first remote host that resolves."""
    with suppress(ValueError):  # the host's probe reports this error
        if node.interface is not None:
            return interface_address(node.interface)
    for other in remote:
        with suppress(UserError):
            return hosts.address_towards(other.address or ssh.real_name(config, other))
    return LOOPBACK


def _report(probe: Probe, node: Node, own: str | None, directory: str, within_s: float) -> HostReport:
    request = {"address": node.address, "interface": node.interface, "connected": own, "directory": directory}
    reply = probe.ask("look", within_s=within_s, **request)
    skew_s, unsure_s = min((_clock(probe, within_s) for _ in range(CLOCKS)), key=lambda clock: clock.within_s)
    facts = HostInfo(**reply["facts"])
    return HostReport(
        node=node, here=own is not None, facts=facts, skew_s=skew_s, unsure_s=unsure_s, port=reply["port"]
    )


def _with_inventory(report: HostReport, probes: Mapping[str, Probe], cluster: Cluster, directory: str) -> HostReport:
    if report.facts is None or not report.node.workers:
        return report
    env = common_environment(
        os.environ, cluster=cluster, given=report.node.env, timeout_s=None, own_bin=os.path.dirname(sys.executable)
    )
    if report.node.gpus == 0:  # the cluster file leaves the GPUs out, so it does not matter whether they work
        env |= {"CUDA_VISIBLE_DEVICES": "-1", "HIP_VISIBLE_DEVICES": "-1"}
    request = {"env": env, "directory": directory, "timeout_s": INVENTORY_TIMEOUT_S}
    try:
        reply = probes[report.node.host].ask("inventory", within_s=INVENTORY_TIMEOUT_S + ANSWER_S, **request)
    except ProbeError as error:
        reply = {"problem": str(error)}
    return replace(report, inventory=Inventory(**reply))


def _clock(probe: Probe, within_s: float) -> HostClock:
    """Measure how far the probe's clock is ahead of this machine's."""
    sent_at = time.time()
    began = time.perf_counter()
    theirs = probe.ask("clock", within_s=within_s)["time"]
    return estimate_offset(sent_at, theirs, sent_at + time.perf_counter() - began)


def _measure_links(
    reports: Sequence[HostReport], probes: Mapping[str, Probe], parallel_map: Callable[..., Any]
) -> list[LinkResult]:
    """Measure every link in both directions."""
    known = {
        report.node.host: report for report in reports if report.facts is not None and report.facts.address is not None
    }

    def measure(source: str, to: str) -> LinkResult:
        """Have `to` connect to `source`, which also tests the firewall of `source`."""
        facts = known[source].facts
        assert facts is not None
        try:
            reply = probes[to].ask("link", within_s=ANSWER_S, address=facts.address, port=known[source].port)
        except ProbeError as error:
            return LinkResult(source, to, None, str(error))
        return (
            LinkResult(source, to, None, reply["why"]) if "why" in reply else LinkResult(source, to, LinkSpeed(**reply))
        )

    def both(pair: tuple[str, str]) -> list[LinkResult]:
        return [measure(*pair), measure(*reversed(pair))]

    links = []
    for pairs in rounds(list(known)):
        for both_ways in parallel_map(both, pairs):
            links += both_ways
    return links
