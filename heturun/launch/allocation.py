"""The Slurm allocation that heturun runs in, and the cluster and layout that follow from it.

A node gets one worker per allocated GPU, or else one per task. Slurm chooses the nodes, so a layout is moved onto them:

    hosts w0, w1, ...              become the allocation's nodes, in order, unless they are nodes already
    gpu(i), without a host         is the i-th GPU of the allocation, counted through its nodes
    a shape, or cpu(i)             the ranks fill the nodes in order
"""

import re
import subprocess
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from itertools import groupby

from heturun.launch.cluster_config import Cluster, GpuSpec, Node
from pipeline.cluster.slurm_env import tasks_on_node
from pipeline.core.io.formatting import plural
from pipeline.errors import UserError
from pipeline.placement import LOCAL, Device, Placement

SCONTROL_S = 60.0


@dataclass(frozen=True, kw_only=True)
class AllocatedNode:
    """One node of an allocation.

    Attributes:
        name: Slurm's NodeName, which need not be a host name.
        hostname, address: its NodeHostname and NodeAddr.
        gpus: the job's GPUs on it; None if Slurm manages no GPUs there.
    """

    name: str
    hostname: str
    address: str
    tasks: int = 1
    gpus: int | None = None


@dataclass(frozen=True)
class Allocation:
    """A running Slurm job and its nodes. `gpus_by_node`: the job did not ask for GPUs by job, task or socket."""

    job: str
    nodes: tuple[AllocatedNode, ...]
    gpus_by_node: bool = True

    def find(self, host: str) -> AllocatedNode | None:
        """Return the node that `host` names, with or without a domain, or None."""
        exact = [node for node in self.nodes if host in (node.name, node.hostname, node.address)]
        short = [node for node in self.nodes if _short(host) in (_short(node.name), _short(node.hostname))]
        return next(iter(exact or short), None)

    def cluster(self, *, servers: int = 0, use_gpus: bool = True) -> Cluster:
        """Return the nodes as a cluster, with the servers assigned round-robin."""
        return Cluster(
            tuple(
                Node(
                    host=node.name,
                    workers=node.gpus if use_gpus and node.gpus else node.tasks,
                    servers=len(range(at, servers, len(self.nodes))),
                    chief=at == 0,
                    address=None if node.address == node.name else node.address,
                    cards=None if node.gpus is None else (GpuSpec(),) * node.gpus,
                )
                for at, node in enumerate(self.nodes)
            ),
            from_file=False,
        )


def _short(host: str) -> str:
    return host if re.fullmatch(r"[\d.]+", host) else host.partition(".")[0]


def _scontrol(*arguments: str) -> str:
    try:
        done = subprocess.run(["scontrol", *arguments], capture_output=True, text=True, timeout=SCONTROL_S, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        problem = str(error)
    else:
        if done.returncode == 0:
            return done.stdout
        problem = " ".join((done.stderr or done.stdout).split())
    raise UserError(
        f"scontrol {' '.join(arguments)}: {problem}; run heturun in a running Slurm job with Slurm's programs on the "
        "PATH, or pass -w N, or -c FILE.yml with --launcher ssh"
    )


def read_allocation(environ: Mapping[str, str], scontrol: Callable[..., str] = _scontrol) -> Allocation:
    """Ask Slurm about the job that `environ` names, since Slurm's variables describe the GPUs of one node only.

    Raises:
        UserError: scontrol is missing or fails, or the job has ended.
    """
    job = environ["SLURM_JOB_ID"]
    nodelist = environ["SLURM_JOB_NODELIST"]
    details = scontrol("--details", "show", "job", job)
    if "JobState=RUNNING" not in details and "JobState=CONFIGURING" not in details:
        raise UserError(f"Slurm job {job} (SLURM_JOB_ID) is not running; get a new allocation with salloc or sbatch")
    gpus = {
        name: _count_gpus(resources)
        for names, resources in re.findall(r"^\s+Nodes=(\S+) CPU_IDs=.* GRES=(\S+)", details, re.MULTILINE)
        for name in scontrol("show", "hostnames", names).split()
    }
    lines = scontrol("--oneliner", "show", "node", nodelist).splitlines()
    records = [dict(re.findall(r"\b(NodeName|NodeHostName|NodeAddr|Gres)=(\S+)", line)) for line in lines]
    by_name = {record["NodeName"]: record for record in records if record}
    # without a requested task count, Slurm reports one task per CPU
    counts = environ.get("SLURM_TASKS_PER_NODE") if {"SLURM_NTASKS", "SLURM_NTASKS_PER_NODE"} & set(environ) else None
    if environ.get("SLURM_STEP_NODELIST", nodelist) != nodelist:  # the counts describe a step on fewer nodes
        counts = None
    nodes = [
        AllocatedNode(
            name=name,
            hostname=by_name[name].get("NodeHostName", name),
            address=by_name[name].get("NodeAddr", name),
            tasks=tasks_on_node(counts, at) if counts else 1,
            gpus=gpus.get(name, 0) if _count_gpus(by_name[name].get("Gres", "")) else None,
        )
        for at, name in enumerate(scontrol("show", "hostnames", nodelist).split())
    ]
    return Allocation(job, tuple(nodes), re.search(r"TresPer(Job|Task|Socket)=\S*gpu", details) is None)


def _count_gpus(resources: str) -> int:
    """Count the GPUs in a list of Slurm's generic resources.

    >>> [_count_gpus(text) for text in ("gpu:2(IDX:0-1)", "gpu:a100:2(IDX:0,3),gpu:1080:1,nic:4", "gpu", "(null)")]
    [2, 3, 1, 0]
    """
    entries = [entry.split(":") for entry in re.sub(r"\([^)]*\)", "", resources).split(",")]
    return sum(int(entry[-1]) if entry[-1].isdecimal() else 1 for entry in entries if entry[0] == "gpu")


def fits_exactly(layout: Placement, cluster: Cluster) -> bool:
    """Return whether a layout has as many hosts as the cluster, and as many workers on each."""
    needed = Counter(worker.device.host for worker in layout.workers())
    return list(needed.values()) == [node.workers for node in cluster.nodes]


def on_allocation(layout: Placement, allocation: Allocation, *, device: str | None) -> Placement:
    """Return the layout on the allocation's nodes. `device` is the command's --device.

    Raises:
        UserError: the layout needs more nodes or GPUs than the job has.
    """
    cluster = allocation.cluster(use_gpus=device != "cpu")
    kinds = {worker.device.kind for worker in layout.workers()}
    gpus = [(node.host, index) for node in cluster.nodes for index in range(node.gpus or 0)]
    if layout.hosts != (LOCAL,):
        names = _node_names(layout, allocation)
        moved = _moved(layout, lambda slot: replace(slot, host=names[slot.host]))
    elif layout.is_shape and device is None and len(gpus) >= layout.size:
        moved = layout.with_devices([Device(host, "gpu", index) for host, index in gpus])
    elif kinds == {"cpu"} or device == "cpu":
        moved = layout.with_devices(_cpu_slots(cluster, layout.size))
    elif kinds == {"gpu"} and all(worker.device.index < len(gpus) for worker in layout.workers()):
        moved = _moved(layout, lambda gpu: replace(gpu, host=gpus[gpu.index][0], index=gpus[gpu.index][1]))
    else:
        moved = layout.on_cluster([cluster.chief.host])
    if device == "cpu":
        return moved
    for host in moved.hosts:
        needed = gpus_needed(moved, host)
        allocated = cluster.node(host).gpus
        if allocated is not None and needed > allocated:
            raise UserError(
                f"layout {layout.name} needs {plural(needed, 'GPU')} on {host}, but Slurm job {allocation.job} has "
                f"{allocated} there; ask for --gpus-per-node={needed}, choose another --placement, or pass --device cpu"
            )
    return moved


def gpus_needed(layout: Placement, host: str) -> int:
    """Return how many GPUs `host` must have for the indices that the layout uses there."""
    devices = [worker.device for worker in layout.workers()]
    return max((device.index + 1 for device in devices if (device.host, device.kind) == (host, "gpu")), default=0)


def with_room_for(layout: Placement, cluster: Cluster) -> Cluster:
    """Raise each node's worker count to what the layout puts there: workers share a node's CPUs, not its tasks."""
    needed = Counter(worker.device.host for worker in layout.workers())
    nodes = tuple(replace(node, workers=max(node.workers, needed[node.host])) for node in cluster.nodes)
    return replace(cluster, nodes=nodes)


def _node_names(layout: Placement, allocation: Allocation) -> dict[str, str]:
    """Map the layout's hosts to nodes: a host that is a node maps to itself, other hosts to the remaining nodes."""
    known = {host: node.name for host in layout.hosts if (node := allocation.find(host)) is not None}
    free = [node.name for node in allocation.nodes if node.name not in known.values()]
    others = [host for host in dict.fromkeys(worker.device.host for worker in layout.workers()) if host not in known]
    if len(others) > len(free):
        raise UserError(
            f"layout {layout.name} needs {len(layout.hosts)} hosts, but Slurm job {allocation.job} has "
            f"{len(allocation.nodes)}; ask for --nodes={len(layout.hosts)}, or choose another --placement"
        )
    return known | dict(zip(others, free, strict=False))


def _cpu_slots(cluster: Cluster, ranks: int) -> list[Device]:
    """Return a CPU for each rank. More ranks than workers are spread in proportion to the nodes' workers."""
    slots = [node.host for node in cluster.nodes for _ in range(node.workers)]
    hosts = [slots[rank * len(slots) // max(ranks, len(slots))] for rank in range(ranks)]
    return [Device(host, "cpu", index) for host, same in groupby(hosts) for index, _ in enumerate(same)]


def _moved(layout: Placement, move: Callable[[Device], Device]) -> Placement:
    return replace(layout, rows=tuple(tuple(map(move, row)) for row in layout.rows), siblings=())
