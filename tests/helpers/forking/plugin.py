"""The pytest plugin behind `--fork-server` and the `forkable` marker."""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
SITE = Path(__file__).with_name("site")
ENABLED = "HETURUN_FORK_SERVER"  # the servers' directory, while a `forkable` test runs
SESSION = "HETURUN_FORK_SESSION"  # "pid:directory" of the pytest process, for its xdist workers
START_S = 200.0
PRELOAD = (
    "torch",
    "torch._dynamo",
    "torch.utils.tensorboard",
    "torchvision",
    "matplotlib.figure",
    "matplotlib.backends.backend_agg",
    "numba",
    "pipeline.api.fit",
    "pipeline.api.loop",
    "pipeline.train.run",
    "pipeline.checkpointing.dcp",
    "pipeline.zoo.bert",
)
# For `forkable(transformers=True)`. These have servers of their own, so that other scripts run without them.
PRELOAD_TRANSFORMERS = (
    "transformers.trainer",
    *(f"transformers.models.{name}.modeling_{name}" for name in ("auto", "bert", "gpt2", "llama")),
    "peft",
)


def python_path() -> str:
    """Return a PYTHONPATH with this checkout alone, plus the fork server's hook if the current test uses it."""
    return os.pathsep.join(map(str, (ROOT, SITE) if ENABLED in os.environ else (ROOT,)))


def start_servers(directory: Path, owner: int, preload: Sequence[str]) -> None:
    """Start the servers, unless another xdist worker has, and wait until they listen."""
    from tests.helpers.forking.proxy import SERVERS  # imports modules that only Unix has

    directory.mkdir(exist_ok=True)
    with (directory / "lock").open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if (directory / "servers.log").exists():
            return
        environment = {**os.environ, "PYTHONPATH": str(ROOT), "PADDING": " " * 65536}
        servers = {}
        with (directory / "servers.log").open("w") as log:
            for address in (directory / f"{index}.socket" for index in range(SERVERS)):
                command = [sys.executable, "-m", "tests.helpers.forking.server", str(address), str(owner), *preload]
                streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
                servers[address] = subprocess.Popen(command, env=environment, start_new_session=True, **streams)
        deadline = time.monotonic() + START_S
        for address, server in servers.items():
            while not address.exists() and server.poll() is None and time.monotonic() < deadline:
                time.sleep(0.05)
            declined = server.poll() == 0  # on a machine with GPUs
            assert address.exists() or declined, f"no fork server:\n{(directory / 'servers.log').read_text()}"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--fork-server",
        action="store_true",
        help="fork the scripts of `forkable` tests from a server that has imported torch; pays off for many tests",
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers", "forkable(enabled=True, transformers=False): its scripts may be forked, see tests/helpers/forking"
    )
    if config.getoption("fork_server") and sys.platform == "linux" and not hasattr(config, "workerinput"):
        directory = tempfile.mkdtemp(prefix="fork-", dir="/tmp")  # a socket's path must be short
        os.environ[SESSION] = f"{os.getpid()}:{directory}"
        config.add_cleanup(lambda: shutil.rmtree(directory, ignore_errors=True))


def _is_forked(item: pytest.Item) -> bool:
    marker = item.get_closest_marker("forkable")
    if marker is None or not marker.kwargs.get("enabled", True) or not item.get_closest_marker("integration"):
        return False
    return item.config.getoption("fork_server") and SESSION in os.environ


def _session() -> tuple[int, Path]:
    """Return the pid of the pytest process and the directory of its servers."""
    pid, _, directory = os.environ[SESSION].partition(":")
    return int(pid), Path(directory)


def _servers_of(item: pytest.Item) -> tuple[Path, Sequence[str]]:
    """Return the directory of the servers that a forked test uses, and the modules that they import."""
    _, directory = _session()
    if any(marker.kwargs.get("transformers") for marker in item.iter_markers("forkable")):
        return directory / "transformers", (*PRELOAD, *PRELOAD_TRANSFORMERS)
    return directory, PRELOAD


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """Enable forking for a test and for the fixtures that it sets up, whatever their scope."""
    with pytest.MonkeyPatch.context() as patch:
        if _is_forked(item):
            patch.setenv(ENABLED, str(_servers_of(item)[0]))
            patch.setenv("PYTHONPATH", f"{os.environ['PYTHONPATH']}{os.pathsep}{SITE}")
        return (yield)


def pytest_runtest_setup(item: pytest.Item) -> None:
    if _is_forked(item):
        directory, preload = _servers_of(item)
        start_servers(directory, _session()[0], preload)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if config.getoption("fork_server") and SESSION in os.environ:
        logs = _session()[1].rglob("requests.log")
        for outcome, count in Counter(line for log in logs for line in log.read_text().splitlines()).most_common(5):
            terminalreporter.line(f"fork server: {count} scripts {outcome[:300]}")
