"""Which processes a command starts, and where they meet those of the other nodes.

                           --world-size 2 --rank 0      --world-size 2 --rank 1
a process for every GPU    0 1 2 3                      4 5 6 7                     --multiprocessing-distributed
a process for a command    0                            1
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from ipaddress import ip_address
from typing import Any, NamedTuple

from pipeline.errors import UserError

HERE = "127.0.0.1"
DEFAULT_CPU_PROCESSES = 2  # processes, or there would be nobody to average with


class LaunchPlan(NamedTuple):
    """Processes `first`, `first` + 1 ... of `size` begin here, `here` of them; all meet at `host`.

    Attributes:
        port: 0: any that is free. gpu: the only one to be used. apart: others may run on this node, started apart.
    """

    first: int
    here: int
    size: int
    host: str = HERE
    port: int = 0
    gpu: int | None = None
    apart: bool = False

    def variables(self, number: int) -> dict[str, str]:
        """What process `number` of those here finds in its environment, as torchrun would say it."""
        told = {"RANK": self.first + number, "WORLD_SIZE": self.size, "MASTER_PORT": self.port}
        if not self.apart:
            told |= {"LOCAL_RANK": number, "LOCAL_WORLD_SIZE": self.here}
        if self.gpu is not None:
            told["CUDA_VISIBLE_DEVICES"] = self.gpu
        return {"MASTER_ADDR": self.host, **{name: str(value) for name, value in told.items()}}


def plan_launch(args: Mapping[str, Any], *, gpus: int, environment: Mapping[str, str]) -> LaunchPlan:
    """What a command line starts on a node with so many GPUs.

    Args:
        environment: where env:// looks.

    Raises:
        UserError: nodes that cannot find each other, or a node that is none of them.
    """
    by_environment = args["dist_url"] == "env://"
    nodes, node = (
        int(environment.get(name, -1)) if by_environment and given == -1 else given
        for name, given in (("WORLD_SIZE", args["world_size"]), ("RANK", args["rank"]))
    )
    nodes = 1 if nodes == -1 else nodes
    if nodes == 1:
        node = max(node, 0)
    if not 0 <= node < nodes:
        raise UserError(f"--world-size {nodes} --rank {node}: which of them is this? give --rank 0 to {nodes - 1}")
    if by_environment:
        host, port = environment.get("MASTER_ADDR", HERE), int(environment.get("MASTER_PORT", 0))
    else:
        host, port = parse_dist_url(args["dist_url"])
    if nodes > 1 and not port:
        raise UserError(
            f"--world-size {nodes} needs --dist-url tcp://HOST:PORT: where does node 0 wait for the others?"
        )
    spread = args["multiprocessing_distributed"]
    if not spread and (nodes > 1 or args["gpu"] is not None):
        return LaunchPlan(node, 1, nodes, host, port, args["gpu"], apart=nodes > 1)
    here = args["nprocs"] or gpus or (DEFAULT_CPU_PROCESSES if spread or args["local_sgd"] else 1)
    return LaunchPlan(node * here, here, nodes * here, host, port)


def parse_dist_url(url: str | None) -> tuple[str, int]:
    """Host and port of a --dist-url; a multicast address, the old default, means any free port of this machine.

    >>> parse_dist_url("tcp://127.0.0.1:23453"), parse_dist_url("tcp://224.66.41.62:23457"), parse_dist_url("tcp://[fd00::1]:80")
    (('127.0.0.1', 23453), ('127.0.0.1', 0), ('fd00::1', 80))
    """
    if url is None:
        return HERE, 0
    match = re.fullmatch(r"tcp://(?:\[([0-9a-fA-F:]+)\]|([^:/]+)):(\d+)", url)
    if match is None:
        raise UserError(f"--dist-url {url}: expected tcp://HOST:PORT of the first node, or env://")
    host = match[1] or match[2]
    try:
        multicast = ip_address(host).is_multicast
    except ValueError:  # a name
        multicast = False
    return (HERE, 0) if multicast else (host, int(match[3]))
