"""Cleanup of what Open MPI leaves behind when a process is killed: shared memory, session files and daemons.

    agent ──fork──► cleanup process, in its own session, blocked on a pipe from the agent
      ├── normal exit: writes DISMISS ──► the cleanup process exits
      └── killed, or launcher lost: the pipe closes ──► the cleanup process removes
              /dev/shm/heturun-XXXX    shared-memory segments of this agent's ranks
              the job's directory      session files on a remote host (see `key_delivery`)
              prted                    mpirun's daemon on that host

A separate process is needed because prted kills its agents one second after losing mpirun, and then waits long for the
unreachable host. Standard library only.
"""

import contextlib
import os
import shutil
import signal
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple, NoReturn

SHARED_MEMORY = Path("/dev/shm")
BACKING_VARIABLES = (  # segment directories of Open MPI 5, Open MPI 4 and one-sided windows
    "OMPI_MCA_btl_sm_backing_directory",
    "OMPI_MCA_btl_vader_backing_directory",
    "OMPI_MCA_osc_sm_backing_directory",
    "OMPI_MCA_osc_rdma_backing_directory",
)
DAEMONS = ("prted", "orted")
REMOVE_S = 2.0
SAVING_S = 600.0  # longest wait for the other agents of a suspended daemon, whose ranks may still be saving
DISMISS = b"."


class Leftovers(NamedTuple):
    """Resources to remove when an agent under mpirun ends.

    Attributes:
        segments: directory of shared-memory segments; None without /dev/shm.
        starter: pid of mpirun or its daemon.
        folder: the job's temporary directory on this host.
        launcher: pid of the launcher if it is on this host; while it lives, it removes `folder` itself.
    """

    segments: Path | None
    starter: int
    folder: str | None
    launcher: int | None

    @property
    def variables(self) -> dict[str, str]:
        """Environment variables that make Open MPI put its segments in `segments`."""
        return {} if self.segments is None else dict.fromkeys(BACKING_VARIABLES, str(self.segments))

    def remove_segments(self) -> None:
        if self.segments is not None:
            shutil.rmtree(self.segments, ignore_errors=True)

    def clean_up(self) -> None:
        """Remove everything, after an abnormal end of the agent."""
        deadline = time.monotonic() + SAVING_S
        while _has_saving_agents(self.starter) and time.monotonic() < deadline:
            time.sleep(0.1)
        end_daemon(self.starter)
        self.remove_segments()
        if self.folder is not None and (self.launcher is None or not _is_running(self.launcher)):
            end_watcher(self.folder)
            remove(self.folder)


def is_needed() -> bool:
    """Return whether mpirun started this agent."""
    return "PMIX_NAMESPACE" in os.environ or "OMPI_COMM_WORLD_SIZE" in os.environ


def track_leftovers(starter: int, directory: str | None, *, far: bool, parent: Path = SHARED_MEMORY) -> Leftovers:
    """Create a segment directory in `parent` and return what to clean up. `far`: the launcher is on another host."""
    there = os.access(parent, os.W_OK)
    segments = Path(tempfile.mkdtemp(prefix="heturun-", dir=parent)) if there else None
    return Leftovers(segments, starter, directory, None if far else _parent(starter))


def _parent(process: int) -> int:
    return int(_status(process)[1])


def _is_running(process: int) -> bool:
    with contextlib.suppress(OSError):
        return _status(process)[0] != "Z"
    return False


def _has_saving_agents(starter: int) -> bool:
    """Return whether a daemon is suspended, and one of its agents still runs."""
    with contextlib.suppress(OSError):
        if _status(starter)[0] != "T":
            return False
        for children in Path(f"/proc/{starter}/task").glob("*/children"):
            if any(_is_running(int(child)) for child in children.read_text().split()):
                return True
    return False


def _status(process: int) -> list[str]:
    """Return the fields of /proc/PID/stat after the name: state, parent, group, session and so on."""
    return Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()


class CleanupProcess:
    """A detached process that calls `clean_up` if this process exits without calling `dismiss`.

    Create it before any thread, and before this process becomes a subreaper.
    """

    def __init__(self, clean_up: Callable[[], None]) -> None:
        read_end, self._write_end = os.pipe()
        child = os.fork()
        if child == 0:
            _run_detached(read_end, clean_up)
        os.close(read_end)
        os.waitpid(child, 0)

    def dismiss(self) -> None:
        os.write(self._write_end, DISMISS)
        os.close(self._write_end)


def _run_detached(read_end: int, clean_up: Callable[[], None]) -> NoReturn:
    """Fork a second time and wait on the pipe; the orphaned grandchild survives both the agent and mpirun."""
    try:
        os.setsid()
        if os.fork() == 0:
            for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
                signal.signal(number, signal.SIG_IGN)
            _keep_only(read_end)
            if os.read(read_end, 1) != DISMISS:
                clean_up()
    finally:
        os._exit(0)


def _keep_only(descriptor: int) -> None:
    """Close all other inherited descriptors, whose peers are waiting for EOF."""
    nothing = os.open(os.devnull, os.O_RDWR)
    for standard in (0, 1, 2):
        os.dup2(nothing, standard)
    os.closerange(3, descriptor)
    os.closerange(descriptor + 1, os.sysconf("SC_OPEN_MAX"))


def end_daemon(starter: int) -> None:
    """Kill mpirun's daemon on this host, which would be slow to exit by itself."""
    _signal_daemon(starter, signal.SIGKILL)


def suspend_daemon(starter: int) -> None:
    """Suspend mpirun's daemon on this host until `end_daemon`, so that its ranks can save without the launcher.

    The daemon kills the ranks once it loses mpirun, and they abort if it exits. Their messages do not pass through it.
    """
    _signal_daemon(starter, signal.SIGSTOP)


def _signal_daemon(starter: int, number: int) -> None:
    with contextlib.suppress(OSError):  # already gone
        if Path(f"/proc/{starter}/comm").read_text().strip() in DAEMONS:
            os.kill(starter, number)


def end_watcher(folder: str) -> None:
    """Stop the `key_delivery` shell, which waits for a launcher that may never disconnect."""
    with contextlib.suppress(OSError, ValueError):  # there is no such shell
        watcher = int(Path(folder, "watcher").read_text())
        if folder.encode() in Path(f"/proc/{watcher}/cmdline").read_bytes():
            os.kill(watcher, signal.SIGTERM)


def remove(folder: str) -> None:
    """Remove a job's directory, retrying while mpirun may still be writing to it."""
    deadline = time.monotonic() + REMOVE_S
    while os.path.exists(folder) and time.monotonic() < deadline:
        shutil.rmtree(folder, ignore_errors=True)
        time.sleep(0.02)
