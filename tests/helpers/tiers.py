"""The pytest plugin that puts every test into one of three tiers, and runs those that `--tiers` names.

    tier    has                                                                          run by
    quick   the cheap tests that start no process, and the tests marked `@quick`         make test
    ci      all other tests that are not marked `@thorough`                              also make test-ci
    long    the tests marked `@thorough`                                                 also make test-all

`tests/costs.tsv` says which tests are cheap; one that it does not list counts as cheap. On a parametrised test,
`@quick(cases=["gpt2", "3-*"])` marks only the cases with these ids, and `@thorough(except_cases=[...])` all others.

A run fails if a tier makes more launches than its budget. `--shard` and `--resume` divide a long run.
"""

from __future__ import annotations

import argparse
import functools
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from tests.helpers.costs import function_id, plain_id, read_recorded_costs

TIERS = ("quick", "ci", "long")
LAUNCH_BUDGETS = {"quick": 30, "ci": 450}
CHEAP_S = 0.5  # CPU seconds of all cases of a test function
RECORDED_COSTS = Path(__file__).resolve().parents[1] / "costs.tsv"
CASE_KEYWORDS = {"quick": "cases", "thorough": "except_cases"}
ALL_TESTS = pytest.StashKey[list[pytest.Item]]()  # as collected, before any is deselected


@functools.cache
def _recorded_costs() -> dict[str, float]:
    return read_recorded_costs(RECORDED_COSTS)


def _recorded_seconds(test: pytest.Item) -> float:
    return _recorded_costs().get(function_id(test.nodeid), 0.0)


def _matches(test: pytest.Item, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(test.callspec.id, pattern) for pattern in patterns)


def tier_of(test: pytest.Item) -> str:
    for marker in test.iter_markers("thorough"):
        if not _matches(test, marker.kwargs.get("except_cases", ())):
            return "long"
    for marker in test.iter_markers("quick"):
        if "cases" not in marker.kwargs or _matches(test, marker.kwargs["cases"]):
            return "quick"
    if test.get_closest_marker("integration") or _recorded_seconds(test) > CHEAP_S:
        return "ci"
    return "quick"


def _shard_of(test: pytest.Item, num_shards: int) -> int:
    """Return a test's shard, counted from 1. Tests that share a launch or a module are in the same one."""
    group = test.get_closest_marker("xdist_group")
    name = group.args[0] if group else test.nodeid.partition("::")[0]
    return zlib.crc32(name.encode()) % num_shards + 1


class LaunchBudget:
    """Fails a run in which a tier has made too many launches."""

    def __init__(self, budgets: dict[str, int]) -> None:
        self._budgets = budgets
        self._launches: Counter[str] = Counter()

    def _exceeded(self) -> list[str]:
        return [tier for tier, budget in self._budgets.items() if self._launches[tier] > budget]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if hasattr(report, "launches"):
            self._launches[report.tier] += report.launches

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self._exceeded() and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        for tier in self._exceeded():
            terminalreporter.line(
                f"FAILED: tier {tier} made {self._launches[tier]} launches, and its budget is {self._budgets[tier]}; "
                "add scenarios to a shared launch, or move tests to a later tier",
                red=True,
            )


class PassedTests:
    """Appends the id of every test that has passed to the file of `--resume`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._not_passed: set[str] = set()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not report.passed:
            self._not_passed.add(report.nodeid)
        elif report.when == "teardown" and report.nodeid not in self._not_passed:
            with self._path.open("a") as passed:
                print(plain_id(report.nodeid), file=passed)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self._path.exists():
            session.exitstatus = pytest.ExitCode.OK


def _parse_tiers(text: str) -> list[str]:
    tiers = text.split(",")
    if not set(tiers) <= set(TIERS):
        raise argparse.ArgumentTypeError(f"{text!r}; expected some of {','.join(TIERS)}")
    return tiers


def _parse_shard(text: str) -> tuple[int, int]:
    shard, num_shards = map(int, text.split("/"))
    if not 1 <= shard <= num_shards:
        raise argparse.ArgumentTypeError(f"{text!r}; expected K/N with K from 1 to N")
    return shard, num_shards


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tiers", type=_parse_tiers, default="quick,ci", help="which of quick,ci,long to run (quick,ci)")
    parser.addoption("--shard", type=_parse_shard, default="1/1", metavar="K/N", help="run the K-th of N parts")
    parser.addoption("--resume", type=Path, metavar="FILE", help="list passed tests in FILE, and leave out those in it")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "quick(cases=None): `make test` runs it, although it starts processes")
    config.addinivalue_line("markers", "thorough(except_cases=()): long; only `make test-all` runs it")
    if hasattr(config, "workerinput"):
        return
    config.pluginmanager.register(LaunchBudget(LAUNCH_BUDGETS))
    if path := config.getoption("resume"):
        path.parent.mkdir(parents=True, exist_ok=True)
        config.pluginmanager.register(PassedTests(path))


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(name: str) -> Iterator[None]:
    """Fail on a pattern that matches no case, since a renamed case would change its tier unnoticed."""
    cases = yield
    if not isinstance(cases, list) or not cases:
        return cases
    for marker_name, keyword in CASE_KEYWORDS.items():
        for marker in cases[0].iter_markers(marker_name):
            for pattern in marker.kwargs.get(keyword, ()):
                if not any(_matches(case, [pattern]) for case in cases):
                    pytest.fail(f"@{marker_name}: {name} has no case {pattern!r}", pytrace=False)
    return cases


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    config.stash[ALL_TESTS] = list(items)
    shard, num_shards = config.getoption("shard")
    resumed = config.getoption("resume")
    passed = set(resumed.read_text().splitlines()) if resumed and resumed.exists() else set()
    selected = []
    deselected = []
    for test in items:
        is_wanted = tier_of(test) in config.getoption("tiers") and _shard_of(test, num_shards) == shard
        if is_wanted and plain_id(test.nodeid) not in passed:
            selected.append(test)
        else:
            deselected.append(test)
    # Tests with processes start first, the dearest in front, so that xdist's workers finish together.
    selected.sort(key=lambda test: -1 - _recorded_seconds(test) if test.get_closest_marker("integration") else 0)
    items[:] = selected
    config.hook.pytest_deselected(items=deselected)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[pytest.TestReport]:
    report = yield
    report.tier = tier_of(item)
    return report
