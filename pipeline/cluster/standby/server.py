"""A fork server, and the functions that turn one of its forks into the process that a client has asked for.

A fork still differs from a fresh process. It has the server's login session, hash seed and private random generators,
and the libraries that only the recorded worker's rank or arguments call for. What a library prints at import does not
appear again, and a traceback has the server's frames on top.
"""

import builtins
import ctypes
import fcntl
import importlib
import io
import marshal
import os
import random
import resource
import runpy
import select
import signal
import socket
import sys
import tempfile
import types
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from pathlib import Path
from typing import Any, NamedTuple

from pipeline.cluster.standby import protocol
from pipeline.core.system_calls import pidfd_open

PADDING = " " * 65536  # reserves room for a fork's environment in the server's; see `_overwrite_in_proc`
IDLE_S = 1.0
REQUEST_S = 30.0  # longest wait for a client's request after it has connected
_ARGUMENTS_FIELD = 45  # index of the arguments' start address in /proc/PID/stat, after the name; the end is next
_ENVIRONMENT_FIELD = 47

Request = dict[str, Any]


class Call(NamedTuple):
    """A request that is yet to be answered, and the file descriptors that came with it."""

    request: Request
    files: list[int]
    connection: socket.socket


class _Fork(NamedTuple):
    pid: int
    pidfd: int  # becomes readable when the process has ended
    call: Call


class ForkServer:
    """Listens at `address`, and watches its forks. Each fork has a session of its own.

    Args:
        owner_ended: a descriptor that becomes readable when the server is to end.
        on_exit: gets the request and the CPU seconds of a fork that has ended.
        on_idle: is called now and then while no fork runs.
    """

    def __init__(
        self,
        address: Path,
        owner_ended: int,
        *,
        on_exit: Callable[[Request, float], None] = lambda *_: None,
        on_idle: Callable[[], None] = lambda: None,
    ) -> None:
        self._address = address
        self._owner_ended = owner_ended
        self._on_exit = on_exit
        self._on_idle = on_idle
        self._forks: list[_Fork] = []
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        protocol.at_address(self._listener.bind, f"{address}.new")
        self._listener.listen(128)
        os.rename(f"{address}.new", address)

    def next_call(self) -> Call | None:
        """Wait for a request; return None once the owner has ended or the address has been removed."""
        while True:
            ready = self._watch(self._listener.fileno(), self._owner_ended)
            if self._owner_ended in ready or not self._address.exists():
                return None
            if self._listener.fileno() in ready and (call := self._accept()) is not None:
                return call

    def _accept(self) -> Call | None:
        connection, _ = self._listener.accept()
        connection.settimeout(REQUEST_S)
        try:
            message, files, flags, _ = socket.recv_fds(connection, protocol.MAX_MESSAGE_BYTES, protocol.MAX_FILES)
        except OSError:
            connection.close()
            return None
        if message and not flags & (socket.MSG_TRUNC | socket.MSG_CTRUNC):
            return Call(marshal.loads(message), files, connection)
        self.decline(Call({}, files, connection), "its environment is too large")
        return None

    def decline(self, call: Call, reason: str) -> None:
        with call.connection, suppress(OSError):
            call.connection.send(reason.encode(errors="replace"))
        _close_all(call.files)

    def fork(self, call: Call) -> bool:
        """Return True in the fork, which must then call `become`, and False in the server."""
        pid = os.fork()
        if pid:
            self._forks.append(_Fork(pid, pidfd_open(pid), call))
            _close_all(call.files)
            return False
        os.setsid()
        signal.pthread_sigmask(signal.SIG_BLOCK, protocol.CATCHABLE)  # blocked until the script's handlers are set
        try:
            call.connection.send(b"%s%d" % (protocol.FORKED, os.getpid()))
        except OSError:  # the client has disconnected
            os._exit(1)
        for connection in (self._listener, call.connection, *(fork.call.connection for fork in self._forks)):
            connection.close()
        _close_all([self._owner_ended, *(fork.pidfd for fork in self._forks)])
        return True

    def stop_listening(self) -> None:
        self._address.unlink(missing_ok=True)
        self._listener.close()

    def wait_for_forks(self) -> None:
        """Return when all forks have ended, or have been killed because their clients have disconnected."""
        while self._forks:
            self._watch()

    def _watch(self, *descriptors: int) -> set[int]:
        """Wait for a moment, reap the forks that have ended or lost their clients, and return what is readable."""
        poller = select.poll()
        for fork in self._forks:
            poller.register(fork.pidfd, select.POLLIN)
            poller.register(fork.call.connection, select.POLLIN)
        for descriptor in descriptors:
            poller.register(descriptor, select.POLLIN)
        ready = {descriptor for descriptor, _ in poller.poll(1000 * IDLE_S)}
        if not self._forks:
            self._on_idle()
        for fork in list(self._forks):
            has_ended = fork.pidfd in ready
            if has_ended or fork.call.connection.fileno() in ready:
                self._reap(fork, kill=fork.call.request["whole_group"] or not has_ended)
        return ready

    def _reap(self, fork: _Fork, *, kill: bool) -> None:
        """Reap a fork, after killing its process group if `kill`, and send its exit status to the client."""
        self._forks.remove(fork)
        if kill:
            os.kill(fork.pid, signal.SIGKILL)  # the fork may not have its own process group yet
            with suppress(ProcessLookupError):
                os.killpg(fork.pid, signal.SIGKILL)
        _, wait_status, usage = os.wait4(fork.pid, 0)
        self._on_exit(fork.call.request, usage.ru_utime + usage.ru_stime)
        with fork.call.connection as connection, suppress(OSError):
            connection.send(b"%d" % os.waitstatus_to_exitcode(wait_status))
        os.close(fork.pidfd)


def _close_all(descriptors: Iterable[int]) -> None:
    for descriptor in descriptors:
        os.close(descriptor)


def become(request: Request, files: Sequence[int]) -> None:
    """Give this fork the state that `request` describes, and random seeds of its own."""
    _adopt_files(dict(zip(request["files"], files, strict=True)), request["streams"])
    os.chdir(request["directory"])
    os.umask(request["umask"])
    os.sched_setaffinity(0, request["cores"])
    for limit, values in request["limits"].items():
        resource.setrlimit(limit, values)
    os.environb.clear()
    os.environb.update(request["environment"])
    _overwrite_in_proc(_ENVIRONMENT_FIELD, [b"%s=%s" % item for item in os.environb.items()])

    sys.executable = request["executable"]
    sys.argv = request["argv"]
    sys.orig_argv = request["orig_argv"]
    sys.path[:] = request["path"]
    if not getattr(sys.flags, "safe_path", False):
        sys.path.insert(0, os.getcwd() if sys.argv[0] == "-m" else os.path.dirname(os.path.realpath(sys.argv[0])))
    importlib.invalidate_caches()
    tempfile.tempdir = None

    if "numpy.random" in sys.modules:  # `random` reseeds itself after a fork
        sys.modules["numpy.random"].seed()
    if torch := sys.modules.get("torch"):
        torch.default_generator.seed()
    if fingerprint := sys.modules.get("datasets.fingerprint"):  # forks must not share cache file names
        getattr(fingerprint, "fingerprint_rng", random).seed()

    for number in protocol.CATCHABLE:
        default = signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
        handler = signal.SIG_IGN if number in request["ignored"] else default
        if signal.getsignal(number) not in (handler, None):  # else compiled code may have installed a handler
            signal.signal(number, handler)
    signal.pthread_sigmask(signal.SIG_SETMASK, request["blocked"])


def _adopt_files(received: dict[int, int], streams: Sequence[tuple[str, str, bool, bool]]) -> None:
    """Move each received file to the descriptor that it is to have, and reopen the standard streams."""
    moved = {target: fcntl.fcntl(source, fcntl.F_DUPFD, max(received) + 1) for target, source in received.items()}
    _close_all(received.values())
    for target, source in moved.items():
        os.dup2(source, target)
        os.close(source)
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        encoding, errors, line_buffering, unbuffered = streams[number]
        raw: Any = open(number, "wb" if number else "rb", 0 if number and unbuffered else -1, closefd=False)  # noqa: SIM115
        getattr(raw, "raw", raw).name = f"<{name}>"
        stream = io.TextIOWrapper(raw, encoding, errors, "\n", line_buffering, unbuffered)
        stream.mode = "w" if number else "r"  # type: ignore[misc]
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def show_command(command: Sequence[str]) -> None:
    """Make `ps` show this command for this process."""
    _overwrite_in_proc(_ARGUMENTS_FIELD, [os.fsencode(word) for word in command])


def _overwrite_in_proc(field: int, entries: Iterable[bytes]) -> None:
    """Overwrite /proc/self/cmdline or environ. The kernel reads each from a fixed range, so the end may be cut off."""
    fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
    start = int(fields[field])
    size = int(fields[field + 1]) - start
    if start:
        ctypes.memmove(start, b"\0".join(entries)[: size - 1].ljust(size, b"\0"), size)


class _MainAlias(types.ModuleType):
    """multiprocessing's name for `__main__`. It stays valid when an entry module makes a script `__main__`."""

    def __getattr__(self, name: str) -> Any:  # type: ignore[explicit-override]
        return getattr(sys.modules["__main__"], name)


def run_program() -> None:
    """Run the script or the module of `sys.argv` as `__main__`."""
    main = types.ModuleType("__main__")
    vars(main)["__builtins__"] = builtins
    sys.modules["__main__"] = main
    if "__mp_main__" in sys.modules:
        sys.modules["__mp_main__"] = _MainAlias("__mp_main__")
    if sys.argv[0] == "-m":
        runpy._run_module_as_main(sys.orig_argv[-len(sys.argv)])  # type: ignore[attr-defined]
        return
    path = os.path.abspath(sys.argv[0])
    vars(main).update(__file__=path, __cached__=None, __loader__=SourceFileLoader("__main__", path))
    exec(compile(Path(path).read_bytes(), path, "exec", dont_inherit=True), vars(main))
