"""The queue on which a main loop receives events from threads and signal handlers."""

from __future__ import annotations

import threading
import time
from collections import deque
from contextlib import suppress
from queue import Empty
from typing import Generic, TypeVar

T = TypeVar("T")


class EventQueue(Generic[T]):
    """A first-in, first-out queue with one reader.

    Neither standard queue will do. `Queue.put` can deadlock in a signal handler. Before Python 3.13, `SimpleQueue.get`
    waits for ever if its timeout expires just before it blocks, as happens on a busy machine.
    """

    def __init__(self) -> None:
        self._events: deque[T] = deque()
        self._wakeup = threading.Lock()  # released by `put`

    def empty(self) -> bool:
        return not self._events

    def put(self, event: T) -> None:
        """Add an event without ever blocking."""
        self._events.append(event)
        with suppress(RuntimeError):  # the lock is already released
            self._wakeup.release()

    def get(self, timeout: float | None = None) -> T:
        """Remove and return the oldest event; raise `queue.Empty` if there is none within `timeout` seconds."""
        started = time.monotonic()
        while not self._events:
            if timeout is None:
                self._wakeup.acquire()
                continue
            remaining_s = started + timeout - time.monotonic()
            if remaining_s <= 0:
                raise Empty
            self._wakeup.acquire(timeout=remaining_s)
        return self._events.popleft()
