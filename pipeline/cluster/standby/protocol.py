"""The request for a fork. Imports the standard library only, so that it can also be run by its path.

client ── the state that the process is to have, and its open files ──► server
       ◄─ "+PID" from the fork, or why there is none ─────────────────
       ◄─ its exit status, as from Popen ─────────────────────────────     the fork is killed if the client disconnects
"""

import marshal
import os
import re
import resource
import signal
import socket
from collections.abc import Callable, Sequence
from typing import Any

MAX_MESSAGE_BYTES = 1 << 17
MAX_FILES = 64
CATCHABLE = sorted(map(int, signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}))
FORKED = b"+"
_LIMITS = [getattr(resource, name) for name in dir(resource) if name.startswith("RLIMIT_")]


class Declined(Exception):
    """The server has not forked, for the reason in the message."""


def without_login_session(cgroup: str) -> str:
    """Drop the scope that systemd gives each ssh connection. A user's limits are set on the slice above that scope."""
    return re.sub(r"(?m)/session-\w+\.scope$", "", cgroup)


def process_identity() -> set[object]:
    """Return the properties of this process that a fork cannot take on, and that must equal the server's."""
    with open("/proc/self/cgroup") as file:
        cgroup = without_login_session(file.read())
    namespaces = [os.readlink(f"/proc/self/ns/{kind}") for kind in ("net", "mnt", "pid", "uts", "ipc", "user")]
    return {("user", os.getuid(), os.getgid()), ("cgroup", cgroup), *namespaces}


def inherited_state() -> dict[str, Any]:
    """Return the fields of a request that a child would inherit from this process."""
    with open("/proc/self/status") as file:  # `os.umask` would change it for a moment, also for other threads
        umask = next(line.split()[1] for line in file if line.startswith("Umask:"))
    return {
        "umask": int(umask, 8),
        "cores": os.sched_getaffinity(0),
        "limits": {limit: resource.getrlimit(limit) for limit in _LIMITS},
        "ignored": [number for number in CATCHABLE if signal.getsignal(number) == signal.SIG_IGN],
        "blocked": [int(number) for number in signal.pthread_sigmask(signal.SIG_BLOCK, ())],
    }


def describe_streams(streams: Sequence[Any]) -> list[tuple[str, str, bool, bool]]:
    return [(stream.encoding, stream.errors, stream.line_buffering, stream.write_through) for stream in streams]


def at_address(call: Callable[[str], None], path: str) -> None:
    """Call a socket's `bind` or `connect`, also with a path that is longer than an address may be."""
    directory = os.open(os.path.dirname(path), os.O_PATH)
    try:
        call(f"/proc/self/fd/{directory}/{os.path.basename(path)}")
    finally:
        os.close(directory)


def request_fork(connection: socket.socket, path: str, request: dict[str, Any], files: Sequence[int]) -> int:
    """Return the pid of a fork of the server at `path`; raises `Declined` or `OSError`."""
    at_address(connection.connect, path)
    socket.send_fds(connection, [marshal.dumps(request)], files)
    reply = connection.recv(MAX_MESSAGE_BYTES)
    if not reply.startswith(FORKED):
        raise Declined(reply.decode(errors="replace") or "the preloading process has exited")
    return int(reply)


def receive_status(connection: socket.socket) -> int:
    """Wait for the end of the fork. If the server has ended first, the fork counts as killed."""
    try:
        return int(connection.recv(32) or -signal.SIGKILL)
    except OSError:
        return -signal.SIGKILL
