"""The control groups that limit this process, and the memory that is left under their limits."""

import math
from pathlib import Path

CGROUPS = Path("/sys/fs/cgroup")
MEMBERSHIP = Path("/proc/self/cgroup")
MEMINFO = Path("/proc/meminfo")

_MEMORY_FILES = (  # the limit, the usage, and the prefix of the keys in memory.stat that include child groups
    ("memory.max", "memory.current", ""),  # v2
    ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),  # v1
)


def cgroup_directories(controller: str, root: Path, membership: Path) -> list[Path]:
    """Return the directories, v2 and v1, of the cgroups whose `controller` limits this process.

    In a container the process's cgroup is mounted at `root`; elsewhere it and its ancestors are below `root`.
    """
    try:
        lines = membership.read_text().splitlines()
    except OSError:
        lines = []
    groups = [root, root / controller]
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if controllers == "" or controller in controllers.split(","):
            mounted = root if controllers == "" else root / controller
            group = mounted / path.strip("/")
            groups += [directory for directory in (group, *group.parents) if mounted in (directory, *directory.parents)]
    return groups


def available_memory(root: Path = CGROUPS, membership: Path = MEMBERSHIP, meminfo: Path = MEMINFO) -> float:
    """Return the bytes that this process can still allocate on its host and in its cgroups; infinity if unknown.

    The page cache counts as available, since the kernel reclaims it.
    """
    available = [_counters(meminfo).get("MemAvailable:", math.inf) * 1024]
    for group in cgroup_directories("memory", root, membership):
        for limit, usage, prefix in _MEMORY_FILES:
            try:
                unused = int((group / limit).read_text()) - int((group / usage).read_text())
            except OSError, ValueError:  # no such file, or "max"
                continue
            stat = _counters(group / "memory.stat")
            available.append(unused + stat.get(f"{prefix}active_file", 0) + stat.get(f"{prefix}inactive_file", 0))
    return min(available)


def _counters(file: Path) -> dict[str, int]:
    """Read lines of a name and a number; empty if the file is missing."""
    try:
        return {name: int(value) for name, value, *_ in map(str.split, file.read_text().splitlines())}
    except OSError, ValueError:
        return {}
