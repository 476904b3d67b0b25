"""The launcher's console: the output of all ranks as prefixed lines, a log file per rank and a progress bar.

[w1/0/2] epoch 3, step 120              the prefix is host/stage/pipeline

stdout or stderr is closed or full      printing there stops; the job and its logs continue
stdout or stderr is not being read      lines are queued (`nonblocking_writer`)
the pipe is broken (`| head`)           the job saves if it can, and ends
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Sequence
from datetime import datetime
from pathlib import Path
from typing import IO, TYPE_CHECKING, TextIO

from heturun.agent.output import without_control_codes
from heturun.launch.events import ProgressUpdate, RankOutput
from heturun.launch.journal import Journal, Topic
from heturun.launch.nonblocking_writer import NonBlockingWriter, write_to
from heturun.launch.process_plan import Process
from heturun.launch.roles import Helper
from pipeline.errors import UserError

if TYPE_CHECKING:
    from rich.progress import Progress as Bars
    from rich.progress import TaskID

TAIL_LINES = 500  # lines kept of a rank's stderr; a native crash names its cause before several stack traces
TAIL_S = 60.0  # output written longer than this before a rank's exit does not explain the exit
WARNINGS = ("warning: ", "WARNING: ")  # prefixes of the workers' warnings
IDLE_S = 30.0  # at exit, stop waiting for a reader that is idle this long


class Console:
    """Prints the output of all ranks. Thread-safe, and does not block on a stalled reader.

    `on_broken` is called once if stdout or stderr is a broken pipe. The launcher's notes, the workers' warnings and the
    helpers' lines also go to `journal`.
    """

    def __init__(self, processes: Sequence[Process], log_dir: Path | None, journal: Journal | None = None) -> None:
        self.journal = journal or Journal()
        self.journal.file.warn = self._print_message
        self._advised: set[str] = set()
        self._lock = threading.Lock()
        self._processes: dict[int, Process | Helper] = {}
        self._tails: dict[int, deque[tuple[float, str]]] = {}  # each rank's last stderr lines, with their times
        self._logs: dict[int, IO[str]] = {}
        self._log_dir = log_dir
        self._log_names: set[str] = set()  # log files that this launcher has opened
        self.bar: ProgressUpdate | None = None  # the latest update
        self.broken = False
        self.on_broken: Callable[[], None] = lambda: None
        self._bars = _Terminal(sys.stderr) if sys.stderr is not None and sys.stderr.isatty() else None
        self._err = self._make_writer(sys.stderr, self._bars)
        self._out = self._err if _same_file(sys.stdout, sys.stderr) else self._make_writer(sys.stdout, None)
        self.add(*processes)

    def _make_writer(self, stream: TextIO | None, bars: _Terminal | None) -> NonBlockingWriter | None:
        """Create the writer for a stream; None if the stream was closed at startup."""
        if stream is None:
            return None
        name = "stdout" if stream is sys.stdout else "stderr"

        def failed(error: OSError) -> None:
            self._cannot_print(name, error)

        if bars is not None:
            return NonBlockingWriter(bars.write, draw=bars.draw, close=bars.close, failed=failed)
        stream.flush()
        return NonBlockingWriter(write_to(stream.fileno()), failed=failed)

    def _cannot_print(self, name: str, error: OSError) -> None:
        if isinstance(error, BrokenPipeError):
            self.broken = True
            self.on_broken()
        elif name == "stdout" and self._err is not None:
            self._err.put(f"heturun: stdout cannot be written ({error.strerror}); the job continues without it")

    def add(self, *processes: Process | Helper) -> None:
        """Register processes whose output will arrive, replacing any earlier processes with the same ranks."""
        with self._lock:
            for process in processes:
                self._processes[process.rank] = process
                self._tails[process.rank] = deque(maxlen=TAIL_LINES)
                if process.rank in self._logs:
                    _close(self._logs.pop(process.rank))
            if self._log_dir is not None:
                self._logs.update(_open_logs(processes, self._log_dir, self._log_names))
                self._log_names.update(process.log_name for process in processes)

    def output(self, event: RankOutput) -> None:
        """Print and log a rank's lines, and keep the tail of its stderr."""
        process = self._processes[event.rank]
        prefix = f"[{process.where}] "
        plain_lines = [without_control_codes(line) for line in event.lines]
        for line in plain_lines:
            if line.startswith(WARNINGS):
                self.journal.add_output(Topic.WARNING, line, where=process.where)
            elif isinstance(process, Helper):
                self.journal.add_helper_output(line, where=process.where)
        with self._lock:
            writer = self._out if event.stream == "stdout" else self._err
            if writer is not None:
                writer.put(*[prefix + line for line in event.lines])
            if event.stream == "stderr":
                now = time.monotonic()
                self._tails[event.rank].extend((now, line) for line in plain_lines)
            if event.rank in self._logs:
                self._log(event.rank, plain_lines)

    def _log(self, rank: int, lines: Sequence[str]) -> None:
        """Append to a rank's log file; a write error ends the log, not the job."""
        log = self._logs[rank]
        try:
            log.writelines(line + "\n" for line in lines)
            log.flush()
        except OSError as error:
            del self._logs[rank]
            self.note(f"--log-dir: {log.name} cannot be written ({error.strerror}); no further output is written to it")

    def note(self, *lines: str, topic: Topic = Topic.NOTE, part: str = "", cause: str = "") -> None:
        """Print launcher messages on stderr, and add them to the journal."""
        for line in lines:
            self.journal.add(Topic.WARNING if line.startswith(WARNINGS) else topic, line, part=part, cause=cause)
        self._print_message(*lines)

    def advise(self, subject: str, line: str) -> None:
        """Print a note, unless any attempt of the job has already printed a note on this subject."""
        if subject not in self._advised:
            self._advised.add(subject)
            self.note(line)

    def _print_message(self, *lines: str) -> None:
        if self._err is not None:
            self._err.put(*[f"heturun: {line}" for line in lines])

    def tail(self, rank: int) -> list[str]:
        """Return the last lines that a rank wrote to stderr."""
        with self._lock:
            return [line for _, line in self._tails.get(rank, ())]

    def exited(self, rank: int) -> None:
        """Drop the kept lines of a rank that are too old to explain its exit."""
        oldest = time.monotonic() - TAIL_S
        with self._lock:
            tail = self._tails[rank]
            while tail and tail[0][0] < oldest:
                tail.popleft()

    def forget_tails(self, ranks: Sequence[int] | None = None) -> None:
        """Drop the kept lines of these ranks, or of all, which are about to be restarted."""
        with self._lock:
            for rank, tail in self._tails.items():
                if ranks is None or rank in ranks:
                    tail.clear()

    def progress(self, event: ProgressUpdate) -> None:
        """Update a rank's progress bar. Without a terminal, the job's own lines are all that shows its progress."""
        self.bar = event
        if self._bars is not None and self._err is not None:
            self._err.show(event)

    def finish(self, *final_lines: str, idle_s: float = IDLE_S, give_up: Callable[[], bool] = lambda: False) -> None:
        """Close the logs, flush the queued output, print `final_lines` on stderr and stop the progress bar.

        Waits for a slow reader until it has been idle for `idle_s` or `give_up()` returns True.
        """
        with self._lock:
            for log in self._logs.values():
                _close(log)
            self._logs = {}
        if self._out is not None and self._out is not self._err:
            self._out.finish(idle_s=idle_s, give_up=give_up)
        if self._err is not None:
            self._err.put(*final_lines)
            self._err.finish(idle_s=idle_s, give_up=give_up)


class _Terminal:
    """A terminal with progress bars below the output. Only the writer thread uses it, so no other thread blocks."""

    def __init__(self, stream: TextIO) -> None:
        self._plain = write_to(stream.fileno())
        self._bars: Bars | None = None
        self._tasks: dict[int, TaskID] = {}

    def write(self, lines: Sequence[bytes]) -> None:
        if self._bars is None:
            self._plain(lines)
            return
        for line in lines:
            self._bars.console.print(line.decode(errors="replace"), markup=False, highlight=False, soft_wrap=True)

    def draw(self, newest: Sequence[ProgressUpdate]) -> None:
        bars = self._bars or self._start()
        for event in newest:
            if event.rank not in self._tasks:
                self._tasks[event.rank] = bars.add_task("", total=event.total)
            bars.update(self._tasks[event.rank], completed=event.done, total=event.total, description=event.text)
        bars.refresh()

    def close(self) -> None:
        if self._bars is not None:
            self._bars.stop()

    def _start(self) -> Bars:
        from rich.console import Console as Screen
        from rich.progress import BarColumn, MofNCompleteColumn, TextColumn, TimeRemainingColumn
        from rich.progress import Progress as Bars

        text = TextColumn("{task.description}", markup=False)
        columns = (text, BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
        # no rich thread may hold a lock while the terminal is stalled, and sys.stdout must not be replaced
        options = {"auto_refresh": False, "redirect_stdout": False, "redirect_stderr": False}
        self._bars = Bars(*columns, console=Screen(stderr=True), **options)  # type: ignore[arg-type]
        self._bars.start()
        return self._bars


def _same_file(one: TextIO | None, other: TextIO | None) -> bool:
    """Return whether both streams refer to the same file, in which case their lines must stay in order."""
    return one is not None and other is not None and os.path.sameopenfile(one.fileno(), other.fileno())


def _close(log: IO[str]) -> None:
    try:
        log.close()
    except OSError:  # the write error has already been reported
        return


def _open_logs(processes: Sequence[Process | Helper], log_dir: Path, begun: Collection[str]) -> dict[int, IO[str]]:
    """Open the logs for appending, and mark where an earlier launcher's lines end."""
    try:
        log_dir.mkdir(parents=True, exist_ok=True)
        logs: dict[int, IO[str]] = {}
        for process in processes:
            path = log_dir / process.log_name
            has_earlier_lines = path.is_file() and path.stat().st_size > 0
            logs[process.rank] = path.open("a", encoding="utf-8")
            if has_earlier_lines and process.log_name not in begun:
                print(f"--- heturun was started again at {datetime.now():%Y-%m-%d %H:%M:%S}", file=logs[process.rank])
        return logs
    except OSError as error:
        raise UserError(f"--log-dir {log_dir}: {error.strerror}; use a writable directory") from error
