"""A line writer that does not block its callers on a stalled reader.

    any thread ── put ──► bounded queue ──► writer thread ──► terminal, pipe or file

On overflow the oldest lines are dropped, and one line reports how many.
"""

import os
import select
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence

from heturun.launch.events import ProgressUpdate

MAX_QUEUED_BYTES = 4 << 20
BATCH_LINES = 64
POLL_S = 0.1
READING_S = 0.2  # a reader that consumed this recently is waited for instead of losing lines


class Backlog:
    """Queue of lines limited to `max_bytes`; drops and counts the oldest. Not thread-safe."""

    def __init__(self, max_bytes: int = MAX_QUEUED_BYTES) -> None:
        self._max_bytes = max_bytes
        self._bytes = 0
        self._dropped = 0
        self._lines: deque[bytes] = deque()

    def __len__(self) -> int:
        return len(self._lines)

    @property
    def full(self) -> bool:
        return self._bytes > self._max_bytes // 2

    def put(self, line: bytes) -> None:
        self._lines.append(line)
        self._bytes += len(line)
        while self._bytes > self._max_bytes and len(self._lines) > 1:
            self._bytes -= len(self._lines.popleft())
            self._dropped += 1

    def take(self, max_lines: int) -> list[bytes]:
        """Pop up to `max_lines` lines, preceded by a notice if any were dropped."""
        lines = [] if not self._dropped else [_dropped(self._dropped)]
        self._dropped = 0
        while self._lines and len(lines) < max_lines:
            lines.append(self._lines.popleft())
            self._bytes -= len(lines[-1])
        return lines


def _dropped(count: int) -> bytes:
    return f"heturun: {count} line{'s were' if count > 1 else ' was'} dropped here: they were not read in time".encode()


class NonBlockingWriter:
    """Writes lines on a background thread until a write fails. All callbacks run on that thread.

    Args:
        write: writes a batch of lines; may block.
        failed: called once with the error that ended the writing.
        draw: called with the latest progress of each rank.
        close: called after the last write.
    """

    def __init__(
        self,
        write: Callable[[Sequence[bytes]], None],
        *,
        failed: Callable[[OSError], None],
        draw: Callable[[Sequence[ProgressUpdate]], None] | None = None,
        close: Callable[[], None] | None = None,
    ) -> None:
        self._write = write
        self._draw = draw
        self._close = close
        self._failed = failed
        self._changed = threading.Condition()
        self._backlog = Backlog()
        self._newest: dict[int, ProgressUpdate] = {}
        self._written = 0  # lines written so far
        self._wrote_at = time.monotonic()
        self._finishing = self._done = False
        self.ended = False  # no more lines are accepted
        threading.Thread(target=self._run, name="printer", daemon=True).start()

    def put(self, *lines: str) -> None:
        """Queue lines in order. Blocks only if the queue is filling up and the reader is still consuming."""
        with self._changed:
            if not self.ended:
                for line in lines:
                    self._backlog.put(line.encode(errors="replace"))
                self._changed.notify_all()
            while self._backlog.full and not self.ended and time.monotonic() < self._wrote_at + READING_S:
                self._changed.wait(READING_S)

    def show(self, progress: ProgressUpdate) -> None:
        """Set a rank's latest progress, replacing an update that has not been drawn yet."""
        with self._changed:
            self._newest[progress.rank] = progress
            self._changed.notify_all()

    def finish(self, *, idle_s: float, give_up: Callable[[], bool]) -> None:
        """Wait until everything is written, the reader has been idle for `idle_s`, or `give_up()` returns True."""
        with self._changed:
            self._finishing = True
            self._changed.notify_all()
            seen = self._written
            last = time.monotonic()
            while not self._done and not give_up() and time.monotonic() < last + idle_s:
                self._changed.wait(POLL_S)
                if self._written != seen:
                    seen = self._written
                    last = time.monotonic()

    def _run(self) -> None:
        try:
            while self._step():
                pass
            if self._close is not None:
                self._close()
        except OSError as error:
            with self._changed:
                self.ended = True
            self._failed(error)
        finally:
            with self._changed:
                self.ended = self._done = True
                self._changed.notify_all()

    def _step(self) -> bool:
        """Write and draw what is queued; return whether more may follow."""
        with self._changed:
            while not (self._backlog or self._newest or self._finishing):
                self._changed.wait()
            lines = self._backlog.take(BATCH_LINES)
            newest = list(self._newest.values())
            self._newest.clear()
            more = bool(lines or newest) or not self._finishing
        if lines:
            self._write(lines)
        if newest and self._draw is not None:
            self._draw(newest)
        with self._changed:
            self._written += len(lines)
            self._wrote_at = time.monotonic()
            self._changed.notify_all()
        return more


def write_to(fd: int) -> Callable[[Sequence[bytes]], None]:
    """Return a function that writes whole lines to `fd`, even if another program has made it non-blocking."""

    def write(lines: Sequence[bytes]) -> None:
        rest = memoryview(b"".join(line + b"\n" for line in lines))
        while rest:
            try:
                rest = rest[os.write(fd, rest) :]
            except BlockingIOError:
                select.select([], [fd], [])

    return write
