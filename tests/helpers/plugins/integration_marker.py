"""The pytest plugin behind the `integration` marker, which `make test-unit` deselects.

A test that starts a Python process (a job, a script, a data loader's worker) must have the marker, and is reported as
an error if it does not. Everything under tests/integration has it. Small tools such as `ip` or `ssh -G` do not count,
nor do the subprocesses that a library starts for itself, such as a compiler.
"""

import functools
import multiprocessing.process
import os
import re
import subprocess
import sys
import sysconfig
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

INTEGRATION_TESTS = Path(__file__).resolve().parents[2] / "integration"
FORK_SERVER_MODULE = "tests.helpers.plugins.forking.server"
_RUNS_PYTHON = re.compile(r"(^|[\s/])(python[\d.]*|heturun|torchrun)(\s|$)")
_STDLIB = sysconfig.get_path("stdlib")
_started: list[str] = []  # by the current test


class Launch(NamedTuple):
    """A job or a script that a test has started. `python_path` is None if it is no command."""

    description: str
    python_path: str | None


_launches: list[Launch] = []  # of the current test


def record_launch(description: str, python_path: str | None = None) -> None:
    _started.append(description)
    _launches.append(Launch(description, python_path))


def launches_of_current_test() -> list[Launch]:
    return list(_launches)


def _called_by_a_library() -> bool:
    frame = sys._getframe(1)
    while frame.f_back and frame.f_code.co_filename.startswith((__file__, _STDLIB)):
        if "-packages" in frame.f_code.co_filename:
            break
        frame = frame.f_back
    return "-packages" in frame.f_code.co_filename


def _record_command(_process: Any, args: Any, *_: Any, env: Any = None, **__: Any) -> None:
    command = " ".join(map(str, args)) if isinstance(args, list | tuple) else str(args)
    if _RUNS_PYTHON.search(command) and FORK_SERVER_MODULE not in command and not _called_by_a_library():
        record_launch(command, (env or os.environ).get("PYTHONPATH", ""))


def _recording(start: Callable[..., Any], record: Callable[..., None]) -> Callable[..., Any]:
    @functools.wraps(start)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        record(*args, **kwargs)
        return start(*args, **kwargs)

    return wrapper


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "integration: starts Python processes; `make test-unit` leaves it out")
    patch = pytest.MonkeyPatch()
    config.add_cleanup(patch.undo)
    for owner, name, record in (
        (subprocess.Popen, "__init__", _record_command),
        (multiprocessing.process.BaseProcess, "start", lambda process: _started.append(repr(process))),
        (os, "fork", lambda: _started.append("os.fork()")),
    ):
        patch.setattr(owner, name, _recording(getattr(owner, name), record))


def _has_module_fixture(item: pytest.Item) -> bool:
    return any(definitions[-1].scope == "module" for definitions in item._fixtureinfo.name2fixturedefs.values())


def pytest_itemcollected(item: pytest.Item) -> None:
    if INTEGRATION_TESTS in item.path.parents:
        item.add_marker(pytest.mark.integration)
    is_ungrouped = item.get_closest_marker("integration") and not item.get_closest_marker("xdist_group")
    if is_ungrouped and _has_module_fixture(item):  # or each of xdist's workers would set it up
        item.add_marker(pytest.mark.xdist_group(item.path.stem))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup() -> Iterator[None]:
    _started.clear()
    _launches.clear()
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Iterator[None]:
    yield
    if _started and not item.get_closest_marker("integration"):
        pytest.fail(f"this test needs @pytest.mark.integration, because it starts {_started[0][:200]}", pytrace=False)
