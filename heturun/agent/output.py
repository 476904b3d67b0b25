"""Turn a process's output into lines, also those of a progress bar that rewrites one line."""

from __future__ import annotations

import os
import select
import time
from collections.abc import Iterator
from typing import IO

LONGEST_LINE_BYTES = 1 << 16
SHORTEST_PAUSE_S = 3.0  # between two states of a bar
LONGEST_PAUSE_S = 60.0
PAUSE_SHARE = 0.05  # of the bar's age, which keeps the log of a long one short


class LineBuffer:
    """Splits output into lines. Times are passed in.

    Of a line that is rewritten with carriage returns, it gives the last state, and before that one from time to time.
    A line longer than 64 KiB is split.
    """

    def __init__(self) -> None:
        self._rest = b""
        self._began_at = 0.0  # the unfinished line
        self._shown_at = 0.0
        self._shown = ""

    def add(self, chunk: bytes, now: float) -> list[str]:
        """Take some output, and return the lines that it completes."""
        is_new_line = not self._rest or b"\n" in chunk
        *lines, rest = (self._rest + chunk).split(b"\n")
        self._rest = rest[max(0, rest.rstrip(b"\r").rfind(b"\r")) :]  # without the earlier states
        if len(self._rest) > LONGEST_LINE_BYTES:
            lines.append(self._rest)
            self._rest = b""
        if is_new_line:
            self._began_at = self._shown_at = now
            self._shown = ""
        return [_last_state(line) for line in lines]

    @property
    def due_at(self) -> float | None:
        """When the unfinished line's state is to be shown; None unless it is a bar's, and new."""
        if b"\r" not in self._rest or _last_state(self._rest).strip() in ("", self._shown.strip()):
            return None
        pause_s = PAUSE_SHARE * (self._shown_at - self._began_at)
        return self._shown_at + min(max(pause_s, SHORTEST_PAUSE_S), LONGEST_PAUSE_S)

    def due_state(self, now: float) -> list[str]:
        """Return that state as a line, if its time has come."""
        due_at = self.due_at
        if due_at is None or now < due_at:
            return []
        self._shown_at = now
        self._shown = _last_state(self._rest)
        return [self._shown]

    def rest(self) -> list[str]:
        """Return the line that the output has ended in, if any."""
        return [_last_state(self._rest)] if self._rest else []


def read_lines(pipe: IO[bytes]) -> Iterator[list[str]]:
    """Yield the lines of a pipe in batches, as they arrive."""
    buffer = LineBuffer()
    readable = select.poll()
    readable.register(pipe, select.POLLIN)
    while True:
        due_at = buffer.due_at
        lines = []
        if due_at is None or readable.poll(1e3 * max(0.0, due_at - time.monotonic())):
            chunk = os.read(pipe.fileno(), 1 << 16)
            if not chunk:
                break
            lines = buffer.add(chunk, time.monotonic())
        lines += buffer.due_state(time.monotonic())
        if lines:
            yield lines
    if buffer.rest():
        yield buffer.rest()


def _last_state(line: bytes) -> str:
    return line.rstrip(b"\r").rpartition(b"\r")[2].decode(errors="replace")
