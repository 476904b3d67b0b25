"""Linux system calls that `os` lacks, most only in conda's Python, which is built against an old C library."""

import ctypes
import os

_MFD_CLOEXEC = 1
_SYS_PIDFD_OPEN = 434  # the number on x86-64, ARM64 and POWER; glibc has a wrapper only from 2.36 on


def memfd_create(name: str) -> int:
    """Return the descriptor of a new file in memory, as `os.memfd_create` does."""
    libc = ctypes.CDLL(None, use_errno=True)
    return _checked(libc.memfd_create(os.fsencode(name), _MFD_CLOEXEC))


def pidfd_open(pid: int) -> int:
    """Return a descriptor that is readable once a process has ended, as `os.pidfd_open` does."""
    libc = ctypes.CDLL(None, use_errno=True)
    no_flags = ctypes.c_long(0)
    return _checked(libc.syscall(ctypes.c_long(_SYS_PIDFD_OPEN), ctypes.c_long(pid), no_flags))


def current_umask() -> int:
    """Return this process's umask. `os.umask` changes it briefly, also for other threads, so it is only a fallback."""
    with open("/proc/self/status") as file:
        for line in file:
            if line.startswith("Umask:"):
                return int(line.split()[1], 8)
    umask = os.umask(0o077)  # some sandboxes show no umask in /proc
    os.umask(umask)
    return umask


def _checked(descriptor: int) -> int:
    if descriptor < 0:
        error_number = ctypes.get_errno()
        raise OSError(error_number, os.strerror(error_number))
    return descriptor
