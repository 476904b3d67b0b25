"""What a host keeps of a job, in a private directory that outlives its service and the launcher.

    ROOT/heturun.UID.DIGEST.HOSTNAME.1/     DIGEST stands for the key; a second service on this host has .2
        lock         held while a service uses the directory; it contains that service's process id
        job.json     the `StoredJob`
        job.key      the key, for a launcher that continues the job
        key-file     on the launcher's host: a link to its --key-file
        snapshots/
    ROOT/heturun.UID.DIGEST.HOSTNAME.key    the key of an unfinished job whose launcher's host has no snapshot

HOSTNAME only keeps the new directories of hosts with a shared ROOT apart: snapshots belong to the service that has the
lock. A directory with snapshots is deleted only when its own job finishes, when a later job with the same --checkpoint
directory finishes (`start_rule.py`), or by `heturun jobs --delete`.
"""

import errno
import fcntl
import os
import shutil
import socket
import stat
import tempfile
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path
from typing import IO

from heturun.replan.host.keys import write_key
from heturun.replan.host.stored_job import (
    StoredJob,
    job_name,
    key_digest,
    read_record,
    record_beside,
    remove_link,
    remove_record,
    write_record,
)
from pipeline.cluster.snapshots.plan import TRANSIENT, SnapshotId
from pipeline.cluster.snapshots.store import WAS_SAFE, SnapshotStore
from pipeline.core.io.atomic_write import describe_write_error
from pipeline.core.io.file_status import exists
from pipeline.core.io.tmp_cleaners import spared_by_cleaners
from pipeline.errors import UserError

SNAPSHOTS = "snapshots"
KEY_FILE = "job.key"
KEY_LINK = "key-file"
JOB_FILE = "job.json"
TEST_WRITE_BYTES = 1 << 16


def state_roots(environment: Mapping[str, str]) -> list[Path]:
    """Return the places that are searched for state directories. A new one is created in the first usable place."""
    roots = []
    if environment.get("TMPDIR"):
        roots.append(Path(environment["TMPDIR"]))
    state_home = Path(environment.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state"))
    if state_home.is_absolute():  # a container's user may have no home directory
        roots.append(state_home / "heturun")
    roots.append(Path("/var/tmp"))
    # Release 0.2.0 used Python's temporary directory.
    roots += [Path(environment[name]) for name in ("TEMP", "TMP") if environment.get(name)]
    roots.append(Path("/tmp"))
    return list(dict.fromkeys(Path(os.path.realpath(root)) for root in roots))


@dataclass(frozen=True)
class SavedState:
    """What a state directory held when it was read.

    Attributes:
        job: None if the host was never admitted, or the record is damaged.
        snapshot: the newest snapshot of which the directory has a part.
    """

    path: Path
    digest: str
    job: StoredJob | None
    snapshot: SnapshotId | None

    @staticmethod
    def read(path: Path) -> SavedState:
        digest = path.name.split(".")[2]
        job = read_record(path / JOB_FILE, digest)
        snapshot = newest_snapshot(path)
        if job is not None and snapshot is not None:
            job = replace(job, saved=True)
        return SavedState(path, digest, job, snapshot)

    @property
    def run(self) -> str:
        return "none" if self.job is None else self.job.run

    @property
    def name(self) -> str:
        return job_name(self.digest, self.run)

    @property
    def has_this_host_name(self) -> bool:
        return self.path.stem == _stem(self.digest)

    def key_file(self) -> Path:
        """Return the launcher's --key-file if it ran on this host, else this host's copy of the key."""
        link = self.path / KEY_LINK
        if os.path.islink(link) and os.path.exists(link):  # a copy of the directory may have a plain file instead
            return link.readlink()
        return self.path / KEY_FILE

    def is_in_use(self) -> bool:
        """Return whether a service runs in the directory."""
        try:
            lock = _lock(self.path)
        except OSError:  # the directory has just been deleted, or no service can write there
            return False
        if lock is not None:
            lock.close()
        return lock is None

    def holder(self) -> str:
        """Describe the process that uses the directory. A killed launcher's service waits unseen for a new launcher."""
        with suppress(OSError):
            if process := (self.path / "lock").read_text():
                return process
        return "its launcher or heturun join"

    def delete(self) -> None:
        """Delete the directory and the files that name its job; raises `OSError`, also if a service uses it."""
        lock = _lock(self.path)
        if lock is None:
            raise OSError(errno.EBUSY, "a heturun process is using it")
        remove_record(record_beside(self.key_file()), self.digest, self.run)
        if self.job is not None:
            remove_link(self.job)
        _remove(self.path, lock)


def saved_states(key: bytes | None = None, *roots: Path | None) -> list[SavedState]:
    """Return this user's state directories for `key`, or for all keys. `roots` are further places to look in."""
    digest = "*" if key is None else key_digest(key)
    states = []
    for place in _roots(*roots):
        with suppress(OSError):  # this user may not read that place
            paths = sorted(place.glob(f"heturun.{os.getuid()}.{digest}.*"))
            states += [SavedState.read(path) for path in paths if _is_private(path)]
    return states


class StateDirectory:
    """A service's directory, locked until `close`: the free directory with the key's newest snapshot, or an empty one.

    Args:
        root: a place that is tried before those of `state_roots`.
        earlier_root: a place that is only searched, since an earlier launcher has kept the job there.
        run: the job that the service will work for, if that is known; other jobs' snapshots are then left alone.
        warn: prints a line.

    Raises:
        UserError: no directory can be created.
    """

    def __init__(
        self,
        key: bytes,
        root: Path | None,
        *,
        earlier_root: Path | None = None,
        run: str | None = None,
        warn: Callable[[str], None],
    ) -> None:
        self._key = key
        self._earlier_root = earlier_root
        self._digest = key_digest(key)
        self._warn = warn
        self._write_has_failed = False
        self.path, self._lock = self._lock_saved(root, run) or self._lock_empty(root)
        self._spared = ExitStack()
        self._spared.enter_context(spared_by_cleaners(self.path))
        with suppress(OSError):  # the disk is full
            self._lock.truncate(0)
            os.write(self._lock.fileno(), f"process {os.getpid()} on {socket.gethostname()}".encode())
        self.job = SavedState.read(self.path).job
        if self.job is not None and run not in (None, self.job.run):
            self.job = None

    def _lock_saved(self, root: Path | None, run: str | None) -> tuple[Path, IO[str]] | None:
        candidates = [
            (state.job.started_at, state.snapshot, state.has_this_host_name, -position, state.path)
            for position, state in enumerate(saved_states(self._key, root, self._earlier_root))
            if state.job is not None and state.snapshot is not None and run in (None, state.run)
        ]
        for candidate in sorted(candidates, reverse=True):
            path = candidate[-1]
            try:
                lock = _lock(path)
            except OSError as error:
                self._warn(f"cannot use the snapshots in {path}: {error.strerror}")
                continue
            if lock is not None:
                return path, lock
        return None

    def _lock_empty(self, root: Path | None) -> tuple[Path, IO[str]]:
        problems: list[str] = []
        for place in _roots(root):
            try:
                path, lock = _create(place, _stem(self._digest))
            except OSError as error:
                problems.append(f"cannot keep snapshots in {place}: {error.strerror}")
                continue
            if problems:
                self._warn(f"{problems[0]}; using {place}")
            return path, lock
        raise UserError(f"{problems[0]}; set TMPDIR to a local disk")

    def store(self, job: StoredJob) -> None:
        """Replace the stored job. If it cannot be written, it is kept in memory, with a warning.

        Raises:
            UserError: the directory has snapshots of another job, which this one would load or delete.
        """
        if self.job is None or self.job.run != job.run:
            if newest_snapshot(self.path) is not None:
                raise UserError(f"{self.path} has snapshots of another job with the same key; run `heturun jobs`")
            store = SnapshotStore(self.path / SNAPSHOTS)
            for unwritten in store.snapshots():
                store.delete(unwritten)
            (store.directory / WAS_SAFE).unlink(missing_ok=True)
        self.job = job
        self._write(job)

    def _write(self, job: StoredJob) -> None:
        try:
            write_record(self.path / JOB_FILE, job, self._digest)
            if not exists(self.path / KEY_FILE):
                write_key(self.path / KEY_FILE, self._key)
        except UserError as error:
            if not self._write_has_failed:
                self._warn(f"{error}; the host stays in the job")
            self._write_has_failed = True
        else:
            self._write_has_failed = False

    def retry_write(self) -> None:
        """Write the stored job if it is only in memory."""
        if self._write_has_failed and self.job is not None:
            self._write(self.job)

    def disk_problem(self) -> str | None:
        """Return why not even a small file can be written to the directory, or None."""
        try:
            with tempfile.TemporaryFile(dir=self.path) as file:
                file.write(bytes(TEST_WRITE_BYTES))
        except OSError as error:
            return describe_write_error(error, self.path)
        return None

    def close(self, *, finished: bool) -> None:
        """Unlock the directory; delete it if the job has finished, or if it holds nothing to continue the job from."""
        self._spared.close()
        has_needed_key = self.job is not None and self.job.is_linked and self.job.saved
        if not finished and (has_needed_key or newest_snapshot(self.path) is not None):
            self.retry_write()
            self._lock.close()
            return
        with suppress(OSError):  # `heturun jobs` lists what is left
            _remove(self.path, self._lock)
        if not finished or self.job is None:
            return
        for state in saved_states(None, self.path.parent, self._earlier_root):  # of services that have left
            if state.digest not in (self._digest, *self.job.abandoned):
                continue
            is_of_directory = state.job is None or (
                state.job.is_linked and state.job.directory in ("", self.job.directory)
            )
            if state.run == self.job.run or (self.job.is_linked and is_of_directory):
                with suppress(OSError):  # a service is using the directory, or is deleting it
                    state.delete()
        for preserved_key in self.path.parent.glob(f"heturun.{os.getuid()}.{self._digest}.*.key"):
            preserved_key.unlink(missing_ok=True)


def link_key_file(directory: Path, key_file: Path) -> None:
    """Note the launcher's key file in its host's state directory, for `heturun jobs`."""
    with suppress(OSError):  # the job does not need the link
        (directory / KEY_LINK).unlink(missing_ok=True)
        (directory / KEY_LINK).symlink_to(key_file.absolute())


def preserve_key(key: bytes, directory: Path) -> Path:
    """Return a key file that remains after the job has stopped.

    A state directory without snapshots is deleted, so the key is then written next to it.
    """
    if newest_snapshot(directory) is not None:
        return directory / KEY_FILE
    path = directory.with_suffix(".key")
    write_key(path, key)
    return path


def newest_snapshot(directory: Path) -> SnapshotId | None:
    """Return the newest snapshot of which a state directory has a part, even one that this version cannot read."""
    store = SnapshotStore(directory / SNAPSHOTS)
    for snapshot in sorted(store.snapshots(), reverse=True):
        with suppress(FileNotFoundError):  # the snapshot has just been deleted as obsolete
            if not snapshot.token.startswith(TRANSIENT) and any(store.folder(snapshot).glob("part-*.json")):
                return snapshot
    return None


def _roots(*first: Path | None) -> list[Path]:
    return list(dict.fromkeys([*filter(None, first), *state_roots(os.environ)]))


def _stem(digest: str) -> str:
    return f"heturun.{os.getuid()}.{digest}.{socket.gethostname()}"


def _create(root: Path, stem: str) -> tuple[Path, IO[str]]:
    """Lock the first directory STEM.N that is free and has no snapshot; create it if it is missing."""
    root.mkdir(mode=0o700, parents=True, exist_ok=True)
    numbers = count(1)
    while True:
        path = root / f"{stem}.{next(numbers)}"
        with suppress(FileExistsError):
            path.mkdir(mode=0o700)
            if not _is_private(path):
                path.rmdir()
                raise OSError(errno.EPERM, "its file system does not support private directories")
        lock = _lock(path)
        if lock is None:
            continue
        if newest_snapshot(path) is None:
            return path, lock
        lock.close()


def _remove(path: Path, lock: IO[str]) -> None:
    with lock:
        shutil.rmtree(path, ignore_errors=True)
    with suppress(FileNotFoundError):
        path.rmdir()  # NFS keeps a directory while a file in it is open


def _is_private(path: Path) -> bool:
    try:
        status = path.lstat()
    except FileNotFoundError:  # the directory's service has just deleted it
        return False
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.getuid() and not status.st_mode & 0o077


def _lock(path: Path) -> IO[str] | None:
    """Lock a directory and return its lock file; None if another service has the lock, or the path is not private."""
    if not _is_private(path):
        return None
    file = (path / "lock").open("a")
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        file.close()
        if isinstance(error, BlockingIOError):
            return None
        raise
    return file
