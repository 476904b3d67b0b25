"""Moves a fork to the host of its proxy: into the namespaces of `netns.py`, and to the user of `nat_network.py`."""

import ctypes
import os
import platform
import socket
import struct
from typing import NamedTuple

NAMESPACES = ("net", "uts", "mnt")
PR_SET_DUMPABLE = 4
PR_SET_NO_NEW_PRIVS = 38
# These entries of a fingerprint may differ: what `enter` takes on, a login's variables, and the Hub's settings.
HOST_PROPERTIES = (
    *(f"{kind}:" for kind in NAMESPACES),
    "('user',",
    "HOME=",
    "XDG_",
    "LC_CTYPE=",
    "HF_HOME=",
    "HF_HUB_OFFLINE=",
)


class Caller(NamedTuple):
    """A proxy, as the kernel identifies it."""

    pid: int
    user: int
    group: int


def caller_of(connection: socket.socket) -> Caller:
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("iII"))
    return Caller(*struct.unpack("iII", credentials))


def is_on_another_host(fingerprint: set) -> bool:
    return os.readlink("/proc/self/ns/net") not in fingerprint


def enter(caller: Caller) -> None:
    """Take on the caller's namespaces and user. A failure raises `OSError`, so no script runs outside its host."""
    namespaces = [os.open(f"/proc/{caller.pid}/ns/{kind}", os.O_RDONLY) for kind in NAMESPACES]
    for descriptor in namespaces:
        _call_libc("setns", descriptor, 0)
        os.close(descriptor)
    platform._uname_cache = None  # it holds the server's host name
    if caller.user != os.getuid():
        os.setgroups([])
        os.setgid(caller.group)
        os.setuid(caller.user)
        _call_libc("prctl", PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
        _call_libc("prctl", PR_SET_DUMPABLE, 1, 0, 0, 0)  # otherwise its files in /proc belong to root


def _call_libc(name: str, *arguments: int) -> None:
    function = getattr(ctypes.CDLL(None, use_errno=True), name)
    if function(*map(ctypes.c_long, arguments)) != 0:
        raise OSError(ctypes.get_errno(), f"{name}: {os.strerror(ctypes.get_errno())}")
