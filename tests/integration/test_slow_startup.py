"""Jobs in which a phase of one rank's start-up takes longer than --timeout."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.conftest import ROOT, thorough
from tests.helpers.heturun_jobs import clean_environment, heturun
from tests.helpers.ports import free_port

pytestmark = pytest.mark.forkable
SCRIPT = (sys.executable, str(ROOT / "tests/helpers/scripts/slow_startup.py"))
STATIC = "--placement 2x1"
ELASTIC = "--placement 2x2 --local-sgd"
ALL_STEPS = "cutting tracing profiling checking reading"


def run(launcher: str, arguments: str, folder: Path) -> tuple[bool, str]:
    """Return whether all ranks succeeded, and their output. "variables" sets those of torchrun, without an agent."""
    command = [*SCRIPT, *arguments.split()]
    size = 4 if "2x2" in arguments else 2
    if launcher == "heturun":
        done = heturun("-w", str(size), "--launcher", "local", *command, cwd=folder)
        return done.returncode == 0, done.stdout + done.stderr
    port = str(free_port())
    environments = [
        clean_environment(RANK=str(rank), WORLD_SIZE=str(size), MASTER_ADDR="127.0.0.1", MASTER_PORT=port)
        for rank in range(size)
    ]
    if launcher == "torchrun":
        torchrun = ["-m", "torch.distributed.run", "--nproc-per-node", str(size), "--master-port", port]
        command = [sys.executable, *torchrun, *command[1:]]
        environments = [clean_environment()]
    with (folder / "output").open("a") as output:
        ranks = [subprocess.Popen(command, env=env, cwd=folder, stdout=output, stderr=output) for env in environments]
    try:
        statuses = [rank.wait(180) for rank in ranks]
    finally:
        for rank in ranks:
            rank.terminate()
    return not any(statuses), (folder / "output").read_text()


@thorough
@pytest.mark.parametrize(
    ("launcher", "steps", "flags"),
    [
        ("heturun", "cutting", STATIC),
        ("variables", ALL_STEPS, STATIC),
        ("heturun", "tracing profiling checking reading", ELASTIC),
        ("torchrun", "loop tracing", "--placement 1x2 --local-sgd"),
    ],
)
def test_nobody_times_out_while_a_rank_makes_progress(tmp_path, launcher, steps, flags):
    succeeded, output = run(launcher, f"slow {steps} -- {flags}", tmp_path)
    assert succeeded and "rank 1 has trained" in output and "lost" not in output, output
    assert "[c10d]" not in output


@thorough(except_cases=["variables-*"])
@pytest.mark.parametrize(
    ("launcher", "step", "rank", "flags"),
    [
        ("variables", "profiling", 0, STATIC),
        ("heturun", "tracing", 1, "--placement 1x2 --local-sgd"),
    ],
)
def test_a_rank_without_progress_ends_the_job_and_its_phase_is_named(tmp_path, launcher, step, rank, flags):
    succeeded, output = run(launcher, f"stuck {step} -- {flags}", tmp_path)
    assert not succeeded and f"rank {rank} stopped making progress while {step} slowly" in output, output
    assert "terminate called" not in output


@thorough
def test_a_rank_that_dies_in_a_phase_is_noticed_without_waiting_for_the_timeout(tmp_path):
    succeeded, output = run("variables", f"killed reading -- {STATIC}", tmp_path)
    assert not succeeded and "building the stages: rank 1" in output and "while reading slowly" in output, output
