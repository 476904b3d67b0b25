"""Segments of shared memory between the processes, or threads, of one host.

    owner                                          peer
    segment = create(nbytes)
    send(segment.handle)          ── msgpack ──►   handle = Handle.parse(received)
    segment.tensor(torch.float32)                  attach(handle).tensor(torch.float32)

A segment is a file in /dev/shm that has no name, so the kernel frees it when the last process that uses it ends, in
whatever way. Peers open it through /proc/PID/fd of the owner, which the kernel allows only to the owner's user. Its
pages are reserved when it is created, since touching a page that a full /dev/shm cannot supply is a SIGBUS.

`df` shows a segment, and `ls` does not. It counts in the resident size of every process that has touched it, so a sum
over the workers counts it more than once.

Whatever prevents sharing raises `SharedMemoryUnavailable`; callers then use the network and call `log_fallback`.

A peer maps a segment only if its owner, inode, size and random token match the announced values.
"""

import ctypes
import mmap
import os
import secrets
import socket
import stat
import tempfile
import threading
import weakref
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import torch

from pipeline.core.cgroups import available_memory
from pipeline.core.io.formatting import human_bytes
from pipeline.core.log import get_logger
from pipeline.errors import UntrustedMessage

logger = get_logger(__name__)

DIRECTORY = Path("/dev/shm")
_TOKEN_BYTES = 16  # size of the random token, which is stored after the data
# Data loaders, MPI and NCCL use /dev/shm too, and cannot fall back. Half of it is left to them, within these bounds.
_MIN_SPARE_BYTES = 64 << 20
_MAX_SPARE_BYTES = 4 << 30

_fallback_logged = threading.Lock()  # acquired by the first `log_fallback` of the process


class SharedMemoryUnavailable(RuntimeError):
    """A segment cannot be created or attached; the message says why."""


class Handle(NamedTuple):
    """What a peer needs to attach a segment. It consists of strings and integers, for msgpack or JSON."""

    host: str
    pid: int
    descriptor: int
    inode: int
    nbytes: int
    token: str

    @staticmethod
    def parse(values: object) -> Handle:
        """Build a handle from a decoded message; raises `UntrustedMessage` if the message is not a handle."""
        if not isinstance(values, list | tuple) or [type(value) for value in values] != [str, int, int, int, int, str]:
            raise UntrustedMessage(f"expected the handle of a shared-memory segment, received {values!r:.60}")
        return Handle(*values)

    @property
    def is_local(self) -> bool:
        """Whether the owner has this host's name. If not, the network is the normal route and needs no log line."""
        return self.host == socket.gethostname()

    @property
    def path(self) -> str:
        return f"/proc/{self.pid}/fd/{self.descriptor}"


class Segment:
    """A mapped segment, from `create` or `attach`. A new segment holds zeros and starts at a page boundary.

    Views keep the mapping alive: they stay valid after `close`, and after the owner has died. Writing through a tensor
    of a read-only segment is a segmentation fault, because torch has no read-only tensors.
    """

    def __init__(self, handle: Handle, mapping: mmap.mmap, owned_descriptor: int | None = None) -> None:
        self.handle = handle
        self.nbytes = handle.nbytes
        self._mapping: mmap.mmap | None = mapping
        self._release = None if owned_descriptor is None else weakref.finalize(self, os.close, owned_descriptor)

    def view(self, offset: int = 0, nbytes: int | None = None) -> memoryview:
        """Return `nbytes` bytes from byte `offset`; by default all the rest."""
        if self._mapping is None:
            raise ValueError("the shared-memory segment is closed")
        end = self.nbytes if nbytes is None else offset + nbytes
        if not 0 <= offset <= end <= self.nbytes:
            raise ValueError(f"bytes {offset} to {end} are outside a segment of {self.nbytes} bytes")
        return memoryview(self._mapping)[offset:end]

    def tensor(self, dtype: torch.dtype, offset: int = 0, numel: int | None = None) -> torch.Tensor:
        """Return a flat tensor of `numel` elements from byte `offset`; by default as many as fit."""
        if offset % dtype.itemsize:
            raise ValueError(f"offset {offset} is not aligned for {dtype}")
        numel = (self.nbytes - offset) // dtype.itemsize if numel is None else numel
        view = self.view(offset, numel * dtype.itemsize)
        if numel == 0:
            return torch.empty(0, dtype=dtype)
        import numpy as np  # imported here, since the hook for DDP imports this module and needs only torch

        # torch warns about a read-only buffer, so it gets a writable one at the same address that keeps the view alive
        buffer = (ctypes.c_char * len(view)).from_address(np.frombuffer(view, np.uint8).ctypes.data)
        vars(buffer)["view"] = view
        return torch.frombuffer(buffer, dtype=dtype)

    def owner_is_alive(self) -> bool:
        """Whether the owner still holds the segment: false once it has closed it or died, true while it is frozen."""
        try:
            return os.stat(self.handle.path).st_ino == self.handle.inode
        except OSError:
            return False

    def close(self) -> None:
        """Release the segment; once the owner has closed it, nobody can attach it any more. Idempotent."""
        self._mapping = None
        if self._release is not None:
            self._release()


def create(nbytes: int) -> Segment:
    """Create a writable segment and reserve all its pages. It can be attached until it is closed or collected.

    Raises:
        SharedMemoryUnavailable: /dev/shm or the memory limit leaves too little room.
    """
    token = secrets.token_bytes(_TOKEN_BYTES)
    try:
        _check_room(nbytes, reserved=False)
        with tempfile.TemporaryFile(dir=DIRECTORY, buffering=0) as file:  # O_TMPFILE, mode 0600
            os.posix_fallocate(file.fileno(), 0, nbytes + _TOKEN_BYTES)
            _check_room(nbytes, reserved=True)  # other workers create theirs at the same time
            os.pwrite(file.fileno(), token, nbytes)
            mapping = mmap.mmap(file.fileno(), nbytes + _TOKEN_BYTES)
            inode = os.fstat(file.fileno()).st_ino
            descriptor = os.dup(file.fileno())
    except OSError as error:
        raise SharedMemoryUnavailable(
            f"cannot reserve {human_bytes(nbytes)} in {DIRECTORY}: {error.strerror}"
        ) from None
    handle = Handle(socket.gethostname(), os.getpid(), descriptor, inode, nbytes, token.hex())
    return Segment(handle, mapping, descriptor)


def attach(handle: Handle, *, writable: bool = False) -> Segment:
    """Map the segment of another process or thread of this host.

    In another container, or after the owner's death, the handle's process id may belong to an unrelated process. The
    file is therefore identified before it is opened, and its token is compared before it is mapped.

    Raises:
        SharedMemoryUnavailable: the owner is on another host, in another PID namespace, another user's, or gone.
    """
    if not handle.is_local:
        raise SharedMemoryUnavailable(f"the shared-memory segment is on host {handle.host}")
    failure = f"cannot map the segment of process {handle.pid}, which has exited or is in another container"
    try:
        with ExitStack() as opened:
            located = os.open(handle.path, os.O_PATH)  # unlike a real open, this has no effect on a device or a pipe
            opened.callback(os.close, located)
            if not _matches(os.fstat(located), handle):
                raise SharedMemoryUnavailable(failure)
            descriptor = os.open(f"/proc/self/fd/{located}", os.O_RDWR if writable else os.O_RDONLY)
            opened.callback(os.close, descriptor)
            if os.pread(descriptor, _TOKEN_BYTES, handle.nbytes).hex() != handle.token:
                raise SharedMemoryUnavailable(failure)
            access = mmap.ACCESS_WRITE if writable else mmap.ACCESS_READ
            return Segment(handle, mmap.mmap(descriptor, handle.nbytes + _TOKEN_BYTES, access=access))
    except OSError as error:
        raise SharedMemoryUnavailable(f"{failure} ({error.strerror})") from None


def log_fallback(reason: SharedMemoryUnavailable | str) -> None:
    """Log that the network is used in place of shared memory; only the first call of a process does so."""
    if _fallback_logged.acquire(blocking=False):
        logger.warning(f"warning: using sockets instead of shared memory: {reason}")


def _matches(status: os.stat_result, handle: Handle) -> bool:
    """Whether `status` describes a nameless file of this user, with the handle's inode and size."""
    actual = (status.st_ino, status.st_size, status.st_uid, status.st_nlink)
    expected = (handle.inode, handle.nbytes + _TOKEN_BYTES, os.geteuid(), 0)
    return stat.S_ISREG(status.st_mode) and handle.nbytes >= 0 and actual == expected


def _check_room(nbytes: int, *, reserved: bool) -> None:
    """Raise unless a segment of `nbytes`, which may be `reserved` already, leaves enough of /dev/shm and of memory."""
    disk = os.statvfs(DIRECTORY)
    pending = 0 if reserved else nbytes
    total = disk.f_blocks * disk.f_frsize
    free = disk.f_bavail * disk.f_frsize
    spare = min(max(total // 2, _MIN_SPARE_BYTES), _MAX_SPARE_BYTES)
    if total and free - pending < spare:  # a tmpfs without a limit reports a size of 0
        raise SharedMemoryUnavailable(
            f"{DIRECTORY} has {human_bytes(free + nbytes - pending)} free, but heturun reserves {human_bytes(spare)} "
            f"for data loaders and MPI, and needs {human_bytes(nbytes)} more (enlarge it, as with docker run "
            "--shm-size)"
        )
    # beyond a cgroup's limit the reservation does not fail: the kernel kills the process
    if not reserved and nbytes + _MIN_SPARE_BYTES > (memory := available_memory()):
        raise SharedMemoryUnavailable(f"{human_bytes(memory)} of memory is free, too little for {human_bytes(nbytes)}")
