"""CPU and memory limits of this process (affinity, cgroups and Slurm), and the thread count per worker that follows.

8 cores, cgroup quota 4.0, 3 workers   ->   min(8, 4.0) / 3 = 1 thread each
"""

import math
import os
from pathlib import Path

from pipeline.cluster import slurm_env
from pipeline.core.cgroups import CGROUPS, MEMBERSHIP, cgroup_directories


def share(cores: int, quota: float, workers: int) -> int:
    """Return the number of threads per worker on a host; at least one."""
    return max(1, int(min(cores, quota) / max(1, workers)))


def threads_per_worker(workers: int) -> int:
    """Return the number of threads for each of `workers` processes on this host."""
    return min(len(available_cores()), share(_cores_of_job(), cgroup_cpu_quota(), workers))


def usable_cores() -> int:
    """Return the cores that the job's processes on this host have between them."""
    return share(_cores_of_job(), cgroup_cpu_quota(), 1)


def _cores_of_job() -> int:
    own_cores = len(available_cores())
    # srun may bind each task to cores of its own; the job then has more on this host than this process sees
    tasks = max(1, slurm_env.local_step_tasks(os.environ)) if own_cores != os.cpu_count() else 1
    return min(own_cores * tasks, slurm_env.allocated_cpus(os.environ) or own_cores * tasks)


def available_cores() -> tuple[int, ...]:
    """Return the cores in this process's affinity mask."""
    return tuple(sorted(os.sched_getaffinity(0)))


def host_memory(root: Path = CGROUPS, membership: Path = MEMBERSHIP) -> int:
    """Return the host's memory in bytes, or the limit of this process's cgroups or Slurm job if that is lower."""
    physical = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    limits = [physical, slurm_env.allocated_memory(os.environ) or physical]
    groups = cgroup_directories("memory", root, membership)
    for file in (group / name for group in groups for name in ("memory.max", "memory.limit_in_bytes")):
        try:
            limits.append(int(file.read_text()))
        except OSError, ValueError:  # no such file, or "max"
            continue
    return min(limits)


def cgroup_cpu_quota(root: Path = CGROUPS, membership: Path = MEMBERSHIP) -> float:
    """Return the smallest CPU quota, in cores, of this process's cgroups; infinity if there is none."""
    return min(map(_group_quota, cgroup_directories("cpu", root, membership)))


def _group_quota(group: Path) -> float:
    """Return the CPU quota of one cgroup, v2 or v1."""
    quota = cpu_quota(group / "cpu.max")
    return quota if quota != math.inf else _quota_v1(group)


def cpu_quota(file: Path = CGROUPS / "cpu.max") -> float:
    """Return the CPU quota, in cores, in a cgroup v2 `cpu.max` file; infinity if there is none."""
    try:
        time_us, period_us = file.read_text().split()
    except OSError, ValueError:
        return math.inf
    return math.inf if time_us == "max" else int(time_us) / int(period_us)


def _quota_v1(group: Path) -> float:
    try:
        time_us, period_us = (int((group / f"cpu.cfs_{name}_us").read_text()) for name in ("quota", "period"))
    except OSError, ValueError:
        return math.inf
    return math.inf if time_us < 0 else time_us / period_us
