"""`World`: this process's stage, pipeline and device, and its process groups.

                 stage 0   stage 1   stage 2
    pipeline 0      0         1         2     a row exchanges activations: pipeline_group, pipeline_comm
    pipeline 1      3         4         5     a column holds the replicas of a stage: pipeline.replicas

torch.distributed spans either the whole job or, in elastic jobs, only one row, which then depends on no other row.
Every wait has a timeout whose message names the missing ranks. The waits of start-up do not time out while any rank
reports progress (`pipeline.core.progress`).
"""

import json
import os
import secrets
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import PrefixStore  # type: ignore[attr-defined]

from pipeline.cluster.early_device import end_early_selection
from pipeline.cluster.exit_handler import abort_mpi, control_channel, is_secondary, report_failures
from pipeline.cluster.gloo_threads import non_preempting_threads
from pipeline.cluster.hardware.cpu_limits import available_cores, cgroup_cpu_quota
from pipeline.cluster.hardware.devices import choose_device, cuda_device_count, gpu_vendor, layout_device
from pipeline.cluster.interfaces import choose_address, networks, set_interface
from pipeline.cluster.json_collectives import broadcast_value, gather_values_at
from pipeline.cluster.nccl_groups import nccl_group_arguments
from pipeline.cluster.progress import naming_stalled_phases, wait_for_keys
from pipeline.cluster.rank_info import RankInfo, identify, import_mpi
from pipeline.cluster.relay import gloo as relayed_gloo
from pipeline.cluster.relay.client import is_relayed
from pipeline.cluster.rendezvous import (
    LauncherConnection,
    Rendezvous,
    keep_serving,
    open_store,
    pipeline_store,
    read_value,
    share_progress,
    stop_sharing_progress,
)
from pipeline.cluster.slurm_env import unused_tasks
from pipeline.cluster.stage_threads import StageThreads
from pipeline.cluster.tunnel import TUNNEL_VARIABLE, bind_to_tunnel
from pipeline.core.all_reduce_codecs import PRETEND_HOSTS
from pipeline.core.gc_freeze import freeze_objects_in_forks
from pipeline.core.limits import MAX_TIMEOUT_S
from pipeline.core.log import get_logger
from pipeline.core.progress import ProgressDeadline
from pipeline.core.replica_link import ReplicaLink
from pipeline.errors import PeerLost, UntrustedMessage, UserError, one_line
from pipeline.placement import LOCAL, Device, Place, Placement, gpu, load_placement

__all__ = ["World", "abort_mpi", "control_channel", "join_world", "report_failures"]

logger = get_logger(__name__)

_SHUTDOWN_S = 10.0  # how long rank 0 keeps the store open for the others at the end


POLL_S = 0.01


# The barrier's tags are higher than any tag of the transports.
_TAG = 2**30
_UNUSED_TAG = 2**30 + 1
_FOR_EVER = timedelta(seconds=MAX_TIMEOUT_S)
_WAKE_S = 5.0


def join_world(
    placement_spec: str | None, *, timeout_s: float, directory: Path, control: LauncherConnection | None = None
) -> World:
    """Determine this process's rank and placement. No peer is contacted until `World.connect`.

    Args:
        placement_spec: the value of --placement; under heturun the launcher has already resolved it.
        timeout_s: timeout of every wait for a peer.
        directory: the directory of device_list.py.
        control: the connection to the launcher; by default the one named in the environment.

    Raises:
        UserError: the layout does not exist or needs a different number of processes.
    """
    bind_to_tunnel(os.environ)
    me = identify(os.environ, hostname=socket.gethostname())
    placement = me.placement or _load_layout(me, placement_spec, directory)
    tasks = unused_tasks(os.environ) if me.launcher == "nobody" else 0
    if placement.size != me.size:
        remedy = "; in a Slurm job, put heturun or srun before the command" if tasks else ""
        raise UserError(_wrong_size(me, placement) + remedy)
    if tasks:
        logger.warning(
            f"warning: only one process is running, although the Slurm job has {tasks} tasks; "
            "use heturun or srun to run on all of them"
        )
    channel = control if control is not None else control_channel()
    return World(me, placement, timeout_s=timeout_s, control=channel)


def _load_layout(me: RankInfo, spec: str | None, directory: Path) -> Placement:
    """Load the layout when heturun did not pass one; a single process needs none."""
    if spec is None and me.size == 1:
        anything = gpu(0) if cuda_device_count() else Device(LOCAL, "cpu", 0)
        return Placement("1x1", ((anything,),))
    return load_placement(spec, directory=directory)


def _wrong_size(me: RankInfo, placement: Placement) -> str:
    shape = placement.shape_text.replace("(s)", "s")
    started = "1 process was" if me.size == 1 else f"{me.size} processes were"
    fitting = [layout.name for layout in placement.siblings if layout.size == me.size]
    choose = f", or choose a --placement with {me.size} workers: {', '.join(fitting)}" if fitting else ""
    return (
        f"layout {placement.name} needs {placement.size} processes ({shape}), but {started} started; "
        f"start {placement.size}{choose}"
    )


@dataclass(frozen=True)
class PeerInfo:
    """Host and device information that each process publishes at the rendezvous."""

    host: str
    cuda: bool
    shares_gpu: bool
    cores: tuple[int, ...]  # CPU affinity of the process
    tunnel: bool = False  # whether the process's MPI, Gloo and NCCL are bound to a tunnel
    vendor: str = ""  # GPU vendor; "" without a GPU

    def to_text(self) -> str:
        return json.dumps([self.host, self.cuda, self.shares_gpu, self.cores, self.tunnel, self.vendor])

    @staticmethod
    def of(values: Any, rank: int) -> PeerInfo:
        """Build from the decoded JSON of `to_text`, which is untrusted."""
        try:
            host, cuda, shares_gpu, cores, tunnel, vendor = values
            affinity = tuple(int(core) for core in cores)
            return PeerInfo(str(host), bool(cuda), bool(shares_gpu), affinity, tunnel is True, str(vendor))
        except TypeError, ValueError:
            raise UntrustedMessage(f"rank {rank} sent a malformed description of itself: {values!r:.60}") from None


def nccl_fails(peers: Sequence[PeerInfo]) -> bool:
    """Return whether NCCL cannot serve these GPU ranks: several share a GPU, or one has none."""
    return any(peer.cuda for peer in peers) and not all(peer.cuda and not peer.shares_gpu for peer in peers)


def is_oversubscribed(peers: Sequence[PeerInfo], host: str, *, quota: float, ranks: int = 0) -> bool:
    """Return whether `host` has more ranks than cores, given the ranks' CPU affinities and the cgroup `quota`.

    Args:
        ranks: the number of ranks on the host, if `peers` lists only some. The others are assumed to share the peers'
            cores, unless the peers are pinned to different cores.
    """
    here = [peer for peer in peers if peer.host == host]
    cores = len({core for peer in here for core in peer.cores})
    together = len({peer.cores for peer in here}) == 1
    return max(len(here), ranks if together else 0) > cores or max(len(here), ranks) > quota


class World:
    """This process's view of the job. Built by `join_world`; `connect` joins the other processes.

    `num_stages`, `rows_per_stage` and `last_worker` describe this process's own pipeline; others may differ in depth.
    """

    def __init__(
        self, me: RankInfo, placement: Placement, *, timeout_s: float, control: LauncherConnection | None = None
    ) -> None:
        self.identity = me
        self.placement = placement
        self.timeout_s = timeout_s
        self.rank = me.rank
        self.size = me.size
        self.local_rank = me.local_rank
        self.local_size = me.local_size
        self.host = me.host
        self.launcher = me.launcher
        self.mpi = me.mpi
        self._workers = placement.workers()
        self.pipeline = self._workers[me.rank].pipeline
        self.stage = self._workers[me.rank].stage
        self.num_stages = placement.depths[self.pipeline]
        self.num_pipelines = placement.num_pipelines
        self.rows_per_stage = placement.rows_of(self.pipeline)
        self.last_worker = self.num_stages - 1  # worker with the model's last stage; `Worker` sets it from its plan
        self.address = os.environ.get("HETURUN_ADDRESS") or "127.0.0.1"
        provisional = layout_device(placement, me.rank)  # provisional until `select_device` has checked it
        self.device = provisional.device
        self.shares_gpu = provisional.shared
        self.device_option: str | None = None  # the value of --device
        self._device_selected = False
        self.amp_source = "flag"  # or "keyword" or "trainer": where the user sets mixed precision, for remedies
        self.oversubscribed = me.local_size > len(available_cores())  # if so, busy-waiting must be avoided
        self.uses_nccl = False  # whether replicas may all-reduce with NCCL; set by connect()
        self.uses_duplex = False  # whether transfers follow --nccl-duplex; set by choose_transport()
        self.mixes_vendors = False  # whether the peers have both NVIDIA and AMD GPUs; set by connect()
        self.uses_relay = False  # whether torch.distributed crosses hosts through the relay; set by connect()
        self._hosts = tuple(worker.device.host for worker in self._workers)
        self.replica_link: ReplicaLink | None = None  # link that --hetero emulates; set on all ranks or on none
        self.control = control
        self.incarnation = int(os.environ.get("HETURUN_INCARNATION", "0"))
        self.earlier_runs = 0  # number of earlier runs in this process; each run has its own store keys
        self.counts_runs = False  # whether a later run in this process will have `earlier_runs` set
        self.store: Any = None  # the job-wide store, after the rendezvous
        self.job_key: bytes | None = None  # set by the rendezvous, if the job has a key
        self._rendezvous: Rendezvous | None = None
        self._pipeline_store: Any = None
        self.peers: Sequence[PeerInfo] = ()  # the ranks that torch.distributed and MPI connect with this one
        self._connected = False
        self.has_connected = False  # stays true after `close`, since this run's keys in the store are used up
        self._spans_job = False  # whether torch.distributed spans the whole job
        self.uses_script_group = False  # whether torch's default group is the script's; set before connect()
        self.ended_group: object = None  # Accelerate's group, whose connections stay open until connect()
        self.job_group: Any = None  # the Gloo group of all ranks that torch.distributed spans, after connect()
        self._groups: list[Any] = []  # groups made next to the script's default group, which do not end with it
        self._pipeline_group: Any = None
        self.stage_threads: StageThreads | None = None  # replaces `pipeline_group` under --launcher threads
        self._communicator: Any = None
        self._visits: Counter[str] = Counter()
        share_progress(me, control)

    def select_device(self, option: str | None, *, quiet: bool = False) -> None:
        """Choose this rank's device as `--device option` asks, and log the choice unless `quiet`.

        Only the first call counts; if there has been none, `connect` calls this method with None.

        Raises:
            UserError: a GPU is asked for that is missing or that torch cannot use.
        """
        if self._device_selected:
            return
        self._device_selected = True
        self.device_option = option
        end_early_selection()
        if "HETURUN_ELSEWHERE" in os.environ and option != "cpu":  # a dry run for another host, with other GPUs
            return
        choice = choose_device(option, self.placement, self.identity)
        self.device = choice.device
        self.shares_gpu = choice.shared
        if choice.warning and not quiet:
            logger.warning(choice.warning)
        if choice.info and not quiet:
            logger.info(choice.info)

    @property
    def is_connected(self) -> bool:
        return self._connected

    @property
    def is_last_stage(self) -> bool:
        """Whether this worker holds the model's last stage, and so has the loss."""
        return self.stage == self.last_worker

    @property
    def hosts_of_pipeline(self) -> list[str]:
        """The host of each stage of this pipeline; before `connect`, as the layout names them."""
        return [self._hosts[rank] for rank in self.placement.ranks_of(self.pipeline)]

    @property
    def places(self) -> list[Place]:
        """Every worker of the job, by rank."""
        return [Place(worker.pipeline, worker.stage, self._hosts[worker.rank]) for worker in self._workers]

    @property
    def row(self) -> list[Place]:
        """The workers of this pipeline, by stage."""
        return [Place(self.pipeline, stage, host) for stage, host in enumerate(self.hosts_of_pipeline)]

    @property
    def remote_stages(self) -> frozenset[int]:
        """The stages of this pipeline that are on other hosts."""
        mine = self._hosts[self.rank]
        return frozenset(stage for stage, host in enumerate(self.hosts_of_pipeline) if host != mine)

    def replica_host(self, rank: int) -> str:
        """Return a rank's host as its replicas see it: an emulated link or `PRETEND_HOSTS` splits up a real host."""
        host = self._hosts[rank]
        pipeline = self._workers[rank].pipeline
        if self.replica_link is not None:
            return f"{host} {pipeline}"
        if pretended := os.environ.get(PRETEND_HOSTS):
            return f"{host} {pipeline * int(pretended) // self.num_pipelines}"
        return host

    def rank_of(self, pipeline: int, stage: int) -> int:
        return self.placement.ranks_of(pipeline)[stage]

    def last_rank_of(self, pipeline: int) -> int:
        """Return the rank that holds the model's last stage in a pipeline."""
        return self.rank_of(pipeline, self.last_worker if self.placement.is_rectangle else -1)

    # --- joining the others

    @naming_stalled_phases()
    def connect(self, *, everybody: bool = True) -> None:
        """Initialise torch.distributed (Gloo) with all ranks, or only with this pipeline's stages. Idempotent.

        Raises:
            PeerLost: some ranks did not join in time; the message names them and their hosts.
            UserError: an address, interface or port is unusable, or ranks are not on the hosts of the layout.
        """
        if self._connected:
            return
        self.select_device(None)
        self._connected = True
        self.has_connected = True
        if self.device.type == "cuda":
            torch.cuda.set_device(self.device)
        if not everybody:
            self._join_pipeline()
        elif self.size > 1:
            self._join_job()
        self.ended_group = None

    def _join_job(self) -> None:
        peers = self._rendezvous_job(self.control)
        self._choose_transport(peers, is_oversubscribed(peers, self.host, quota=cgroup_cpu_quota()))
        self._spans_job = True
        with self.waiting("connecting", range(self.size)):
            self._join_torch(PrefixStore("torch", self.store), self.rank, self.size)
            with self._creating_pipeline_group():
                rows = {pipeline: self.group(row) for pipeline, row in self.rows_of_ranks.items() if len(row) > 1}
            self._pipeline_group = rows.get(self.pipeline)

    def _join_pipeline(self) -> None:
        """Join the other stages of this pipeline, if they run in separate processes."""
        self.address = choose_address(os.environ, networks(), one_host=self.identity.one_host, towards=None)
        if self.identity.threads:
            return
        row = [self.rank_of(self.pipeline, stage) for stage in range(self.num_stages)]
        store = None
        if self.control is None:
            peers = dict(enumerate(self._rendezvous_job(None)))
            store = PrefixStore(f"pipeline {self.pipeline}", self.store)
        elif self.num_stages == 1:
            set_interface(os.environ, self.address, networks())  # --replica-transport nccl needs the interface
            peers = {self.rank: self._peer_info()}
        else:
            peers = self._rendezvous_pipeline(row)
            store = PrefixStore("torch", self._pipeline_store)
        # for the other pipelines on this host, heturun provides only the number of ranks
        crowded = is_oversubscribed(list(peers.values()), self.host, quota=cgroup_cpu_quota(), ranks=self.local_size)
        self._choose_transport([peers[rank] for rank in row], crowded)
        if self.num_stages > 1:
            with self._creating_pipeline_group():
                self._join_torch(store, self.stage, self.num_stages)
            self._pipeline_group = self.job_group

    def _creating_pipeline_group(self) -> AbstractContextManager[None]:
        """Return the context in which to create the stages' group; only CPU workers compete with its threads."""
        return non_preempting_threads() if self.device.type == "cpu" else nullcontext()

    def _join_torch(self, store: Any, rank: int, size: int) -> None:
        # the script's group may be NCCL-only or have another timeout
        if self.uses_script_group and dist.is_initialized():
            self.job_group = self.group(range(size))
            return
        self.uses_script_group = False
        timeout = timedelta(seconds=self.timeout_s)
        dist.init_process_group(self._gloo_backend(), store=store, rank=rank, world_size=size, timeout=timeout)
        self.job_group = dist.group.WORLD

    def _gloo_backend(self) -> str:
        if self.uses_relay:
            return relayed_gloo.register_backend()
        return "gloo"

    def _rendezvous_job(self, control: LauncherConnection | None) -> list[PeerInfo]:
        """Rendezvous with all ranks of the job and check that they are on the layout's hosts."""
        self.open_store(control)
        peers = self._wait_for_all(self.store, range(self.size))
        self._hosts = tuple(peer.host for peer in peers)
        self._check_hosts()
        return peers

    def _rendezvous_pipeline(self, row: Sequence[int]) -> dict[int, PeerInfo]:
        """Rendezvous with this pipeline's stages in a store of their own (heturun only)."""
        assert self.control is not None
        self._pipeline_store = pipeline_store(  # served by stage 0; the reference keeps it alive
            self.control,
            self.address,
            networks(),
            name=f"pipeline {self.pipeline} ({self.incarnation})",
            serves=self.stage == 0,
            timeout_s=self.timeout_s,
        )
        return dict(zip(row, self._wait_for_all(self._pipeline_store, row), strict=True))

    def _choose_transport(self, peers: Sequence[PeerInfo], oversubscribed: bool) -> None:
        """Set the transport choices on which all of `peers` must agree."""
        self.peers = peers
        self.shares_gpu = nccl_fails(peers)
        self.oversubscribed = oversubscribed
        self.uses_relay = is_relayed() and len({peer.host for peer in peers}) > 1
        has_own_gpu = self.device.type == "cuda" and not self.shares_gpu
        # Under ROCm, torch's "nccl" is RCCL, which cannot connect to NCCL.
        self.mixes_vendors = len({peer.vendor for peer in peers if peer.cuda}) > 1
        if self.mixes_vendors and self.stage == 0 and (self.pipeline == 0 or len(peers) < self.size):
            logger.info("NCCL cannot connect NVIDIA and AMD GPUs, so tensors are sent through host memory")
        self.uses_nccl = has_own_gpu and not self.uses_relay and not self.mixes_vendors and dist.is_nccl_available()

    def open_store(self, control: LauncherConnection | None) -> None:
        """Open the job-wide store, unless it is open. All ranks call this; `connect` does so if it needs the store."""
        if self.store is not None:
            return
        run = f"/run {self.earlier_runs}" if self.earlier_runs else ""
        rendezvous = open_store(self.identity, control, timeout_s=self.timeout_s, rank_zero=self._name([0]), run=run)
        self._rendezvous = rendezvous  # the reference keeps the store alive
        if self.counts_runs:
            keep_serving(self.identity, rendezvous)
        self.address = rendezvous.address
        self.job_key = rendezvous.key
        attempt = "0"
        if self.identity.external_store:  # torchrun's store outlives a restart
            rounds = PrefixStore(f"heturun/rounds{run}", rendezvous.store)
            attempt = agree_on_round(rounds, self.rank, self.size, timeout_s=self.timeout_s, name=self._name)
        self.store = PrefixStore(f"heturun/{attempt}{run}", rendezvous.store)

    def _peer_info(self) -> PeerInfo:
        tunnel = bool(os.environ.get(TUNNEL_VARIABLE))
        return PeerInfo(self.host, self.device.type == "cuda", self.shares_gpu, available_cores(), tunnel, gpu_vendor())

    def _wait_for_all(self, store: Any, ranks: Sequence[int]) -> list[PeerInfo]:
        """Publish this rank's `PeerInfo` and return those of all `ranks`."""
        keys = {rank: f"joined/{rank}" for rank in ranks}
        try:
            store.set(keys[self.rank], self._peer_info().to_text())
            wait_for_keys(store, list(keys.values()), self.timeout_s)
            return [PeerInfo.of(read_value(store, key), rank) for rank, key in keys.items()]
        except UntrustedMessage:
            raise
        except RuntimeError as error:
            missing = self._missing(lambda rank: bool(store.check([keys[rank]])), ranks)
            raise PeerLost(f"{missing} not joined after {self.timeout_s:g} s") from error

    def _missing(self, is_here: Callable[[int], bool], ranks: Iterable[int]) -> str:
        """Describe the absent ranks, as in "ranks 2, 3 (w1) have". A lost store means that rank 0 is absent."""
        try:
            absent = [rank for rank in ranks if not is_here(rank)]
        except RuntimeError:
            absent = [0]
        return f"{self._name(absent)} {'has' if len(absent) == 1 else 'have'}" if absent else "some rank has"

    def _name(self, ranks: Sequence[int]) -> str:
        """Describe ranks, as in "ranks 2, 3 (w1)"."""
        hosts = ", ".join(dict.fromkeys(self._hosts[rank] for rank in ranks if self._hosts[rank] != LOCAL))
        word = "rank" if len(ranks) == 1 else "ranks"
        return f"{word} {', '.join(map(str, ranks))}" + (f" ({hosts})" if hosts else "")

    def _check_hosts(self) -> None:
        """Without heturun, check that ranks run where the layout puts them, if the layout names the actual hosts."""
        wanted = [worker.device.host for worker in self._workers]
        if self.launcher == "heturun" or not set(wanted) <= set(self._hosts):
            return
        for rank, (host, here) in enumerate(zip(wanted, self._hosts, strict=True)):
            if host != here:
                raise UserError(
                    f"layout {self.placement.name} assigns rank {rank} to {host}, but {self.launcher} started it on "
                    f"{here}; start the job with heturun, which places the ranks according to the layout"
                )

    # --- groups

    def group(self, ranks: Sequence[int], backend: str = "gloo", *, max_sms: int = 0, **arguments: Any) -> Any:
        """Create a process group. All ranks of the job must create all groups, in the same order.

        Args:
            max_sms: if not 0, the most SMs that a kernel of this NCCL group may take.
            arguments: further arguments of `dist.new_group`.
        """
        arguments.setdefault("timeout", timedelta(seconds=self.timeout_s))
        if backend == "gloo":
            backend = self._gloo_backend()
        if "nccl" in backend:
            arguments |= nccl_group_arguments(self.device, max_sms=max_sms)
        group = dist.new_group(list(ranks), backend=backend, **arguments)
        if self.uses_script_group:
            self._groups.append(group)
        return group

    def standalone_group(self, store: Any, rank: int, size: int) -> Any:
        """Create a Gloo group that torch.distributed does not know of, and so does not destroy."""
        timeout = timedelta(seconds=self.timeout_s)
        if self.uses_relay:
            return relayed_gloo.relayed_group(store, rank, size, timeout)
        return dist.ProcessGroupGloo(store, rank, size, timeout)

    def store_of_pipeline(self, name: str) -> Any:
        """Return a part of the store for the workers of this pipeline, if it has a `pipeline_group`."""
        return PrefixStore(f"{name} {self.pipeline}", self._pipeline_store if self.store is None else self.store)

    def pipeline_group(self) -> dist.ProcessGroup | None:
        """Return the process group of this pipeline's stages, after `connect`; None for one stage or for threads."""
        group: dist.ProcessGroup | None = self._pipeline_group
        return group

    @property
    def rows_of_ranks(self) -> dict[int, list[int]]:
        """The torch.distributed ranks of each pipeline's stages, for all pipelines that create groups together."""
        if not self._spans_job:
            return {self.pipeline: list(range(self.num_stages))}
        return {pipeline: list(self.placement.ranks_of(pipeline)) for pipeline in range(self.num_pipelines)}

    def pipeline_comm(self) -> Any:
        """Return the mpi4py communicator whose rank s is stage s of this pipeline, or None without MPI. Collective."""
        if not self.mpi:
            return None
        if self._communicator is None:
            everyone = import_mpi().COMM_WORLD
            whole = everyone.Get_size() == self.num_stages and everyone.Get_rank() == self.stage
            self._communicator = everyone if whole else everyone.Split(self.pipeline, self.stage)
        return self._communicator if self._communicator.Get_size() == self.num_stages else None

    def barrier(self, what: str = "a barrier") -> None:
        """Wait for all ranks that torch.distributed spans, for as long as any rank reports progress.

        Call it between a start-up phase and any direct use of torch.distributed, whose timeouts are fixed.
        """
        if self._spans_job or self._pipeline_group is not None:
            row = [self.rank_of(self.pipeline, stage) for stage in range(self.num_stages)]
            with naming_stalled_phases(), self.waiting(what, range(self.size) if self._spans_job else row):
                barrier(self.job_group, self.timeout_s)

    def broadcast_from_zero(self, value: Any) -> Any:
        """Return rank 0's JSON-able `value`; all ranks call it, after `connect`."""
        self.barrier("a value of rank 0")
        with self.waiting("a value of rank 0", [0]):
            return broadcast_value(value, self.job_group, source=0)

    def gather_to_zero(self, value: Any) -> list[Any] | None:
        """Return every rank's JSON-able `value` on rank 0, and None on the others; all call it, after `connect`."""
        self.barrier("gathering results")
        with self.waiting("gathering results", range(self.size)):
            return gather_values_at(value, self.job_group, receiver=0)

    @contextmanager
    def waiting(self, what: str, ranks: Sequence[int]) -> Iterator[None]:
        """Turn a failed wait for `ranks` into a `PeerLost` that names the ranks that have not reached this point."""
        key = f"at/{what}/{len(ranks)}/"
        self._visits[key] += 1
        visit = self._visits[key]
        store = self._pipeline_store if self.store is None else self.store
        try:
            if store is not None:
                store.set(f"{key}{self.rank}", str(visit))
            yield
        except RuntimeError as error:
            if isinstance(error, PeerLost) or not is_secondary(error):
                raise
            missing = self._missing(lambda rank: self._visit(store, f"{key}{rank}") >= visit, ranks)
            why = one_line(error)
            waited = f"disconnected or kept the others waiting for {self.timeout_s:g} s"
            raise PeerLost(f"{what}: {missing} {waited} ({why})") from error

    @staticmethod
    def _visit(store: Any, key: str) -> int:
        stored = read_value(store, key) if store.check([key]) else 0
        return stored if isinstance(stored, int) else 0

    # --- shutdown

    @property
    def has_lost_groups(self) -> bool:
        """Whether the script has destroyed its process group, and with it the job's groups."""
        return self.uses_script_group and self._spans_job and not dist.is_initialized()

    def close(self) -> None:
        """Destroy the job's process groups at the end of a successful job."""
        if self._spans_job:
            self._leave_store()
        has_groups = self._pipeline_group is not None or self._spans_job
        if has_groups and dist.is_initialized():  # a script may have destroyed them after a refusal
            own_groups = self._groups[::-1] if self.uses_script_group else [dist.group.WORLD]
            for group in own_groups:
                dist.destroy_process_group(group)
        if has_groups:
            freeze_objects_in_forks()  # garbage may still hold a group, whose destructor would crash a loader process
        self._groups = []
        self.ended_group = None
        stop_sharing_progress()
        self.store = self.job_group = self._pipeline_group = self._pipeline_store = self._rendezvous = None
        self._spans_job = self._connected = False

    def _leave_store(self) -> None:
        """Let rank 0, which serves the store, leave last. A peer that dies now only causes a warning."""
        keys = [f"left/{rank}" for rank in range(self.size)]
        try:
            self.store.set(keys[self.rank], "")
            if self.rank == 0:
                self.store.wait(keys, timedelta(seconds=min(self.timeout_s, _SHUTDOWN_S)))
        except RuntimeError as error:
            logger.warning(f"warning: a rank did not shut down cleanly: {one_line(error)}")


# Agree on a fresh key prefix in torchrun's store, which keeps the keys of earlier attempts across restarts.
#
#     rank r   set request/r = nonce ──►            ──► get answer/nonce ──► set confirmed/round/r
#     rank 0                       set answer/nonce = round                          ──► waits for all
#
# TORCHELASTIC_RESTART_COUNT cannot serve as the prefix: each agent counts only the failures on its own node. Nonces
# and rounds are random, so no stale key is mistaken for a new one, at whichever point an earlier attempt was
# interrupted.


def agree_on_round(store: Any, rank: int, size: int, *, timeout_s: float, name: Callable[[Sequence[int]], str]) -> str:
    """Return a name that all ranks of this attempt share and no earlier attempt had. All ranks call it.

    Args:
        name: describes ranks in errors.

    Raises:
        PeerLost: a rank did not arrive in time.
    """
    if rank == 0:
        return _announce(store, size, timeout_s, name)
    nonce = secrets.token_hex(8)
    try:
        store.set(f"request/{rank}", nonce)
        wait_for_keys(store, [f"answer/{nonce}"], timeout_s)
        agreed: str = store.get(f"answer/{nonce}").decode()
        store.set(f"confirmed/{agreed}/{rank}", "yes")
    except UntrustedMessage:
        raise
    except RuntimeError as error:
        raise PeerLost(f"{name([0])} has not joined after {timeout_s:g} s") from error
    return agreed


def _announce(store: Any, size: int, timeout_s: float, name: Callable[[Sequence[int]], str]) -> str:
    """Answer every rank's newest request until all have confirmed the round."""
    agreed = secrets.token_hex(8)
    deadline = ProgressDeadline(timeout_s)
    missing = list(range(1, size))
    answered = set[str]()
    while missing := [rank for rank in missing if not store.check([f"confirmed/{agreed}/{rank}"])]:
        if deadline.expired():
            raise PeerLost(f"{name(missing)} {'has' if len(missing) == 1 else 'have'} not joined after {timeout_s:g} s")
        nonces = {store.get(f"request/{rank}").decode() for rank in missing if store.check([f"request/{rank}"])}
        for nonce in nonces - answered:
            store.set(f"answer/{nonce}", agreed)
        answered |= nonces
        time.sleep(POLL_S)
    return agreed


# A Gloo barrier whose deadline moves while ranks make progress.
#
# Gloo's own timeouts are fixed, and break the group when they expire. So a thread waits with no timeout, and the
# caller keeps the deadline. A peer that exits is still noticed at once.


def barrier(group: Any, timeout_s: float) -> None:
    """Return when all ranks of a Gloo group have called it.

    Raises:
        RuntimeError: a rank has gone away, or none has made progress for `timeout_s`. The group is then unusable.
    """
    peers = range(1, group.size()) if group.rank() == 0 else range(1)
    token = torch.zeros(1, dtype=torch.uint8, device="cpu")
    errors = list[RuntimeError]()

    def meet() -> None:
        try:
            for transfer in (group.recv, group.send) if group.rank() == 0 else (group.send, group.recv):
                for peer in peers:
                    transfer([token], peer, _TAG).wait(_FOR_EVER)
        except RuntimeError as error:
            errors.append(error)

    deadline = ProgressDeadline(timeout_s)
    thread = threading.Thread(target=meet, name="barrier", daemon=True)
    thread.start()
    try:
        thread.join(deadline.poll_s)
        while thread.is_alive():
            if deadline.expired():
                raise dist.DistError("timed out")
            thread.join(deadline.poll_s)
    except BaseException:
        for peer in peers:  # a wait that times out closes the group's connections, which wakes the thread
            with suppress(RuntimeError):
                group.recv([token], peer, _UNUSED_TAG).wait(timedelta(milliseconds=1))
        thread.join(_WAKE_S)
        raise
    if errors:
        raise errors[0]
