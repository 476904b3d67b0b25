"""malloc tuning: memory freed in one step is reused in the next without page faults."""

import platform
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from heturun.agent.main import with_host_defaults
from pipeline.cluster.malloc_tuning import malloc_variables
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
        assert keep_large_blocks(is_only_worker=True) == ("give back" not in sys.argv[1])
    for step in range(12):
        if step == 2:
            before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
        activations = [bytearray(64 << 20)] if "one" in sys.argv[1] else [np.ones(2 << 20) for _ in range(4)]
        del activations
    print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""
# Allocates as torch does, and prints the most blocks of 64 MiB that the heap has spanned.
ALIGNED_BLOCKS = """
    import ctypes
    from pipeline.cluster.malloc_tuning import keep_freed_memory, keep_large_blocks
    libc = ctypes.CDLL(None)
    libc.sbrk.restype = libc.aligned_alloc.restype = ctypes.c_void_p
    assert keep_freed_memory()
    keep_large_blocks(is_only_worker=False)
    start = top = libc.sbrk(0)
    for step in range(40):
        block = libc.aligned_alloc(64, 64 << 20)
        top = max(top, libc.sbrk(0))
        libc.free(ctypes.c_void_p(block))
    print(round((top - start) / (64 << 20)))
"""


def run(program: str, *arguments: str, **environment: str) -> int:
    command = [sys.executable, "-c", textwrap.dedent(program), *arguments]
    done = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, env=environment, timeout=60)
    assert done.returncode == 0, done.stderr
    return int(done.stdout)


def page_faults(what: str) -> int:
    return run(STEPS, what)


@pytest.mark.integration
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="glibc alone has these settings")
def test_a_workers_heap_does_not_grow_by_a_block_per_step() -> None:
    assert run(ALIGNED_BLOCKS, **with_host_defaults({"CUDA_VISIBLE_DEVICES": ""})) == 1
    assert run(ALIGNED_BLOCKS) <= 1  # as under torchrun


@pytest.mark.parametrize(
    ("libc", "environment", "expected"),
    [
        (("glibc", "2.35"), {}, {"GLIBC_TUNABLES": "glibc.malloc.tcache_count=0"}),
        (("glibc", "2.39"), {}, {}),
        (("musl", "1.2.5"), {}, {}),
        (("glibc", "2.35"), {"MALLOC_ARENA_MAX": "2"}, {}),
        (("glibc", "2.35"), {"GLIBC_TUNABLES": "glibc.malloc.hugetlb=1"}, {}),
    ],
)
def test_only_an_old_glibc_that_nobody_has_configured_loses_its_thread_cache(monkeypatch, libc, environment, expected):
    monkeypatch.setattr(platform, "libc_ver", lambda: libc)
    assert malloc_variables(environment) == expected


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
