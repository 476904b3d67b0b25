"""Write files atomically and durably, and explain write errors in one line."""

import errno
import fcntl
import glob
import os
import secrets
import shutil
import socket
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

from pipeline.core.error_report import error_chain
from pipeline.errors import UserError, first_line

OVER_QUOTA = "the disk is full: the quota is exhausted"
_LOCK = "lock"
_CHUNK_BYTES = 1 << 20
_FULL = (errno.ENOSPC, errno.EDQUOT)


class WriteFailed(UserError):
    """A file or directory cannot be written."""


class FileChecksum(NamedTuple):
    """Size in bytes and CRC-32 of a file."""

    size: int
    crc: int


def file_checksum(path: Path) -> FileChecksum:
    """Read a file and return its checksum."""
    crc = size = 0
    with open(path, "rb") as file:
        while chunk := file.read(_CHUNK_BYTES):
            crc = zlib.crc32(chunk, crc)
            size += len(chunk)
    return FileChecksum(size, crc)


def write_bytes(path: Path, content: bytes) -> None:
    """Write a file and fsync it."""
    with open(path, "wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())


def fsync_directory(directory: Path) -> None:
    """Flush a directory's entries to disk."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


@contextmanager
def atomic_replace(what: str, path: Path, *, mark: str = "") -> Iterator[Path]:
    """Yield a temporary path to write to, and rename it to `path` on success.

    Args:
        what: the start of the error message.
        mark: goes into the temporary name, to identify the writer of a leftover file.

    Raises:
        UserError: the file cannot be written.
    """
    temporary = path.with_name(f".{path.name}.tmp-{mark}{secrets.token_hex(8)}")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        yield temporary
        os.replace(temporary, path)
        fsync_directory(path.parent)
    except Exception as error:
        why = describe_write_error(error, path.parent)
        with suppress(OSError):  # report the original error
            temporary.unlink()
        raise WriteFailed(f"{what}: cannot be written: {why}") from error


@contextmanager
def replace_large_file(what: str, path: Path) -> Iterator[Path]:
    """Like `atomic_replace`, but also remove what killed writers of this path have left."""
    with ExitStack() as stack:
        try:
            temporary = stack.enter_context(scratch_path(path.parent, path.name))
            yield temporary
            os.replace(temporary, path)
            fsync_directory(path.parent)
        except Exception as error:
            raise WriteFailed(f"{what}: cannot be written: {describe_write_error(error, path.parent)}") from error


@contextmanager
def scratch_path(parent: Path, name: str) -> Iterator[Path]:
    """Yield an unused path in a hidden directory of `parent`, which is removed afterwards.

    The directory holds a lock while its writer lives. Those of the same `name` without one are removed first, unless
    the file system has no locks.
    """
    token = secrets.token_hex(8)
    folder = parent / f".{name}.new-{token}"
    folder.mkdir(parents=True)
    try:
        with open(folder / _LOCK, "wb") as lock:
            has_locks = _takes(lock)
            with suppress(OSError):  # mounted buckets and SMB may refuse; then no other writer removes it
                folder = folder.rename(parent / f".{name}.tmp-{token}")  # only now can another writer find it
            if has_locks:
                remove_leftovers(parent, name)
            yield folder / "new"
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def remove_leftovers(parent: Path, name: str) -> None:
    """Remove the temporaries for `name` in `parent` whose writer has ended."""
    for other in parent.glob(f".{glob.escape(name)}.tmp-*"):
        try:
            with open(other / _LOCK, "r+b") as lock:
                if not _takes(lock):
                    continue
        except FileNotFoundError, NotADirectoryError:
            pass
        except OSError:
            continue
        shutil.rmtree(other, ignore_errors=True)
        with suppress(OSError):
            other.unlink()


def _takes(lock: BinaryIO) -> bool:
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return False
    return True


def describe_write_error(error: BaseException, directory: Path, *, needed_bytes: int = 0) -> str:
    """Describe a write error in one line; for a full disk, name the disk and its free bytes.

    Args:
        directory: the target directory. Call this before removing partial files, which frees space.
        needed_bytes: the size of the write; it identifies a full disk when a library hides the OS error.
    """
    while not directory.is_dir() and directory != directory.parent:
        directory = directory.parent
    try:
        free_bytes = shutil.disk_usage(directory).free
    except OSError:
        return first_line(error)
    if not is_disk_full(error, free_bytes=free_bytes, needed_bytes=needed_bytes):
        return first_line(error)
    if errno.EDQUOT in _error_numbers(error):
        return f"{OVER_QUOTA} on {_disk_of(directory)}"
    needed = f", {needed_bytes:,} are needed" if needed_bytes else ""
    return f"the disk is full: {free_bytes:,} bytes are free on {_disk_of(directory)}{needed}"


def is_disk_full(error: BaseException, *, free_bytes: int, needed_bytes: int) -> bool:
    """Return whether a full disk or an exceeded quota explains this error."""
    numbers = _error_numbers(error)
    return any(number in _FULL for number in numbers) if numbers else free_bytes < needed_bytes


def _error_numbers(error: BaseException) -> list[int]:
    return [cause.errno for cause in error_chain(error) if isinstance(cause, OSError) and cause.errno is not None]


def _disk_of(directory: Path) -> str:
    """Return the mount point and host of a directory, such as "/mnt/data of host w0"."""
    mount = directory.absolute()
    while not os.path.ismount(mount):
        mount = mount.parent
    return f"{mount} of host {socket.gethostname()}"
