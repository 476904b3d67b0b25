"""The pytest plugin that fails a run in which a tier has used more CPU time than its budget.

Machines differ in speed, and a busy one runs slower for each CPU second. So a run times a fixed reference load between
its tests, and counts in the *reference seconds* of a machine on which that load takes `REFERENCE_LOAD_S`.
"""

import marshal
import math
import statistics
import time
from collections import defaultdict
from collections.abc import Iterator

import pytest

from tests.helpers.plugins.costs import COSTS, Costs, plain_id

# Well above what the tiers use, since jobs that wait on a busy machine also poll for longer.
BUDGETS_S = {"quick": 1200, "ci": 6600, "long": 28000}
REFERENCE_LOAD_S = 0.02
LOAD_EVERY_S = 5.0
_REFERENCE_SOURCE = "".join(f"def f{n}(x):\n    return [x * {n} + y for y in range(50)]\n" for n in range(300))
_LAST_LOAD = pytest.StashKey[float]()


def time_reference_load() -> float:
    """Return the CPU seconds of compiling, loading and running some Python, which is what tests mostly do."""
    start = time.thread_time()
    names: dict = {}
    code = compile(_REFERENCE_SOURCE, "<reference load>", "exec")
    exec(marshal.loads(marshal.dumps(code)), names)
    for number in range(300):
        names[f"f{number}"](number)
    return time.thread_time() - start


class Budgets:
    """Adds up the reference seconds of each tier, in the process that reports the run."""

    def __init__(self, costs: Costs) -> None:
        self._costs = costs
        self._tiers: dict[str, str] = {}  # by test
        self._loads_s: list[float] = []
        self._used_s: dict[str, float] = defaultdict(float)  # by tier

    def _exceeded(self) -> list[str]:
        return [tier for tier, used_s in self._used_s.items() if used_s > BUDGETS_S.get(tier, math.inf)]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if hasattr(report, "tier"):  # the report of a crashed worker has none
            self._tiers[plain_id(report.nodeid)] = report.tier
        if hasattr(report, "reference_load_s"):
            self._loads_s.append(report.reference_load_s)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if not self._loads_s:
            return
        self._costs.speed = REFERENCE_LOAD_S / statistics.median(self._loads_s)
        cpu_s = self._costs.cpu_seconds_by_test()
        for test, tier in self._tiers.items():
            self._used_s[tier] += self._costs.speed * cpu_s[test]
        if self._exceeded() and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if totals := [f"{tier} {used_s:.0f}" for tier, used_s in self._used_s.items()]:
            terminalreporter.line(f"reference seconds by tier: {', '.join(totals)}")
        for tier in self._exceeded():
            terminalreporter.line(
                f"FAILED: tier {tier} used {self._used_s[tier]:.0f} reference seconds, and its budget is "
                f"{BUDGETS_S[tier]}; turn tests into scenarios of a shared launch, or move them to a later tier",
                red=True,
            )


@pytest.hookimpl(trylast=True)
def pytest_configure(config: pytest.Config) -> None:
    if COSTS in config.stash:
        config.pluginmanager.register(Budgets(config.stash[COSTS]))


@pytest.hookimpl(wrapper=True, tryfirst=True)  # outermost, so that the load is not charged to the test
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[pytest.TestReport]:
    report = yield
    is_due = time.monotonic() - item.config.stash.get(_LAST_LOAD, -math.inf) >= LOAD_EVERY_S
    if report.when == "teardown" and is_due:
        report.reference_load_s = time_reference_load()
        item.config.stash[_LAST_LOAD] = time.monotonic()
    return report
