"""How an agent turns output into lines."""

import io
import os
import subprocess
import sys
from itertools import pairwise

import pytest
from rich.console import Console
from rich.live import Live

from heturun.agent import output
from heturun.agent.output import LineBuffer, open_terminal, read_lines, without_control_codes


def test_a_bar_is_shown_every_few_seconds_and_more_rarely_as_it_ages():
    buffer = LineBuffer()
    shown_at = []
    for now in range(20_000):
        assert not buffer.add(f"\r{now:>80}".encode(), now)  # more than the longest line in all
        for line in buffer.due_state(now):
            assert int(line) == now
            shown_at.append(now)
    pauses = [later - earlier for earlier, later in pairwise(shown_at)]
    assert shown_at[:3] == [3, 6, 9] and pauses == sorted(pauses) and pauses[-1] == 60
    assert buffer.add(b"\rdone\nnext", 20_000) == ["done"] and buffer.rest() == ["next"]


def test_an_unchanged_bar_a_cleared_one_and_an_unfinished_plain_line_are_not_shown():
    buffer = LineBuffer()
    buffer.add(b"1/2\r", 0.0)
    assert buffer.due_state(5.0) == ["1/2"] and buffer.due_at is None
    for chunk in (b"\r   \r", b"\nloading ..."):
        buffer.add(chunk, 6.0)
        assert buffer.due_at is None


def test_a_bar_that_stands_still_is_shown_without_further_output(monkeypatch):
    monkeypatch.setattr(output, "SHORTEST_PAUSE_S", 0.01)
    reading, writing = os.pipe()
    with open(reading, "rb") as pipe:
        batches = read_lines(pipe)
        os.write(writing, b"\r0/2\r1/2")
        assert next(batches) == ["1/2"]
        os.write(writing, b"\r2/2\n")
        os.close(writing)
        assert list(batches) == [["2/2"]]


ENDED_PROGRAM = """
import multiprocessing.shared_memory, os, signal
lock = multiprocessing.get_context("spawn").RLock()
memory = multiprocessing.shared_memory.SharedMemory(create=True, size=8)
os.write(2, b"3it/s]")
os.kill(os.getpid(), signal.SIGTERM)
"""


@pytest.mark.integration
def test_only_the_warning_about_the_locks_of_an_ended_process_is_omitted():
    written = subprocess.run([sys.executable, "-c", ENDED_PROGRAM], capture_output=True, timeout=60).stderr
    assert b"leaked semaphore objects" in written
    reading, writing = os.pipe()
    os.write(writing, written)
    os.close(writing)
    with open(reading, "rb") as pipe:
        warning, source = [line for batch in read_lines(pipe) for line in batch]
    assert warning.startswith("3it/s]/")
    assert "leaked shared_memory objects" in warning
    assert source.strip() == "warnings.warn("


@pytest.mark.parametrize("chunk_size", [1, 7, 1000])
@pytest.mark.parametrize("height", [1, 3])
def test_a_live_display_is_shown_every_few_seconds_and_no_printed_line_is_lost(height, chunk_size):
    screen = io.StringIO()
    buffer = LineBuffer()
    lines = []

    def read(now):
        written = screen.getvalue().encode()
        screen.seek(screen.truncate(0))
        for start in range(0, len(written), chunk_size):
            lines.extend(buffer.add(written[start : start + chunk_size], now))
        lines.extend(buffer.due_state(now))

    def frame(step):
        return "\n".join(f"[red]bar {row} at {step}[/]" for row in range(height))

    console = Console(file=screen, force_terminal=True, color_system="standard", _environ={"TERM": "xterm"})
    with Live(frame(0), console=console, auto_refresh=False, redirect_stdout=False, redirect_stderr=False) as live:
        for step in range(8):
            live.update(frame(step), refresh=True)
            console.print(f"loss {step}")
            if step == 4:
                screen.write(" past rich\n")
            read(step)
    screen.write("done\n")
    read(8)

    plain = [without_control_codes(line).strip() for line in lines]
    assert [line for line in plain if line.startswith("loss")] == [f"loss {step}" for step in range(8)]
    assert [line[-1] for line in plain if line.startswith("bar 0") and line[-1] not in "04h"] == ["3", "6", "7"]
    assert sum("past rich" in line for line in plain) == 1 and plain[-1] == "done"
    assert not any("\x1b" in line for line in plain) and any("\x1b[31m" in line for line in lines)


def test_a_pseudo_terminal_has_its_width_and_gives_all_lines_up_to_its_end():
    reading, writing = open_terminal(70)
    with reading:
        with writing:
            assert os.get_terminal_size(writing.fileno()).columns == 70
            writing.write(b"one\ntwo")
        assert [line for batch in read_lines(reading) for line in batch] == ["one", "two"]
