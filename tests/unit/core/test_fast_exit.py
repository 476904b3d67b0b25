"""A process that skips its last garbage collection prints no report of leaks, and loses none of its own lines."""

import subprocess
import sys

import pytest

PROGRAM = """
import atexit, sys
import triton
from pipeline.core import fast_exit, startup

atexit.register(print, "the last line", file=sys.stderr)
{freeze}
sys.exit(2)
"""


@pytest.mark.integration
@pytest.mark.parametrize("freeze", ["fast_exit.skip_collection_at_exit()", "startup.pause_gc(); startup.resume_gc()"])
def test_triton_adds_no_lines_at_exit(freeze):
    pytest.importorskip("triton")
    done = subprocess.run([sys.executable, "-c", PROGRAM.format(freeze=freeze)], capture_output=True, timeout=60)
    assert (done.returncode, done.stderr) == (2, b"the last line\n")
