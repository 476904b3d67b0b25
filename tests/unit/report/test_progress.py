"""The progress bar in a terminal."""

import io
import logging
import multiprocessing
import sys
import threading

import pytest

from pipeline.report.progress import BarProgress


class Terminal(io.TextIOWrapper):
    def isatty(self):
        return True


@pytest.mark.integration
def test_a_fork_writes_past_the_bar_also_through_a_handler_that_was_made_under_it(tmp_path, monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    with Terminal((tmp_path / "terminal").open("ab")) as terminal, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", terminal)
        patch.setattr(sys, "stderr", terminal)
        threads = set(threading.enumerate())
        bar = BarProgress(terminal)
        bar.show(1, 2, "epoch one")
        assert set(threading.enumerate()) <= threads
        handler = logging.StreamHandler()

        def write():
            print("printed")
            handler.emit(logging.makeLogRecord({"msg": "logged"}))

        before = (tmp_path / "terminal").read_bytes()
        fork = multiprocessing.get_context("fork").Process(target=write, daemon=True)
        fork.start()
        fork.join(60)
        assert (tmp_path / "terminal").read_bytes() == before + b"printed\nlogged\n"

        print("above")
        assert b"epoch one" in (tmp_path / "terminal").read_bytes().partition(b"above")[2]
        bar.close()
        assert sys.stdout is terminal and sys.stderr is terminal
