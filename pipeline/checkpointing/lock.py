"""The lock of a checkpoint directory, so that one job at a time writes there. It belongs to a job, not to a process.

    DIR/.lock       {"job": "5f0c91", "run": "77a0b2", "host": "w0 ...", "pid": 4711, "since": "12:03:44", ...}

One process creates the file, and all of the job's candidate writers touch it every second. The lock is stale if its
process on this host has ended and the file is no longer touched, or if it is another host's and has long been
untouched. Its age is measured by the file system's clock, so the hosts' clocks need not agree.

A job that is saving for the last time, as after the loss of its launcher, also touches DIR/.lock-ending. A new job
waits for that job before it chooses the checkpoint to resume. A process that has lost contact with its job touches only
.lock-ending, so the age of .lock tells the process whether the rest of the job is alive (`emergency.py`).
"""

import json
import os
import secrets
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Literal, NamedTuple

import psutil

from pipeline.core.deadlines import DEADLINES
from pipeline.core.io.atomic_write import describe_write_error
from pipeline.core.io.safe_parse import parse_json
from pipeline.core.log import STDERR, get_logger
from pipeline.core.startup import report_progress
from pipeline.errors import UserError

logger = get_logger(__name__)

NAME = ".lock"
ENDING = f"{NAME}-ending"
TOUCH_S = 1.0
DEAD_S = DEADLINES.dead_lock_s
SILENT_S = DEADLINES.silent_lock_s
POLL_S = 0.2
SAME_START_S = 2.0  # tolerance for process start times, which drift with the wall clock

LockState = Literal["free", "ours", "held", "wait"]


class Owner(NamedTuple):
    """The content of a lock file: the job and run, and the process that created it."""

    job: str
    run: str
    host: str
    pid: int
    began: float  # the process's start time, since process ids are reused
    since: str
    shared: bool  # whether other processes of the job may touch the lock after this process has ended

    @property
    def description(self) -> str:
        hostname = self.host.partition(" ")[0]
        return f"process {self.pid} on {hostname}, running since {self.since}"


class _LockFile(NamedTuple):
    """A lock file as it was read: its owner, inode number and modification time."""

    owner: Owner | None
    number: int
    touched: float

    @property
    def state(self) -> tuple[int, float]:
        return self.number, self.touched


def this_process(job: str, run: str, *, shared: bool) -> Owner:
    """Return this process as the owner of a lock."""
    began = psutil.Process().create_time()
    return Owner(job, run, this_host(), os.getpid(), began, time.strftime("%H:%M:%S"), shared)


def judge(owner: Owner | None, *, job: str, here: str, alive: bool, age_s: float) -> LockState:
    """Classify a lock from the point of view of `job`.

    Args:
        owner: the lock's content; None if it cannot be parsed.
        here: this host.
        alive: whether the owner's process is running, if it is on this host.
        age_s: the time since the lock was last touched.
    """
    if owner is not None and owner.job == job:
        return "ours"
    if owner is not None and owner.host == here:
        if alive:
            return "held"
        is_stale = age_s > DEAD_S or not owner.shared
    else:
        is_stale = age_s > SILENT_S
    return "free" if is_stale else "wait"


class DirectoryLock:
    """One job's lock on a directory; a thread touches the lock file periodically.

    Args:
        shared: whether other processes of the job may continue after this one has ended.
        touches: whether this process is currently responsible for touching the lock.
        is_ending: whether this process has been asked to save and stop, or may have to save alone.
        clock, sleep: used while waiting to see whether another job's lock is stale.
    """

    def __init__(
        self,
        directory: Path,
        job: str,
        *,
        shared: bool,
        touches: Callable[[], bool],
        clock: Callable[[], float],
        sleep: Callable[[float], None],
        is_ending: Callable[[], bool] = lambda: False,
        name: str = NAME,
    ) -> None:
        self._is_ending = is_ending
        self.path = directory / name
        self._ending = directory / f"{name}-ending"
        self.job = job
        self._directory = directory
        self._shared = shared
        self._touches = touches
        self._clock = clock
        self._sleep = sleep
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._refresh, name="folder lock", daemon=True)
        self._thread.start()

    def take(self, run: str) -> str:
        """Take the lock for `run`, unless the job already holds it; return the run that it is held for.

        Raises:
            UserError: another job writes there, or the directory cannot be written.
        """
        try:
            self._directory.mkdir(parents=True, exist_ok=True)
            while not self._create(run):
                owner = self._resolve_existing()
                if owner is not None:
                    return owner.run
        except OSError as error:
            reason = describe_write_error(error, self._directory)
            raise UserError(f"--checkpoint {self._directory}: cannot be written: {reason}") from error
        return run

    def wait_and_take(self) -> None:
        """Take the lock once its holder has released it or has died; `stop` ends the wait. Raises `OSError`."""
        while not self._stopped.is_set() and not self._create(run=""):
            lock = self._read()
            if lock is not None and self._judge(lock) == "free":
                self._remove(lock)
            else:
                self._sleep(POLL_S)

    def last_touched(self) -> float | None:
        """Return when the lock was last touched, by the file system's clock; None unless this job holds it."""
        lock = self._read_own()
        return None if lock is None else lock.touched

    def falls_silent(self) -> bool:
        """Wait to see whether this job holds the lock, and all its processes have ceased to touch it."""
        deadline = self._clock() + DEAD_S + 2 * TOUCH_S
        while self._clock() < deadline:
            touched = self.last_touched()
            if touched is None:
                return False
            if self._now() - touched > DEAD_S:
                return True
            self._sleep(POLL_S)
        return False

    def release(self) -> None:
        """Remove the lock, if this job holds it."""
        self.stop()
        try:
            lock = self._read_own()
            if lock is not None:
                self._remove(lock)
                self._ending.unlink(missing_ok=True)
        except OSError as error:  # the checkpoints are safe, whatever happens to the lock
            logger.warning(f"warning: the lock {self.path} cannot be released: {error}")

    def stop(self) -> None:
        """Stop touching the lock; it becomes stale unless other processes of the job touch it."""
        self._stopped.set()
        self._thread.join(TOUCH_S)  # the thread may be blocked on a disk that hangs

    def _refresh(self) -> None:
        has_warned = False
        has_marked_end = False
        while not self._stopped.wait(TOUCH_S):
            try:
                if self._touches() and self._read_own() is not None:
                    os.utime(self.path)
                is_ending = self._is_ending()
                if is_ending and self._read_own() is not None:
                    self._ending.touch()
                    has_marked_end = True
                elif has_marked_end and not is_ending:  # this process is in contact with its job again
                    has_marked_end = False
                    self._ending.unlink()
            except FileNotFoundError:
                continue  # another process of the job has released the lock
            except OSError as error:  # keep trying, since an untouched lock signals a dead job
                if not has_warned:
                    logger.warning(f"warning: the lock {self.path} cannot be refreshed: {error}")
                has_warned = True

    def _create(self, run: str) -> bool:
        """Create the lock file, and return whether there was none."""
        owner = this_process(self.job, run, shared=self._shared)
        content = json.dumps(owner._asdict()).encode()
        try:
            descriptor = os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644)
        except FileExistsError:
            return False
        try:
            with open(descriptor, "wb") as file:
                file.write(content)
        except OSError:
            self.path.unlink(missing_ok=True)  # other jobs would wait for an empty lock
            raise
        return True

    def _resolve_existing(self) -> Owner | None:
        """Return the owner if it is this job, or None once the lock is gone or was removed as stale.

        Raises:
            UserError: another job holds the lock.
        """
        first_seen = self._read()
        announced = False
        deadline = self._clock() + DEAD_S + SILENT_S
        while first_seen is not None:
            lock = self._read()
            if lock is None:
                break
            owner = lock.owner
            verdict = self._judge(lock)
            if verdict == "ours":
                return owner
            has_changed = lock.state != first_seen.state  # touched or replaced, so its job is alive
            if verdict == "held" or has_changed or self._clock() > deadline:
                holder = "its lock file was just created" if owner is None else owner.description
                raise UserError(
                    f"--checkpoint {self._directory}: another job is writing to it ({holder}); "
                    "use another directory, or stop that job first"
                )
            if verdict == "free":
                self._remove(lock)
                break
            if not announced:
                announced = True
                logger.info(
                    f"{self.path}: checking whether the job that last wrote to this directory is still running",
                    extra=STDERR,
                )
            self._sleep(POLL_S)
        return None

    def _judge(self, lock: _LockFile) -> LockState:
        owner = lock.owner
        here = this_host()
        alive = owner is not None and owner.host == here and _is_running(owner)
        return judge(owner, job=self.job, here=here, alive=alive, age_s=self._now() - lock.touched)

    def _remove(self, examined: _LockFile) -> None:
        """Remove the lock that was examined; if another lock has replaced it meanwhile, put the new one back."""
        aside = self.path.with_name(f"{NAME}.{secrets.token_hex(8)}")
        try:
            os.rename(self.path, aside)
        except FileNotFoundError:
            return  # another process has removed it
        lock = _read_lock(aside)
        if lock is not None and (lock.owner, lock.number) != (examined.owner, examined.number):
            with suppress(FileExistsError):
                os.link(aside, self.path)
        os.unlink(aside)

    def _read(self) -> _LockFile | None:
        return _read_lock(self.path)

    def _read_own(self) -> _LockFile | None:
        lock = self._read()
        if lock is None or lock.owner is None or lock.owner.job != self.job:
            return None
        return lock

    def _now(self) -> float:
        """Return the current time on the file system's clock."""
        probe = self.path.with_name(f"{NAME}.tmp-{secrets.token_hex(8)}")
        with open(probe, "xb") as file:
            probe.unlink(missing_ok=True)
            return os.fstat(file.fileno()).st_mtime


def wait_for_ending_job(directory: Path, *, clock: Callable[[], float], sleep: Callable[[float], None]) -> None:
    """Wait while an earlier job is saving into `directory` for the last time. That job's grace period ends the wait."""
    marker = directory / ENDING
    last_touched = None
    stale_at = 0.0
    with suppress(OSError):  # there is no such job, or it has ended
        while True:
            with open(marker, "rb") as file:  # opening makes a network file system ask its server
                touched = os.fstat(file.fileno()).st_mtime
            if last_touched is None:
                logger.info(f"{directory}: waiting for an earlier job's last checkpoint", extra=STDERR)
            if touched != last_touched:
                last_touched = touched
                stale_at = clock() + DEAD_S
            if clock() > stale_at:
                marker.unlink()
                return
            report_progress()
            sleep(POLL_S)


def _read_lock(path: Path) -> _LockFile | None:
    """Read a lock file. The owner is None if it cannot be parsed, as while it is being written."""
    try:
        with open(path, "rb") as file:  # opening makes a network file system ask its server
            stat = os.fstat(file.fileno())
            content = file.read()
    except FileNotFoundError, NotADirectoryError:
        return None
    owner = None
    with suppress(ValueError, TypeError, KeyError):
        fields = parse_json(content)
        owner = Owner(
            job=str(fields["job"]),
            run=str(fields["run"]),
            host=str(fields["host"]),
            pid=int(fields["pid"]),
            began=float(fields["began"]),
            since=str(fields["since"]),
            shared=bool(fields["shared"]),
        )
    return _LockFile(owner, stat.st_ino, stat.st_mtime)


def this_host() -> str:
    """Identify this host, its boot and its PID namespace; process ids are comparable where the result is equal."""
    parts = [socket.gethostname()]
    with suppress(OSError):
        parts.append(Path("/proc/sys/kernel/random/boot_id").read_text().strip())
        parts.append(os.readlink("/proc/self/ns/pid"))
    return " ".join(parts)


def _is_running(owner: Owner) -> bool:
    try:
        process = psutil.Process(owner.pid)
        is_same_process = abs(process.create_time() - owner.began) < SAME_START_S
        return is_same_process and bool(process.status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False
