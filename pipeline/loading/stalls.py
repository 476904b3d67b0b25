"""Inspect a loader process that sends nothing: its stack, and whether it waits for a lock. Does not import torch.

A fork inherits every lock, but none of the threads that held them. Locks of Python, glibc and most libraries wait on a
private futex, which only a thread of the same process can release. Linux shows that wait in /proc/PID/task/TID/syscall.
"""

import faulthandler
import os
import platform
import signal
from contextlib import suppress
from itertools import takewhile
from multiprocessing.connection import Connection
from pathlib import Path

STACK_SIGNAL = signal.SIGURG  # a process that has no handler yet ignores this signal
STACK_S = 1.0  # time allowed for a process to begin writing its stack
STACK_PAUSE_S = 0.1  # a pause this long in the output marks the end of a stack
# The numbers of the system calls futex and rt_sigtimedwait.
_SYSCALLS = {"x86_64": ("202", "128"), "aarch64": ("98", "137"), "ppc64le": ("221", "176")}
_FUTEX, _SIGNAL_WAIT = _SYSCALLS.get(platform.machine(), (None, None))
_PRIVATE_WAITS = (0x80, 0x89)  # FUTEX_WAIT_PRIVATE and FUTEX_WAIT_BITSET_PRIVATE
_CLOCK_FLAG = 0x100  # FUTEX_CLOCK_REALTIME


def waits_for_lock(pid: int) -> bool:
    """Return whether the main thread of a process waits on a private futex, with no timeout; False if unknown."""
    call = _system_call(Path(f"/proc/{pid}/task/{pid}"))
    if call[0] != _FUTEX:
        return False
    _, operation, _, timeout = (int(argument, 16) for argument in call[1:5])
    return operation & ~_CLOCK_FLAG in _PRIVATE_WAITS and not timeout


def is_deadlocked(pid: int) -> bool:
    """Return whether a process waits for a lock, and has no other thread that could release it.

    The thread that `cluster/signals.py` starts in a fork does not count: it only waits for signals.
    """
    other_threads = [thread for thread in Path(f"/proc/{pid}/task").glob("*") if thread.name != str(pid)]
    return all(_system_call(thread)[0] == _SIGNAL_WAIT for thread in other_threads) and waits_for_lock(pid)


def _system_call(thread: Path) -> list[str]:
    """Return the number and the arguments of the system call that blocks a thread; else a word such as "unknown"."""
    try:
        return (thread / "syscall").read_text().split() or ["unknown"]
    except OSError:
        return ["unknown"]


def offer_stack(pipe: Connection) -> None:
    """Let this process answer `read_stack`, which works also while it waits in C code with the GIL held."""
    faulthandler.register(STACK_SIGNAL, pipe.fileno(), all_threads=False)


def read_stack(pid: int, pipe: Connection, *, outermost: str) -> list[str]:
    """Return the Python frames of a process, from the innermost up to the function `outermost`, if it answers."""
    with suppress(ProcessLookupError):
        os.kill(pid, STACK_SIGNAL)
    text = b""
    while pipe.poll(STACK_PAUSE_S if text else STACK_S) and (chunk := os.read(pipe.fileno(), 1 << 16)):
        text += chunk
    latest = text.decode(errors="replace").rpartition("(most recent call first):\n")[2]
    return list(takewhile(lambda frame: not frame.endswith(f" in {outermost}"), latest.splitlines()))
