"""The coordinator's journal as a file on its host.

The file has to outlive the process, not the host, so it is never synced to the disk. An exclusive lock on its directory
keeps two coordinators of a job from running at the same time.
"""

import fcntl
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from pipeline.core.log import get_logger

logger = get_logger(__name__)

LOCK_S = 10.0  # how long to wait for the previous coordinator to exit
POLL_S = 0.02


class JournalFile:
    """A `JournalStorage` in `directory`. After a write error the job continues without a journal.

    Raises:
        TimeoutError: another coordinator still holds the directory.
    """

    def __init__(self, directory: Path, *, lock_s: float = LOCK_S) -> None:
        self._path = directory / "journal"
        self._file: BinaryIO | None = None
        self._lock: int | None = None
        self._usable = False
        try:
            directory.mkdir(mode=0o700, exist_ok=True)
            self._lock = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
            if os.fstat(self._lock).st_uid != os.geteuid():
                raise PermissionError("its directory belongs to another user")
            locked = _lock(self._lock, lock_s)
        except OSError as error:
            self._warn(error)
            return
        if not locked:
            self.close()
            raise TimeoutError(f"another coordinator of this job is still using {directory} after {lock_s:g} s")
        self._usable = True

    def read(self) -> bytes:
        """Return the journal, or nothing if there is none."""
        with suppress(FileNotFoundError):
            return self._path.read_bytes() if self._usable else b""
        return b""

    def append(self, data: bytes) -> None:
        if self._file is not None:
            try:
                self._file.write(data)
                self._file.flush()
            except OSError as error:
                self._discard(error)

    def replace(self, data: bytes) -> None:
        if self._usable:
            new = self._path.with_suffix(".new")
            try:
                self._close_file()
                new.write_bytes(data)
                os.replace(new, self._path)
                self._file = self._path.open("ab")
            except OSError as error:
                self._discard(error)

    def close(self) -> None:
        """Close the file and release the lock."""
        self._close_file()
        if self._lock is not None:
            os.close(self._lock)
        self._lock = None
        self._usable = False

    def _close_file(self) -> None:
        file = self._file
        self._file = None
        if file is not None:
            file.close()

    def _discard(self, error: OSError) -> None:
        """Delete the journal, since a successor would recover an outdated state from it."""
        self._usable = False
        self._path.unlink(missing_ok=True)
        with suppress(OSError):  # closing repeats the failed write
            self._close_file()
        self._warn(error)

    def _warn(self, error: OSError) -> None:
        logger.warning(f"coordinator: cannot write {self._path} ({error}); the job cannot survive a coordinator crash")


def _lock(descriptor: int, within_s: float) -> bool:
    """Take the exclusive lock; return whether that succeeded in time."""
    deadline = time.monotonic() + within_s
    while True:
        with suppress(BlockingIOError):
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return True
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL_S)
