"""Schedules and synchronisers in real processes, against plain PyTorch. See tests/helpers/algorithms_script.py."""

from __future__ import annotations

import subprocess
import sys

import pytest

from heturun.launch.backends.mpi import find_mpirun
from tests.helpers import algorithms_script
from tests.helpers.algorithms_script import ONE_PIPELINE, SCENARIOS, assert_equals_reference
from tests.helpers.heturun_jobs import clean_environment

pytestmark = pytest.mark.forkable
SCRIPT = (sys.executable, algorithms_script.__file__)


def launch(directory, *command):
    # Unlike a kill, timeout's SIGTERM lets the launcher end its workers.
    bounded = ["timeout", "--kill-after", "30", "250", *command]
    return subprocess.run(bounded, cwd=directory, env=clean_environment(), capture_output=True, text=True)


@pytest.fixture(scope="module")
def torchrun_job(tmp_path_factory):
    """Run all scenarios in one launch. Under torchrun, unlike heturun, each run starts its own coordinator."""
    directory = tmp_path_factory.mktemp("algorithms")
    torchrun = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=4", "--no-python")
    return directory, launch(directory, *torchrun, *SCRIPT, ",".join(SCENARIOS), "--placement", "2x2")


@pytest.mark.xdist_group("algorithms")
@pytest.mark.parametrize("name", SCENARIOS)
def test_two_pipelines_of_two_stages_follow_the_recurrence(torchrun_job, name):
    directory, done = torchrun_job
    assert (directory / f"{name}.safetensors").exists(), done.stdout[-2000:] + done.stderr[-5000:]
    assert_equals_reference(directory, name)


@pytest.mark.xdist_group("algorithms")
def test_a_job_of_many_runs_succeeds_under_torchrun(torchrun_job):
    _, done = torchrun_job
    assert done.returncode == 0, done.stderr[-5000:]


@pytest.mark.skipif(find_mpirun() is None, reason="no Open MPI here")
def test_a_job_under_mpirun_equals_a_plain_loop(tmp_path):
    mpirun = (find_mpirun().path, "--allow-run-as-root", "--oversubscribe", "--bind-to", "none", "-np", "2")
    done = launch(tmp_path, *mpirun, *SCRIPT, "default", *ONE_PIPELINE)
    assert done.returncode == 0, done.stdout + done.stderr
    assert_equals_reference(tmp_path, "default")
