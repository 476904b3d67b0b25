"""A host's directory of mapped files. Files are named by their content, so the ranks share one file per weight.

A file's writer has an exclusive lock on it. Every mapping holds a shared lock, which the kernel drops with the mapping,
also when the process is killed. So a file that can be locked is unused, and anybody may delete it. Deleting a file
that is in use does no harm either: its mappings last, and a rank that comes later writes it again.

On overlayfs, as in a container, a mapping does not keep its lock. There a process that is loading weights locks the
directory too, and no process deletes unused files meanwhile (`Store.sweep`).
"""

import atexit
import ctypes
import errno
import fcntl
import os
import shutil
import socket
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from typing import BinaryIO

import psutil
import torch
import xxhash
from torch import Tensor

from pipeline.core.io.formatting import human_bytes
from pipeline.core.log import get_logger
from pipeline.core.startup import report_progress
from pipeline.models.mapped.memory import is_plain_on_host, map_file, private_bytes, trim_heap

logger = get_logger(__name__)

DIRECTORY_VARIABLE = "HETURUN_MAPPED_DIR"
SUFFIX = ".heturun-weight"
SMALLEST_BYTES = 64 << 10  # less private memory is not worth a file
SPARE_BYTES = 1 << 30  # disk space that is left free for checkpoints and logs
WRITER_TIMEOUT_S = 120.0  # time allowed for another process to write one file
_POLL_S = 0.005
_HEADER_BYTES = 64  # the header holds the content's length, which shows if a file is complete; 64 keeps tensors aligned
_LOSES_LOCKS = "overlay"
_IN_MEMORY = ("tmpfs", "ramfs")
_ON_NETWORK = ("nfs", "cifs", "smb", "lustre", "gpfs", "beegfs", "ceph", "fuse.sshfs", "fuse.glusterfs")
_REMEDY = f"set {DIRECTORY_VARIABLE} to a directory on a local disk with enough space"


class Store:
    """The mapped files in one directory, as one process uses them."""

    def __init__(self, directory: Path) -> None:
        self._file_system = _file_system_of(directory)
        if self._file_system.startswith(_ON_NETWORK):  # a mapping would not survive another host's deleting the file
            directory /= socket.gethostname()
        self.directory = directory
        self._paths: set[Path] = set()
        self._warned_of: set[str] = set()
        self._is_short_of_space = False
        self._directory_lock: int | None = None  # descriptor of the locked directory, while this process has `_paths`

    def map(self, tensor: Tensor) -> Tensor:
        """Return a tensor with the same values and strides in a mapped file. Writing to it changes only that tensor.

        The tensor itself is returned if it takes little private memory, or is no plain, dense host tensor.

        Raises:
            OSError: the file cannot be written, as on a full disk.
        """
        if not is_plain_on_host(tensor) or tensor.nbytes < SMALLEST_BYTES:
            return tensor
        in_memory_order = tensor.permute(sorted(range(tensor.dim()), key=tensor.stride, reverse=True))
        if not in_memory_order.is_contiguous() or private_bytes(in_memory_order) < SMALLEST_BYTES:
            return tensor
        content = self.share(content_hash(in_memory_order), partial(_memory_of, in_memory_order))
        return torch.frombuffer(content, dtype=tensor.dtype).as_strided(tensor.shape, tensor.stride()).data

    def map_or_keep(self, tensor: Tensor) -> Tensor:
        """Like `map`, but return the tensor itself, with a warning, if its file cannot be written."""
        try:
            return self.map(tensor)
        except OSError as error:
            self.warn_of(error)
            return tensor

    def share(self, name: str, make: Callable[[], bytes | memoryview]) -> memoryview:
        """Return the mapped content of the file `name`. Only the first process to ask for it calls `make`.

        Raises:
            OSError: the file cannot be written, or its writer takes too long.
        """
        self._prepare_directory()
        self._keep_from_sweeps()
        path = self.directory / f"{name}{SUFFIX}"
        self._paths.add(path)
        try:
            with open(path, "a+b", opener=partial(os.open, mode=0o600)) as file:
                self._complete_and_lock(file, make)
                mapping = map_file(file.fileno(), when_unmapped=partial(_delete_if_unused, path))
        except BaseException:
            _delete_if_unused(path)
            raise
        trim_heap()  # frees the memory of the previously mapped weight
        report_progress()
        return mapping[_HEADER_BYTES:]

    def _keep_from_sweeps(self) -> None:
        if self._file_system == _LOSES_LOCKS and self._directory_lock is None:
            self._directory_lock = os.open(self.directory, os.O_RDONLY)
            fcntl.flock(self._directory_lock, fcntl.LOCK_SH)  # `_is_loading` holds the lock only for a moment

    def _complete_and_lock(self, file: BinaryIO, make: Callable[[], bytes | memoryview]) -> None:
        deadline = time.monotonic() + WRITER_TIMEOUT_S
        while not (_is_complete(file) and _try_lock(file, fcntl.LOCK_SH)):
            if _try_lock(file, fcntl.LOCK_EX):
                if not _is_complete(file):
                    self._write(file, make())
            elif time.monotonic() > deadline:
                raise TimeoutError(f"waited {WRITER_TIMEOUT_S:.0f} s for another process to finish writing a file")
            else:
                time.sleep(_POLL_S)

    def _write(self, file: BinaryIO, content: bytes | memoryview) -> None:
        if self._is_short_of_space:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self.check_space(len(content))
        file.truncate(0)  # an earlier writer may have been killed
        file.write(len(content).to_bytes(_HEADER_BYTES, "little"))
        file.write(content)
        file.flush()

    def check_space(self, needed_bytes: int) -> None:
        """Raise `OSError` unless the disk can take this many bytes more."""
        self._prepare_directory()
        free_bytes = shutil.disk_usage(self.directory).free
        if free_bytes < needed_bytes + SPARE_BYTES:
            needed = f"{human_bytes(needed_bytes)} plus {human_bytes(SPARE_BYTES)} of headroom"
            raise OSError(errno.ENOSPC, f"the weights need {needed}, but only {human_bytes(free_bytes)} are free")

    @contextmanager
    def if_space_for(self, needed_bytes: int) -> Iterator[None]:
        """Context that writes files of about this total size, or none at all if they would fill the disk."""
        try:
            if needed_bytes >= SMALLEST_BYTES:
                self.check_space(max(0, needed_bytes - self._bytes_of_others()))  # another rank may be ahead
        except OSError as error:
            self.warn_of(error)
            self._is_short_of_space = True
        try:
            yield
        finally:
            self._is_short_of_space = False

    def _bytes_of_others(self) -> int:
        total = 0
        for path in set(self.directory.glob(f"*{SUFFIX}")) - self._paths:
            with suppress(FileNotFoundError):
                total += path.stat().st_size
        return total

    def _prepare_directory(self) -> None:
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        if self._file_system in _IN_MEMORY:
            self._warn_once("place", f"the memory-mapped weights in {self.directory} use RAM ({self._file_system})")
        elif self._file_system.startswith(_ON_NETWORK):
            self._warn_once(
                "place", f"memory-mapped weights in {self.directory} are read over the network ({self._file_system})"
            )

    def warn_of(self, error: OSError) -> None:
        """Warn, once, that weights stay in memory because of this error."""
        reason = error.strerror or error
        self._warn_once("error", f"weights stay in memory, since they cannot be written to {self.directory}: {reason}")

    def _warn_once(self, topic: str, problem: str) -> None:
        if topic not in self._warned_of:
            self._warned_of.add(topic)
            logger.warning(f"warning: {problem}; {_REMEDY}")

    def unlink_files(self) -> None:
        """Remove the names of this process's files once the host's ranks have mapped them, so a kill leaves nothing."""
        while self._paths:
            with suppress(OSError):  # another rank has removed the file
                self._paths.pop().unlink()
        if self._directory_lock is not None:
            os.close(self._directory_lock)
            self._directory_lock = None

    def sweep(self) -> None:
        """Delete the files that no process uses, such as those of a killed job."""
        with suppress(OSError):  # writing will report a directory that cannot be used
            if self._file_system == _LOSES_LOCKS and _is_loading(self.directory):
                return
            for path in self.directory.glob(f"*{SUFFIX}"):
                _delete_if_unused(path)


def host_store() -> Store:
    """Return the store that this host's ranks share. The first call sweeps it."""
    return _open_store(store_directory(os.environ))


@cache
def _open_store(directory: Path) -> Store:
    store = Store(directory)
    store.sweep()
    atexit.register(store.unlink_files)
    return store


def store_directory(environment: Mapping[str, str]) -> Path:
    """Return where the files go. The default is not in /tmp, which is often in memory."""
    cache_home = environment.get("XDG_CACHE_HOME") or "~/.cache"
    directory = environment.get(DIRECTORY_VARIABLE) or os.path.join(cache_home, "heturun", "mapped")
    return Path(os.path.realpath(os.path.expanduser(directory)))


def content_hash(tensor: Tensor) -> str:
    """Return a name for the bytes of a contiguous host tensor."""
    return xxhash.xxh3_128_hexdigest(_memory_of(tensor))


def _memory_of(tensor: Tensor) -> memoryview:
    """Return a tensor's bytes, valid while it lives. `Tensor.numpy` would forbid resizing it from then on."""
    return memoryview((ctypes.c_char * tensor.nbytes).from_address(tensor.data_ptr())).cast("B")


def _is_complete(file: BinaryIO) -> bool:
    length = int.from_bytes(os.pread(file.fileno(), _HEADER_BYTES, 0), "little")
    return length > 0 and os.fstat(file.fileno()).st_size == _HEADER_BYTES + length


def _try_lock(file: BinaryIO | int, kind: int) -> bool:
    try:
        fcntl.flock(file, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _is_loading(directory: Path) -> bool:
    """Return whether a process has locked the directory."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        return not _try_lock(descriptor, fcntl.LOCK_EX)
    finally:
        os.close(descriptor)


def _delete_if_unused(path: Path) -> None:
    with suppress(OSError), open(path, "r+b") as file:  # the file may be deleted already, or be another user's
        if _try_lock(file, fcntl.LOCK_EX):
            path.unlink()


def _file_system_of(directory: Path) -> str:
    types = {Path(mount.mountpoint): str(mount.fstype) for mount in psutil.disk_partitions(all=True)}
    return next((types[place] for place in (directory, *directory.parents) if place in types), "")
