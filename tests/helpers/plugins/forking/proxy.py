"""The client of the fork server: stands in for a script that the server runs. Imports the standard library only."""

import contextlib
import os
import resource
import runpy
import select
import signal
import socket
import sys
import types

# By path: the script may have another version of heturun, and must not find this one imported if it goes on.
_PROTOCOL = os.path.normpath(os.path.join(__file__, "../../../../../pipeline/cluster/standby/protocol.py"))
protocol = types.SimpleNamespace(**runpy.run_path(_PROTOCOL))

# Forks share their server's hash seed. With two servers, ranks that depend on the order of a set still disagree.
SERVERS = 2
NAME_PREFIX = "proxy-"  # of a proxy's process name; the pid of its script follows
# Prefixes of the variables that the interpreter or a preloaded library reads once, when it is loaded.
# GLIBC_TUNABLES is left out, since only the agent's children get it. A fork may thus take more memory than they do.
READ_AT_IMPORT = (
    "PYTHON", "LD_", "MALLOC_", "LANG", "LC_", "TZ", "HOME", "XDG_", "OMP_", "MKL_", "OPENBLAS_", "TORCH_",
    "PYTORCH_", "HF_", "TRANSFORMERS_", "MPL", "NUMBA_",
)  # fmt: skip
READ_AFTER_FORK = (
    "PYTHONPATH", "PYTHONUNBUFFERED", "PYTHONIOENCODING", "TORCH_CPP_LOG_LEVEL", "TORCH_NCCL_", "XDG_STATE_HOME",
    "HF_DEACTIVATE_ASYNC_LOAD",
)  # fmt: skip


def is_read_at_import(variable: str) -> bool:
    return variable.startswith(READ_AT_IMPORT) and not variable.startswith((*READ_AFTER_FORK, "LD_LIBRARY_PATH"))


def fingerprint() -> set:
    """Return the properties of this process that a fork cannot take on, and that must equal the server's."""
    # mpirun adds the directory of Open MPI's libraries, which they also find without it.
    libraries = set(os.environ.get("LD_LIBRARY_PATH", "").split(os.pathsep)) - {"", os.path.join(sys.prefix, "lib")}
    return {
        ("interpreter", sys.prefix, *sys.flags, *sys.warnoptions, *sys._xoptions),
        ("LD_LIBRARY_PATH", *sorted(libraries)),
        *protocol.process_identity(),
        *(f"{name}={value}" for name, value in os.environ.items() if is_read_at_import(name)),
    }


def hand_over(directory: str) -> None:
    """Have a server in `directory` run this process's script, and exit as the script does.

    Returns if no server takes the script, which then runs in this process.
    """
    files = _open_files()
    if not os.path.isfile(sys.argv[0]) or files[:3] != [0, 1, 2] or len(files) > protocol.MAX_FILES:
        return
    # Pipeline neighbours and the replicas of a stage mostly differ in the parity of their rank's bits.
    rank = os.environ.get("RANK", "")
    server = int(rank).bit_count() % SERVERS if rank.isdecimal() else 0
    # heturun's agent signals a worker's whole process group, and kills the group when the worker has ended.
    whole_group = "HETURUN_CONTROL" in os.environ
    request = {**_describe_process(), "files": files, "whole_group": whole_group}
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, protocol.CATCHABLE)  # until they can be forwarded
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        try:
            pid = protocol.request_fork(connection, os.path.join(directory, f"{server}.socket"), request, files)
        except OSError, protocol.Declined:
            signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
            return
        for number in files[3:]:
            os.close(number)
        with open("/proc/self/comm", "w") as name:
            name.write(f"{NAME_PREFIX}{pid}")
        _forward_signals(-pid if whole_group else pid)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        while not select.select([connection], [], [], 1)[0]:
            pass  # Python notices a signal that arrives just before a wait only after that wait
        _exit_with(protocol.receive_status(connection))


def script_pid(pid: int) -> int:
    """Return the process that runs the script of process `pid`, which may be a proxy."""
    with open(f"/proc/{pid}/comm") as file:
        name = file.read()
    return int(name.removeprefix(NAME_PREFIX)) if name.startswith(NAME_PREFIX) else pid


def _open_files() -> list[int]:
    listed = sorted(map(int, os.listdir("/proc/self/fd")))
    return [number for number in listed if os.path.lexists(f"/proc/self/fd/{number}")]  # not the listing's own


def _describe_process() -> dict:
    return {
        **protocol.inherited_state(),
        "fingerprint": fingerprint(),
        "executable": sys.executable,
        "argv": sys.argv,
        "orig_argv": sys.orig_argv,
        "path": sys.path,
        "environment": dict(os.environb),
        "directory": os.getcwd(),
        "streams": protocol.describe_streams([sys.stdin, sys.stdout, sys.stderr]),
    }


def _forward_signals(target: int) -> None:
    def forward(number: int, _frame: object) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(target, number)

    for number in protocol.CATCHABLE:
        signal.signal(number, forward)


def _exit_with(status: int) -> None:
    """Exit with `status`, or die of the signal -`status`."""
    if status < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        if -status != signal.SIGKILL:
            signal.signal(-status, signal.SIG_DFL)
        os.kill(os.getpid(), -status)
    os._exit(status)
