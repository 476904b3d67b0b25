"""What Slurm's environment variables say about this process: its job, its step, and the resources that it may use.

Under plain srun, Slurm records a job as FAILED even if it has survived the loss of a pipeline; under heturun it is
COMPLETED.
"""

import re
from collections.abc import Mapping

from pipeline.errors import UserError

_FIRST_SPECIAL_STEP = 0xFFFFFFF0  # ids from here on mean the batch script, salloc's shell or an adopted ssh session
_MIB = 1 << 20


def in_job(environment: Mapping[str, str]) -> bool:
    """Return whether this process belongs to a Slurm job: to its batch script, to salloc's shell or to a step."""
    return bool(environment.get("SLURM_JOB_ID") and environment.get("SLURM_JOB_NODELIST"))


def step_tasks(environment: Mapping[str, str]) -> int:
    """Return the number of tasks that srun started together with this one; 0 if srun did not start it.

    A batch script also has SLURM_PROCID and SLURM_NTASKS, but no step id.
    """
    step = _count(environment, "SLURM_STEP_ID", "SLURM_STEPID")
    if step is None or step >= _FIRST_SPECIAL_STEP or "SLURM_PROCID" not in environment:
        return 0
    return _count(environment, "SLURM_STEP_NUM_TASKS", "SLURM_NTASKS") or 1


def unused_tasks(environment: Mapping[str, str]) -> int:
    """Return the job's task count if it is above one although srun did not start this process, else 0."""
    tasks = _count(environment, "SLURM_NTASKS") or 0
    return tasks if tasks > 1 and not step_tasks(environment) else 0


def local_step_tasks(environment: Mapping[str, str]) -> int:
    """Return the number of the step's tasks on this node; 0 if srun did not start this process."""
    tasks = step_tasks(environment)
    if tasks <= 1:
        return tasks
    if counts := environment.get("SLURM_STEP_TASKS_PER_NODE") or environment.get("SLURM_TASKS_PER_NODE"):
        return tasks_on_node(counts, _count(environment, "SLURM_NODEID") or 0)
    return 1 if re.search(r"[\[,]", step_nodelist(environment)) else tasks


def step_nodelist(environment: Mapping[str, str]) -> str:
    """Return the nodes of the step in Slurm's notation, or "" if they are unknown."""
    names = ("SLURM_STEP_NODELIST", "SLURM_JOB_NODELIST", "SLURM_NODELIST")
    return next((environment[name] for name in names if environment.get(name)), "")


def has_own_gpu(environment: Mapping[str, str]) -> bool:
    """Return whether srun shows this task only GPUs of its own, numbered from 0, as with --gpus-per-task."""
    if not step_tasks(environment):
        return False
    binding = environment.get("SLURMD_TRES_BIND") or environment.get("SLURM_GPU_BIND") or ""
    if "none" in binding:
        return False
    visible = environment.get("CUDA_VISIBLE_DEVICES")
    on_node = _count(environment, "SLURM_GPUS_ON_NODE") or 0
    one_of_many = bool(visible) and "," not in str(visible) and on_node >= max(2, local_step_tasks(environment))
    per_task = "SLURM_GPUS_PER_TASK" in environment or "gpu" in environment.get("SLURM_TRES_PER_TASK", "")
    return per_task or one_of_many


def allocated_cpus(environment: Mapping[str, str]) -> int | None:
    """Return the CPUs that the job or step has on this node; None outside Slurm."""
    return _count(environment, "SLURM_CPUS_ON_NODE") or None


def allocated_memory(environment: Mapping[str, str]) -> int | None:
    """Return the bytes that the job asked for on this node; None if it set no limit."""
    amounts = {"NODE": 1, "CPU": allocated_cpus(environment), "GPU": _count(environment, "SLURM_GPUS_ON_NODE")}
    limits = [(_count(environment, f"SLURM_MEM_PER_{unit}") or 0) * (number or 0) for unit, number in amounts.items()]
    return next((limit * _MIB for limit in limits if limit), None)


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


def _count(environment: Mapping[str, str], *names: str) -> int | None:
    """Return the first of these variables that holds a whole number."""
    return next((int(environment[name]) for name in names if environment.get(name, "").isdecimal()), None)
