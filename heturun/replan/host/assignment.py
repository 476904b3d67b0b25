"""What a host runs in an attempt. The launcher sends numbers and names; the host supplies everything else.

HostConfig (the host's own)  command, directory, environment ──┐
                                                               ├──► the agent's start message
Assignment (the launcher's)  ranks, placement, layout ─────────┘
"""

import ipaddress
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from heturun.launch.backends.launchers import Routes, start_message
from heturun.launch.cluster_config import Cluster, Node
from heturun.launch.process_plan import ProcessPlan, plan_job
from pipeline.cluster.launcher_client import JOURNAL_VARIABLE
from pipeline.cluster.secure.channel import ControlMessage
from pipeline.cluster.tunnel import TUNNEL_VARIABLE
from pipeline.core.attempt import VARIABLE as LAYOUT_VARIABLE
from pipeline.core.attempt import Attempt
from pipeline.core.config.output import GRACE_VARIABLE
from pipeline.core.extra_arguments import ATTEMPT, HOST_DIRECTORY, NO_ENCRYPTION, REQUIRE_ENCRYPTION, is_switched_on
from pipeline.core.io.formatting import plural
from pipeline.core.limits import MAX_PROCESSES_PER_HOST, MAX_WORKERS
from pipeline.errors import UserError
from pipeline.placement import Placement

SECONDS_VARIABLES = ("HETURUN_TIMEOUT", GRACE_VARIABLE)  # the launcher's --timeout and --grace
SWITCHES = (REQUIRE_ENCRYPTION, NO_ENCRYPTION)
HOST_NAME = r"\w[\w.:%-]{0,254}|[:\w%]{2,64}"
_LAYOUT_NAME = r"[\w+ -]{1,1000}"


@dataclass(frozen=True, kw_only=True)
class HostConfig:
    """What a host runs, and what it offers. This config never comes over the network.

    Attributes:
        env: changes to the service's environment; None unsets a variable.
        gpus: how many of the workers have a GPU: all, or none.
        address, interface, tunnel: as in a cluster file.
    """

    name: str
    command: Sequence[str]
    directory: str
    env: Mapping[str, str | None]
    workers: int
    gpus: int = 0
    address: str | None = None
    interface: str | None = None
    tunnel: str | None = None

    def on_loopback(self) -> HostConfig:
        """Return the config under --relay, where no process listens on another interface."""
        env = {**self.env, TUNNEL_VARIABLE: None, "GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "lo"}
        return replace(self, env=env, address=None, interface=None, tunnel=None)


@dataclass(frozen=True, kw_only=True)
class JobShape:
    """The hosts and the layout of an attempt.

    Attributes:
        hosts: the number of workers on each host.
        seconds: the values of `SECONDS_VARIABLES`.
        switches: the variables in `SWITCHES` that are on.
    """

    hosts: Mapping[str, int]
    chief: str
    placement: Placement
    layout: Attempt
    seconds: Mapping[str, float]
    switches: Sequence[str] = ()

    @staticmethod
    def of(plan: ProcessPlan) -> JobShape:
        hosts = {node.host: len(plan.on(node.host)) for node in (*plan.all_nodes, plan.cluster.chief)}
        seconds = {name: float(text) for name in SECONDS_VARIABLES if (text := plan.env.get(name))}
        chief = plan.cluster.chief.host
        layout = Attempt.from_json(plan.env[LAYOUT_VARIABLE] or "")
        assert plan.placement is not None
        on = [switch for switch in SWITCHES if is_switched_on(plan.env, switch)]
        return JobShape(hosts=hosts, chief=chief, placement=plan.placement, layout=layout, seconds=seconds, switches=on)

    def to_values(self) -> dict[str, Any]:
        return {**vars(self), "placement": self.placement.to_json(), "layout": self.layout.to_json()}

    @staticmethod
    def from_values(values: Mapping[str, Any]) -> JobShape:
        """The inverse of `to_values`; raises `KeyError`, `TypeError`, `ValueError` or `UserError` for other values."""
        hosts = {name(host): number(count, MAX_PROCESSES_PER_HOST) for host, count in dict(values["hosts"]).items()}
        seconds = {variable: float(value) for variable, value in dict(values["seconds"]).items()}
        if not seconds.keys() <= {*SECONDS_VARIABLES} or not all(0 <= value < math.inf for value in seconds.values()):
            raise ValueError(f"expected a number of seconds for {' and '.join(SECONDS_VARIABLES)}")
        if values["chief"] not in hosts or not 0 < sum(hosts.values()) <= MAX_WORKERS:
            raise ValueError(f"expected 1 to {MAX_WORKERS} workers, and the chief to be one of the job's hosts")
        placement = Placement.from_json(values["placement"])
        layout = Attempt.from_json(values["layout"])
        name(placement.name, _LAYOUT_NAME)
        devices = [device for row in placement.rows for device in row]
        if any(device.kind not in ("cpu", "gpu") or device.host not in hosts for device in devices):
            raise ValueError("expected every device to be a CPU or GPU on one of the job's hosts")
        chief = values["chief"]
        on = [name(switch, "|".join(SWITCHES)) for switch in values["switches"]]
        return JobShape(hosts=hosts, chief=chief, placement=placement, layout=layout, seconds=seconds, switches=on)

    def plan(self, config: HostConfig, host: str) -> ProcessPlan:
        """Return the job's plan, built from the config of `host` for all processes; `host` also has the coordinator."""
        nodes = [
            Node(host=peer, workers=workers, chief=peer == self.chief, interface=config.interface, tunnel=config.tunnel)
            for peer, workers in self.hosts.items()
        ]
        env = {**config.env, **{variable: f"{value:g}" for variable, value in self.seconds.items()}}
        env |= {LAYOUT_VARIABLE: self.layout.to_json(), **dict.fromkeys(self.switches, "1")}
        cluster = Cluster(tuple(nodes))
        return plan_job(
            cluster, self.placement, config.command, directory=config.directory, env=env, launching_host=host
        )


@dataclass(frozen=True, kw_only=True)
class Assignment:
    """The ranks that one agent runs.

    Attributes:
        host, address: the name and the IP address of the agent's host in this attempt.
        port, key: the port and the hexadecimal key of the attempt's control server on the launcher's host.
    """

    attempt: int
    shape: JobShape
    ranks: Sequence[int]
    incarnation: int
    host: str
    address: str
    port: int
    key: str
    lost_s: int

    def to_values(self) -> dict[str, Any]:
        return {**vars(self), "shape": self.shape.to_values()}

    @staticmethod
    def from_values(values: Mapping[str, Any]) -> Assignment:
        """The inverse of `to_values`; raises as `JobShape.from_values`."""
        return Assignment(
            shape=JobShape.from_values(values["shape"]),
            ranks=[number(rank, MAX_WORKERS) for rank in values["ranks"]],
            host=name(values["host"]),
            key=name(values["key"], "[0-9a-f]{64}"),
            address=ip_address(values["address"]),
            **{key: number(values[key]) for key in ("attempt", "incarnation", "port", "lost_s")},
        )

    def start_message(self, config: HostConfig, directory: Path) -> ControlMessage:
        """Return what the agent runs. `directory` is the host's state directory.

        Raises:
            UserError: the ranks are not this host's, or are more than the host offers.
        """
        plan = self.shape.plan(config, self.host)
        workers = {process.rank for process in plan.on(self.host)}
        is_coordinator = list(self.ranks) == [len(plan.processes)]
        if not self.ranks or not (is_coordinator or set(self.ranks) <= workers) or len(workers) > config.workers:
            raise UserError(
                f"{self.host} cannot run ranks {list(self.ranks)}; it has room for {plural(config.workers, 'worker')}"
            )
        attempt_variables = {ATTEMPT: str(self.attempt), HOST_DIRECTORY: str(directory)}
        message = start_message(plan, Routes(frozenset(), {}, None, None), {})(self.ranks, self.incarnation)
        message |= {"env": {**message["env"], **attempt_variables}, "address": self.address}
        if is_coordinator:
            message["env"][JOURNAL_VARIABLE] = message["remove_at_end"] = str(directory / f"journal-{self.attempt}")
        return message


def name(value: object, pattern: str = HOST_NAME) -> str:
    """Validate a name received from another host; raise `ValueError` if it is anything else, such as a path."""
    if not isinstance(value, str) or re.fullmatch(pattern, value) is None:
        raise ValueError(f"expected a name, found {value!r:.60}")
    return value


def number(value: object, most: int = 2**62) -> int:
    """Validate a whole number received from another host; raise `ValueError` unless it is from 0 to `most`."""
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= most:
        raise ValueError(f"expected a whole number from 0 to {most}, found {value!r:.60}")
    return value


def ip_address(value: object) -> str:
    """Validate an IP address received from another host; raise `ValueError` if it is anything else."""
    return str(ipaddress.ip_address(name(value)))
