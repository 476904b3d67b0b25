"""malloc tuning: memory freed in one step is reused in the next without page faults."""

import platform
import subprocess
import sys
from pathlib import Path

import pytest

from tests.conftest import thorough

ROOT = Path(__file__).resolve().parents[3]
STEPS = """
    import resource, sys
    import numpy as np
    from pipeline.cluster.malloc_tuning import give_back_freed_memory, keep_freed_memory, keep_large_blocks
    if "keep" in sys.argv[1]:
        assert keep_freed_memory()
    if "give back" in sys.argv[1]:
        assert give_back_freed_memory()
    if "large" in sys.argv[1]:
        assert keep_large_blocks() == ("give back" not in sys.argv[1])
    for step in range(12):
        if step == 2:
            before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
        activations = [bytearray(64 << 20)] if "one" in sys.argv[1] else [np.ones(2 << 20) for _ in range(4)]
        del activations
    print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


def page_faults(what: str, **environment: str) -> int:
    program = "\n".join(line[4:] for line in STEPS.splitlines())
    command = [sys.executable, "-c", program, what]
    done = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, env=environment, timeout=60)
    assert done.returncode == 0, done.stderr
    return int(done.stdout)


@thorough
@pytest.mark.integration
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="glibc alone has these settings")
def test_keeping_freed_memory_avoids_page_faults() -> None:
    assert page_faults("keep") < min(page_faults("as usual"), page_faults("keep, then give back")) / 10
    assert (
        page_faults("one, keep large") < min(page_faults("one, keep"), page_faults("one, keep, give back, large")) / 10
    )


@pytest.mark.integration
def test_malloc_environment_variables_disable_the_tuning() -> None:
    program = "from pipeline.cluster.malloc_tuning import keep_freed_memory; print(keep_freed_memory())"
    environment = {"MALLOC_TRIM_THRESHOLD_": "65536"}
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, cwd=ROOT, env=environment)
    assert done.stdout == "False\n"
