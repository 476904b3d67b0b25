"""The standbys of a job with a fixed layout: one on each host that has workers, from the first attempt to the last."""

import os
import secrets
import shlex
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from heturun.launch.backends import ssh
from heturun.launch.backends.launchers import REMOTE_TMP, find_routes, isolated_command
from heturun.launch.cluster_config import Node
from heturun.launch.process_plan import ProcessPlan
from heturun.launch.supervisor.attempts import private_folder
from pipeline.cluster.standby.owner import EXIT_S, PREFIX, Standby
from pipeline.core.extra_arguments import NO_STANDBY, STANDBY, is_switched_on


@contextmanager
def with_standbys(plan: ProcessPlan, *, identity: Path | None) -> Iterator[ProcessPlan]:
    """Start the standbys, and yield a plan in which each worker knows its host's standby.

    The steps of a Slurm job get no standby, since each step has its own control group.
    """
    environment = {**os.environ, **plan.env}
    if plan.allocation is not None or is_switched_on(environment, NO_STANDBY):
        yield plan
        return
    with private_folder() as folder, ExitStack() as stack:
        routes = find_routes(plan, folder=folder, identity=identity, nodes=plan.nodes)
        variables_of: dict[str, dict[str, str]] = {}
        if routes.here:
            local = stack.enter_context(closing(Standby(environment)))
            variables_of = dict.fromkeys(routes.here, local.variables)
        connections: list[subprocess.Popen[bytes]] = []
        stack.callback(_stop_remote_standbys, connections)
        for node in plan.nodes:
            if node.host not in routes.here:
                assert routes.ssh_config is not None
                directory = str(REMOTE_TMP / f"{PREFIX}{secrets.token_hex(8)}")
                connections.append(_start_remote_standby(node, routes.ssh_config, directory))
                variables_of[node.host] = {STANDBY: directory}
        processes = [replace(process, env={**process.env, **variables_of[process.host]}) for process in plan.processes]
        yield replace(plan, processes=tuple(processes))


def _start_remote_standby(node: Node, ssh_config: Path, directory: str) -> subprocess.Popen[bytes]:
    """Start a standby on another host, and return the ssh process whose standard input keeps it alive.

    Nothing waits for the standby. If it fails or is late, the agent finds no directory, and starts the workers afresh.
    """
    owner = shlex.join(["exec", *isolated_command("pipeline.cluster.standby.owner"), directory])
    return subprocess.Popen(
        ssh.command(ssh_config, node, owner),
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,  # so that Ctrl-C reaches the launcher alone
    )


def _stop_remote_standbys(connections: Sequence[subprocess.Popen[bytes]]) -> None:
    """End all standbys within one deadline, since several of their hosts may be down."""
    for connection in connections:
        assert connection.stdin is not None
        connection.stdin.close()
    deadline = time.monotonic() + 2 * EXIT_S
    try:
        for connection in connections:
            with suppress(subprocess.TimeoutExpired):
                connection.wait(timeout=max(0.0, deadline - time.monotonic()))
    finally:
        for connection in connections:
            connection.kill()
            connection.wait()
