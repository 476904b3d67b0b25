"""The pytest plugin that lists the skips that CI expects, and ends every run with all others.

With `--machine=KIND`, a skip that is not listed for that kind fails the run. Both kinds are Linux on x86-64 with root,
g++, and what `make host` and `.ci/install-slurm` install.
"""

import os
from collections import defaultdict
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

# Patterns for the reason of a skip.
_EVERYWHERE = [
    "no Grid Engine;*",
    "no * on PATH (conda-forge: kubernetes-server *",
    "no browser here *",
    "no chromium here *",
    "no pdflatex here *",
    "no systemd-analyze here",
    "this torch has no TorchScript",
    "this torch binds every NCCL group to a GPU",
    "* is out of reach: *",  # the Hugging Face Hub
    "no model to be had: *",  # likewise
    "no library of streams: *",  # for `make search`; MosaicML's pins other releases of NumPy and transformers
    "needs the whole suite to be collected",
]
if (Path(__file__).resolve().parents[3] / ".git/shallow").exists():
    _EVERYWHERE.append("needs the git history with release *")
LISTED_SKIPS = {
    "with-data": _EVERYWHERE,
    "without-data": [*_EVERYWHERE, "no real data at *"],  # such as GitHub's
}


def default_machine() -> str:
    """Return the kind of this machine: real data are expected only where the user has said where they are."""
    return "with-data" if os.environ.get("HETURUN_TEST_DATA") else "without-data"


def is_listed(reason: str, machine: str) -> bool:
    return any(fnmatchcase(reason, pattern) for pattern in LISTED_SKIPS[machine])


class UnlistedSkips:
    """Collects the tests and modules that have skipped for a reason that is not listed."""

    def __init__(self, machine: str | None) -> None:
        self._machine = machine or default_machine()
        self._fails = machine is not None
        self._tests: dict[str, set[str]] = defaultdict(set)  # by reason

    def _note(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        if not report.skipped or hasattr(report, "wasxfail"):
            return
        _, _, message = report.longrepr
        reason = message.removeprefix("Skipped: ")
        if not is_listed(reason, self._machine):
            self._tests[reason].add(report.nodeid)

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        self._note(report)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._note(report)

    @pytest.hookimpl(trylast=True)
    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self._tests and self._fails and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if not self._tests:
            return
        terminalreporter.section(f"skips that are not listed for --machine={self._machine}")
        for reason, tests in sorted(self._tests.items()):
            terminalreporter.line(f"{len(tests):5}  {reason}; such as {min(tests)}")
        if self._fails:
            terminalreporter.line(
                "FAILED: provide what they need, or list them in tests/helpers/plugins/skips.py", red=True
            )


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--machine", choices=list(LISTED_SKIPS), help="fail on a skip that is not listed for this kind")


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(UnlistedSkips(config.getoption("machine")))
