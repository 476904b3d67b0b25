"""Helper processes that run beside a job's workers. To add a kind of helper, add an entry to `ROLES`.

- coordinator: runs on the first host that has a server, and starts when a worker looks it up. If it fails, it is
  replaced. After three failed replacements in a row the workers get a minute to write a checkpoint, then the job ends.
- server: parameter servers, as many as the cluster file has; all start when a worker looks one up. If one fails, the
  workers likewise save and the job ends, unless other servers hold replicas of all its shards.

heturun starts the helpers, prefixes their output with their names, notifies them of lost pipelines, restarts them where
allowed and stops them after the workers. A helper signals that it is ready by publishing a value under its name.
"""

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import override

from heturun.launch.cluster_config import Cluster

LAST_CHECKPOINT_S = 60.0  # time for the workers to begin a checkpoint when the coordinator or a server is lost
Places = Callable[[Cluster, str], Sequence[str]]  # (cluster, the launcher's host) -> a host for each helper


def all_servers(cluster: Cluster, here: str) -> Sequence[str]:
    """Return one host entry per server in the cluster file; without servers, the chief."""
    return [node.host for node in cluster.nodes for _ in range(node.servers)] or [cluster.chief.host]


def first_server(cluster: Cluster, here: str) -> Sequence[str]:
    """Return the first host that has a server, else the launcher's host."""
    return [next((node.host for node in cluster.nodes if node.servers), here)]


@dataclass(frozen=True, kw_only=True)
class Role:
    """A kind of helper process.

    Attributes:
        command: the command to run; HETURUN_HELPER gives each process its name.
        places: returns one host per helper.
        on_demand: all helpers of this kind start when a worker looks one up by name, rather than with the workers.
        keeps_weights: the helper is a parameter server, and is started only for synchronisers that use servers.
        grace_s: time that the workers get to exit by themselves after a ready helper has failed.
        restarts: how often each helper is restarted before its failure ends the job.
        replacements: a helper that was ready is restarted until this many replacements in a row have failed.
    """

    command: tuple[str, ...]
    places: Places = first_server
    on_demand: bool = False
    keeps_weights: bool = False
    grace_s: float = 0.0
    restarts: int = 0
    replacements: int = 0


ROLES: dict[str, Role] = {
    "coordinator": Role(
        command=(sys.executable, "-m", "pipeline.coordination.server"),
        on_demand=True,
        grace_s=LAST_CHECKPOINT_S,
        replacements=3,
    ),
    "server": Role(
        command=(sys.executable, "-m", "pipeline.replicas.parameter_server.main"),
        places=all_servers,
        on_demand=True,
        keeps_weights=True,
    ),
}


@dataclass(frozen=True, kw_only=True)
class Helper:
    """One helper process. Its `rank` comes after those of all workers."""

    name: str
    role: Role = field(repr=False)
    rank: int
    host: str
    workers: int = field(repr=False)

    @property
    def env(self) -> dict[str, str]:
        """The environment variables specific to this helper."""
        rank_variables = {"RANK": str(self.rank), "WORLD_SIZE": str(self.workers)}
        return {**rank_variables, "HETURUN_HOST": self.host, "HETURUN_HELPER": self.name}

    @property
    def where(self) -> str:
        """The prefix of its output lines, such as "w0/coordinator"."""
        return f"{self.host}/{self.name}"

    @property
    def log_name(self) -> str:
        return f"{self.name}-{self.host}.log"

    @override
    def __str__(self) -> str:
        return f"{'' if self.name[-1].isdigit() else 'the '}{self.name} ({self.host})"


def helpers_of(cluster: Cluster, here: str, *, workers: int, served: bool = False) -> tuple[Helper, ...]:
    """Return all helpers that a job may start. Several of one role are numbered: server0, server1, ...

    `served`: the job's synchroniser uses parameter servers.
    """
    helpers: list[Helper] = []
    for name, role in ROLES.items():
        hosts = role.places(cluster, here) if served or not role.keeps_weights else ()
        for number, host in enumerate(hosts):
            helper_name = name if len(hosts) == 1 else f"{name}{number}"
            helpers.append(Helper(name=helper_name, role=role, rank=workers + len(helpers), host=host, workers=workers))
    return tuple(helpers)
