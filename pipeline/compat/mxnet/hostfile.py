"""Convert a hostfile to a cluster file, placing servers and workers as MXNet's launch.py does.

    hosts w0, w1     round-robin, servers first     w0: server 0, server 2, worker 1
    -n 3 -s 3        s0 s1 s2 w0 w1 w2              w1: server 1, worker 0, worker 2

A line is HOST or HOST:PORT. A host with several slots (repeated lines, as in $PBS_NODEFILE, or slots=4) gets its next
turn after every other host has had one.
"""

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import cycle, islice, pairwise
from typing import Any, NamedTuple

from pipeline.compat.hostfile import parse_hostfile


class HostLine(NamedTuple):
    """A host and its ssh port, if given."""

    host: str
    port: int | None = None


def read_hosts(text: str) -> list[HostLine]:
    r"""Return the host of every slot in round-robin order, skipping empty lines and comments.

    >>> [line.host for line in read_hosts("a slots=2\nb\nb\nb")]
    ['a', 'b', 'a', 'b', 'b']

    Raises:
        UserError: a line is malformed, or there are no hosts.
    """
    slots: list[HostLine] = []
    for name, port, count in parse_hostfile(text):
        slots += [HostLine(name, port)] * (1 if count is None else count)
    seen = Counter[HostLine]()
    turns = list[tuple[int, HostLine]]()
    for host in slots:
        turns.append((seen[host], host))
        seen[host] += 1
    return [host for _, host in sorted(turns, key=lambda turn: turn[0])]


def cluster_of(
    turns: Sequence[HostLine],
    *,
    servers: int,
    workers: int,
    processes: Mapping[str, int],
    interface: str | None = None,
) -> dict[str, Any]:
    """Return the contents of a cluster file that assigns servers and workers to `turns` round-robin.

    Args:
        processes: host -> processes per worker, one for each GPU that it uses.
        interface: the network interface whose address the hosts advertise.
    """
    jobs = list(islice(cycle(turns), servers + workers))
    serving = Counter(jobs[:servers])
    working = Counter(jobs[servers:])
    network = {} if interface is None else {"interface": interface}
    nodes = [
        {
            "host": host.host,
            "servers": serving[host],
            "workers": working[host] * processes.get(host.host, 1),
            **({} if host.port is None else {"port": host.port}),
            **network,
        }
        for host in dict.fromkeys(jobs)
    ]
    return {"nodes": [nodes[0] | {"chief": True}, *nodes[1:]]}


def cluster_file(cluster: Mapping[str, Any]) -> str:
    """Serialise a cluster as JSON, which is valid YAML."""
    return json.dumps(cluster, indent=1)


def count_requested_gpus(command: Sequence[str]) -> int:
    """Return the number of GPUs in a worker command's --gpus; 0 if the flag is absent.

    >>> count_requested_gpus(["python3", "train_imagenet.py", "--gpus", "0,1,2,3"])
    4
    """
    gpu_lists = [argument.partition("=")[2] for argument in command if argument.startswith("--gpus=")]
    gpu_lists += [value for argument, value in pairwise(command) if argument == "--gpus"]
    return len([argument for argument in gpu_lists[-1].split(",") if argument.strip()]) if gpu_lists else 0
