"""Convert ChocoSGD's hostfile and --world to a cluster file and a placement.

alpha slots=2     --world 0,0,1     rank 0  alpha gpu0     rank 1  alpha gpu0     rank 2  beta gpu1
beta slots=2
"""

import json
from collections import Counter
from collections.abc import Sequence
from itertools import islice

from pipeline.compat.hostfile import parse_hostfile
from pipeline.errors import UserError


def read_hostfile(text: str, *, cores: int = 1) -> list[tuple[str, int]]:
    """Return (host, slots) for every line of an Open MPI or MPICH hostfile.

    As with mpirun, a host without a slot count gets one slot per line, or `cores` slots if it has only one line.

    >>> read_hostfile("localhost slots=32")
    [('localhost', 32)]

    Raises:
        UserError: a line is malformed, or there are no hosts.
    """
    entries = parse_hostfile(text)
    lines = Counter(entry.host for entry in entries)
    host_slots = []
    for host, suffix, slots in entries:
        count = suffix if slots is None else slots
        if count is None:
            count = cores if lines[host] == 1 else 1
        host_slots.append((host, count))
    return host_slots


def hosts_of(hosts: Sequence[tuple[str, int]], workers: int) -> list[str]:
    """Return the host of every worker, filling one host after another as mpirun does.

    Raises:
        UserError: there are too few slots.
    """
    slots = list(islice((host for host, number in hosts for _ in range(number)), workers))
    if len(slots) < workers:
        raise UserError(
            f"--n_mpi_process {workers}: --hostfile has {len(slots)} slots; add slots, or use fewer processes"
        )
    return slots


def read_world(given: str | None, workers: int) -> list[int] | None:
    """Parse --world into a GPU index per worker; None means round-robin assignment.

    Raises:
        UserError: an entry is not an integer, or there are too few entries.
    """
    if given is None:
        return None
    entries = [entry.strip() for entry in given.split(",")]
    if not all(entry.isdecimal() and len(entry) < 10 for entry in entries):
        raise UserError(f"--world {given}: expected a GPU index for every worker, as in 0,1,0,1")
    if len(entries) < workers:
        raise UserError(
            f"--world {given}: only {len(entries)} GPUs for {workers} workers; list one per worker, repeating if needed"
        )
    return [int(entry) for entry in entries[:workers]]


def layout(hosts: Sequence[str], world: Sequence[int] | None, *, gpus: int) -> str:
    """Return the source of a --placement file whose `workers` is a one-stage layout in rank order.

    Args:
        gpus: GPUs per host, assigned round-robin if `world` is None; 0 places workers on CPUs.
    """
    seen = Counter[str]()
    places = list[tuple[str, int]]()
    for rank, host in enumerate(hosts):
        places.append((host, world[rank] if world is not None else seen[host] % max(1, gpus)))
        seen[host] += 1
    uses = Counter(places)
    devices = []
    for host, index in places:
        sharing = ", shared=True" if uses[host, index] > 1 else ""
        devices.append(f"rgpu({host!r}, {index}{sharing})" if gpus else f"rcpu({host!r}, 0)")
    rows = "".join(f"    {device},\n" for device in devices)
    return f"from pipeline.placement import rcpu, rgpu\n\nworkers = [[\n{rows}]]\n"


def cluster(hosts: Sequence[str]) -> str:
    """Return a cluster file (JSON, which is valid YAML) for these workers. The first host is the chief."""
    nodes = [{"host": host, "workers": number} for host, number in Counter(hosts).items()]
    return json.dumps({"nodes": [nodes[0] | {"chief": True}, *nodes[1:]]}, indent=1)
