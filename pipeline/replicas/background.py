"""Doing something beside the training: in a thread of its own, or, where nothing else goes on, at once.

owner    start(work) ─► Future ....... result()        one thing after another, in the order of `start`
thread                  work ─────────┘
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from queue import SimpleQueue
from typing import Protocol

from pipeline.coordination.rpc.future import DeadlineFuture


class BackgroundRunner(Protocol):
    """Does what it is given, one thing after another."""

    def start(self, work: Callable[[], None]) -> Future[None]:
        """Returns at once; the future tells when it is done, or why it failed."""

    def close(self) -> None:
        """Nothing more will be started."""


class _GoneWell(Future[None]):
    """Has ended before anybody looks, so that no look needs its lock."""

    def __init__(self) -> None:
        super().__init__()
        self.set_result(None)

    def done(self) -> bool:
        return True

    def result(self, timeout: float | None = None) -> None:
        return None

    def exception(self, timeout: float | None = None) -> None:
        return None


class InlineRunner:
    """Does it in `start`: for those who would wait for the end anyway."""

    def __init__(self) -> None:
        self._done = _GoneWell()  # the same for all that goes well

    def start(self, work: Callable[[], None]) -> Future[None]:
        try:
            work()
        except BaseException as error:  # handed to whoever asks
            failed: Future[None] = Future()
            failed.set_exception(error)
            return failed
        return self._done

    def close(self) -> None:
        return None


class ThreadRunner:
    """A thread that ends with the process.

    Args:
        longest_s: how long anybody waits for one thing. what: it does, in words.
    """

    def __init__(self, what: str, *, longest_s: float) -> None:
        self._what, self._longest_s = what, longest_s
        self._given: SimpleQueue[tuple[Callable[[], None], Future[None]] | None] = SimpleQueue()
        threading.Thread(target=self._run, daemon=True, name=what).start()

    def start(self, work: Callable[[], None]) -> Future[None]:
        done: Future[None] = DeadlineFuture(self._longest_s, f"{self._what} to end")
        self._given.put((work, done))
        return done

    def close(self) -> None:
        self._given.put(None)

    def _run(self) -> None:
        while (given := self._given.get()) is not None:
            work, done = given
            try:
                work()
            except BaseException as error:  # handed to whoever asks
                done.set_exception(error)
            else:
                done.set_result(None)
