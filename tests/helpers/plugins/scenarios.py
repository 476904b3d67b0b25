"""The pytest plugin behind `@scenario(layout)`: tests that run on every rank of one shared job.

    @scenario("2x2")
    @pytest.mark.parametrize("schedule", ["gpipe", "1f1b"])
    def test_a_schedule_equals_a_plain_loop(schedule):
        heturun.fit(make_model(), rows(), pipeline=schedule).export("weights.safetensors")
        if is_first_rank():
            assert_close(load_file("weights.safetensors"), plain_loop())

All selected scenarios of a layout share one launch by torchrun, and are reported one by one. Each runs in an empty
working directory that its ranks share, with the layout in `HETURUN_ARGS`. It takes no fixtures, and its parameters
must be picklable. A failure on any rank ends the job, and the remaining scenarios get a new one.
A scenario that leaves a process group behind fails, since the next one may need to make its own.

As a script, this file is one rank of that job.
"""

import importlib
import os
import pickle
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.helpers.heturun_jobs import ROOT, clean_environment

EXIT_S = 60.0
POLL_S = 0.02


class Call(NamedTuple):
    """One scenario, as the ranks get it."""

    module: str
    function: str
    parameters: dict[str, Any]


def scenario(layout: str) -> Callable:
    """Run a test on every rank of the shared job with this layout, such as "2x2" or "1+3"."""

    def decorate(test: Callable) -> Callable:
        group = pytest.mark.xdist_group(f"scenarios {layout}")
        forkable = pytest.mark.forkable(transformers=True)
        for mark in (pytest.mark.scenario(layout), pytest.mark.integration, forkable, group):
            test = mark(test)
        return test

    return decorate


def is_first_rank() -> bool:
    return os.environ["RANK"] == "0"


class SharedJob:
    """A job that runs the scenarios of these tests in their order."""

    def __init__(self, layout: str, tests: list[pytest.Function]) -> None:
        from pipeline.placement import load_placement

        self.tests = tests
        self._num_ranks = load_placement(layout, directory=ROOT).size
        self._temporary = tempfile.TemporaryDirectory(prefix="scenarios-", ignore_cleanup_errors=True)
        self._directory = Path(self._temporary.name)
        calls = []
        for index, test in enumerate(tests):
            parameters = test.callspec.params if hasattr(test, "callspec") else {}
            calls.append(Call(test.module.__name__, test.originalname, parameters))
            (self._directory / str(index)).mkdir()
        (self._directory / "calls.pickle").write_bytes(pickle.dumps((sys.path, calls)))
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--no-python"]
        command = [*torchrun, f"--nproc-per-node={self._num_ranks}", sys.executable, __file__]
        with (self._directory / "output").open("w") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            environment = clean_environment(HETURUN_ARGS=f"--placement {layout}")
            self._process = subprocess.Popen(command, cwd=self._directory, env=environment, **streams)

    def wait_for(self, test: pytest.Function) -> None:
        """Return once all ranks have passed this test. After the last one, the job must also end with status 0."""
        index = self.tests.index(test)
        while True:
            has_ended = self._process.poll() is not None
            if _count_passed(self._directory, index) == self._num_ranks:
                break
            if has_ended:
                self._fail()
            time.sleep(POLL_S)
        if test is self.tests[-1] and self._process.wait(EXIT_S) != 0:
            self._fail()

    def _fail(self) -> None:
        output = (self._directory / "output").read_text(errors="replace")
        pytest.fail(f"the job ended with status {self._process.returncode}:\n{output[-12000:]}", pytrace=False)

    def close(self) -> None:
        self._process.terminate()  # unlike a kill, this lets torchrun end the ranks
        try:
            self._process.wait(EXIT_S)
        finally:
            self._process.kill()
            self._temporary.cleanup()


_jobs: dict[str, SharedJob] = {}  # by layout


def _count_passed(directory: Path, index: int) -> int:
    """Return how many ranks have passed a scenario."""
    return len(list(directory.glob(f"passed-{index}-*")))


def _layout_of(test: pytest.Item) -> str | None:
    marker = test.get_closest_marker("scenario")
    return marker.args[0] if marker else None


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "scenario(layout): runs on the ranks of a shared job; set by `@scenario`")


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    layout = _layout_of(pyfuncitem)
    if layout is None:
        return None
    if layout not in _jobs:
        tests = [test for test in pyfuncitem.session.items if _layout_of(test) == layout]
        _jobs[layout] = SharedJob(layout, tests[tests.index(pyfuncitem) :])
    try:
        _jobs[layout].wait_for(pyfuncitem)
    except BaseException:  # also the test's timeout
        _jobs.pop(layout).close()
        raise
    return True


def pytest_sessionfinish() -> None:
    while _jobs:
        _, job = _jobs.popitem()
        job.close()


def run_rank() -> None:
    import torch.distributed as dist

    directory = Path.cwd()
    rank = os.environ["RANK"]
    num_ranks = int(os.environ["WORLD_SIZE"])
    sys.path[:], calls = pickle.loads((directory / "calls.pickle").read_bytes())
    for index, call in enumerate(calls):
        print(f"scenario {call.function} {call.parameters}", flush=True)
        os.chdir(directory / str(index))
        getattr(importlib.import_module(call.module), call.function)(**call.parameters)
        assert not dist.is_initialized(), f"{call.function} has left a process group; close its job or its group"
        (directory / f"passed-{index}-{rank}").touch()
        # A failure in the next scenario would end a slower rank in this one.
        while _count_passed(directory, index) < num_ranks:
            time.sleep(POLL_S)


if __name__ == "__main__":
    run_rank()
