"""The file of a job's journal. A disk that hangs or is not mounted delays its lines, and never the launcher.

The file is stored in the first of these directories that the job has:

1. the --checkpoint directory, if the launcher's host sees it;
2. --log-dir;
3. under --max-restarts or --replan, --out.

Any program may have a --checkpoint option, so the launcher never creates that directory. It writes there only if a
journal is there already, or once the workers have claimed the directory for their checkpoints. Under --replan, a worker
may name the directory only after the start (`Journal.move_to`).

A launcher locks its journal, and touches it every few seconds: over NFSv3, a dead host keeps its locks until it boots.
"""

import fcntl
import os
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from pipeline.checkpointing import lock

NAME = "journal.txt"
# A file next to the journal while the job runs, with the last step for the successor of a lost launcher. It is written
# in place, which needs no free space, so on a full disk it also holds the journal's final line.
STEP_NAME = ".journal-step"
RETRY_S = 2.0
CLOSE_S = 3.0
MAX_WAITING_LINES = 10_000


class JournalFile:
    """Appends lines on a thread of its own. Thread-safe.

    Args:
        checkpoints, log_dir, out: the candidate directories; see the module's docstring.

    Attributes:
        path: the journal's path; None until its directory is chosen.
        output_dir: a Trainer's directory, which gets no journal while it is empty: its script may check that it is.
        warn: called once if the file cannot be written, and at the end to say where the unwritten lines are.
        step: how far the job has trained.
    """

    def __init__(self, checkpoints: Path | None, log_dir: Path | None = None, out: Path | None = None) -> None:
        self._checkpoints = checkpoints
        self._log_dir = log_dir
        self._out = out
        self.path: Path | None = None
        self.output_dir: Path | None = None
        self.warn: Callable[[str], None] | None = None
        self.step = 0
        self._stored_step = 0
        self._has_warned = False
        self._owns_checkpoints = False
        self._is_due = checkpoints is None and log_dir is not None  # whether the directory may be chosen now
        self._is_closing = False
        self._has_news = threading.Event()
        self._waiting: deque[str] = deque(maxlen=MAX_WAITING_LINES)
        self._descriptor: int | None = None  # holds the file lock, which shows that this launcher is alive
        self._thread = threading.Thread(target=self._run, name="journal", daemon=True)

    def postpone(self) -> None:
        """Do not choose --log-dir before the job trains, since it may yet get a checkpoint directory."""
        self._is_due = False

    def successor(self, checkpoints: Path) -> tuple[JournalFile, deque[str]] | None:
        """Return a file for another checkpoint directory, and the lines so far; None if this one has its directory."""
        if self.path is not None or self._is_due:
            return None
        file = JournalFile(checkpoints, self._log_dir, self._out)
        file.warn = self.warn
        return file, self._waiting

    def take_over(self) -> bool:
        """Continue the journal in the checkpoint directory; return False if it is missing or locked by another job."""
        if self.path is None and self._checkpoints is not None:
            with suppress(OSError):
                if self._lock(self._checkpoints / NAME) or not _shows_life(self._checkpoints):
                    self.path = self._checkpoints / NAME
        return self.path is not None

    def is_held_by_another(self) -> bool:
        """Return whether a live launcher writes the journal in the checkpoint directory; else take it over."""
        if self._checkpoints is None or self.take_over():
            return False
        return os.access(self._checkpoints / NAME, os.W_OK)

    def earlier_step(self) -> int:
        """Return the last step that a lost launcher has stored, or 0."""
        step, _ = self._read_step_file()
        return int(step) if step.isdecimal() else 0

    def _read_step_file(self) -> tuple[str, str]:
        """Return the step and the last line that an earlier launcher has left in the step file; "" if missing."""
        text = ""
        if self.path is not None:
            with suppress(OSError):
                text = self.path.with_name(STEP_NAME).read_text(encoding="utf-8", errors="replace")
        step, _, last_line = text.partition("\n")
        return step.strip(), last_line.strip()

    def written_at(self, checkpoint: str) -> float | None:
        """Return when a checkpoint of the journal's own directory was written; None for any other."""
        path = Path(checkpoint)
        with suppress(OSError):
            if self.path is not None and path.parent.samefile(self.path.parent):
                return path.stat().st_mtime
        return None

    def earlier_lines(self) -> Iterator[str]:
        """Yield the lines of the journal that `take_over` finds."""
        self.take_over()
        path = self.path
        if path is None:
            return
        with suppress(OSError):
            line = "\n"
            with path.open(encoding="utf-8", errors="replace") as file:
                for line in file:
                    yield line.rstrip("\n")
            if not line.endswith("\n"):  # a power cut has truncated the last line
                self.append("")
            _, end_line = self._read_step_file()
            if end_line and end_line != line.rstrip("\n"):
                self.append(end_line)
                yield end_line
            if end_line:
                self._write_step_file()

    def _lock(self, path: Path) -> bool:
        """Return whether no other launcher holds the file's lock; raise `OSError` if it cannot be opened."""
        descriptor = os.open(path, os.O_WRONLY | os.O_APPEND)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
            return False
        except OSError:
            pass  # this file system has no locks
        self._descriptor = descriptor
        return True

    def start(self) -> None:
        """Start the writer thread. Not done in `__init__`: the launcher starts its first processes before threads."""
        if self._thread.ident is None:
            self._thread.start()

    def append(self, line: str) -> None:
        self._waiting.append(line)
        self._has_news.set()

    def use_checkpoints(self) -> None:
        """Note that the workers have claimed the --checkpoint directory."""
        self._owns_checkpoints = True
        self.settle()

    def settle(self) -> None:
        """Let the writer thread choose the journal's directory, now that the job trains."""
        self._is_due = True
        self._has_news.set()

    def close(self, *, is_eventful: bool) -> None:
        """Write the last lines. A job that has never trained gets a file only with --log-dir, or if it was eventful."""
        self._is_due |= is_eventful or self._log_dir is not None
        self._is_closing = True
        self._has_news.set()
        self.start()
        self._thread.join(CLOSE_S)

    def _run(self) -> None:
        while True:
            self._has_news.wait(RETRY_S)
            self._has_news.clear()
            is_last = self._is_closing
            try:
                self._write(may_create=is_last)
            except OSError as error:
                if is_last:
                    self._rescue(error)
                elif self.warn is not None and not self._has_warned:
                    self.warn(f"the job's event log cannot be written at the moment ({error}); buffering its lines")
                self._has_warned = True
            with suppress(OSError):  # on an error, the count of repeated steps is merely too low
                self._store_step(is_last=is_last)
            with suppress(OSError):  # `_write` reports a disk that fails
                self._touch()
            if is_last:
                break
        if self._descriptor is not None:
            os.close(self._descriptor)

    def _touch(self) -> None:
        if self.path is not None and self.path.parent == self._checkpoints:
            os.utime(self.path)

    def _store_step(self, *, is_last: bool) -> None:
        if self.path is None or self.path.parent != self._checkpoints:
            return
        if is_last and self._waiting:
            self._write_step_file(self._waiting[-1])
        elif is_last:
            self.path.with_name(STEP_NAME).unlink(missing_ok=True)
        elif self.step != self._stored_step and self.path.exists():
            self._write_step_file()

    def _write_step_file(self, last_line: str = "") -> None:
        assert self.path is not None
        step = self.step
        with open(os.open(self.path.with_name(STEP_NAME), os.O_WRONLY | os.O_CREAT, 0o666), "wb") as file:
            file.write(f"{step:20}\n{last_line}".encode(errors="replace"))
            file.truncate()
        self._stored_step = step

    def _rescue(self, error: OSError) -> None:
        """Write the waiting lines to the temporary directory, and warn the user."""
        outcome = "are lost"
        with suppress(OSError):
            with tempfile.NamedTemporaryFile(prefix="heturun-journal-", suffix=".txt", delete=False) as file:
                file.writelines(map(_encode, list(self._waiting)))
            outcome = f"are in {file.name}"
        if self.warn is not None:
            self.warn(f"the job's event log cannot be written ({error}); its last lines {outcome}")

    def _write(self, *, may_create: bool) -> None:
        """Append the waiting lines. A missing file is recreated only if `may_create`: its disk may be unmounted."""
        if self.path is None and self._is_due:
            self._create()
        if self.path is None or not self._waiting:
            return
        flags = os.O_WRONLY | os.O_APPEND | (os.O_CREAT if may_create else 0)
        descriptor = os.open(self.path, flags, 0o666)
        try:
            lines = list(self._waiting)
            _append_whole(descriptor, b"".join(map(_encode, lines)))
            for _ in lines:
                self._waiting.popleft()
        finally:
            os.close(descriptor)

    def _create(self) -> None:
        directory = self._log_dir or self._out
        if self._owns_checkpoints and self._checkpoints is not None and self._checkpoints.is_dir():
            directory = self._checkpoints
        if directory is None or _would_fill(directory, self.output_dir):
            return
        directory.mkdir(parents=True, exist_ok=True)
        path = directory / NAME
        path.touch()
        copy = 1
        # Two jobs may share --out or --log-dir. The checkpoint directory is this job's, whoever still has the lock.
        while not self._lock(path) and not (self._owns_checkpoints and directory == self._checkpoints):
            copy += 1
            path = directory / f"journal-{copy}.txt"
            path.touch()
        self.path = path


def _would_fill(directory: Path, output_dir: Path | None) -> bool:
    if output_dir is None or not directory.resolve().is_relative_to(output_dir):
        return False
    return not has_files(output_dir)


def has_files(directory: Path) -> bool:
    with suppress(OSError):  # the directory does not exist
        return any(directory.iterdir())
    return False


def has_live_launcher(checkpoints: Path) -> bool:
    """Return whether a launcher writes the journal in a checkpoint directory, without taking the journal over."""
    try:
        with (checkpoints / NAME).open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError) and _shows_life(checkpoints)
    return False


def _shows_life(checkpoints: Path) -> bool:
    """Return whether the job that has locked a journal is on this host, or soon touches the journal or its .lock."""
    if is_written_on_this_host(checkpoints / NAME):
        return True
    first_times = _touch_times(checkpoints)
    deadline = time.monotonic() + lock.SILENT_S
    while time.monotonic() < deadline:
        time.sleep(lock.POLL_S)
        if _touch_times(checkpoints) != first_times:
            return True
    return False


def _touch_times(checkpoints: Path) -> dict[str, int]:
    times = {}
    for name in (NAME, lock.NAME):
        # Opening makes a network file system ask its server. The directory has no .lock between two attempts.
        with suppress(OSError), (checkpoints / name).open("rb") as file:
            times[name] = os.fstat(file.fileno()).st_mtime_ns
    return times


def is_written_on_this_host(path: Path) -> bool:
    """Return whether a process of this host has locked a journal. A lock from another host may be stale."""
    try:
        inode = path.stat().st_ino
        locks = Path("/proc/locks").read_text().splitlines()
    except OSError:
        return False
    return any(" FLOCK " in line and f":{inode} " in line for line in locks)


def _encode(line: str) -> bytes:
    return f"{line}\n".encode(errors="replace")


def _append_whole(descriptor: int, data: bytes) -> None:
    """Append all of `data`, or raise `OSError` and leave none of it. A full disk may take only its beginning."""
    size = os.fstat(descriptor).st_size
    try:
        while data:
            written = os.write(descriptor, data)
            data = data[written:]
        os.fsync(descriptor)  # NFS reports a full disk only here, and the next fault may be a power cut
    except OSError:
        os.ftruncate(descriptor, size)
        raise
