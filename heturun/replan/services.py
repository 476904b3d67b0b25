"""The backend of --replan: start a service on each host of the cluster file, and agents through the services."""

import json
import os
import shlex
import signal
import subprocess
import tempfile
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any, override

from heturun.launch import hosts
from heturun.launch.backends import ssh
from heturun.launch.backends.launchers import LaunchCommand, Launched, find_routes, isolated_command
from heturun.launch.cluster_config import Node
from heturun.launch.error_hints import hint_for
from heturun.launch.process_plan import ProcessPlan, is_outer_job_variable
from heturun.launch.supervisor.login_check import warn_if_logins_need_agent
from heturun.replan.host import requests
from heturun.replan.host.assignment import Assignment, HostConfig
from heturun.replan.host.service import WAIT_S, ServiceOptions
from heturun.replan.host.stored_job import Claim
from pipeline.cluster.secure import channel as wire
from pipeline.core.io.tmp_cleaners import spared_by_cleaners
from pipeline.core.system_calls import current_umask
from pipeline.errors import UserError

LOST_STATUS = 255  # ssh's exit status for a lost connection


def own_node(plan: ProcessPlan) -> Node:
    """Return the launcher's host, which has no worker unless the cluster lists it."""
    local = (node for node in plan.cluster.nodes if hosts.is_here(node.host, node.address))
    return next(local, Node(host=hosts.LOCAL))


def host_config(plan: ProcessPlan, node: Node) -> HostConfig:
    """Return what a host of the cluster file runs: the launcher's command, directory and environment."""
    return HostConfig(
        name=node.host,
        command=plan.command,
        directory=plan.directory,
        env={**plan.env, **node.env},
        workers=node.workers,
        gpus=min(node.gpus or 0, node.workers),
        address=node.address,
        interface=node.interface,
        tunnel=node.tunnel,
    )


def _why_ended(node: Node, output: bytes) -> str:
    text = output.decode(errors="replace")
    last = text.strip().rpartition("\n")[2].rstrip(".")
    remedy = None if ";" in last else hint_for(last, node, output=text)
    return f"host {node.host}: {last or 'its heturun process has exited'}{f'; {remedy}' if remedy else ''}"


def why_late(host: str, timeout_s: float) -> str:
    return f"host {host} has not answered within {timeout_s:g} s; check it, or allow more time with --timeout"


class HostSurvey:
    """Reads the job records of the cluster's other hosts over ssh, before the job's key is known.

    Attributes:
        silent: for each host that ssh has not reached, the reason. The start does not wait for these hosts again.
    """

    def __init__(self, plan: ProcessPlan, *, identity: Path | None, timeout_s: float) -> None:
        self._plan = plan
        self._identity = identity
        self._timeout_s = timeout_s
        self._processes: list[subprocess.Popen[bytes]] = []
        self.silent: dict[str, str] = {}

    def ask(self, request: Mapping[str, Any]) -> list[Claim]:
        """Return what `local_claims` finds on the other hosts, called with the arguments in `request`."""
        nodes = [node for node in self._plan.cluster.nodes if node.host not in self.silent]
        with ThreadPoolExecutor(max(1, len(nodes))) as pool:
            try:
                return [claim for claims in pool.map(partial(self._ask_host, request), nodes) for claim in claims]
            finally:  # after a signal, the pool would otherwise wait for a silent host
                for process in self._processes:
                    process.kill()

    def _ask_host(self, request: Mapping[str, Any], node: Node) -> list[Claim]:
        with tempfile.TemporaryDirectory(prefix="heturun.ssh.") as directory:
            try:
                routes = find_routes(
                    self._plan, folder=Path(directory), identity=self._identity, nodes=[node], remembers_keys=False
                )
            except UserError as error:
                self.silent[node.host] = str(error)
                return []
            if routes.ssh_config is None:  # the node is this machine
                return []
            remote = shlex.join(["exec", *isolated_command("heturun.replan.host.survey")])
            argv = ssh.command(routes.ssh_config, node, remote)
            with subprocess.Popen(
                argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE
            ) as process:
                self._processes.append(process)
                try:
                    output, errors = process.communicate(f"{json.dumps(request)}\n".encode(), self._timeout_s)
                except subprocess.TimeoutExpired:
                    process.kill()
                    self.silent[node.host] = why_late(node.host, self._timeout_s)
                    return []
        if process.returncode == LOST_STATUS:
            self.silent[node.host] = _why_ended(node, errors)
        with suppress(KeyError, TypeError, ValueError):  # the host's service then fails too, and reports why
            return [Claim.from_values(values) for values in json.loads(output.strip().rpartition(b"\n")[2])]
        return []


class ServiceStarter:
    """Starts services on this machine or over ssh. The key and the command travel on their standard input.

    Args:
        own: the launcher's host.
        name: the launcher's name, by which it recognises its services.
        resident: whether the services wait for a new launcher if this launcher is lost.
        earlier_root: see `StateDirectory`.
    """

    def __init__(
        self,
        plan: ProcessPlan,
        key: bytes,
        *,
        own: Node,
        name: str,
        port: int,
        identity: Path | None,
        resident: bool,
        warn: Callable[[str], object],
        earlier_root: Path | None = None,
    ) -> None:
        self._earlier_root = None if earlier_root is None else str(earlier_root)
        self._warn = warn
        self._has_checked_login = False
        self._plan = plan
        self._key = key
        self._name = name
        self._port = port
        self._own = own
        self._identity = identity
        self._resident = resident
        self._running: list[subprocess.Popen[bytes]] = []
        self._changed = threading.Condition()
        self._calls = 0
        self._closed = False

    def run(self, node: Node, *, local_only: bool, root: str | None = None, run: str | None = None) -> str:
        """Run a host's service until it ends, and return why it has ended. See `ServiceOptions` for the keywords."""
        with self._changed:
            self._calls += 1
        try:
            return self._run(node, local_only=local_only, root=root, run=run)
        finally:
            with self._changed:
                self._calls -= 1
                self._changed.notify_all()

    def _run(self, node: Node, *, local_only: bool, root: str | None, run: str | None) -> str:
        with tempfile.TemporaryDirectory(prefix="heturun.ssh.") as directory, spared_by_cleaners(directory):
            try:
                nodes = [node] if node is self._own else [self._own, node]
                routes = find_routes(
                    self._plan, folder=Path(directory), identity=self._identity, nodes=nodes, remembers_keys=False
                )
            except UserError as error:
                return str(error)
            argv = isolated_command("heturun.replan.host.service")
            if routes.ssh_config is not None:
                argv = ssh.command(routes.ssh_config, node, shlex.join(["exec", *argv]))
                if not self._has_checked_login:
                    self._has_checked_login = True
                    warn_if_logins_need_agent(routes.ssh_config, [node], self._warn)
            options = ServiceOptions(
                launcher=wire.join_address(routes.launcher[node.host], self._port),
                wait_s=WAIT_S if self._resident else 0.0,
                starter=self._name,
                local_only=local_only,
                root=root,
                earlier_root=self._earlier_root,
                run=run,
            )
            request: dict[str, object] = {"config": asdict(host_config(self._plan, node)), "options": asdict(options)}
            request["umask"] = current_umask()
            with self._changed:
                if self._closed:
                    return "the job has ended"
                process = subprocess.Popen(
                    argv,
                    env={name: value for name, value in os.environ.items() if not is_outer_job_variable(name)},
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.STDOUT,
                    start_new_session=True,
                )
                self._running.append(process)
            output, _ = process.communicate(f"{json.dumps({**request, 'key': self._key.hex()})}\n".encode())
            self._running.remove(process)
        return _why_ended(node, output)

    def close(self, within_s: float) -> None:
        """Start no more services, and wait for the running ones or their ssh clients; signal any that do not exit.

        SIGTERM comes first, so that a service that is still dialling removes its directory.
        """
        with self._changed:
            self._closed = True
            for number in (signal.SIGTERM, signal.SIGKILL):
                if self._changed.wait_for(lambda: not self._calls, within_s):
                    return
                for process in list(self._running):
                    process.send_signal(number)
            self._changed.wait_for(lambda: not self._calls, within_s)


class HostedAgent(Launched):
    """An agent that a host's service runs. `connect` reaches that service, or raises `OSError`."""

    def __init__(self, launch: LaunchCommand, assignment: Assignment, connect: Callable[[], wire.Channel]) -> None:
        super().__init__(launch)
        self._channel: wire.Channel | None = None
        self._status = LOST_STATUS
        self._ended = threading.Event()
        threading.Thread(target=self._run, args=(assignment, connect), daemon=True).start()

    def _run(self, assignment: Assignment, connect: Callable[[], wire.Channel]) -> None:
        try:
            with closing(connect()) as channel:
                channel.send({"type": "run", **assignment.to_values()})
                self._channel = channel
                if not self.signalled:
                    reply = requests.reply_from(channel)
                    self.output.extend(map(str, reply["output"]))
                    self._status = int(reply["status"])
        except (OSError, KeyError, TypeError, ValueError) as error:
            self.output.append(f"the heturun process on {assignment.host}: {error}")
        self._ended.set()

    @override
    def wait(self) -> int:
        self._ended.wait()
        return self._status

    @override
    def is_alive(self) -> bool:
        return not self._ended.is_set()

    @override
    def signal(self, number: int) -> None:
        self.signalled = True
        if self._channel is not None:
            with suppress(OSError):  # `_run` notices the broken channel
                self._channel.send({"type": "terminate"})

    @override
    def kill(self) -> None:
        self.signalled = True
        if self._channel is not None:
            self._channel.close()
        self._ended.set()
