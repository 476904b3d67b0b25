"""Progress output of a comparison: a bar on a terminal, and a line per finished trial."""

from typing import Any

from heturun.compare.metrics import SPEED
from heturun.compare.results import WINDOWS


class ProgressDisplay:
    """Progress bar that advances with a trial's speed lines. It has no thread, because trials are started by fork."""

    def __init__(self, trials: int) -> None:
        from rich.console import Console as Terminal
        from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn

        terminal = Terminal(stderr=True)
        columns = (BarColumn(), TimeRemainingColumn(), TextColumn("{task.description}", markup=False))
        plain: Any = {"auto_refresh": False, "redirect_stdout": False, "redirect_stderr": False}
        self._bar = Progress(*columns, console=terminal, transient=True, disable=not terminal.is_terminal, **plain)
        self._task = self._bar.add_task("", total=trials)
        self._trial = self._lines = 0

    def __enter__(self) -> ProgressDisplay:
        self._bar.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._bar.stop()

    def begin(self, number: int, text: str) -> None:
        """Show that trial `number`, counted from 0, has started."""
        self._trial = number
        self._lines = 0
        self._bar.update(self._task, completed=number, description=text, refresh=True)

    def printed(self, text: str) -> None:
        """Advance the bar by the speed lines in the trial's new output."""
        self._lines += len(SPEED.findall(text))
        self._bar.update(self._task, completed=self._trial + min(1.0, self._lines / WINDOWS), refresh=True)

    def log(self, line: str) -> None:
        """Print a line above the bar."""
        self._bar.console.print(line, markup=False, emoji=False, highlight=False, soft_wrap=True)
