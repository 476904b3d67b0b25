"""The pytest plugin that puts every test into one of four tiers, and runs those that `--tiers` names.

    tier    has                                                                          run by
    quick   the cheap tests that start no process, and the tests marked `@quick`         make test
    ci      all other tests that are not marked for a later tier                         also make test-ci
    long    the tests marked `@thorough`                                                 make test-core, test-frontends
    search  the tests marked `@search`                                                   make search

`tests/costs.tsv` says which tests are cheap; one that it does not list counts as cheap. On a parametrised test,
`@quick(cases=["gpt2", "3-*"])` marks only the cases with these ids, and `@thorough(except_cases=[...])` all others.
`@search` also takes `except_cases`.

`--area` selects the tests of the front ends and the manual, or all others. `--resume` continues an interrupted run.
"""

import argparse
import functools
import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from tests.helpers.plugins.costs import function_id, plain_id, read_recorded_costs

TIERS = ("quick", "ci", "long", "search")
AREAS = ("core", "frontends")
# The area `frontends` has the files whose path below tests/ contains one of these, and `core` has all others.
FRONTEND_WORDS = (
    *("api", "fit", "own_loop", "stepped", "frontend", "trainer", "trl", "split", "unchanged", "ddp"),
    *("after_training", "export", "generation", "habit", "framework", "sentence", "lora", "short_relaunch"),
    *("manual", "readme", "example", "installed", "cluster_commands", "pretraining", "training_check"),
    *("compat/", "project/", "datasets/", "models/"),
)
CHEAP_S = 0.5  # reference seconds of the cases of a test function in the first two tiers
RECORDED_COSTS = Path(__file__).resolve().parents[2] / "costs.tsv"
CASE_KEYWORDS = {"quick": "cases", "thorough": "except_cases", "search": "except_cases"}
LATE_TIERS = {"search": "search", "thorough": "long"}  # by marker
ALL_TESTS = pytest.StashKey[list[pytest.Item]]()  # as collected, before any is deselected
_CASES = pytest.StashKey[list[pytest.Item]]()  # of a test's function, whether selected or not


@functools.cache
def _recorded_costs() -> dict[str, float]:
    return read_recorded_costs(RECORDED_COSTS)


def _recorded_seconds(test: pytest.Item) -> float:
    return _recorded_costs().get(_cost_row(test), 0.0)


def _matches(test: pytest.Item, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(test.callspec.id, pattern) for pattern in patterns)


def _late_tier_of(test: pytest.Item) -> str | None:
    for marker_name, tier in LATE_TIERS.items():
        for marker in test.iter_markers(marker_name):
            if not _matches(test, marker.kwargs.get("except_cases", ())):
                return tier
    return None


def _cost_row(test: pytest.Item) -> str:
    """Return a test's row in `costs.tsv`. Long cases have their own, so that they make no cheap case dear."""
    if tier := _late_tier_of(test):
        return f"{function_id(test.nodeid)} {tier}"
    return function_id(test.nodeid)


def tier_of(test: pytest.Item) -> str:
    if tier := _late_tier_of(test):
        return tier
    for marker in test.iter_markers("quick"):
        if "cases" not in marker.kwargs or _matches(test, marker.kwargs["cases"]):
            return "quick"
    if test.get_closest_marker("integration") or _recorded_seconds(test) > CHEAP_S:
        return "ci"
    return "quick"


def area_of(test: pytest.Item) -> str:
    path = test.nodeid.partition("::")[0]
    return "frontends" if any(word in path for word in FRONTEND_WORDS) else "core"


def _urgency(test: pytest.Item) -> float:
    """Tests with processes start first, the unmeasured and the dearest in front, so that the workers end together."""
    if not test.get_closest_marker("integration"):
        return 0.0
    return _recorded_costs().get(_cost_row(test), math.inf)


def _in_running_order(tests: Sequence[pytest.Item]) -> list[pytest.Item]:
    """Sort by urgency, but keep a file's tests of one xdist group together, or its fixtures would launch again."""
    blocks: dict[object, list[pytest.Item]] = defaultdict(list)
    for test in tests:
        group = test.get_closest_marker("xdist_group")
        blocks[(test.path, group.args) if group else test].append(test)
    ordered = sorted(blocks.values(), key=lambda block: max(map(_urgency, block)), reverse=True)
    return [test for block in ordered for test in block]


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


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tiers", type=_parse_tiers, default="quick,ci", help="of quick,ci,long,search (quick,ci)")
    parser.addoption("--area", choices=AREAS, help="run only the tests of this area")
    parser.addoption("--resume", type=Path, metavar="FILE", help="list passed tests in FILE, and leave out those in it")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "quick(cases=None): `make test` runs it, although it starts processes")
    config.addinivalue_line("markers", "thorough(except_cases=()): long; only the long targets run it")
    config.addinivalue_line("markers", "search(except_cases=()): only `make search` runs it")
    if hasattr(config, "workerinput"):
        return
    if path := config.getoption("resume"):
        path.parent.mkdir(parents=True, exist_ok=True)
        config.pluginmanager.register(PassedTests(path))


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(name: str) -> Iterator[None]:
    """Fail on a pattern that matches no case, since a renamed case would change its tier unnoticed."""
    cases = yield
    if not isinstance(cases, list) or not cases:
        return cases
    for case in cases:
        case.stash[_CASES] = cases
    for marker_name, keyword in CASE_KEYWORDS.items():
        for marker in cases[0].iter_markers(marker_name):
            for pattern in marker.kwargs.get(keyword, ()):
                if not any(_matches(case, [pattern]) for case in cases):
                    pytest.fail(f"@{marker_name}: {name} has no case {pattern!r}", pytrace=False)
    return cases


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    config.stash[ALL_TESTS] = list(items)
    resumed = config.getoption("resume")
    passed = set(resumed.read_text().splitlines()) if resumed and resumed.exists() else set()
    selected = []
    deselected = []
    for test in items:
        is_in_area = config.getoption("area") in (None, area_of(test))
        if is_in_area and tier_of(test) in config.getoption("tiers") and plain_id(test.nodeid) not in passed:
            selected.append(test)
        else:
            deselected.append(test)
    items[:] = _in_running_order(selected)
    config.hook.pytest_deselected(items=deselected)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[pytest.TestReport]:
    report = yield
    report.tier = tier_of(item)
    if report.when == "teardown" and item.config.getoption("record_costs"):
        report.cost_row = _cost_row(item)
        report.cases_in_row = [_late_tier_of(case) for case in item.stash[_CASES]].count(_late_tier_of(item))
    return report
