"""The pytest plugin behind `@thorough`, the mark of the long tests that only `make test-all` runs.

On a parametrised test, `@thorough(except_cases=["gpt2", "3-*"])` keeps the cases with these ids in `make test`.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from fnmatch import fnmatchcase

import pytest


def is_long(case: pytest.Item) -> bool:
    """Return whether `make test` leaves a test case out."""
    for marker in case.iter_markers("thorough"):
        patterns = marker.kwargs.get("except_cases", ())
        if not any(fnmatchcase(case.callspec.id, pattern) for pattern in patterns):
            return True
    return False


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "thorough(except_cases=()): long; `make test` runs only the cases named")


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(name: str) -> Iterator[None]:
    """Fail on a pattern that matches no case, since a renamed case would leave `make test` unnoticed."""
    cases = yield
    if not isinstance(cases, list) or not cases:
        return cases
    for marker in cases[0].iter_markers("thorough"):
        for pattern in marker.kwargs.get("except_cases", ()):
            if not any(fnmatchcase(case.callspec.id, pattern) for case in cases):
                pytest.fail(f"@thorough: {name} has no case {pattern!r}", pytrace=False)
    return cases


def pytest_itemcollected(item: pytest.Item) -> None:
    if is_long(item) and "HETURUN_THOROUGH" not in os.environ:
        item.add_marker(pytest.mark.skip(reason="long; HETURUN_THOROUGH=1 runs it"))
