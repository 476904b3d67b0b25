"""The pytest plugin behind the `integration` marker, which `make test-unit` deselects.

A test that starts a Python process (a job, a script, a data loader's worker) must have the marker, and is reported as
an error if it does not. Everything under tests/integration has it. Small tools such as `ip` or `ssh -G` do not count,
nor do the subprocesses that a library starts for itself, such as a compiler.
"""

from __future__ import annotations

import functools
import multiprocessing.process
import os
import re
import subprocess
import sys
import sysconfig
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

INTEGRATION_TESTS = Path(__file__).resolve().parents[1] / "integration"
_RUNS_PYTHON = re.compile(r"(^|[\s/])(python[\d.]*|heturun|torchrun)(\s|$)")
_STDLIB = sysconfig.get_path("stdlib")
_started: list[str] = []  # by the current test


def record_process(description: str) -> None:
    """Record that the current test has started a process."""
    _started.append(description)


def _called_by_a_library() -> bool:
    frame = sys._getframe(1)
    while frame.f_back and frame.f_code.co_filename.startswith((__file__, _STDLIB)):
        if "-packages" in frame.f_code.co_filename:
            break
        frame = frame.f_back
    return "-packages" in frame.f_code.co_filename


def _describe_command(_process: Any, args: Any, *_: Any, **__: Any) -> str | None:
    command = " ".join(map(str, args)) if isinstance(args, list | tuple) else str(args)
    return command if _RUNS_PYTHON.search(command) and not _called_by_a_library() else None


def _recording(start: Callable[..., Any], describe: Callable[..., str | None]) -> Callable[..., Any]:
    @functools.wraps(start)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        if description := describe(*args, **kwargs):
            record_process(description)
        return start(*args, **kwargs)

    return wrapper


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "integration: starts Python processes; `make test-unit` leaves it out")
    patch = pytest.MonkeyPatch()
    config.add_cleanup(patch.undo)
    for owner, name, describe in (
        (subprocess.Popen, "__init__", _describe_command),
        (multiprocessing.process.BaseProcess, "start", repr),
        (os, "fork", lambda: "os.fork()"),
    ):
        patch.setattr(owner, name, _recording(getattr(owner, name), describe))


def pytest_itemcollected(item: pytest.Item) -> None:
    if INTEGRATION_TESTS in item.path.parents:
        item.add_marker(pytest.mark.integration)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup() -> Iterator[None]:
    _started.clear()
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Iterator[None]:
    yield
    if _started and not item.get_closest_marker("integration"):
        pytest.fail(f"this test needs @pytest.mark.integration, because it starts {_started[0][:200]}", pytrace=False)
