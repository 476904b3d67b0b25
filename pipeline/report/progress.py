"""The live progress bar: drawn by the launcher if there is one, else on a terminal or in a notebook."""

import builtins
import os
import sys
import time
from contextlib import ExitStack, redirect_stderr, redirect_stdout
from typing import Any, Protocol, TextIO, override


class ProgressSink(Protocol):
    """The launcher's progress interface (`pipeline.cluster.launcher_client.LauncherClient`)."""

    def progress(self, done: int, total: int, text: str) -> None: ...


class Progress(Protocol):
    def show(self, done: int, total: int, text: str) -> None: ...
    def close(self) -> None: ...


class NoProgress:
    """Shows nothing."""

    def show(self, done: int, total: int, text: str) -> None:
        return None

    def close(self) -> None:
        return None


class LauncherProgress:
    """Sends the progress to the launcher, which draws it."""

    def __init__(self, control: ProgressSink) -> None:
        self._control = control

    def show(self, done: int, total: int, text: str) -> None:
        self._control.progress(done, total, text)

    def close(self) -> None:
        return None


class BarProgress:
    """Draws a bar in the terminal's last line, at most every `INTERVAL_S`; what the process prints appears above it.

    It uses no thread, since a thread could hold the bar's or the stream's lock when a loader process is forked.
    """

    INTERVAL_S = 0.1

    def __init__(self, stream: TextIO) -> None:
        from rich.console import Console
        from rich.progress import BarColumn, MofNCompleteColumn, TextColumn, TimeRemainingColumn
        from rich.progress import Progress as Bar

        text = TextColumn("{task.description}", markup=False)
        columns = (BarColumn(), MofNCompleteColumn(), TimeRemainingColumn(), text)
        self._bar = Bar(*columns, console=Console(file=stream), auto_refresh=False)
        self._task: Any = None
        self._due = 0.0
        self._redirections = ExitStack()

    def show(self, done: int, total: int, text: str) -> None:
        if self._task is None:
            self._redirections.enter_context(redirect_stdout(_above_bar(self._bar.console, sys.stdout)))
            self._redirections.enter_context(redirect_stderr(_above_bar(self._bar.console, sys.stderr)))
            self._bar.start()
            self._task = self._bar.add_task(text, total=total)
        self._bar.update(self._task, completed=done, total=total, description=text)
        if time.monotonic() >= self._due or done == total:
            self._due = time.monotonic() + self.INTERVAL_S
            self._bar.refresh()

    def close(self) -> None:
        if self._task is not None:
            self._bar.stop()
            self._redirections.close()


def _above_bar(console: Any, stream: TextIO) -> Any:
    """Return a proxy for a standard stream, which rich uses in place of its own. Forked processes bypass the bar."""
    from rich.file_proxy import FileProxy

    owner = os.getpid()

    class AboveBar(FileProxy):
        @override
        def write(self, text: str) -> int:
            return super().write(text) if os.getpid() == owner else stream.write(text)

        @override
        def flush(self) -> None:
            if os.getpid() == owner:
                super().flush()
            else:
                stream.flush()

    return AboveBar(console, stream)


class NotebookProgress:
    """Rewrites one line of a cell's output, which needs no widgets; at most every `INTERVAL_S`."""

    INTERVAL_S = 0.25
    WIDTH = 30

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._line = ""
        self._due = 0.0

    def show(self, done: int, total: int, text: str) -> None:
        bar = "━" * (self.WIDTH * done // max(1, total))
        self._line = f"{bar:·<{self.WIDTH}} {done}/{total} {text}".ljust(len(self._line))
        if time.monotonic() >= self._due:
            self._due = time.monotonic() + self.INTERVAL_S
            print(f"\r{self._line}", end="", file=self._stream, flush=True)

    def close(self) -> None:
        if self._line:
            print(f"\r{self._line}", file=self._stream, flush=True)
            self._line = ""


def in_notebook() -> bool:
    """Return whether this process is the kernel of a notebook."""
    has_script = hasattr(sys.modules.get("__main__"), "__file__")
    shell = getattr(builtins, "get_ipython", lambda: None)()
    is_kernel = hasattr(shell, "kernel") or type(shell).__name__ == "ZMQInteractiveShell"
    return is_kernel or "kernel_launcher" in "".join(sys.argv[:1]) or ("ipykernel" in sys.modules and not has_script)


def make_progress(control: ProgressSink | None, stream: TextIO) -> Progress:
    """Return the progress display that suits this process."""
    if control is not None:
        return LauncherProgress(control)
    if in_notebook():
        return NotebookProgress(stream)
    return BarProgress(stream) if stream.isatty() else NoProgress()


class LiveProgress:
    """Creates the progress display at the first call: through the launcher, or else on stderr."""

    def __init__(self, control: ProgressSink | None) -> None:
        self._control = control
        self._shown: Progress | None = None

    def __call__(self, done: int, total: int, text: str) -> None:
        if self._shown is None:
            self._shown = make_progress(self._control, sys.stderr)
        self._shown.show(done, total, text)

    def close(self) -> None:
        if self._shown is not None:
            self._shown.close()
