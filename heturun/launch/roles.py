"""The helpers of a job, processes beside its workers: a new kind is one line in `ROLES`.

    coordinator   on the first host with a server      starts when a worker looks for "coordinator"
                  if it fails, the workers have a minute to save their work, then the job ends
    server        as many as the cluster file has      keep weights, for synchronisers that use them; all start when a
                  worker looks for one                 if one fails, the job ends at its last checkpoint, unless others
                                                       have copies of all that it kept

heturun starts helpers, prints their output under their names, tells them of lost pipelines, starts again those that may
be, and ends them when all workers have ended. What a helper publishes under its name says that it can be used.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from heturun.launch.cluster_config import Cluster

LAST_CHECKPOINT_S = 60.0  # for the workers to write a checkpoint when the coordinator is lost
Places = Callable[[Cluster, str], Sequence[str]]  # (cluster, the launcher's host) -> a host for each helper


def all_servers(cluster: Cluster, here: str) -> Sequence[str]:
    """As many on every host as it has servers; without any, one beside the chief."""
    return [node.host for node in cluster.nodes for _ in range(node.servers)] or [cluster.chief.host]


def first_server(cluster: Cluster, here: str) -> Sequence[str]:
    """One, on the first host that has a server, else where the launcher is."""
    return [next((node.host for node in cluster.nodes if node.servers), here)]


@dataclass(frozen=True, kw_only=True)
class Role:
    """What is true of all helpers of a kind.

    Attributes:
        command: what runs; HETURUN_HELPER tells each its name.
        places: how many there are, and on which hosts.
        asked: all start when a worker looks for one of them by name; else with the workers.
        keeps_weights: only jobs have them whose synchroniser keeps weights on servers.
        grace_s: one that could be used and fails leaves the workers so long to end by themselves.
        restarts: how often each is started again before its failure ends the job.
    """

    command: tuple[str, ...]
    places: Places = first_server
    asked: bool = False
    keeps_weights: bool = False
    grace_s: float = 0.0
    restarts: int = 0


ROLES: dict[str, Role] = {
    "coordinator": Role(
        command=(sys.executable, "-m", "pipeline.coordination.server"), asked=True, grace_s=LAST_CHECKPOINT_S
    ),
    "server": Role(
        command=(sys.executable, "-m", "pipeline.replicas.parameter_server.main"),
        places=all_servers,
        asked=True,
        keeps_weights=True,
    ),
}


@dataclass(frozen=True, kw_only=True)
class Helper:
    """One helper. `rank`: a number beyond those of the workers, so that it is nobody's."""

    name: str
    role: Role = field(repr=False)
    rank: int
    host: str
    workers: int = field(repr=False)

    @property
    def env(self) -> dict[str, str]:
        """What distinguishes it from other processes."""
        own = {"RANK": str(self.rank), "WORLD_SIZE": str(self.workers)}
        return {**own, "HETURUN_HOST": self.host, "HETURUN_HELPER": self.name}

    @property
    def where(self) -> str:
        """ "w0/coordinator": as its lines of output are prefixed."""
        return f"{self.host}/{self.name}"

    @property
    def log_name(self) -> str:
        return f"{self.name}-{self.host}.log"

    def __str__(self) -> str:
        return f"{'' if self.name[-1].isdigit() else 'the '}{self.name} ({self.host})"


def helpers_of(cluster: Cluster, here: str, *, workers: int, served: bool = False) -> tuple[Helper, ...]:
    """All that a job may have; several of a role are called toy0, toy1, ...

    served: its synchroniser keeps weights on servers.
    """
    found: list[Helper] = []
    for name, role in ROLES.items():
        hosts = role.places(cluster, here) if served or not role.keeps_weights else ()
        for number, host in enumerate(hosts):
            own = name if len(hosts) == 1 else f"{name}{number}"
            found.append(Helper(name=own, role=role, rank=workers + len(found), host=host, workers=workers))
    return tuple(found)
