"""Where MXNet's launch.py puts servers and workers: a hostfile becomes a cluster file.

hosts w0, w1     jobs take turns, servers first     w0: server 0, server 2, worker 1
-n 3 -s 3        s0 s1 s2 w0 w1 w2                  w1: server 1, worker 0, worker 2

A line is a host, or host:port. Who has several slots (as many lines, as in $PBS_NODEFILE, or slots=4) has further turns
when all others have had theirs.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import cycle, islice, pairwise
from typing import Any, NamedTuple

from pipeline.compat.hostfile import parse_hostfile


class HostLine(NamedTuple):
    """A host and the port of its ssh, if it is told."""

    host: str
    port: int | None = None


def read_hosts(text: str) -> list[HostLine]:
    """The host of every slot in a hostfile, in the order of turns; empty lines and comments are passed over.

    >>> [line.host for line in read_hosts("a slots=2\\nb\\nb\\nb")]
    ['a', 'b', 'a', 'b', 'b']

    Raises:
        UserError: a line that says something else, or none at all.
    """
    slots: list[HostLine] = []
    for name, port, count in parse_hostfile(text):
        slots += [HostLine(name, port)] * (1 if count is None else count)
    seen, turns = Counter[HostLine](), list[tuple[int, HostLine]]()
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
    """What a cluster file says of these jobs.

    Args:
        processes: of each worker, by host: one for every GPU that it uses.
        interface: the network whose address the hosts tell each other.
    """
    jobs = list(islice(cycle(turns), servers + workers))
    serving, working = Counter(jobs[:servers]), Counter(jobs[servers:])
    own = {} if interface is None else {"interface": interface}
    nodes = [
        {
            "host": host.host,
            "servers": serving[host],
            "workers": working[host] * processes.get(host.host, 1),
            **({} if host.port is None else {"port": host.port}),
            **own,
        }
        for host in dict.fromkeys(jobs)
    ]
    return {"nodes": [nodes[0] | {"chief": True}, *nodes[1:]]}


def cluster_file(cluster: Mapping[str, Any]) -> str:
    """The file itself. (JSON is YAML, too.)"""
    return json.dumps(cluster, indent=1)


def count_requested_gpus(command: Sequence[str]) -> int:
    """How many GPUs a worker's --gpus names; 0 without it.

    >>> count_requested_gpus(["python3", "train_imagenet.py", "--gpus", "0,1,2,3"])
    4
    """
    given = [word.partition("=")[2] for word in command if word.startswith("--gpus=")]
    given += [value for word, value in pairwise(command) if word == "--gpus"]
    return len([word for word in given[-1].split(",") if word.strip()]) if given else 0
