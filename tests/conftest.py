"""What every test may use: the real data, one thread per process, and random numbers that are the same each time."""

from __future__ import annotations

import os
import random
import signal
from pathlib import Path

import numpy as np
import pytest
import torch

os.environ.setdefault("OMP_NUM_THREADS", "1")
signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background jobs ignore it, and so would ours

# The whole of a family of long tests, of which `make test` runs some: make test-all sets it.
thorough = pytest.mark.skipif("HETURUN_THOROUGH" not in os.environ, reason="long; HETURUN_THOROUGH=1 runs it")

ROOT = Path(__file__).resolve().parent.parent
# The scripts of tests/helpers import each other.
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH"))))


@pytest.fixture(autouse=True)
def same_random_numbers_each_time() -> None:
    """A test that draws from a global generator sees the same, whatever ran before it and on which worker."""
    random.seed(0)
    np.random.seed(0)
    torch.manual_seed(0)


def data_directory() -> Path:
    """Where the real data lies: $HETURUN_TEST_DATA, or shared/data beside the checkout."""
    return Path(os.environ.get("HETURUN_TEST_DATA", ROOT.parent / "shared" / "data"))


def shared_data(name: str) -> Path:
    """The folder of a real data set; skips the test, saying so, where it is absent."""
    path = data_directory() / name
    if not path.exists():
        pytest.skip(f"no real data at {path}; set HETURUN_TEST_DATA")
    return path
