"""The fork server: `python -m tests.helpers.forking.server SOCKET OWNER_PID [MODULE ...]`.

It imports the modules, then forks a child for each proxy that connects to SOCKET, until process OWNER_PID ends or the
socket's directory is removed. It reports each script's CPU time, or why it declined the script, as a cost event.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import fcntl
import gc
import importlib
import io
import marshal
import os
import resource
import select
import shutil
import signal
import socket
import sys
import tempfile
import threading
import time
import types
from importlib.machinery import SourceFileLoader
from pathlib import Path
from typing import Any, NamedTuple

from pipeline.core.fast_exit import hide_leak_report
from tests.helpers.forking import proxy
from tests.helpers.forking.site import cost_events

Request = dict[str, Any]


class Child(NamedTuple):
    """A running script and the connection to its proxy. `pidfd` becomes readable when the script has ended."""

    pid: int
    pidfd: int
    connection: socket.socket
    whole_group: bool
    test: str


def serve(address: Path, owner: int) -> tuple[Request, list[int]]:
    """Accept proxies and watch their scripts. Returns only in a forked child, with its request and open files."""
    expected = proxy.fingerprint()
    owner_ended = os.pidfd_open(owner)
    children: list[Child] = []
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(f"{address}.new")
    listener.listen(128)
    os.rename(f"{address}.new", address)
    while True:
        watched = [listener, owner_ended, *(each for child in children for each in (child.pidfd, child.connection))]
        ready, _, _ = select.select(watched, [], [], 1.0)
        stopping = owner_ended in ready or not address.exists()
        for child in [each for each in children if stopping or each.pidfd in ready or each.connection in ready]:
            children.remove(child)
            _finish(child, kill=child.whole_group or child.pidfd not in ready)
        if stopping:
            shutil.rmtree(address.parent, ignore_errors=True)  # a killed owner cannot
            os._exit(0)
        if listener not in ready:
            continue
        connection, _ = listener.accept()
        message, files, flags, _ = socket.recv_fds(connection, proxy.MAX_MESSAGE_BYTES, proxy.MAX_FILES)
        request = marshal.loads(message) if message and not flags & socket.MSG_TRUNC else None
        differences = request["fingerprint"] ^ expected if request else {"a truncated request"}
        variables = request["environment"] if request else {}
        test = variables.get(cost_events.CURRENT_TEST.encode(), b"").decode()
        if differences:
            cost_events.append(cost_events.DECLINED, ascii(differences), test=test)
            connection.close()
        elif pid := os.fork():
            children.append(Child(pid, os.pidfd_open(pid), connection, request["whole_group"], test))
        else:
            os.setsid()
            signal.pthread_sigmask(signal.SIG_BLOCK, proxy.CATCHABLE)  # until the script's handlers are in place
            with contextlib.suppress(OSError):  # the proxy was killed, and the server is about to notice
                connection.send(b"%d" % os.getpid())
            for each in (listener, connection, *(child.connection for child in children)):
                each.close()
            for number in (owner_ended, *(child.pidfd for child in children)):
                os.close(number)
            return request, files
        for number in files:
            os.close(number)


def _finish(child: Child, *, kill: bool) -> None:
    """Reap a child, after killing its process group if `kill`, and send its exit status to the proxy."""
    if kill:
        os.kill(child.pid, signal.SIGKILL)  # it may not have its own group yet
        with contextlib.suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGKILL)
    _, wait_status, usage = os.wait4(child.pid, 0)
    status = os.waitstatus_to_exitcode(wait_status)
    cost_events.append(cost_events.CPU_SECONDS, usage.ru_utime + usage.ru_stime, test=child.test)
    with child.connection, contextlib.suppress(OSError):
        child.connection.send(b"%d" % status)
    os.close(child.pidfd)


def become(request: Request, files: list[int]) -> None:
    """Give this forked process the state of the proxy that sent `request`."""
    _adopt_files(dict(zip(request["files"], files, strict=True)), request["streams"])
    os.chdir(request["directory"])
    os.umask(request["umask"])
    os.sched_setaffinity(0, request["cores"])
    for limit, values in request["limits"].items():
        resource.setrlimit(limit, values)
    os.environb.clear()
    os.environb.update(request["environment"])
    _show_environment_in_proc()
    sys.executable = request["executable"]
    sys.argv = request["argv"]
    sys.orig_argv = request["orig_argv"]
    sys.path[:] = [os.path.dirname(os.path.realpath(sys.argv[0])), *request["path"]]
    importlib.invalidate_caches()
    tempfile.tempdir = None
    if "numpy.random" in sys.modules:  # `random` reseeds itself after a fork
        sys.modules["numpy.random"].seed()
    if torch := sys.modules.get("torch"):
        torch.default_generator.seed()
        ctypes.CDLL(f"{torch.__path__[0]}/lib/libc10.so")._ZN3c1011initLoggingEv()  # reads TORCH_CPP_LOG_LEVEL again
    for number in proxy.CATCHABLE:
        default = signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
        signal.signal(number, signal.SIG_IGN if number in request["ignored"] else default)
    signal.pthread_sigmask(signal.SIG_SETMASK, request["blocked"])


def _adopt_files(received: dict[int, int], streams: list[tuple[str, str, bool, bool]]) -> None:
    """Move each received file to the descriptor that it has in the proxy, and reopen the standard streams."""
    moved = {target: fcntl.fcntl(source, fcntl.F_DUPFD, max(received) + 1) for target, source in received.items()}
    for source in received.values():
        os.close(source)
    for target, source in moved.items():
        os.dup2(source, target)
        os.close(source)
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        encoding, errors, line_buffering, unbuffered = streams[number]
        raw = open(number, "wb" if number else "rb", 0 if number and unbuffered else -1, closefd=False)  # noqa: SIM115
        stream = io.TextIOWrapper(raw, encoding, errors, "\n", line_buffering, unbuffered)
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def _show_environment_in_proc() -> None:
    """Overwrite /proc/self/environ, by which tests find the leftover processes of a job.

    The kernel reads it from a fixed memory range, which is large enough because the server is started with padding.
    """
    start, end = map(int, Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[47:49])
    text = b"".join(b"%s=%s\0" % item for item in os.environb.items())
    ctypes.memmove(start, text.ljust(end - start, b"\0"), end - start)


def run_script() -> None:
    """Run `sys.argv[0]` as `__main__`. If it fails, the interpreter exits in its usual way."""
    path = os.path.abspath(sys.argv[0])
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    if "__mp_main__" in sys.modules:  # multiprocessing's alias
        sys.modules["__mp_main__"] = main
    main.__file__, main.__loader__ = path, SourceFileLoader("__main__", path)
    try:
        exec(compile(Path(path).read_bytes(), path, "exec", dont_inherit=True), vars(main))
    except SystemExit as stop:
        if stop.code not in (None, 0):
            raise


def exit_without_teardown() -> None:
    """Exit with status 0 as the interpreter does, except for freeing its objects, which is slow."""
    threading._shutdown()
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(ValueError):  # closed
            stream.flush()
    mpi = sys.modules.get("mpi4py.MPI")
    if mpi is not None and mpi.Is_initialized() and not mpi.Is_finalized():
        mpi.Finalize()
    ctypes.CDLL(None).fflush(None)
    os._exit(0)


def main() -> None:
    address, owner, *modules = sys.argv[1:]
    environment = dict(os.environ)
    gc.disable()
    for module in modules:
        importlib.import_module(module)
    gc.freeze()
    hide_leak_report()
    gc.enable()
    cost_events.append(cost_events.CPU_SECONDS, time.process_time())
    if "torch" in sys.modules and sys.modules["torch"].cuda.is_available():
        return  # CUDA does not survive a fork
    set_by_imports = dict(os.environ.items() - environment.items())
    os.environ.clear()
    os.environ.update(environment)
    become(*serve(Path(address), int(owner)))
    for name, value in set_by_imports.items():
        os.environ.setdefault(name, value)
    run_script()
    exit_without_teardown()


if __name__ == "__main__":
    main()
