"""What a host keeps of a job, in a private directory that outlives its service.

$TMPDIR/heturun.UID.JOB.HOSTNAME.1/     JOB is derived from the key; a second service on this host has .2
    lock         held while a service uses the directory
    job.json     the `StoredJob`
    job.key      the key, for a launcher that continues the job
    snapshots/
$TMPDIR/heturun.UID.JOB.HOSTNAME.key    the key of an unfinished job whose launcher's host has no snapshot
"""

from __future__ import annotations

import fcntl
import glob
import hmac
import json
import os
import shutil
import socket
import stat
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from itertools import count
from pathlib import Path
from typing import IO, Any

from heturun.host.keys import write_key
from pipeline.cluster.channel import split_address
from pipeline.cluster.snapshots.store import SnapshotStore
from pipeline.core.io.atomic_write import atomic_replace, write_bytes
from pipeline.errors import UserError

SNAPSHOTS, KEY_FILE, _JOB_FILE = "snapshots", "job.key", "job.json"


@dataclass(frozen=True, kw_only=True)
class StoredJob:
    """What every member stores, so that a new launcher can continue the job.

    Attributes:
        run: a random name, which tells this job from an earlier one with the same key.
        attempt: the highest attempt number.
        port: the launcher's.
        members: the address of each member's service.
        description: the relaunch loop's JSON values.
        reference: the model, data and options that a newcomer must have; see `heturun.host.probe`.
    """

    run: str
    attempt: int = 0
    port: int = 0
    members: tuple[str, ...] = ()
    description: Mapping[str, Any] | None = None
    reference: Mapping[str, Any] | None = None

    def to_values(self) -> dict[str, Any]:
        return asdict(self)

    @staticmethod
    def from_values(values: Mapping[str, Any]) -> StoredJob:
        """The inverse of `to_values`; raises `KeyError`, `TypeError` or `ValueError` for other values."""
        members = tuple(str(address) for address in values["members"])
        for address in members:
            split_address(address)
        return StoredJob(
            run=str(values["run"]),
            attempt=int(values["attempt"]),
            port=int(values["port"]),
            members=members,
            description=None if values["description"] is None else dict(values["description"]),
            reference=None if values["reference"] is None else dict(values["reference"]),
        )


class StateDirectory:
    """The first of this host's directories for `key` that no other service uses; it is locked until `close`.

    Args:
        root: where the directories are; by default the temporary directory.

    Raises:
        UserError: it cannot be created.
    """

    def __init__(self, key: bytes, root: Path | None = None) -> None:
        self._key = key
        for number in count(1):
            self.path = (root or Path(tempfile.gettempdir())) / f"{_prefix(key)}{number}"
            try:
                self.path.mkdir(mode=0o700, exist_ok=True)
                lock = _lock(self.path)
            except OSError as error:
                raise UserError(f"cannot create {self.path}: {error.strerror}; set TMPDIR to a local disk") from None
            if lock is not None:
                self._lock: IO[str] = lock
                break
        self.job = _read(self.path)

    def store(self, job: StoredJob) -> None:
        """Replace the stored job. The snapshots of another run are deleted, since no launcher may load them."""
        if self.job is None or self.job.run != job.run:
            shutil.rmtree(self.path / SNAPSHOTS, ignore_errors=True)
            write_key(self.path / KEY_FILE, self._key)
        self.job = job
        with atomic_replace(str(self.path / _JOB_FILE), self.path / _JOB_FILE) as temporary:
            write_bytes(temporary, json.dumps(job.to_values()).encode())

    def close(self, *, finished: bool) -> None:
        """Unlock the directory; delete it if the job has finished, or if it holds no snapshot."""
        if finished or not has_snapshots(self.path):
            shutil.rmtree(self.path, ignore_errors=True)
        self._lock.close()
        if finished:
            with suppress(OSError):  # only `preserve_key` writes this file
                _key_file_beside(self.path, self._key).unlink()
        for path in stored_jobs(self._key, self.path.parent) if finished else ():  # of services that have left
            with suppress(OSError):  # another service is deleting it too
                if not is_in_use(path):
                    shutil.rmtree(path, ignore_errors=True)


def stored_jobs(key: bytes, root: Path | None = None) -> dict[Path, StoredJob]:
    """Return what the directories of this host hold for `key`."""
    paths = (root or Path(tempfile.gettempdir())).glob(f"{glob.escape(_prefix(key))}[0-9]*")
    return {path: job for path in sorted(paths) if _is_private(path) and (job := _read(path)) is not None}


def is_in_use(path: Path) -> bool:
    """Return whether a service runs in a state directory."""
    lock = _lock(path)
    if lock is not None:
        lock.close()
    return lock is None


def preserve_key(key: bytes, directory: Path) -> Path:
    """Return a key file that remains after the job has stopped.

    A state directory without snapshots is deleted, so the key is then written beside it.
    """
    if has_snapshots(directory):
        return directory / KEY_FILE
    write_key(path := _key_file_beside(directory, key), key)
    return path


def _key_file_beside(directory: Path, key: bytes) -> Path:
    return directory.with_name(f"{_prefix(key)}key")


def has_snapshots(directory: Path) -> bool:
    """Return whether a state directory holds a part of any snapshot."""
    return any(SnapshotStore(directory / SNAPSHOTS).inventory().values())


def _prefix(key: bytes) -> str:
    return f"heturun.{os.getuid()}.{hmac.digest(key, b'state directory', 'sha256').hex()[:16]}.{socket.gethostname()}."


def _is_private(path: Path) -> bool:
    try:
        found = path.lstat()
    except FileNotFoundError:  # its service has just deleted it
        return False
    return stat.S_ISDIR(found.st_mode) and found.st_uid == os.getuid() and not found.st_mode & 0o077


def _lock(path: Path) -> IO[str] | None:
    """Return the locked file of a directory; None if another service has it, or other users may write there."""
    if not _is_private(path):
        return None
    file = (path / "lock").open("a")
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.close()
        return None
    return file


def _read(path: Path) -> StoredJob | None:
    try:
        return StoredJob.from_values(json.loads((path / _JOB_FILE).read_text()))
    except (OSError, KeyError, TypeError, ValueError):  # the host was never admitted, or the file is damaged
        return None
