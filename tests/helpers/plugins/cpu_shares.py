"""The pytest plugin that starts a session for each of xdist's workers, so that one test cannot starve another.

With autogroups, Linux divides the cores among sessions first, and every worker of a job has a session of its own.
Beside a job of 16 workers, all else that the tests run would together get a seventeenth.
"""

import os
import signal
import sys
from contextlib import suppress

import psutil
import pytest


class InterruptForwarder:
    """Passes Ctrl-C on to the workers and their commands, which the terminal no longer reaches."""

    def pytest_keyboard_interrupt(self, excinfo: pytest.ExceptionInfo) -> None:
        if excinfo.type is not KeyboardInterrupt:  # --maxfail raises a subclass
            return
        for worker in psutil.Process().children():
            with suppress(ProcessLookupError):
                os.killpg(worker.pid, signal.SIGINT)


def pytest_configure(config: pytest.Config) -> None:
    if sys.platform != "linux":
        return
    if hasattr(config, "workerinput"):
        os.setsid()
    elif config.getoption("numprocesses", None):
        config.pluginmanager.register(InterruptForwarder())
