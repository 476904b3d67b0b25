"""The pytest plugin that measures what tests cost, and ends every run with the totals and the dearest tests.

A test is charged for its fixtures and for every process that it starts, forked scripts included. So the first test
that needs a fixture's launch pays for it. Scenarios divide the cost of their shared job by their durations, since
they may belong to different tiers. A process that outlives its parent is missed.

A *launch* is a command that runs Python, such as a job or a single script, or a start of ranks on the simulated GPU.
Processes report their imports of torch, and the fork server its scripts, through `forking/site/cost_events.py`.
"""

import os
import re
import signal
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.helpers.plugins.forking.site import cost_events
from tests.helpers.plugins.integration_marker import FORK_SERVER_MODULE, launches_of_current_test

NUM_DEAREST = 10
MIN_RECORDED_S = 0.1  # of the test functions that `--record-costs` lists


def _cpu_seconds() -> float:
    """Return the CPU time of this process and of the children that it has waited for."""
    times = os.times()
    return time.process_time() + times.children_user + times.children_system


def _cpu_seconds_of_running_descendants() -> float:
    """Return the CPU time of the processes that still run, except for the fork servers, which report their own."""
    descendants = []
    for child in psutil.Process().children():
        with suppress(psutil.Error):
            # A zombie has no command line. Left out, it would be charged again to the test that reaps it.
            if child.status() == psutil.STATUS_ZOMBIE or FORK_SERVER_MODULE not in child.cmdline():
                descendants += [child, *child.children(recursive=True)]
    total = 0.0
    for process in descendants:
        with suppress(psutil.Error):  # one that has just ended must not hide the others
            total += sum(process.cpu_times()[:4])
    return total


def plain_id(node_id: str) -> str:
    """Return a test's id without the group that xdist appends to it."""
    head, separator, group = node_id.rpartition("@")
    return head if separator and "]" not in group else node_id


def function_id(node_id: str) -> str:
    return plain_id(node_id).partition("[")[0]


def read_recorded_costs(path: Path) -> dict[str, float]:
    """Return the reference seconds of each test function in a file that `--record-costs` has written."""
    rows = [line.split("\t") for line in path.read_text().splitlines() if not line.startswith("#")]
    return {function: float(seconds) for seconds, function in rows}


def _is_defined(row: str) -> bool:
    """Return whether the test function of a recorded row still exists."""
    file, *_, name = row.split()[0].split("::")
    return Path(file).exists() and re.search(rf"\b{name}\b", Path(file).read_text()) is not None


class Costs:
    """Collects the costs of a run, in the process that reports it."""

    def __init__(self, events: Path) -> None:
        self._reported_cpu_s: dict[str, float] = defaultdict(float)
        self.wall_s: dict[str, float] = defaultdict(float)
        self.launches: Counter[str] = Counter()
        self.speed = 1.0  # reference seconds per CPU second of this run; `Budgets` measures it
        self._events = events
        self._outcomes: dict[str, str] = {}  # of the tests that have failed or skipped
        self._finished: dict[str, list[str]] = defaultdict(list)  # the tests of each row; see `tiers._cost_row`
        self._num_cases: dict[str, int] = {}  # of each row
        self._scenarios: dict[str, list[str]] = defaultdict(list)  # by layout
        self._workers_cpu_s = 0.0
        self._num_workers = 0

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        test = plain_id(report.nodeid)
        self.wall_s[test] += report.duration
        self._reported_cpu_s[test] += getattr(report, "cpu_s", 0.0)
        self.launches[test] += getattr(report, "launches", 0)
        if not report.passed:
            self._outcomes[test] = report.outcome
        if hasattr(report, "scenario_layout"):
            self._scenarios[report.scenario_layout].append(test)
        if hasattr(report, "cost_row"):
            self._finished[report.cost_row].append(test)
            self._num_cases[report.cost_row] = report.cases_in_row

    def cpu_seconds_by_test(self) -> dict[str, float]:
        """Return the CPU time of each test, with that of the scripts that a fork server has run for it."""
        cpu_s = dict(self._reported_cpu_s)
        for kind, test, value in cost_events.read(self._events):
            if kind == cost_events.CPU_SECONDS and test in cpu_s:
                cpu_s[test] += float(value)
        for tests in self._scenarios.values():
            cores = sum(cpu_s[test] for test in tests) / sum(self.wall_s[test] for test in tests)
            cpu_s |= {test: cores * self.wall_s[test] for test in tests}
        return cpu_s

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node) -> None:
        self._workers_cpu_s += getattr(node, "workeroutput", {}).get("cpu_s", 0.0)
        self._num_workers += 1

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
        cpu_s = self.cpu_seconds_by_test()
        if not cpu_s:
            return
        if self._num_workers:
            total_s = time.process_time() + self._workers_cpu_s
        else:
            total_s = _cpu_seconds() + _cpu_seconds_of_running_descendants()
        imports: Counter[str] = Counter()
        imports["pytest"] = self._num_workers + ("torch" in sys.modules)
        for kind, test, value in cost_events.read(self._events):
            if kind == cost_events.TORCH_IMPORTED:
                imports[test] += 1
            elif kind == cost_events.CPU_SECONDS:
                total_s += float(value)

        write = terminalreporter.line
        terminalreporter.section("costs")
        write(f"{total_s:.0f} CPU seconds, {self.launches.total()} launches, {imports.total()} fresh imports of torch")
        write("  CPU s  wall s  launches  imports  the dearest tests")
        for test in sorted(cpu_s, key=cpu_s.get, reverse=True)[: config.getoption("dearest")]:
            write(f"{cpu_s[test]:7.1f} {self.wall_s[test]:7.1f} {self.launches[test]:9} {imports[test]:8}  {test}")
        if path := config.getoption("record_costs"):
            self._record(Path(path), cpu_s)

    def _record(self, path: Path, cpu_s: dict[str, float]) -> None:
        """Update the rows of which every case has run and none has failed. Keep the others while their tests exist."""
        rows = read_recorded_costs(path) if path.exists() else {}
        for row, tests in self._finished.items():
            outcomes = {self._outcomes.get(test, "passed") for test in tests}
            if len(tests) == self._num_cases[row] and outcomes - {"skipped"} == {"passed"}:
                rows[row] = self.speed * sum(cpu_s[test] for test in tests)
        lines = ["# Reference seconds of a test function; long cases have a row of their own. Written by `make costs`."]
        for row, seconds in sorted(rows.items()):
            if seconds >= MIN_RECORDED_S and _is_defined(row):
                lines.append(f"{seconds:.1f}\t{row}")
        path.write_text("\n".join(lines) + "\n")


COSTS = pytest.StashKey[Costs]()
_CPU_S_AT_START = pytest.StashKey[float]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--dearest", type=int, default=NUM_DEAREST, metavar="N", help="how many dear tests to list")
    parser.addoption("--record-costs", metavar="FILE", help="update the CPU seconds of the test functions in this file")


def pytest_configure(config: pytest.Config) -> None:
    if hasattr(config, "workerinput"):
        return
    events = tempfile.NamedTemporaryFile(prefix="costs-", dir="/tmp")  # noqa: SIM115
    config.add_cleanup(events.close)
    os.environ[cost_events.EVENTS_FILE] = events.name
    config.stash[COSTS] = Costs(Path(events.name))
    config.pluginmanager.register(config.stash[COSTS])
    if config.getoption("record_costs"):
        signal.signal(signal.SIGTERM, signal.default_int_handler)  # a run that times out still records


def _cpu_seconds_during(item: pytest.Item) -> float:
    if item.get_closest_marker("integration"):  # listing processes takes longer than most other tests
        return _cpu_seconds() + _cpu_seconds_of_running_descendants()
    return _cpu_seconds()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    os.environ[cost_events.CURRENT_TEST] = plain_id(item.nodeid)
    item.stash[_CPU_S_AT_START] = _cpu_seconds_during(item)
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[pytest.TestReport]:
    report = yield
    if report.when == "teardown":
        report.cpu_s = max(0.0, _cpu_seconds_during(item) - item.stash[_CPU_S_AT_START])
        report.launches = len(launches_of_current_test())
        if marker := item.get_closest_marker("scenario"):
            report.scenario_layout = marker.args[0]
    return report


def pytest_sessionfinish(session: pytest.Session) -> None:
    if hasattr(session.config, "workeroutput"):
        session.config.workeroutput["cpu_s"] = _cpu_seconds() + _cpu_seconds_of_running_descendants()
