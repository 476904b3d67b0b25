"""Shared test setup: one thread per process, seeded generators, and the real data sets."""

import gc
import multiprocessing
import os
import random
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import hypothesis
import pytest
from huggingface_hub import constants as hub_constants

from tests.helpers.fast_exit import skip_collection_at_exit

pytest_plugins = (
    "tests.helpers.plugins.integration_marker",
    "tests.helpers.plugins.costs",
    "tests.helpers.plugins.cpu_shares",
    "tests.helpers.plugins.tiers",
    "tests.helpers.plugins.budgets",
    "tests.helpers.plugins.skips",
    "tests.helpers.plugins.large_files",
    "tests.helpers.plugins.forking.plugin",
    "tests.helpers.plugins.scenarios",
)

os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ["HETURUN_NO_PLOTS"] = "1"  # a test that looks at a job's plots deletes it
# The Hub's HTTP client passes this timeout to epoll, which raises OverflowError beyond 24 days.
hub_constants.HF_HUB_ETAG_TIMEOUT = min(hub_constants.HF_HUB_ETAG_TIMEOUT, 86_400)
os.environ["HF_HUB_ETAG_TIMEOUT"] = str(hub_constants.HF_HUB_ETAG_TIMEOUT)
# A shell's background jobs ignore SIGINT, and the jobs that tests start would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)
# On a busy machine, any example may take longer than Hypothesis allows.
hypothesis.settings.register_profile("untimed", deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow])
hypothesis.settings.load_profile("untimed")

# See tests/helpers/plugins/tiers.py.
quick = pytest.mark.quick
thorough = pytest.mark.thorough
search = pytest.mark.search
# Each such job takes several gigabytes, so they run one at a time.
large_model = pytest.mark.xdist_group("large models")

ROOT = Path(__file__).resolve().parent.parent


def pytest_configure(config: pytest.Config) -> None:
    """Keep the caches of `datasets` out of the home directory. It reads the variable once, as do the fork servers."""
    if not hasattr(config, "workerinput"):
        cache = tempfile.TemporaryDirectory(prefix="datasets-", ignore_cleanup_errors=True)
        config.add_cleanup(cache.cleanup)
        os.environ["HF_DATASETS_CACHE"] = cache.name


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Collect without garbage collection, and cache the rewritten test modules even under PYTHONDONTWRITEBYTECODE."""
    dont_write_bytecode = sys.dont_write_bytecode
    sys.dont_write_bytecode = False
    gc.disable()
    try:
        return (yield)
    finally:
        sys.dont_write_bytecode = dont_write_bytecode
        gc.freeze()  # later collections skip everything that was imported
        skip_collection_at_exit()
        gc.set_threshold(20_000)  # at the default of 700, lazy imports and parsing spend much of their time collecting
        gc.enable()


@pytest.fixture(autouse=True, scope="session")
def state_outside_the_home_directory(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Keep the state of jobs with --replan, and mapped weights, among the tests' temporary files."""
    os.environ["XDG_STATE_HOME"] = str(tmp_path_factory.mktemp("state"))
    os.environ["HETURUN_MAPPED_DIR"] = str(tmp_path_factory.mktemp("mapped"))


@pytest.fixture(autouse=True)
def seed_global_generators() -> None:
    """Give each test the same random numbers, whatever ran before it and on whichever worker."""
    import numpy as np  # here, because xdist's controller loads this file too and needs neither
    import torch

    random.seed(0)
    np.random.seed(0)
    torch.default_generator.manual_seed(0)
    if torch.cuda.is_available():  # without a GPU, seeding one only formats and queues a traceback
        torch.cuda.manual_seed_all(0)


@pytest.fixture(autouse=True)
def forget_the_job() -> Iterator[None]:
    """Disconnect the process's progress board from the store or the launcher that a test has joined."""
    yield
    if (progress := sys.modules.get("pipeline.core.progress")) is not None:
        from pipeline.core.startup import listen_to_progress

        listen_to_progress(lambda phase: None)
        with (board := progress.BOARD).opening:
            board.rank = 0
            board.size = 1
            board.values = None
            board.latest = ""
            board.reach = lambda: None


@pytest.fixture
def set_start_method() -> Iterator[Callable[[str], None]]:
    """Choose multiprocessing's start method for one test, as a script does."""
    before = multiprocessing.get_start_method(allow_none=True)
    yield partial(multiprocessing.set_start_method, force=True)
    multiprocessing.set_start_method(before, force=True)


def pytest_runtest_setup() -> None:
    """Freeze the imports again. Training unfreezes them at its end, and full collections would then scan them all."""
    gc.collect(1)
    gc.freeze()


def data_directory() -> Path:
    """Return the directory of the real data sets: $HETURUN_TEST_DATA, or shared/data beside the checkout."""
    return Path(os.environ.get("HETURUN_TEST_DATA", ROOT.parent / "shared" / "data"))


def shared_data(name: str) -> Path:
    """Return the directory of a real data set, or skip the test if it is absent."""
    path = data_directory() / name
    if not path.exists():
        pytest.skip(f"no real data at {path}; set HETURUN_TEST_DATA")
    return path
