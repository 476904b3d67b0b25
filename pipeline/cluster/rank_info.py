"""Rank, world size and local rank of this process, read from whichever launcher started it.

heturun      RANK, WORLD_SIZE, LOCAL_RANK, LOCAL_WORLD_SIZE, HETURUN_HOST, HETURUN_PLACEMENT
torchrun     RANK, WORLD_SIZE, LOCAL_RANK, LOCAL_WORLD_SIZE, MASTER_ADDR, MASTER_PORT
mpirun       mpi4py's COMM_WORLD
srun         SLURM_PROCID, SLURM_NTASKS, SLURM_LOCALID, SLURM_JOB_NODELIST, SLURM_JOB_ID
none         a single process (`launcher` is "nobody")
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from pipeline.errors import UserError
from pipeline.placement import Placement

_MPI_VARIABLES = ("OMPI_COMM_WORLD_SIZE", "PMIX_RANK", "PMI_RANK")
_LOOPBACK = ("localhost", "127.0.0.1", "::1")
_SLURM_FIRST_PORT, _SLURM_PORTS = 20000, 10000  # below the ephemeral port range


@dataclass(frozen=True, kw_only=True)
class RankInfo:
    """A process's position in its job.

    Attributes:
        placement: the layout, if the launcher passed one.
        store_address: host and port of the rendezvous store, if the launcher fixed them in advance.
        external_store: the launcher runs that store, rather than rank 0.
        threads: this single process runs all workers as threads.
        servers: (name, host) of each parameter server.
    """

    launcher: str
    rank: int
    size: int
    local_rank: int
    local_size: int
    host: str
    mpi: bool = False
    placement: Placement | None = None
    store_address: tuple[str, int] | None = None
    external_store: bool = False
    threads: bool = False
    servers: tuple[tuple[str, str], ...] = ()

    @property
    def one_host(self) -> bool:
        """Whether all processes of the job are on this host."""
        return self.local_size == self.size


def identify(environment: Mapping[str, str], *, hostname: str) -> RankInfo:
    """Return this process's `RankInfo`. mpi4py is imported only if an MPI launcher started the process.

    Raises:
        UserError: the variables are inconsistent or not integers, or mpi4py is missing under mpirun.
    """
    if "HETURUN_CONTROL" in environment:
        return _from_heturun(environment, hostname)
    if "RANK" in environment and "WORLD_SIZE" in environment and "MASTER_ADDR" in environment:
        return _from_torchrun(environment, hostname)
    slurm = int(_first(environment, "SLURM_STEP_NUM_TASKS", "SLURM_NTASKS", default="1"))
    in_slurm = "SLURM_PROCID" in environment and slurm > 1
    if under_mpi(environment):
        found = _from_mpi(environment, hostname)
        if found.size > 1 or not in_slurm:
            return found
    if in_slurm:
        return _from_slurm(environment, hostname, slurm)
    return RankInfo(launcher="nobody", rank=0, size=1, local_rank=0, local_size=1, host=hostname)


def under_mpi(environment: Mapping[str, str]) -> bool:
    """Return whether an MPI launcher started this process; otherwise importing mpi4py would start a singleton MPI."""
    return any(sign in environment for sign in _MPI_VARIABLES)


def import_mpi() -> Any:
    """Return mpi4py's MPI module, or None if it cannot be loaded."""
    try:
        from mpi4py import MPI
    except (ImportError, RuntimeError):  # RuntimeError: mpi4py is there, but no MPI library
        return None
    return MPI


def first_host(nodelist: str) -> str:
    """Return the first host of a Slurm node list: "node[07-09,12],login1" gives "node07"."""
    match = re.match(r"([^\[,]*)(?:\[([^\],-]+)[^\]]*\])?([^,\[]*)", nodelist)
    if not match or not match.group(0):
        raise UserError(f"SLURM_JOB_NODELIST={nodelist}: expected host names, as in node[01-04]")
    return match.group(1) + (match.group(2) or "") + match.group(3)


def tasks_on_node(counts: str, node: int) -> int:
    """Return the task count of node number `node` from Slurm's notation, in which "4(x2),1" means 4, 4 and 1."""
    tasks: list[int] = []
    for word in counts.split(","):
        number, _, times = word.rstrip(")").partition("(x")
        tasks += [int(number)] * int(times or 1)
    return tasks[node]


def _from_heturun(environment: Mapping[str, str], hostname: str) -> RankInfo:
    text = environment.get("HETURUN_PLACEMENT")
    host = environment.get("HETURUN_HOST", hostname)
    placement = Placement.from_json(text) if text else None
    return _checked(
        RankInfo(
            launcher="heturun",
            rank=_number(environment, "RANK"),
            size=_number(environment, "WORLD_SIZE"),
            local_rank=_number(environment, "LOCAL_RANK"),
            local_size=_number(environment, "LOCAL_WORLD_SIZE"),
            host=host,
            mpi=under_mpi(environment) and import_mpi() is not None,
            placement=placement.on_cluster([host]) if placement is not None else None,
            threads="HETURUN_THREADS" in environment,
            servers=tuple(json.loads(environment.get("HETURUN_SERVERS") or "{}").items()),
        )
    )


def _from_torchrun(environment: Mapping[str, str], hostname: str) -> RankInfo:
    rank, size = _number(environment, "RANK"), _number(environment, "WORLD_SIZE")
    address = environment["MASTER_ADDR"]
    local_size = size if address in _LOOPBACK else 1
    return _checked(
        RankInfo(
            launcher="torchrun",
            rank=rank,
            size=size,
            local_rank=_number(environment, "LOCAL_RANK", default=rank if local_size == size else 0),
            local_size=_number(environment, "LOCAL_WORLD_SIZE", default=local_size),
            host=hostname,
            store_address=(address, _number(environment, "MASTER_PORT", default=29500)),
            external_store=environment.get("TORCHELASTIC_USE_AGENT_STORE") == "True",
        )
    )


def _from_slurm(environment: Mapping[str, str], hostname: str, size: int) -> RankInfo:
    nodelist = _first(environment, "SLURM_STEP_NODELIST", "SLURM_JOB_NODELIST", "SLURM_NODELIST", default=hostname)
    tasks = _first(environment, "SLURM_STEP_TASKS_PER_NODE", "SLURM_TASKS_PER_NODE", default="")
    node = _number(environment, "SLURM_NODEID", default=0)
    local_size = tasks_on_node(tasks, node) if tasks else (1 if re.search(r"[\[,]", nodelist) else size)
    job, step = (_number(environment, f"SLURM_{kind}_ID", default=0) for kind in ("JOB", "STEP"))
    address = "127.0.0.1" if local_size == size else first_host(nodelist)
    return _checked(
        RankInfo(
            launcher="srun",
            rank=_number(environment, "SLURM_PROCID"),
            size=size,
            local_rank=_number(environment, "SLURM_LOCALID", default=0),
            local_size=local_size,
            host=hostname,
            store_address=(address, _SLURM_FIRST_PORT + (job + 101 * step) % _SLURM_PORTS),
        )
    )


def _from_mpi(environment: Mapping[str, str], hostname: str) -> RankInfo:
    mpi = import_mpi()
    if mpi is None:
        raise UserError("started by mpirun, but mpi4py cannot be loaded; pip install mpi4py, or use heturun")
    world = mpi.COMM_WORLD
    if "OMPI_COMM_WORLD_LOCAL_SIZE" in environment:
        local_rank, local_size = (_number(environment, f"OMPI_COMM_WORLD_LOCAL_{word}") for word in ("RANK", "SIZE"))
    else:
        host = world.Split_type(mpi.COMM_TYPE_SHARED)
        local_rank, local_size = host.Get_rank(), host.Get_size()
        host.Free()
    return RankInfo(
        launcher="mpirun",
        rank=world.Get_rank(),
        size=world.Get_size(),
        local_rank=local_rank,
        local_size=local_size,
        host=hostname,
        mpi=True,
    )


def _checked(identity: RankInfo) -> RankInfo:
    if not 0 <= identity.rank < identity.size:
        raise UserError(
            f"{identity.launcher} says rank {identity.rank} of {identity.size}; "
            f"expected 0 to {identity.size - 1}: check RANK and WORLD_SIZE"
        )
    return identity


def _number(environment: Mapping[str, str], name: str, *, default: int | None = None) -> int:
    text = environment.get(name)
    if text is None and default is not None:
        return default
    try:
        return int(text or "")
    except ValueError:
        given = "is not set" if text is None else f"is {text!r}"
        raise UserError(f"{name} {given}; expected a whole number from the launcher") from None


def _first(environment: Mapping[str, str], *names: str, default: str) -> str:
    """Return the value of the first variable that is set."""
    return next((environment[name] for name in names if environment.get(name)), default)
