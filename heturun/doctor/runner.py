"""The doctor's rounds: starts a probe on every host at once, asks it, and has the hosts measure their links."""

from __future__ import annotations

import json
import os
import secrets
import shlex
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, NamedTuple

from heturun.agent.main import LOOPBACK, interface_address
from heturun.doctor.host_info import HostInfo
from heturun.doctor.link_benchmark import TOKEN_BYTES, LinkSpeed, rounds
from heturun.doctor.probe import MARK
from heturun.launch import hosts
from heturun.launch.backends import ssh
from heturun.launch.backends.launchers import isolated_command
from heturun.launch.cluster_config import Cluster, Node
from pipeline.core.clock_offset import HostClock, estimate_offset
from pipeline.errors import UserError

CONNECT_S = 5  # for ssh
LINK_S = 6.0  # for one link: two connections, echoes and a moment of full speed
CLOCKS = 3
NCCL_TIMEOUT_S = 120  # includes importing torch once per GPU
NCCL_VARIABLES = ("NCCL_", "TORCH_NCCL_", "LD_LIBRARY_PATH")  # passed on from here, as in a job


class ProbeError(Exception):
    """A host has not answered; the words are what it or ssh has said instead."""


@dataclass(frozen=True, kw_only=True)
class HostReport:
    """What became of a host.

    facts: None, and `trouble` in ssh's words, if it was not reached. skew_s: how far its clock is ahead of this one's,
    give or take `unsure_s`. port: where its responder listens.
    """

    node: Node
    here: bool
    facts: HostInfo | None = None
    trouble: str = ""
    skew_s: float = 0.0
    unsure_s: float = 0.0
    port: int = 0


class LinkResult(NamedTuple):
    """How bytes get from one host to another; `why` they do not."""

    source: str
    to: str
    carried: LinkSpeed | None
    why: str = ""


class NcclResult(NamedTuple):
    """The outcome of an NCCL round trip between `gpus` GPUs of `hosts`; `error` is empty if it succeeded."""

    hosts: tuple[str, ...]
    gpus: int
    error: str = ""


class Probe:
    """A probe at work, here or at the other end of an ssh."""

    def __init__(self, argv: Sequence[str], token: bytes) -> None:
        self._process = subprocess.Popen(
            argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        self._answers: SimpleQueue[dict[str, Any] | None] = SimpleQueue()  # None: there will be no more
        self._words: list[str] = []
        threading.Thread(target=self._listen, daemon=True).start()
        self._write(token.hex())

    def _listen(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            if line.startswith(MARK):
                self._answers.put(json.loads(line.removeprefix(MARK)))
            elif line.strip():
                self._words.append(line.strip())
        self._answers.put(None)

    def _write(self, line: str) -> None:
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):  # its last words tell
            self._process.stdin.write(f"{line}\n")
            self._process.stdin.flush()

    def ask(self, kind: str, *, within_s: float, **question: Any) -> dict[str, Any]:
        """The answer to a question.

        Raises:
            ProbeError: there is none.
        """
        self._write(json.dumps({"type": kind, **question}))
        try:
            answer = self._answers.get(timeout=within_s)
        except Empty:
            raise ProbeError(f"no answer within {within_s:g} s") from None
        if answer is None:
            raise ProbeError("\n".join(self._words) or f"it ended with status {self._process.wait()}")
        return answer

    def end(self) -> None:
        """Ends it, and with it the probe behind an ssh, whose questions end."""
        with suppress(BrokenPipeError):
            assert self._process.stdin is not None
            self._process.stdin.close()
        self._process.terminate()
        self._process.wait()


def examine(
    cluster: Cluster, *, identity: Path | None, directory: str, within_s: float
) -> tuple[list[HostReport], list[LinkResult], list[NcclResult]]:
    """All hosts of a cluster, and this one if it is none of them; and every link between those that were reached.

    Args:
        directory: where a job would run. within_s: for a host to tell of itself.
    """
    here = [node for node in cluster.nodes if hosts.is_here(node.host, node.address)]
    nodes = [*cluster.nodes, *([] if here else [Node(host=hosts.LOCAL)])]
    here = here or nodes[-1:]
    far = [node for node in nodes if node not in here]
    token, probes = secrets.token_bytes(TOKEN_BYTES), dict[str, Probe]()
    with tempfile.TemporaryDirectory(prefix="heturun-") as folder, _ending(probes), ThreadPoolExecutor(32) as pool:
        config = Path(folder) / "ssh_config"
        if far:
            ssh.write_config(config, far, identity=identity)
        own = _own_address(here[0], config, far)

        def visit(node: Node) -> HostReport:
            at_home = node in here
            try:
                probes[node.host] = Probe(_argv(None if at_home else config, node), token)
                return _visited(probes[node.host], node, own if at_home else None, directory, within_s)
            except (ProbeError, OSError) as error:
                return HostReport(node=node, here=at_home, trouble=str(error))

        seen = list(pool.map(visit, nodes))
        env = {name: value for name, value in os.environ.items() if name.startswith(NCCL_VARIABLES)} | dict(cluster.env)
        return seen, _ways(seen, probes, pool.map), check_nccl(seen, probes, pool.map, env=env)


def check_nccl(
    reports: Sequence[HostReport],
    probes: Mapping[str, Probe],
    parallel_map: Callable[..., Any],
    *,
    env: Mapping[str, str],
) -> list[NcclResult]:
    """Run an NCCL round trip among the GPUs of each host, then among the first GPUs of all hosts that have passed.

    Hosts whose driver or torch is known not to fit their GPUs are left out: another check reports them.
    """
    infos = {each.node.host: each.facts for each in reports if each.facts is not None and each.facts.gpus}
    infos = {host: info for host, info in infos.items() if info.torch is not None and not info.wheel_problem()}

    def run(host: str, ranks: Sequence[int], size: int, init_method: str | None = None) -> str:
        interface = infos[host].interface if init_method else None
        variables = {"NCCL_SOCKET_IFNAME": interface, **env} if interface else dict(env)
        request = {"ranks": list(ranks), "size": size, "init_method": init_method, "env": variables}
        try:
            return str(
                probes[host].ask("nccl", within_s=NCCL_TIMEOUT_S + LINK_S, timeout_s=NCCL_TIMEOUT_S, **request)["error"]
            )
        except ProbeError as error:
            return str(error)

    def within_host(host: str) -> NcclResult:
        gpus = len(infos[host].gpus)
        return NcclResult((host,), gpus, run(host, range(gpus), gpus))

    results: list[NcclResult] = list(parallel_map(within_host, infos))
    passed = tuple(each.hosts[0] for each in results if not each.error and infos[each.hosts[0]].address is not None)
    if len(passed) < 2:
        return results
    try:
        port = probes[passed[0]].ask("port", within_s=LINK_S)["port"]
    except ProbeError as error:
        return [*results, NcclResult(passed, len(passed), f"{passed[0]}: {error}")]
    address = str(infos[passed[0]].address)
    meeting = f"tcp://[{address}]:{port}" if ":" in address else f"tcp://{address}:{port}"
    with ThreadPoolExecutor(len(passed)) as pool:  # all ranks must run at once
        errors = list(pool.map(lambda host: run(host, [passed.index(host)], len(passed), meeting), passed))
    first = next((f"{host}, {error}" for host, error in zip(passed, errors, strict=True) if error), "")
    return [*results, NcclResult(passed, len(passed), first)]


@contextmanager
def _ending(probes: Mapping[str, Probe]) -> Iterator[None]:
    try:
        yield
    finally:
        for probe in probes.values():
            probe.end()


def _argv(config: Path | None, node: Node) -> list[str]:
    """Starts a probe; `config`: of ssh, for another host."""
    python = isolated_command("heturun.doctor.probe")
    if config is None:
        return python
    program, *rest = ssh.command(config, node, shlex.join(["exec", *python]))
    return [program, "-o", f"ConnectTimeout={CONNECT_S}", *rest]


def _own_address(node: Node, config: Path, far: Sequence[Node]) -> str:
    """This machine's, as the first of the other hosts that has an address would call it."""
    with suppress(ValueError):  # what is wrong with it, its own probe tells
        if node.interface is not None:
            return interface_address(node.interface)
    for other in far:
        with suppress(UserError):
            return hosts.address_towards(other.address or ssh.real_name(config, other))
    return LOOPBACK


def _visited(probe: Probe, node: Node, own: str | None, directory: str, within_s: float) -> HostReport:
    asked = {"address": node.address, "interface": node.interface, "connected": own, "directory": directory}
    told = probe.ask("look", within_s=within_s, **asked)
    skew_s, unsure_s = min((_clock(probe, within_s) for _ in range(CLOCKS)), key=lambda clock: clock.within_s)
    facts = HostInfo(**told["facts"])
    return HostReport(node=node, here=own is not None, facts=facts, skew_s=skew_s, unsure_s=unsure_s, port=told["port"])


def _clock(probe: Probe, within_s: float) -> HostClock:
    """How far its clock is ahead of the one here."""
    asked, began = time.time(), time.perf_counter()
    theirs = probe.ask("clock", within_s=within_s)["time"]
    return estimate_offset(asked, theirs, asked + time.perf_counter() - began)


def _ways(seen: Sequence[HostReport], probes: Mapping[str, Probe], together: Callable[..., Any]) -> list[LinkResult]:
    """Every link in both directions; `together`: as `map`, at the same time."""
    known = {each.node.host: each for each in seen if each.facts is not None and each.facts.address is not None}

    def way(source: str, to: str) -> LinkResult:
        """`to` asks, so that it also learns whether `source` lets it in."""
        facts = known[source].facts
        assert facts is not None
        try:
            answer = probes[to].ask("link", within_s=LINK_S, address=facts.address, port=known[source].port)
        except ProbeError as error:
            return LinkResult(source, to, None, str(error))
        return (
            LinkResult(source, to, None, answer["why"])
            if "why" in answer
            else LinkResult(source, to, LinkSpeed(**answer))
        )

    def both(pair: tuple[str, str]) -> list[LinkResult]:
        return [way(*pair), way(*reversed(pair))]

    return [way for pairs in rounds(list(known)) for ways in together(both, pairs) for way in ways]
