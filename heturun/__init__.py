"""The launcher: reads a cluster file and a device list, starts the processes and ends them. Imports no torch."""

import sys

from pipeline.core.moved_modules import MovedModules
from pipeline.core.version import VERSION as __version__

__all__ = ["__version__"]

# Module paths of release caf1492 -> today's.
_MOVED = {
    "agent": "launch.agent",
    "cluster": "launch.cluster",
    "console": "launch.console",
    "dryrun": "launch.dryrun",
    "hosts": "launch.hosts",
    "hub": "launch.hub",
    "job": "launch.job",
    "mpi": "launch.mpi",
    "outcome": "launch.outcome",
    "plan": "launch.processes",
    "ssh": "launch.ssh",
    "starters": "launch.starters",
}
sys.meta_path.insert(0, MovedModules(__name__, _MOVED))
