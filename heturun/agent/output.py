"""Split a process's output into lines, including the states of a progress bar that rewrites one line."""

import errno
import fcntl
import os
import re
import select
import struct
import termios
import time
import tty
from collections.abc import Iterator
from typing import IO

LONGEST_LINE_BYTES = 1 << 16
SHORTEST_PAUSE_S = 3.0  # shortest time between two shown states of a progress bar
LONGEST_PAUSE_S = 60.0
PAUSE_SHARE = 0.05  # the pause is this fraction of the bar's age, which keeps the log of a long bar short
TERMINAL_ROWS = 24

# Codes that a live display, such as rich's, writes to begin, to erase its last line and each line above, and to end.
_HIDE_CURSOR = b"\x1b[?25l"
_ERASE_LINE = b"\r\x1b[2K"
_ERASE_ABOVE = b"\x1b[1A\x1b[2K"
_SHOW_CURSOR = b"\x1b[?25h"
_SEPARATORS = re.compile(
    b"(\n|%b)" % b"|".join(map(re.escape, (_HIDE_CURSOR, _ERASE_LINE, _ERASE_ABOVE, _SHOW_CURSOR)))
)
_CURSOR_CODES = re.compile(r"\x1b\[[0-9;?]*[A-Za-ln-z]")  # all codes except colour codes, which end in m
_CONTROL_CODES = re.compile(r"\x1b(\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(\x07|\x1b\\)|[ -/]*[0-~])?|[\x07\x08]")
# Python's resource tracker writes this, in one piece, when it removes the locks of a process that a signal has ended.
# Every process with a tqdm bar has such a lock, and its user has nothing to mend.
_LEFT_LOCKS = re.compile(
    rb"(/[\w .@+\x80-\xff-]+){1,32}/resource_tracker\.py:\d+: UserWarning: .* leaked semaphore objects .*\n"
    rb" +warnings\.warn\(\n"
)


class LineBuffer:
    """Splits output into lines. Times are passed in.

    A line that is rewritten with carriage returns yields its last state, and an intermediate state from time to time.
    A live display of several lines is treated likewise. A line longer than 64 KiB is split.
    """

    def __init__(self) -> None:
        self._rest = b""
        self._is_live = False
        self._above: list[bytes] = []  # finished lines that the live display is likely to erase
        self._height = 0  # lines that the display erased above its last line in the latest redraw
        self._began_at = 0.0  # when the unfinished line began
        self._shown_at = 0.0
        self._shown: list[str] = []

    def add(self, chunk: bytes, now: float) -> list[str]:
        """Take some output, and return the lines that it completes."""
        is_new_line = not self._is_live and (not self._rest or b"\n" in chunk)
        lines = []
        rest, *parts = _SEPARATORS.split(self._rest + chunk)
        for separator, text in zip(parts[::2], parts[1::2], strict=True):
            if separator == b"\n":
                self._above.append(rest)
                rest = b""
                lines += self._release(keep=self._height)
            elif separator == _ERASE_LINE:
                # A display never ends in a newline. After a newline, the lines are another writer's: keep them all.
                lines += self._release(keep=self._height if rest else 0)
                self._height = 0
                rest = b"\r"
            elif separator == _ERASE_ABOVE and self._is_live:
                del self._above[-1:]
                self._height += 1
            elif separator != _ERASE_ABOVE:
                self._is_live = separator == _HIDE_CURSOR
                self._height = 0
                lines += self._release(keep=0)
            rest += text
        self._rest = rest
        if not self._is_live:  # a live display's carriage return may begin a separator whose end is yet to come
            self._rest = rest[max(0, rest.rstrip(b"\r").rfind(b"\r")) :]  # drop the earlier states
        if len(self._rest) > LONGEST_LINE_BYTES:
            lines += [*self._release(keep=0), self._rest]
            self._rest = b""
        if is_new_line:
            self._began_at = self._shown_at = now
            self._shown = []
        return [_last_state(line) for line in lines]

    def _release(self, *, keep: int) -> list[bytes]:
        """Remove and return the finished lines, except the last `keep`."""
        count = max(0, len(self._above) - keep)
        released = self._above[:count]
        del self._above[:count]
        return released

    @property
    def due_at(self) -> float | None:
        """When to show the unfinished line; None unless it is a progress bar whose state has changed."""
        if not self._is_live and b"\r" not in self._rest:
            return None
        if "".join(self.rest()).strip() in ("", "".join(self._shown).strip()):
            return None
        pause_s = PAUSE_SHARE * (self._shown_at - self._began_at)
        return self._shown_at + min(max(pause_s, SHORTEST_PAUSE_S), LONGEST_PAUSE_S)

    def due_state(self, now: float) -> list[str]:
        """Return the progress bar's current state as lines, if it is due to be shown."""
        due_at = self.due_at
        if due_at is None or now < due_at:
            return []
        self._shown_at = now
        self._shown = self.rest()
        return self.rest()

    def rest(self) -> list[str]:
        """Return the unfinished lines that the output has ended in, if any."""
        lines = [*self._above, self._rest] if self._rest else self._above
        return [_last_state(line) for line in lines]


def open_terminal(columns: int) -> tuple[IO[bytes], IO[bytes]]:
    """Return the reading and the writing end of a pseudo-terminal that passes all bytes on unchanged."""
    reading, writing = os.openpty()
    tty.setraw(writing)
    fcntl.ioctl(writing, termios.TIOCSWINSZ, struct.pack("4H", TERMINAL_ROWS, columns, 0, 0))
    return open(reading, "rb"), open(writing, "wb")


def without_control_codes(line: str) -> str:
    """Return a line without colours, links and other codes for a terminal."""
    return _CONTROL_CODES.sub("", line)


def read_lines(pipe: IO[bytes]) -> Iterator[list[str]]:
    """Yield the lines of a pipe in batches, as they arrive."""
    buffer = LineBuffer()
    readable = select.poll()
    readable.register(pipe, select.POLLIN)
    while True:
        due_at = buffer.due_at
        lines = []
        if due_at is None or readable.poll(1e3 * max(0.0, due_at - time.monotonic())):
            chunk = _read(pipe)
            if not chunk:
                break
            if b"leaked semaphore" in chunk:  # the pattern is too slow for all output
                chunk = _LEFT_LOCKS.sub(b"", chunk)
            lines = buffer.add(chunk, time.monotonic())
        lines += buffer.due_state(time.monotonic())
        if lines:
            yield lines
    if buffer.rest():
        yield buffer.rest()


def _read(pipe: IO[bytes]) -> bytes:
    try:
        return os.read(pipe.fileno(), 1 << 16)
    except OSError as error:
        if error.errno != errno.EIO:  # EIO marks the end of a pseudo-terminal's output
            raise
        return b""


def _last_state(line: bytes) -> str:
    return _CURSOR_CODES.sub("", line.rstrip(b"\r").rpartition(b"\r")[2].decode(errors="replace"))
