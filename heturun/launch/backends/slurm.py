"""Slurm backend: each agent is a job step of one task, so Slurm confines, signals and accounts for all processes.

The steps of a node overlap, and each has all of the job's CPUs, memory and GPUs there. That needs Slurm 20.11 or later.
"""

import re
from collections.abc import Mapping
from dataclasses import replace

from heturun.launch import hosts
from heturun.launch.allocation import AllocatedNode, Allocation, read_allocation
from heturun.launch.cluster_config import LOCAL
from heturun.launch.process_plan import ProcessPlan
from pipeline.cluster.slurm_env import in_job
from pipeline.errors import UserError

# srun takes most other SLURM_* and SRUN_* variables for options, such as the task count of the whole job.
KEPT = re.compile(
    r"SLURM_(CONF.*|JWT|JOB_.*|JOBID|CLUSTER_NAME|WORKING_CLUSTER|SUBMIT_.*|ARRAY_.*|RESTART_COUNT|TMPDIR)"
)
MEMORY_LIMITS = ("SLURM_MEM_PER_NODE", "SLURM_MEM_PER_CPU", "SLURM_MEM_PER_GPU")


def with_job_steps(
    plan: ProcessPlan, launcher: str, environ: Mapping[str, str], allocation: Allocation | None = None
) -> ProcessPlan:
    """Return `plan` with the allocation on whose nodes `launcher` starts job steps, and a note on hosts left to ssh.

    Args:
        allocation: the Slurm job's allocation, if it has been read already.

    Raises:
        UserError: the launcher is `slurm`, but a host is not a node of the job.
    """
    if not in_job(environ):
        return plan
    remote = [node for node in plan.all_nodes if not hosts.is_here(node.host, node.address)]
    if launcher == "slurm" or (launcher == "auto" and (allocation or remote)):
        plan = replace(plan, allocation=allocation or read_allocation(environ))
    outside = [node.host for node in remote if allocated_node(plan, node.host) is None]
    if outside and launcher == "slurm":
        raise UserError(
            f"--launcher slurm: {outside[0]} is not a node of this Slurm job ({environ['SLURM_JOB_NODELIST']}); "
            "omit -c to use the job's nodes"
        )
    if not outside or launcher in ("local", "threads"):
        return plan
    note = f"warning: on {', '.join(outside)}, ssh starts processes outside Slurm; they may use other jobs' GPUs"
    return replace(plan, notes=(*plan.notes, note))


def allocated_node(plan: ProcessPlan, host: str) -> AllocatedNode | None:
    """Return the node on which a job step runs the processes of `host`; None if they start in another way."""
    if plan.allocation is None or (host == LOCAL and all(node.name != LOCAL for node in plan.allocation.nodes)):
        return None
    address = plan.node(host).address
    by_name = next((node for node in plan.allocation.nodes if node.name == host), None)
    return by_name or plan.allocation.find(address or host) or plan.allocation.find(host)


def step_prefix(job: Allocation, node: AllocatedNode, environ: Mapping[str, str]) -> tuple[str, ...]:
    """Return the prefix that runs a command on `node`. The job's key stays out of its environment."""
    options = [name for name in environ if name.startswith(("SLURM_", "SRUN_")) and not KEPT.fullmatch(name)]
    unset = [word for name in (*options, "HETURUN_KEY") for word in ("-u", name)]
    srun = ["srun", f"--jobid={job.job}", "--job-name=heturun", f"--nodelist={node.name}", "--nodes=1", "--ntasks=1"]
    srun += ["--overlap", "--whole", "--mem=0", "--mpi=none", "--export=ALL", "--quiet"]
    srun += ["--cpu-bind=none"]  # a site's default would bind the one task, and so all its workers, to one core
    if node.gpus:  # Slurm rejects --gres in a job that used --gpus, and --gpus unless it selects with cons_tres
        srun += [f"--gres=gpu:{node.gpus}" if job.gpus_by_node else f"--gpus={node.gpus}"]
    variables = [f"{name}={environ[name]}" for name in MEMORY_LIMITS if name in environ]
    variables += ["CUDA_VISIBLE_DEVICES="] if node.gpus == 0 else []  # without cgroups, other jobs' GPUs are visible
    return ("env", *unset, *srun, "env", *variables)
