"""Share start-up progress between ranks, so that none times out while another traces, profiles or reads weights.

    report_progress() ──► BOARD.post ──► the launcher's values, or else the job's store ──► ProgressDeadline.expired()
                                         "progress": changes with every report
                                         "phase/3":  what rank 3 is doing

A thread does the writing, so a report never waits for the network. Only a change of "progress" counts, which makes
hosts' clocks and the values of an earlier attempt irrelevant. If the board is unreachable, plain timeouts apply.
"""

from __future__ import annotations

import atexit
import secrets
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Protocol, runtime_checkable

from pipeline.errors import PeerLost, UserError, shorten

POST_EVERY_S = 0.2
POLL_EVERY_S = 1.0  # or four times per timeout, if that is more often
_LONGEST_PAUSE_S = 0.05
_EXIT_S = 2.0  # for a write in progress
_UNREACHABLE = (OSError, RuntimeError, UserError)
_PROGRESS = "progress"


@runtime_checkable
class SharedValues(Protocol):
    """Strings that all ranks can write, and read without waiting for them; `LauncherClient` is one."""

    def publish(self, key: str, value: str) -> None: ...
    def peek(self, keys: Sequence[str]) -> list[str]: ...


class StoreValues:
    """`SharedValues` in a torch.distributed store."""

    def __init__(self, store: Any) -> None:
        self.store = store

    def publish(self, key: str, value: str) -> None:
        self.store.set(f"heturun/{key}", value)

    def publish_once(self, key: str, value: str) -> str:
        """Publish a value unless the key has one, and return the key's."""
        return str(self.store.compare_set(f"heturun/{key}", "", value).decode(errors="replace"))

    def peek(self, keys: Sequence[str]) -> list[str]:
        names = [f"heturun/{key}" for key in keys]
        return [self.store.get(name).decode(errors="replace") if self.store.check([name]) else "" for name in names]


class ProgressBoard:
    """This process's access to the start-up progress of all ranks.

    Attributes:
        values: where progress is shared; None until that has been reached.
        reach: tries to reach it before the rendezvous. It is called, and `values` is replaced, under `opening`.
    """

    def __init__(self) -> None:
        self.rank = 0
        self.size = 1
        self.values: SharedValues | None = None
        self.reach: Callable[[], SharedValues | None] = lambda: None
        self.opening = threading.Lock()
        self._lock = threading.Lock()  # guards the next two
        self._unsent: str | None = None
        self._writer: threading.Thread | None = None
        self._exiting = threading.Event()

    def post(self, phase: str) -> None:
        """Note that this rank has made progress, and is now in `phase`; "" is none."""
        with self._lock:
            self._unsent = phase
            if self._writer is None or not self._writer.is_alive():
                self._writer = threading.Thread(target=self._write_all, name="start-up progress", daemon=True)
                atexit.register(self._stop)  # a thread that returns from C++ while Python exits aborts the process
                self._writer.start()

    def _write_all(self) -> None:
        while not self._exiting.wait(POST_EVERY_S):
            with self._lock:
                phase = self._unsent
                self._unsent = None
                if phase is None:
                    self._writer = None
                    atexit.unregister(self._stop)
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

    def _stop(self) -> None:
        self._exiting.set()
        if (writer := self._writer) is not None:
            writer.join(_EXIT_S)

    def peek(self, keys: Sequence[str]) -> list[str]:
        """Return the value of each key, or "" if it has none or cannot be read."""
        with suppress(*_UNREACHABLE):
            if (values := self.values) is not None:
                return values.peek(keys)
        return [""] * len(keys)


BOARD = ProgressBoard()


class ProgressDeadline:
    """A deadline that passes once no rank has reported start-up progress for `timeout_s`.

    Attributes:
        poll_s: how often to call `expired` or `renew`; the board is not read more often.
    """

    def __init__(self, timeout_s: float, *, now: Callable[[], float] = time.monotonic) -> None:
        self.poll_s = min(POLL_EVERY_S, timeout_s / 4)
        self._timeout_s = timeout_s
        self._now = now
        self._seen = ""
        self._polled = self._began = now()

    def renew(self) -> bool:
        """Start again if a rank has made progress since the last call; return whether one has."""
        if self._now() < self._polled + self.poll_s:
            return False
        (latest,) = BOARD.peek([_PROGRESS])
        self._polled = self._now()
        if latest in ("", self._seen):
            return False
        self._seen = latest
        self._began = self._polled
        return True

    def expired(self) -> bool:
        return not self.renew() and self._now() >= self._began + self._timeout_s


def wait_for_keys(store: Any, keys: Sequence[str], timeout_s: float) -> None:
    """Wait until `store` has all keys. It polls, because torch logs a warning whenever `Store.wait` times out.

    Raises:
        RuntimeError: the `ProgressDeadline` has passed, or the store is lost.
    """
    deadline = ProgressDeadline(timeout_s)
    pause_s = 1e-3
    while not store.check(list(keys)):
        if deadline.expired():
            raise RuntimeError(f"no rank has made progress for {timeout_s:g} s")
        time.sleep(pause_s)
        pause_s = min(1.2 * pause_s, _LONGEST_PAUSE_S)


@contextmanager
def naming_stalled_phases() -> Iterator[None]:
    """Add to the message of a `PeerLost` the start-up phases that ranks have not finished. Also a decorator."""
    try:
        yield
    except PeerLost as error:
        ranks: dict[str, list[str]] = {}
        for rank, phase in enumerate(BOARD.peek([f"phase/{rank}" for rank in range(BOARD.size)])):
            if phase:
                ranks.setdefault(shorten(phase), []).append(str(rank))
        stalled = "".join(
            f"; rank{'s' * (len(stalled_ranks) > 1)} {', '.join(stalled_ranks)} stopped making progress while {phase}"
            for phase, stalled_ranks in ranks.items()
        )
        if stalled not in str(error):
            error.args = (f"{error}{stalled}",)
        raise
