"""Log the progress of a download from another host at growing intervals."""

import threading
import time
from collections.abc import Callable

from pipeline.core.io.formatting import human_bytes
from pipeline.core.log import STDERR, get_logger

logger = get_logger(__name__)

FIRST_S = 5.0  # delay before the first line; each further delay is twice as long
LONGEST_S = 60.0


class TransferMeter:
    """Counts the bytes of `what` that arrive, across files and threads; `total_bytes` is the full size, if known."""

    def __init__(self, what: str, total_bytes: int | None = None, clock: Callable[[], float] = time.monotonic) -> None:
        self._what = what
        self._total_bytes = total_bytes
        self._clock = clock
        self._lock = threading.Lock()
        self._restart(clock())

    def _restart(self, now: float) -> None:
        self._started_at = now
        self._last_at = now
        self._bytes = 0
        self._interval_s = FIRST_S
        self._due_at = now + FIRST_S

    def begin_file(self) -> None:
        """Count from 0 again, unless this file follows others closely."""
        with self._lock:
            now = self._clock()
            if now - self._last_at > FIRST_S or not self._bytes:
                self._restart(now)

    def add(self, count: int, detail: str = "") -> None:
        """Count bytes that have arrived, and log the progress if a line is due."""
        with self._lock:
            now = self._clock()
            self._last_at = now
            self._bytes += count
            if now < self._due_at:
                return
            self._interval_s = min(2 * self._interval_s, LONGEST_S)
            self._due_at = now + self._interval_s
            amount = human_bytes(self._bytes)
            rate = human_bytes(self._bytes / (now - self._started_at))
        if self._total_bytes is not None:
            amount += f" of {human_bytes(self._total_bytes)}"
        logger.info(f"heturun: receiving {self._what}: {amount} at {rate}/s{detail}", extra=STDERR)
