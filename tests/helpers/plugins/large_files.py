"""The pytest plugin that deletes the large files in the `tmp_path` of a test that has passed.

The checkpoints and exports of the long tests would otherwise take tens of gigabytes, for each run that pytest keeps.
Its own `tmp_path_retention_policy` deletes the directory, and then gives the next case the same path; but caches and
a job's state are found by path.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

LARGE_BYTES = 1 << 20
_DIRECTORY = pytest.StashKey[Path]()  # of a test whose call has passed


def _delete_large_files(directory: Path) -> None:
    for parent, _, names in os.walk(directory):  # it follows no link, such as one to the real data
        for name in names:
            file = Path(parent, name)
            with suppress(OSError):  # a process that is just ending may delete it
                if file.lstat().st_size >= LARGE_BYTES:
                    file.unlink()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Function) -> Iterator[pytest.TestReport]:
    report = yield
    if report.passed and report.when == "call" and "tmp_path" in item.funcargs:
        item.stash[_DIRECTORY] = item.funcargs["tmp_path"]
    if report.passed and report.when == "teardown" and _DIRECTORY in item.stash:
        _delete_large_files(item.stash[_DIRECTORY])
    return report
