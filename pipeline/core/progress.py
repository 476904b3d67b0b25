"""Share progress between ranks, so that none times out while another still gets work done. Does not import torch.

    report_progress() ──► BOARD.post ──► the launcher's values, or else the job's store ──► ProgressDeadline.expired()
                                         "progress": changes with every report
                                         "phase/3":  what rank 3 is doing

A rank reports the pieces of its start-up (`startup.py`), its first slow passes, and that it runs the user's metrics or
callbacks. Ordinary steps are not reported, so a pipeline that trains does not hide another's hang.

Threads do the writing and reading, so no rank is held up by a board that does not answer; plain timeouts then apply.
Only a change of "progress" counts, which makes hosts' clocks and the values of an earlier attempt irrelevant.
"""

import atexit
import secrets
import threading
import time
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import copy_context
from typing import Protocol, runtime_checkable

from pipeline.core.startup import report_progress
from pipeline.errors import UserError

POST_EVERY_S = 0.2
POLL_EVERY_S = 1.0  # poll interval; shortened if needed to poll `POLLS` times per timeout
POLLS = 8
ANSWER_S = 0.5  # time for the board to answer; a later answer counts at the next poll
TICK_S = 0.1
IDLE_TICKS = 50  # idle ticks after which the ticker's thread ends
SLOW_PASS_SHARE = 0.02  # a pass is slow above this share of the timeout; 50 faster passes still fit into it
SLOW_PASSES = 3  # slow passes reported per kind; more than 1, since new shapes compile again
USERS_CODE_TIMEOUTS = 10  # the other ranks wait this many timeouts for the user's metrics or callbacks
_EXIT_S = 2.0  # wait at exit for a write or a read in progress
_UNREACHABLE = (OSError, RuntimeError, UserError)
_PROGRESS = "progress"


@runtime_checkable
class SharedValues(Protocol):
    """Strings that all ranks can write, and read without waiting for them; `LauncherClient` implements this."""

    def publish(self, key: str, value: str) -> None: ...
    def peek(self, keys: Sequence[str]) -> list[str]: ...


class ProgressBoard:
    """This process's access to the progress of all ranks.

    Attributes:
        values: the store in which progress is shared; None until it has been reached.
        reach: tries to reach the store before the rendezvous. Calling it and replacing `values` need `opening` held.
        latest: the newest report that this process has read.
    """

    def __init__(self) -> None:
        self.rank = 0
        self.size = 1
        self.values: SharedValues | None = None
        self.reach: Callable[[], SharedValues | None] = lambda: None
        self.opening = threading.Lock()
        self.latest = ""
        self._lock = threading.Lock()  # guards the next three attributes
        self._unsent: str | None = None
        self._writer: threading.Thread | None = None
        self._reader: threading.Thread | None = None
        self._exiting = threading.Event()

    def post(self, phase: str) -> None:
        """Note that this rank has made progress, and is now in `phase`; "" means no phase."""
        with self._lock:
            self._unsent = phase
            if self._writer is None or not self._writer.is_alive():
                self._writer = self._start(self._write_all)

    def _start(self, work: Callable[[], None]) -> threading.Thread:
        atexit.unregister(self._stop)
        atexit.register(self._stop)  # a thread that returns from C++ while Python exits aborts the process
        thread = threading.Thread(target=work, name="progress", daemon=True)
        thread.start()
        return thread

    def _write_all(self) -> None:
        while not self._exiting.wait(POST_EVERY_S):
            with self._lock:
                phase = self._unsent
                self._unsent = None
                if phase is None:
                    self._writer = None
                    return
            if not self._write(phase) and phase:  # rank 0 may open its store later
                with self._lock:
                    self._unsent = phase if self._unsent is None else self._unsent

    def _write(self, phase: str) -> bool:
        """Publish a report; return False if there is no place for it yet."""
        with self.opening, suppress(*_UNREACHABLE):
            self.values = self.values or self.reach()
            if self.values is None:
                return False
            self.values.publish(f"phase/{self.rank}", phase)
            self.values.publish(_PROGRESS, secrets.token_hex(8))
        return True

    def refresh(self) -> None:
        """Bring `latest` up to date, unless that takes longer than `ANSWER_S` or an earlier read has no answer yet."""
        with self._lock:
            is_reading = self._reader is not None and self._reader.is_alive()
            if is_reading or self.values is None or self._exiting.is_set():
                return
            reader = self._reader = self._start(self._read)
        reader.join(ANSWER_S)

    def _read(self) -> None:
        (latest,) = self.peek([_PROGRESS])
        self.latest = latest or self.latest

    def _stop(self) -> None:
        self._exiting.set()
        for thread in (self._writer, self._reader):
            if thread is not None:
                thread.join(_EXIT_S)

    def peek(self, keys: Sequence[str]) -> list[str]:
        """Return the value of each key, or "" if it has none or cannot be read."""
        with suppress(*_UNREACHABLE):
            if (values := self.values) is not None:
                return values.peek(keys)
        return [""] * len(keys)


BOARD = ProgressBoard()


def poll_interval_s(timeout_s: float) -> float:
    """Return how often progress is read, and how often lasting work is reported."""
    return min(POLL_EVERY_S, timeout_s / POLLS)


class ProgressDeadline:
    """A deadline that passes once no rank has reported progress for `timeout_s`.

    Attributes:
        poll_s: how often to call `expired` or `renew`; the board is not read more often, nor in a shorter wait.
    """

    def __init__(self, timeout_s: float, *, now: Callable[[], float] = time.monotonic) -> None:
        self.poll_s = poll_interval_s(timeout_s)
        self._timeout_s = timeout_s
        self._now = now
        self._seen = BOARD.latest
        self._polled = self._began = now()

    def renew(self) -> bool:
        """Restart the timeout if a rank has made progress since the last call; return whether any has."""
        if self._now() < self._polled + self.poll_s:
            return False
        BOARD.refresh()
        self._polled = self._now()
        if self._seen == BOARD.latest:
            return False
        self._seen = BOARD.latest
        self._began = self._polled
        return True

    def expired(self) -> bool:
        return not self.renew() and self._now() >= self._began + self._timeout_s


class Ticker:
    """A thread that calls functions every `TICK_S`, on behalf of threads that are blocked or busy."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._calls: set[Callable[[], None]] = set()
        self._thread: threading.Thread | None = None

    def add(self, call: Callable[[], None]) -> None:
        with self._lock:
            self._calls.add(call)
            if self._thread is None or not self._thread.is_alive():
                self._thread = threading.Thread(target=self._run, name="ticker", daemon=True)
                self._thread.start()

    def remove(self, call: Callable[[], None]) -> None:
        with self._lock:
            self._calls.remove(call)

    def _run(self) -> None:
        idle_ticks = 0
        while True:
            time.sleep(TICK_S)
            with self._lock:
                calls = list(self._calls)
                idle_ticks = 0 if calls else idle_ticks + 1
                if idle_ticks >= IDLE_TICKS:
                    self._thread = None
                    return
            while calls:  # keep no reference to the functions, since they may hold a process group
                calls.pop()()


TICKER = Ticker()


class SlowPasses:
    """Reports a worker's first passes that take longer than `slow_s`, as when they compile."""

    def __init__(self, timeout_s: float) -> None:
        self.slow_s = SLOW_PASS_SHARE * timeout_s
        self._counts: Counter[Hashable] = Counter()

    def finished(self, kind: Hashable) -> None:
        """Note the end of a slow pass."""
        self._counts[kind] += 1
        if self._counts[kind] <= SLOW_PASSES:
            report_progress()


@contextmanager
def reporting_progress(timeout_s: float, *, at_most_s: float) -> Iterator[None]:
    """Keep the other ranks from timing out while the body does work that cannot report its own pieces."""
    began = time.monotonic()
    reported_at = began
    context = copy_context()  # holds the start-up phase

    def report() -> None:
        nonlocal reported_at
        now = time.monotonic()
        if reported_at + poll_interval_s(timeout_s) <= now <= began + at_most_s:
            reported_at = now
            context.run(report_progress)

    TICKER.add(report)
    try:
        yield
    finally:
        TICKER.remove(report)


_in_users_code: set[int] = set()  # IDs of the threads inside `running_users_code`


@contextmanager
def running_users_code(timeout_s: float) -> Iterator[None]:
    """Keep the other ranks from timing out while the body runs metrics or callbacks, for `USERS_CODE_TIMEOUTS`."""
    thread = threading.get_ident()
    if thread in _in_users_code:
        yield
        return
    _in_users_code.add(thread)
    try:
        with reporting_progress(timeout_s, at_most_s=USERS_CODE_TIMEOUTS * timeout_s):
            yield
    finally:
        _in_users_code.remove(thread)


def is_in_users_code(thread: int) -> bool:
    """Return whether a thread of this process is in the body of `running_users_code`."""
    return thread in _in_users_code
