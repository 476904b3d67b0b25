"""Terminal output of `heturun top`: redrawn in place on a terminal, otherwise one table after another."""

from __future__ import annotations

import shutil
import sys
import time
from typing import TYPE_CHECKING

from heturun.launch.supervisor.job_view import JobView
from heturun.top.discovery import StatusClient
from heturun.top.table import render_lines
from pipeline.core.io.encoding import write_line

if TYPE_CHECKING:
    from rich.text import Text

EVERY_S = 1.0
COLOURS = {"training": "green", "lost": "bold red", "silent": "bold red", "joining": "yellow", "starting": "yellow"}


def show_once(client: StatusClient) -> bool:
    """Print the job's current status; return whether it is still running."""
    view = client.poll()
    if view is None:
        return False
    wide = shutil.get_terminal_size().columns if sys.stdout.isatty() else None
    for line in render_lines(view, width=wide):
        write_line(line, sys.stdout)
    return True


def follow(client: StatusClient) -> None:
    """Refresh the view every second until the job ends."""
    if sys.stdout.isatty():
        _follow_in_place(client)
        return
    while show_once(client):
        write_line("", sys.stdout)
        time.sleep(EVERY_S)


def _follow_in_place(client: StatusClient) -> None:
    from rich.console import Console
    from rich.live import Live

    last = None
    console = Console()
    with Live(console=console, screen=True, auto_refresh=False) as live:
        while (view := client.poll()) is not None:
            last = view
            live.update(coloured(view, width=console.width, height=console.height), refresh=True)
            time.sleep(EVERY_S)
    if last is not None:  # leaving the alternate screen erases the view
        console.print(coloured(last, width=console.width, height=None))


def coloured(view: JobView, *, width: int, height: int | None) -> Text:
    """Render the view with coloured pipeline states."""
    from rich.text import Text

    lines = render_lines(view, width=width, height=height)
    text = Text("\n".join(lines), no_wrap=True, overflow="crop")
    text.stylize("bold", 0, len(lines[0]))
    text.highlight_regex(r"(?m)^pipeline +stage .*$", style="underline")
    for state, colour in COLOURS.items():
        text.highlight_regex(rf"(?m)^\d+ {state}\b", style=colour)
    return text
