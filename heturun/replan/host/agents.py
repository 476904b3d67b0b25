"""The agents that a host's service runs. Each lives as long as the launcher's request to run it.

launcher ── run: an `Assignment` ──► service ── its own start message, on stdin ──► agent
         ── terminate ─────────────►
         ◄─ status and output ──────
"""

import json
import os
import subprocess
import threading
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from heturun.agent.main import GRACE_S, LOOPBACK
from heturun.launch.backends.launchers import TAIL_LINES, agent_command, environment
from heturun.replan.host.assignment import Assignment, HostConfig
from heturun.replan.host.network import HostNetwork
from pipeline.cluster.relay.protocol import CONTROL_SERVER
from pipeline.cluster.secure import channel as wire
from pipeline.core.extra_arguments import ATTEMPT, RELAY_GATEWAY

EXIT_S = 2 * GRACE_S  # time for an agent to end its processes by itself, once the launcher has gone


class Agents:
    """The running agents of a host. `directory` is its state directory. Thread-safe."""

    def __init__(self, config: HostConfig, directory: Path, network: HostNetwork) -> None:
        self._config = config
        self._directory = directory
        self._network = network
        self._running: dict[subprocess.Popen[bytes], int] = {}  # attempt number of each agent
        self._lock = threading.Lock()

    def run(self, assignment: Assignment, channel: wire.Channel) -> None:
        """Run an agent, send its status when it exits, and return when the launcher closes `channel`."""
        env = environment(os.environ, assignment.key)
        gateway = self._network.gateway
        if gateway is None:
            start = assignment.start_message(self._config, self._directory)
            address = wire.join_address(self._network.launcher_ip, assignment.port)
        else:
            start = replace(assignment, address=LOOPBACK).start_message(self._config.on_loopback(), self._directory)
            address = str(CONTROL_SERVER)
            env[RELAY_GATEWAY] = gateway.name
            env[ATTEMPT] = str(assignment.attempt)
        command = agent_command(address, assignment.ranks, assignment.incarnation, lost_s=assignment.lost_s)
        with self._lock:
            agent = subprocess.Popen(  # the agent ties its lifetime to this thread
                [*command, "--start-on-stdin"],
                env=env,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
            self._running[agent] = assignment.attempt
        reporter = threading.Thread(target=_report, args=(agent, json.dumps(start).encode(), channel), daemon=True)
        reporter.start()
        while channel.receive() is not None:
            agent.terminate()
        reporter.join(EXIT_S)
        agent.kill()
        with self._lock:
            del self._running[agent]

    def end(self, *, before: float, within_s: float = 0.0) -> None:
        """Kill the agents of attempts before `before`, and so their processes, unless they exit within `within_s`."""
        with self._lock:
            agents = [agent for agent, attempt in self._running.items() if attempt < before]
        for agent in agents:
            with suppress(subprocess.TimeoutExpired):
                agent.wait(within_s)
            agent.kill()


def _report(agent: subprocess.Popen[bytes], start: bytes, channel: wire.Channel) -> None:
    output, _ = agent.communicate(start)
    with suppress(OSError):  # the launcher has gone
        channel.send({"status": agent.returncode, "output": output.decode(errors="replace").splitlines()[-TAIL_LINES:]})
