"""Rank, world size and local rank of this process, read from whichever launcher started it.

heturun      RANK, WORLD_SIZE, LOCAL_RANK, LOCAL_WORLD_SIZE, HETURUN_HOST, HETURUN_PLACEMENT
torchrun     RANK, WORLD_SIZE, LOCAL_RANK, LOCAL_WORLD_SIZE, MASTER_ADDR, MASTER_PORT
mpirun       mpi4py's COMM_WORLD
srun         SLURM_STEP_ID, SLURM_PROCID, SLURM_NTASKS, SLURM_LOCALID, SLURM_JOB_NODELIST, SLURM_JOB_ID;
             MASTER_ADDR and MASTER_PORT, if set
none         a single process (`launcher` is "nobody")
"""

import json
import os
import shutil
import socket
import sys
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from pipeline.cluster import slurm_env
from pipeline.cluster.slurm_env import first_host as first_host
from pipeline.cluster.slurm_env import tasks_on_node as tasks_on_node
from pipeline.cluster.tunnel import bind_to_tunnel
from pipeline.errors import UserError
from pipeline.placement import Placement

MPI_VARIABLES = ("OMPI_COMM_WORLD_SIZE", "PMIX_RANK", "PMI_RANK")
# Under --trainer, each key's variable gives the program the number of pipelines; the value's variable counts processes.
TRUE_SIZES = {"WORLD_SIZE": "HETURUN_WORLD_SIZE", "LOCAL_WORLD_SIZE": "HETURUN_LOCAL_WORLD_SIZE"}
_LOOPBACK = ("localhost", "127.0.0.1", "::1")
# Below the ephemeral port range.
_SLURM_FIRST_PORT = 20000
_SLURM_PORTS = 10000


@dataclass(frozen=True, kw_only=True)
class RankInfo:
    """A process's position in its job.

    Attributes:
        placement: the layout, if the launcher passed one.
        store_address: host and port of the rendezvous store, if the launcher fixed them in advance.
        external_store: the launcher runs that store, rather than rank 0.
        threads: this single process runs all workers as threads.
        servers: (name, host) of each parameter server.
        own_gpu: the launcher gave this process a GPU of its own, which it sees as GPU 0.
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
    own_gpu: bool = False

    @property
    def one_host(self) -> bool:
        """Whether all processes of the job are on this host."""
        return self.local_size == self.size


def identify(environment: Mapping[str, str], *, hostname: str) -> RankInfo:
    """Return this process's `RankInfo`. mpi4py is imported only if an MPI launcher started the process.

    Raises:
        UserError: the variables are inconsistent or not integers, or mpi4py is missing under mpirun.
    """
    true_sizes = {name: environment[kept_in] for name, kept_in in TRUE_SIZES.items() if kept_in in environment}
    environment = {**environment, **true_sizes}
    if "HETURUN_CONTROL" in environment:
        return _from_heturun(environment, hostname)
    if "RANK" in environment and "WORLD_SIZE" in environment and "MASTER_ADDR" in environment:
        return _from_torchrun(environment, hostname)
    tasks = slurm_env.step_tasks(environment)
    own_gpu = slurm_env.has_own_gpu(environment)
    if under_mpi(environment) and not _open_mpi_under_pmi2(environment):
        identity = _from_mpi(environment, hostname)
        if identity.size > 1 or tasks <= 1:
            return replace(identity, own_gpu=own_gpu and identity.size == tasks)
    if tasks > 1:
        return replace(_from_slurm(environment, hostname, tasks), own_gpu=own_gpu)
    return RankInfo(launcher="nobody", rank=0, size=1, local_rank=0, local_size=1, host=hostname)


def identify_quietly(environment: Mapping[str, str]) -> RankInfo:
    """Return this process's ranks and sizes, without starting MPI unless only MPI knows them.

    Only one process of a rank can start MPI, and that may have to be a child of this process.
    """
    if "WORLD_SIZE" in environment:
        environment = {name: value for name, value in environment.items() if name not in MPI_VARIABLES}
    return identify(environment, hostname=socket.gethostname())


def under_mpi(environment: Mapping[str, str]) -> bool:
    """Return whether an MPI launcher started this process; otherwise importing mpi4py would start a singleton MPI."""
    return any(sign in environment for sign in MPI_VARIABLES)


def _open_mpi_under_pmi2(environment: Mapping[str, str]) -> bool:
    """Return whether `srun --mpi=pmi2` started this process for Open MPI, which needs PMIx instead."""
    pmi2 = [name for name in MPI_VARIABLES if name in environment] == ["PMI_RANK"] and "PMI_JOBID" in environment
    path = os.pathsep.join([os.path.dirname(sys.executable), environment.get("PATH", "")])
    return pmi2 and slurm_env.step_tasks(environment) > 0 and shutil.which("ompi_info", path=path) is not None


def import_mpi() -> Any:
    """Return mpi4py's MPI module, or None if it cannot be loaded."""
    bind_to_tunnel(os.environ)  # the import chooses the network
    try:
        from mpi4py import MPI
    except ImportError, RuntimeError:  # RuntimeError: mpi4py is there, but no MPI library
        return None
    return MPI


def _from_heturun(environment: Mapping[str, str], hostname: str) -> RankInfo:
    text = environment.get("HETURUN_PLACEMENT")
    host = environment.get("HETURUN_HOST", hostname)
    placement = Placement.from_json(text) if text else None
    if placement is not None and len(placement.hosts) == 1:  # with several hosts, `localhost` is the launcher's
        placement = placement.on_cluster([host])
    return _checked(
        RankInfo(
            launcher="heturun",
            rank=_number(environment, "RANK"),
            size=_number(environment, "WORLD_SIZE"),
            local_rank=_number(environment, "LOCAL_RANK"),
            local_size=_number(environment, "LOCAL_WORLD_SIZE"),
            host=host,
            mpi=under_mpi(environment) and import_mpi() is not None,
            placement=placement,
            threads="HETURUN_THREADS" in environment,
            servers=tuple(json.loads(environment.get("HETURUN_SERVERS") or "{}").items()),
        )
    )


def _from_torchrun(environment: Mapping[str, str], hostname: str) -> RankInfo:
    rank = _number(environment, "RANK")
    size = _number(environment, "WORLD_SIZE")
    address = environment["MASTER_ADDR"]
    local_size = size if address in _LOOPBACK else 1
    layout = environment.get("HETURUN_PLACEMENT")  # in a pod of --print k8s, whose GPUs are numbered anew
    return _checked(
        RankInfo(
            launcher="torchrun",
            rank=rank,
            size=size,
            local_rank=_number(environment, "LOCAL_RANK", default=rank if local_size == size else 0),
            local_size=_number(environment, "LOCAL_WORLD_SIZE", default=local_size),
            host=hostname,
            placement=Placement.from_json(layout) if layout else None,
            store_address=(address, _number(environment, "MASTER_PORT", default=29500)),
            external_store=environment.get("TORCHELASTIC_USE_AGENT_STORE") in ("True", "true"),
        )
    )


def _from_slurm(environment: Mapping[str, str], hostname: str, size: int) -> RankInfo:
    local_size = slurm_env.local_step_tasks(environment)
    job, step = (_number(environment, f"SLURM_{kind}_ID", default=0) for kind in ("JOB", "STEP"))
    address = "127.0.0.1" if local_size == size else first_host(slurm_env.step_nodelist(environment) or hostname)
    port = _number(environment, "MASTER_PORT", default=_SLURM_FIRST_PORT + (job + 101 * step) % _SLURM_PORTS)
    return _checked(
        RankInfo(
            launcher="srun",
            rank=_number(environment, "SLURM_PROCID"),
            size=size,
            local_rank=_number(environment, "SLURM_LOCALID", default=0),
            local_size=local_size,
            host=hostname,
            store_address=(environment.get("MASTER_ADDR") or address, port),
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
        local_rank = host.Get_rank()
        local_size = host.Get_size()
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
            f"{identity.launcher} reports rank {identity.rank} of {identity.size}; expected 0 to {identity.size - 1}: "
            "check RANK and WORLD_SIZE"
        )
    return identity


def _number(environment: Mapping[str, str], name: str, *, default: int | None = None) -> int:
    text = environment.get(name)
    if text is None and default is not None:
        return default
    try:
        return int(text or "")
    except ValueError:
        problem = "is not set" if text is None else f"is {text!r}"
        raise UserError(f"{name} {problem}; expected a whole number from the launcher") from None
