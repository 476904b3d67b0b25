"""The pytest plugin behind `--fork-server` and the `forkable` marker."""

import fcntl
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from pipeline.core.extra_arguments import NO_STANDBY
from tests.helpers.plugins.forking.site import cost_events
from tests.helpers.plugins.integration_marker import FORK_SERVER_MODULE, launches_of_current_test

ROOT = Path(__file__).resolve().parents[4]
SITE = Path(__file__).with_name("site")
ENABLED = "HETURUN_FORK_SERVER"  # the servers' directory, while a `forkable` test runs
SESSION = "HETURUN_FORK_SESSION"  # "pid:directory" of the pytest process, for its xdist workers
START_S = 200.0
_VARIABLES_AT_START = pytest.StashKey[dict[str, str]]()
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
    """Return a PYTHONPATH with this checkout alone, and the hook that counts imports and forks scripts."""
    return f"{ROOT}{os.pathsep}{SITE}"


def start_servers(directory: Path, owner: int, preload: Sequence[str]) -> None:
    """Start the servers, unless another xdist worker has, and wait until they listen."""
    # These import modules that only Unix has.
    from pipeline.cluster.standby.server import PADDING
    from tests.helpers.plugins.forking.proxy import SERVERS

    directory.mkdir(exist_ok=True)
    with (directory / "lock").open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if (directory / "servers.log").exists():
            return
        environment = {**os.environ, "PYTHONPATH": python_path(), "PADDING": PADDING}
        environment.pop(cost_events.CURRENT_TEST, None)
        servers = {}
        with (directory / "servers.log").open("w") as log:
            for address in (directory / f"{index}.socket" for index in range(SERVERS)):
                command = [sys.executable, "-m", FORK_SERVER_MODULE, str(address), str(owner), *preload]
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
        "markers",
        "forkable(enabled=True, transformers=False): its scripts may be forked, see tests/helpers/plugins/forking",
    )
    # Scripts that tests start import this checkout, tests.helpers included.
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (python_path(), os.environ.get("PYTHONPATH"))))
    os.environ.setdefault(NO_STANDBY, "1")  # a standby of its own would make each job dearer; set it to 0 to have one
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
    return directory / "torch", PRELOAD


def pytest_collection_finish(session: pytest.Session) -> None:
    session.config.stash[_VARIABLES_AT_START] = dict(os.environ)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """Enable forking for a test and for the fixtures that it sets up, whatever their scope."""
    with pytest.MonkeyPatch.context() as patch:
        if _is_forked(item):
            from tests.helpers.plugins.forking.proxy import is_read_at_import  # imports modules that only Unix has

            patch.setenv(ENABLED, str(_servers_of(item)[0]))
            # Libraries that earlier tests have used set some, and the servers would then decline.
            for name in os.environ.keys() - item.config.stash[_VARIABLES_AT_START].keys():
                if is_read_at_import(name):
                    patch.delenv(name)
        return (yield)


def pytest_runtest_setup(item: pytest.Item) -> None:
    if _is_forked(item):
        directory, preload = _servers_of(item)
        start_servers(directory, _session()[0], preload)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Iterator[None]:
    """Fail a `forkable` test whose scripts were not forked, since it would be slow and nobody would know."""
    yield
    if not _is_forked(item):
        return
    remedy = "or mark the test `forkable(enabled=False)`"
    for launch in launches_of_current_test():
        if launch.python_path is not None and str(SITE) not in launch.python_path:
            pytest.fail(f"not forked: {launch.description[:200]}; set PYTHONPATH from `python_path()`, {remedy}", False)
    for kind, test, reason in cost_events.read(os.environ[cost_events.EVENTS_FILE]):
        if kind == cost_events.DECLINED and test == os.environ[cost_events.CURRENT_TEST]:
            pytest.fail(f"not forked: a script and the server differ in {reason}; make them equal, {remedy}", False)
