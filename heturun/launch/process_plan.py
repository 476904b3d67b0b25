"""Process planning: from a cluster, a layout and a command to the list of processes. Nothing is started here.

    cluster  w0: 8 workers, w1: 8        layout pipe_2_2                    processes, by rank
                                         w0:gpu0  w1:gpu0    --------->     0 w0 0/0   1 w0 1/0
                                         w0:gpu1  w1:gpu1                   2 w1 0/1   3 w1 1/1    (stage/pipeline)

Without a layout, every host runs one process per worker, and each process is a pipeline of one stage.
"""

import json
import math
import re
import shlex
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import override

from heturun.launch.allocation import Allocation, fits_exactly, on_allocation, with_room_for
from heturun.launch.cluster_config import LOCAL, Cluster, Node
from heturun.launch.credentials import without_secrets
from heturun.launch.roles import Helper, helpers_of
from heturun.launch.script_options import ScriptOptions
from pipeline.cluster.launcher_client import COORDINATOR
from pipeline.cluster.secure.channel import LOST_S, OUTAGE_S
from pipeline.cluster.tunnel import tunnel_variables
from pipeline.core import attempt
from pipeline.core.config.base import FIT
from pipeline.core.deadlines import DEFAULT_TIMEOUT_S
from pipeline.core.extra_arguments import STARTED_FOR
from pipeline.core.io.formatting import plural
from pipeline.core.python_command import SPLIT_ENTRY, module_of
from pipeline.core.server_ring import check_server_replicas
from pipeline.core.training_script import TrainingScript, find_training_script
from pipeline.placement import (
    DEFAULT_FILE,
    Device,
    Placement,
    check,
    cpu,
    gpu,
    grid,
    load_placement,
    rgpu,
    spread,
)
from pipeline.sync.registry import SERVED, is_elastic

LONGEST_OUTAGE_S = 7 * 86400  # the timers of TCP overflow after some weeks
MIRRORED = ("PATH", "PYTHONPATH", "VIRTUAL_ENV", "CONDA_PREFIX")  # copied exactly; unset if unset here
FORWARDED = re.compile(
    r"LD_LIBRARY_PATH|CONDA_DEFAULT_ENV|LANG|LC_.*|TZ|PYTHON.*|OMP_.*|MKL_.*|OPENBLAS_.*|KMP_.*|GOMP_.*|NCCL_.*|GLOO_.*"
    r"|UCX_.*|FI_.*|OMPI_MCA_(?!orte|ess|pmix|initial).*|TORCH.*|PYTORCH_.*|CUDA_(?!VISIBLE_DEVICES).*|HF_.*"
    r"|TRANSFORMERS_.*|TOKENIZERS_.*|ACCELERATE_.*|WANDB_(?!SERVICE$).*|MLFLOW_.*|IMAGENET_.*|HETURUN_.*"
)
OUTER_JOB_VARIABLES = re.compile(
    r"PMIX_.*|PMI_.*|PRTE_(?!MCA).*|OMPI_(COMM_WORLD|UNIVERSE|FILE|FIRST|NUM|APP)_.*|(LOCAL_|GROUP_)?(RANK|WORLD_SIZE)"
    r"|HETURUN_(HOST|PIPELINE|STAGE|PLACEMENT|ADDRESS|INTERFACE|CONTROL|KEY|HELPER|SERVERS|INCARNATION|THREADS|LOST_AFTER)"
    r"|HETURUN_(HOST_DIRECTORY|ATTEMPT|RELAY_GATEWAY|PROBE|START_AFRESH|RESTART|COMPARES|JOURNAL|(LOCAL_)?WORLD_SIZE)"
)


@dataclass(frozen=True, kw_only=True)
class Process:
    """One worker process. `env` holds the variables specific to it."""

    rank: int
    pipeline: int
    stage: int
    host: str
    device: str
    local_rank: int
    env: Mapping[str, str]

    @property
    def where(self) -> str:
        """The prefix of its output lines: host/stage/pipeline, such as "w1/0/2"."""
        return f"{self.host}/{self.stage}/{self.pipeline}"

    @property
    def log_name(self) -> str:
        return f"rank{self.rank}-{self.host}-stage{self.stage}-pipeline{self.pipeline}.log"

    @override
    def __str__(self) -> str:
        return f"rank {self.rank} ({self.host}, stage {self.stage}, pipeline {self.pipeline})"


@dataclass(frozen=True, kw_only=True)
class ProcessPlan:
    """The processes of a job in rank order, their common settings, and notes for the user."""

    cluster: Cluster
    placement: Placement | None
    processes: tuple[Process, ...]
    helpers: tuple[Helper, ...]  # all helpers that the job may start
    command: tuple[str, ...]
    options: ScriptOptions  # parsed from the command and `env`
    directory: str
    env: Mapping[str, str | None]  # variables for every process; None unsets a variable
    notes: tuple[str, ...]
    default_min_replicas: int | None  # the command's --min-replicas; None if the job is not elastic
    server_copies: int  # replication factor of the parameter servers' shards
    outage_s: int = OUTAGE_S  # how long the connections of an elastic job outlast a host's silence
    allocation: Allocation | None = None  # the Slurm job, if the processes on its nodes run as job steps
    is_ddp: bool = False  # whether the command is a program for torchrun, under --ddp
    terminals: Mapping[str, int] = field(default_factory=dict)  # terminal width of each stream that gets one

    @property
    def nodes(self) -> tuple[Node, ...]:
        """The hosts on which workers run."""
        used = {process.host for process in self.processes}
        return tuple(node for node in self.cluster.nodes if node.host in used)

    @property
    def all_nodes(self) -> tuple[Node, ...]:
        """The hosts of the workers and of all possible helpers."""
        used = {node.host for node in self.nodes}
        more = dict.fromkeys(helper.host for helper in self.helpers if helper.host not in used)
        return (*self.nodes, *map(self.node, more))

    def who(self, rank: int) -> Process | Helper:
        """Return the worker or helper with this rank."""
        candidates: list[Process | Helper] = [*self.processes, *self.helpers]
        return next(candidate for candidate in candidates if candidate.rank == rank)

    def node(self, host: str) -> Node:
        """Return the cluster's entry for `host`, or a default one: the launching host need not be in the cluster."""
        return next((node for node in self.cluster.nodes if node.host == host), Node(host=host))

    def pipelines(self) -> tuple[tuple[Process, ...], ...]:
        """Return the processes grouped by pipeline, in stage order."""
        numbers = sorted({process.pipeline for process in self.processes})
        return tuple(tuple(p for p in self.processes if p.pipeline == number) for number in numbers)

    @property
    def program_rank(self) -> int | None:
        """Under --split, the rank that runs the program."""
        return self.processes[-1].rank if module_of(self.command) == SPLIT_ENTRY else None

    @property
    def lost_s(self) -> int:
        """Seconds after which an unresponsive host counts as lost; longer for elastic jobs, which outlast outages."""
        return self.outage_s if self.default_min_replicas is not None else LOST_S

    @property
    def training_script(self) -> TrainingScript | None:
        """The heturun training script that the command runs, if any."""
        if self.is_ddp:
            return None
        return find_training_script(self.command, Path(self.directory))

    @property
    def complete_command(self) -> tuple[str, ...]:
        """The command with an explicit --placement, for processes that heturun does not start itself."""
        if self.placement is None or self.training_script is None or self.options.placement is not None:
            return self.command
        gpu_shape = self.placement.is_shape and self.placement.rows[0][0].kind == "gpu"  # a bare shape means CPUs
        device = ("--device", "cuda") if gpu_shape and self.options.device is None else ()
        return (*self.command, "--placement", self.placement.name, *device)

    def worlds(self) -> tuple[tuple[Process, ...], ...]:
        """Return the MPI worlds: one per pipeline, with the stages as ranks; without a layout, one for all."""
        return (self.processes,) if self.placement is None else self.pipelines()

    def on(self, host: str) -> tuple[Process, ...]:
        return tuple(process for process in self.processes if process.host == host)


def plan_job(
    cluster: Cluster,
    placement: Placement | None,
    command: Sequence[str],
    *,
    directory: str,
    env: Mapping[str, str | None],
    options: ScriptOptions | None = None,
    launching_host: str = LOCAL,
) -> ProcessPlan:
    """Assign every process of the job to a host.

    Args:
        options: the options in `command` and `env`, if the caller has parsed them already.
        launching_host: this machine, which runs the coordinator if the cluster has no servers.

    Raises:
        UserError: the layout does not fit the cluster, or there are fewer servers than --server-replicas.
    """
    if options is None:
        options = ScriptOptions.parse(command, env)
    served = options.synchroniser in SERVED
    copies = options.server_replicas if served else 1
    check_server_replicas(copies, max(1, cluster.servers))
    notes = [_servers_note(cluster, served=served)] if cluster.servers or served else []
    if placement is None:
        processes = _without_layout(cluster)
    else:
        limits = cluster.limits
        if options.device == "cpu":  # the layout's GPUs need not exist
            limits = {host: host_limits._replace(gpus=None) for host, host_limits in limits.items()}
        check(placement, limits)
        processes = _with_layout(cluster, placement)
        notes += _idle_note(cluster, placement, processes)
    several = processes[-1].pipeline > 0 or served
    elastic = several and is_elastic(options.synchroniser, script=_script(command, Path(directory)))
    helpers = helpers_of(cluster, launching_host, workers=len(processes), served=served)
    servers = {helper.name: helper.host for helper in helpers if helper.role.keeps_weights}
    env = dict(env)
    if servers:
        env["HETURUN_SERVERS"] = json.dumps(servers)
    script = find_training_script(command, Path(directory))
    if script is None or FIT in script.tasks or env.get(attempt.VARIABLE):  # --replan needs the chief
        env[STARTED_FOR] = _assumptions(options, cluster)
    outage_s = OUTAGE_S
    coordinator = next(helper for helper in helpers if helper.name == COORDINATOR)
    replans = bool(env.get(attempt.VARIABLE))  # a --replan job does not wait for a host, but continues without it
    if elastic and not replans and _may_need_host(processes, coordinator.host, min_replicas=options.min_replicas):
        outage_s = max(OUTAGE_S, _timeout_s(options, script, env))
    return ProcessPlan(
        cluster=cluster,
        placement=placement,
        processes=processes,
        helpers=helpers,
        command=tuple(command),
        options=options,
        directory=directory,
        env=env,
        notes=tuple(notes),
        default_min_replicas=options.min_replicas if elastic else None,
        server_copies=copies,
        outage_s=outage_s,
    )


def _may_need_host(processes: Sequence[Process], coordinator_host: str, *, min_replicas: int) -> bool:
    """Return whether an elastic job may be unable to continue without some host other than its coordinator's."""
    places = {(process.pipeline, process.host) for process in processes}
    pipelines = len({process.pipeline for process in processes})
    if len(places) > pipelines:  # a pipeline spans hosts; it may be the last one left, and cannot save while cut in two
        return True
    on_host = Counter(host for _, host in places if host != coordinator_host)
    return any(pipelines - count < min_replicas for count in on_host.values())


def _timeout_s(options: ScriptOptions, script: TrainingScript | None, env: Mapping[str, str | None]) -> int:
    """Return the workers' --timeout, as far as the command, the script's keywords and the environment show it."""
    texts = [options.flags.get("--timeout")]
    if script is not None and FIT in script.tasks:
        texts += script.api_call().keywords.get("timeout", ())[1:]
    texts.append(env.get("HETURUN_TIMEOUT"))
    for text in filter(None, texts):
        with suppress(ValueError):  # the script reports an invalid value itself
            return math.ceil(min(float(text), LONGEST_OUTAGE_S))
    return math.ceil(DEFAULT_TIMEOUT_S)


def _assumptions(options: ScriptOptions, cluster: Cluster) -> str:
    """Return what the plan has assumed, as JSON, so that `fit` can check its keyword arguments against it."""
    return json.dumps(
        {
            "placement": options.placement,
            "sync": options.synchroniser,
            "chief": cluster.chief.host,
            "checkpoint": options.checkpoint,
            "server_replicas": options.server_replicas,
            "min_replicas": options.min_replicas,
        }
    )


def as_threads(plan: ProcessPlan) -> ProcessPlan:
    """Return the plan for one local process, as rank 0, that runs every worker as a thread."""
    first = plan.processes[0]
    env = {**first.env, "HETURUN_THREADS": "1"}
    note = f"--launcher threads: one process runs all {len(plan.processes)} workers, as threads"
    return replace(plan, processes=(replace(first, env=env),), notes=(*plan.notes, note), default_min_replicas=None)


def layout_of(command: Sequence[str], options: ScriptOptions, *, directory: Path) -> Placement | None:
    """Return a command's layout: its `--placement`, else the device_list.py next to its script, else None.

    Raises:
        UserError: as `load_placement`.
    """
    script = _script(command, directory)
    beside = script.parent if script is not None else directory
    if options.placement is None and (script is None or not (beside / DEFAULT_FILE).is_file()):
        return None
    return load_placement(options.placement, directory=beside)


def fallback_layout(options: ScriptOptions, layout: Placement, cluster: Cluster, *, gpus: int) -> Placement | None:
    """Return a layout for this machine if the shipped `my_device`, which names other hosts, was left as the default.

    Returns None if the user chose the layout or it may fit the cluster. `gpus` is this machine's GPU count.
    """
    node, *others = cluster.nodes
    if options.placement is not None or others or layout.rows != _shipped_default_rows() or node.host in layout.hosts:
        return None
    return _default_shape(options, node.workers, on_gpus=gpus >= node.workers)


def _default_shape(options: ScriptOptions, workers: int, *, on_gpus: bool = False) -> Placement:
    stages = 1 if workers % 2 or options.schedule == "dp" else 2
    return grid(stages, workers // stages, gpu if on_gpus else cpu)


def layout_in_allocation(
    allocation: Allocation, cluster: Cluster, command: Sequence[str], options: ScriptOptions, *, directory: Path
) -> tuple[Cluster, Placement | None, list[str]]:
    """Return the allocation's `cluster` with room for the command's layout, that layout on its nodes, and notes.

    The shipped default layout is replaced by a shape of all workers, unless that layout fits the allocation.
    """
    layout = layout_of(command, options, directory=directory)
    gpus = sum(node.gpus or 0 for node in cluster.nodes)
    nodes = f"Slurm job {allocation.job}: {plural(len(cluster.nodes), 'node')}, {plural(gpus, 'GPU')}"
    if layout is None:
        return cluster, None, [f"{nodes}, {plural(cluster.workers, 'worker')}"]
    default = options.placement is None and layout.rows == _shipped_default_rows()
    if default and not (fits_exactly(layout, cluster) and all(node.gpus for node in cluster.nodes)):
        layout = _default_shape(options, cluster.workers)
    layout = on_allocation(layout, allocation, device=options.device)
    return with_room_for(layout, cluster), layout, [f"{nodes}; layout {layout.name} ({layout.shape_text})"]


def cluster_for(layout: Placement | None, *, servers: int) -> Cluster:
    """Return the smallest cluster that holds a layout; without one, a single worker."""
    workers = Counter([LOCAL] if layout is None else [worker.device.host for worker in layout.workers()])
    nodes = [Node(host=host, workers=number) for host, number in workers.items()]
    return Cluster((replace(nodes[0], chief=True, servers=servers), *nodes[1:]), from_file=False)


def _shipped_default_rows() -> tuple[tuple[Device, ...], ...]:
    """Return the rows of the shipped `my_device`: four pipelines of four stages on two hosts."""
    return tuple(tuple(rgpu(host, first + stage) for host in ("w0", "w1") for first in (0, 4)) for stage in range(4))


def fallback_note(fallback: Placement, layout: Placement, *, device: str | None = None) -> str:
    """Return the note that explains which layout is used instead, and why."""
    on_gpus = fallback.rows[0][0].kind == "gpu"
    where = "this machine" if device else f"this machine's {'GPUs' if on_gpus else 'CPUs'}"
    flag = " --device cuda" if on_gpus and not device else ""
    return (
        f"layout {layout.name} is for hosts {', '.join(layout.hosts)}; on {where}, using --placement {fallback.name} "
        f"({fallback.shape_text}){flag}; to choose another, pass --placement or edit my_device in device_list.py"
    )


def on_cluster(
    placement: Placement, cluster: Cluster, *, local_names: Collection[str], here: Collection[str]
) -> Placement:
    """Rename a layout's hosts to the cluster's names, matching aliases of this machine and w0 to w0.example.org.

    `here` lists the cluster's hosts that are this machine. A shape that this machine cannot hold spreads over the
    cluster, starting with the chief.

    Raises:
        UserError: a shape exceeds a cluster of several hosts.
    """
    hosts = [node.host for node in cluster.nodes]

    def name(host: str) -> str:
        if host in hosts:
            return host
        matches = list(here) if host in local_names else []
        if not matches:
            short_name = host.partition(".")[0]
            matches = [other for other in hosts if other.partition(".")[0] == short_name]
        return matches[0] if len(matches) == 1 else host

    def move(device: Device) -> Device:
        return replace(device, host=name(device.host))

    if placement.is_shape and len(hosts) > 1:
        chief_first = sorted(cluster.nodes, key=lambda node: not node.chief)
        workers = {node.host: node.workers for node in chief_first}
        if placement.size > workers.get(name(LOCAL), 0):
            return spread(placement, workers)
    return replace(placement, rows=tuple(tuple(map(move, row)) for row in placement.rows)).on_cluster(hosts)


def common_environment(
    environ: Mapping[str, str],
    *,
    cluster: Cluster,
    given: Mapping[str, str],
    timeout_s: float | None,
    own_bin: str,
) -> dict[str, str | None]:
    """Return the variables for all processes. `--env` overrides the cluster file's `env`, which overrides `environ`.

    `own_bin`, the directory of heturun's Python, is prepended to PATH if it is missing there.
    """
    here = {
        name: value for name, value in environ.items() if FORWARDED.fullmatch(name) and not is_outer_job_variable(name)
    }
    mirrored = {name: environ.get(name) for name in MIRRORED}
    path = mirrored["PATH"] or "/usr/local/bin:/usr/bin:/bin"
    mirrored["PATH"] = path if own_bin in path.split(":") else f"{own_bin}:{path}"
    # torch warns of hosts without reverse DNS on every connection; its errors are still shown
    defaults = {"PYTHONUNBUFFERED": "1", "TORCH_CPP_LOG_LEVEL": "ERROR"}
    defaults["CUDA_DEVICE_ORDER"] = "PCI_BUS_ID"  # as nvidia-smi numbers GPUs; CUDA's default is fastest first
    timeout = {} if timeout_s is None else {"HETURUN_TIMEOUT": f"{timeout_s:g}"}
    return {**defaults, **here, **mirrored, **cluster.env, **given, **timeout}


def is_outer_job_variable(name: str) -> bool:
    """Return whether a variable belongs to a job that heturun itself runs in, and so must not be forwarded."""
    return OUTER_JOB_VARIABLES.fullmatch(name) is not None


def shown(command: Sequence[str]) -> str:
    """Return the command as a shell line for people to read, with its tokens and passwords masked."""
    return shlex.join(without_secrets(command))


def _script(command: Sequence[str], directory: Path) -> Path | None:
    """Return the Python script that a command runs: its training script, else the first .py file that it names."""
    script = find_training_script(command, directory)
    if script is not None:
        return None if script.is_installed else script.path
    return next((directory / word for word in command if word.endswith(".py") and (directory / word).is_file()), None)


def _with_layout(cluster: Cluster, placement: Placement) -> tuple[Process, ...]:
    workers = placement.workers()
    on_host = Counter(worker.device.host for worker in workers)
    shared = {"WORLD_SIZE": str(len(workers)), "HETURUN_PLACEMENT": placement.to_json()}
    return tuple(
        _process(
            cluster.node(worker.device.host),
            rank=worker.rank,
            stage=worker.stage,
            pipeline=worker.pipeline,
            local_rank=worker.local_rank,
            device=f"{worker.device.kind}{worker.device.index}",
            env={**shared, "LOCAL_WORLD_SIZE": str(on_host[worker.device.host])},
        )
        for worker in workers
    )


def _without_layout(cluster: Cluster) -> tuple[Process, ...]:
    places = [(node, local_rank) for node in cluster.nodes for local_rank in range(node.workers)]
    return tuple(
        _process(
            node,
            rank=rank,
            stage=0,
            pipeline=rank,
            local_rank=local_rank,
            device=f"gpu{local_rank % node.gpus}" if node.gpus else "-",
            env={"WORLD_SIZE": str(len(places)), "LOCAL_WORLD_SIZE": str(node.workers)},
        )
        for rank, (node, local_rank) in enumerate(places)
    )


def _process(
    node: Node, *, rank: int, stage: int, pipeline: int, local_rank: int, device: str, env: Mapping[str, str]
) -> Process:
    rank_variables = {
        "RANK": str(rank),
        "LOCAL_RANK": str(local_rank),
        "HETURUN_HOST": node.host,
        "HETURUN_STAGE": str(stage),
        "HETURUN_PIPELINE": str(pipeline),
    }
    interface = {} if node.interface is None else {"HETURUN_INTERFACE": node.interface}
    interface |= {} if node.tunnel is None else tunnel_variables(node.tunnel)
    return Process(
        rank=rank,
        pipeline=pipeline,
        stage=stage,
        host=node.host,
        device=device,
        local_rank=local_rank,
        env={**rank_variables, **interface, **env},
    )


def _servers_note(cluster: Cluster, *, served: bool) -> str:
    if not cluster.servers:
        return f"servers: none in the cluster; the job needs one, which is started on {cluster.chief.host}"
    host = next(node.host for node in cluster.nodes if node.servers)
    if served:
        return f"servers: {cluster.servers} in the cluster run as parameter servers; the coordinator is on {host}"
    used = "it" if cluster.servers == 1 else "one of them, on the first such host,"
    return f"servers: {cluster.servers} in the cluster; {used} is started on {host} if the job needs a coordinator"


def _idle_note(cluster: Cluster, placement: Placement, processes: Sequence[Process]) -> list[str]:
    if len(processes) == cluster.workers:
        return []
    return [
        f"layout {placement.name} uses {len(processes)} of the {cluster.workers} workers; the others are not started"
    ]
