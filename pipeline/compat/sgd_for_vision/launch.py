"""Decide which processes a command starts on this node, and where they rendezvous with the other nodes.

                           --world-size 2 --rank 0      --world-size 2 --rank 1
one process per GPU        0 1 2 3                      4 5 6 7                     --multiprocessing-distributed
one process per command    0                            1
"""

import re
from collections.abc import Mapping
from ipaddress import ip_address
from typing import Any, NamedTuple

from pipeline.errors import UserError

LOOPBACK = "127.0.0.1"
DEFAULT_CPU_PROCESSES = 2  # averaging needs at least two processes


class LaunchPlan(NamedTuple):
    """The processes to start on this node.

    Attributes:
        first: global rank of the first local process.
        here: number of local processes.
        size: world size.
        host: rendezvous host.
        port: rendezvous port; 0 means any free port.
        gpu: the only GPU to use, if restricted.
        apart: whether separately started ranks may share this node, so that local ranks are unknown.
    """

    first: int
    here: int
    size: int
    host: str = LOOPBACK
    port: int = 0
    gpu: int | None = None
    apart: bool = False

    def variables(self, number: int) -> dict[str, str]:
        """Return torchrun-style environment variables for local process `number`."""
        variables = {"RANK": self.first + number, "WORLD_SIZE": self.size, "MASTER_PORT": self.port}
        if not self.apart:
            variables |= {"LOCAL_RANK": number, "LOCAL_WORLD_SIZE": self.here}
        if self.gpu is not None:
            variables["CUDA_VISIBLE_DEVICES"] = self.gpu
        return {"MASTER_ADDR": self.host, **{name: str(value) for name, value in variables.items()}}


def plan_launch(args: Mapping[str, Any], *, gpus: int, environment: Mapping[str, str]) -> LaunchPlan:
    """Return the processes that a command line starts on a node with `gpus` GPUs.

    Args:
        environment: the variables that env:// reads.

    Raises:
        UserError: the rank is out of range, or several nodes have no rendezvous address.
    """
    by_environment = args["dist_url"] == "env://"
    nodes, node = (
        int(environment.get(name, -1)) if by_environment and flag_value == -1 else flag_value
        for name, flag_value in (("WORLD_SIZE", args["world_size"]), ("RANK", args["rank"]))
    )
    nodes = 1 if nodes == -1 else nodes
    if nodes == 1:
        node = max(node, 0)
    if not 0 <= node < nodes:
        raise UserError(f"--world-size {nodes} --rank {node}: invalid rank; use a --rank from 0 to {nodes - 1}")
    if by_environment:
        host = environment.get("MASTER_ADDR", LOOPBACK)
        port = int(environment.get("MASTER_PORT", 0))
    else:
        host, port = parse_dist_url(args["dist_url"])
    if nodes > 1 and not port:
        raise UserError(f"--world-size {nodes} needs --dist-url tcp://HOST:PORT, the address of node 0")
    per_gpu = args["multiprocessing_distributed"]
    if not per_gpu and (nodes > 1 or args["gpu"] is not None):
        return LaunchPlan(node, 1, nodes, host, port, args["gpu"], apart=nodes > 1)
    here = args["nprocs"] or gpus or (DEFAULT_CPU_PROCESSES if per_gpu or args["local_sgd"] else 1)
    return LaunchPlan(node * here, here, nodes * here, host, port)


def parse_dist_url(url: str | None) -> tuple[str, int]:
    """Return the host and port of --dist-url. A multicast address, the original default, means a free local port.

    >>> tuple(map(parse_dist_url, ["tcp://127.0.0.1:23453", "tcp://224.66.41.62:23457", "tcp://[fd00::1]:80"]))
    (('127.0.0.1', 23453), ('127.0.0.1', 0), ('fd00::1', 80))
    """
    if url is None:
        return LOOPBACK, 0
    match = re.fullmatch(r"tcp://(?:\[([0-9a-fA-F:]+)\]|([^:/]+)):(\d+)", url)
    if match is None:
        raise UserError(f"--dist-url {url}: expected tcp://HOST:PORT of the first node, or env://")
    host = match[1] or match[2]
    try:
        multicast = ip_address(host).is_multicast
    except ValueError:  # a host name
        multicast = False
    return (LOOPBACK, 0) if multicast else (host, int(match[3]))
