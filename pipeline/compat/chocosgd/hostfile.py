"""Where ChocoSGD's workers run: a hostfile and --world become a cluster file and a layout.

alpha slots=2     --world 0,0,1     rank 0  alpha gpu0     rank 1  alpha gpu0     rank 2  beta gpu1
beta slots=2
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Sequence
from itertools import islice

from pipeline.compat.hostfile import parse_hostfile
from pipeline.errors import UserError


def read_hostfile(text: str, *, cores: int = 1) -> list[tuple[str, int]]:
    """(host, slots) of every line of an Open MPI or MPICH hostfile.

    As for mpirun, a host without slots has one for each of its lines, or `cores` if it has only one line.

    >>> read_hostfile("localhost slots=32")
    [('localhost', 32)]

    Raises:
        UserError: a line that says something else, or none at all.
    """
    entries = parse_hostfile(text)
    lines = Counter(entry.host for entry in entries)
    found = []
    for host, suffix, slots in entries:
        told = suffix if slots is None else slots
        found.append((host, (cores if lines[host] == 1 else 1) if told is None else told))
    return found


def hosts_of(hosts: Sequence[tuple[str, int]], workers: int) -> list[str]:
    """The host of every worker: as mpirun does, one host is filled after the other.

    Raises:
        UserError: there are too few slots.
    """
    slots = list(islice((host for host, number in hosts for _ in range(number)), workers))
    if len(slots) < workers:
        raise UserError(f"--n_mpi_process {workers}: --hostfile has {len(slots)} slots; add some, or ask for fewer")
    return slots


def read_world(given: str | None, workers: int) -> list[int] | None:
    """The GPU of every worker; None: they take turns.

    Raises:
        UserError: something else than numbers, or too few.
    """
    if given is None:
        return None
    words = [word.strip() for word in given.split(",")]
    if not all(word.isdecimal() and len(word) < 10 for word in words):
        raise UserError(f"--world {given}: expected a GPU's number for every worker, as in 0,1,0,1")
    if len(words) < workers:
        raise UserError(f"--world {given}: {len(words)} GPUs for {workers} workers; give every worker one, as in 0,0")
    return [int(word) for word in words[:workers]]


def layout(hosts: Sequence[str], world: Sequence[int] | None, *, gpus: int) -> str:
    """A file for --placement whose `workers` has one worker after the other, of whole models.

    gpus: on every host, for those who take turns; 0: workers compute on CPUs.
    """
    seen, places = Counter[str](), list[tuple[str, int]]()
    for rank, host in enumerate(hosts):
        places.append((host, world[rank] if world is not None else seen[host] % max(1, gpus)))
        seen[host] += 1
    uses = Counter(places)
    devices = [
        f"rgpu({host!r}, {index}{', shared=True' if uses[host, index] > 1 else ''})" if gpus else f"rcpu({host!r}, 0)"
        for host, index in places
    ]
    rows = "".join(f"    {device},\n" for device in devices)
    return f"from pipeline.placement import rcpu, rgpu\n\nworkers = [[\n{rows}]]\n"


def cluster(hosts: Sequence[str]) -> str:
    """The cluster file of these workers; its first host is chief. (JSON is YAML, too.)"""
    nodes = [{"host": host, "workers": number} for host, number in Counter(hosts).items()]
    return json.dumps({"nodes": [nodes[0] | {"chief": True}, *nodes[1:]]}, indent=1)
