"""Whole training jobs on the simulated GPU: they end, break none of CUDA's rules and have the losses of the CPU."""

from functools import partial

import pytest
import simulated_gpu
from conftest import thorough
from gpu_jobs import JOBS, difference, problem_of
from simulated_gpu import Machine

pytestmark = pytest.mark.xdist_group("simulated_gpu")  # one fork server, and CPU runs are shared
MACHINE = Machine(lazy_loading=False)


@pytest.fixture(scope="module")
def cpu_runs():
    return {}


@pytest.mark.parametrize(
    "job", [pytest.param(job, id=job.name, marks=() if job.quick else thorough) for job in JOBS if not job.by_epoch]
)
def test_a_job_on_gpus_has_the_losses_of_the_cpu(job, tmp_path, cpu_runs):
    results = job.run(partial(simulated_gpu.train, machine=MACHINE), tmp_path / "gpu")
    assert problem_of(results) is None, "\n".join(result.output for result in results)
    assert all(result.pcie for result in results), "the job has not used a GPU"
    if job.repeatable:
        if job.reference_key not in cpu_runs:
            cpu_runs[job.reference_key] = job.run_on_cpu(simulated_gpu.train, tmp_path / "cpu").check()
        cpu = cpu_runs[job.reference_key]
        found = [loss for result in results for loss in job.losses(result)] + results[-1].validation_losses[-1:]
        expected = job.losses(cpu) + cpu.validation_losses[-1:]
        assert difference(found, expected) <= (job.tolerance or 1e-5), (found, expected)
        assert not job.tolerance or found != expected, "mixed precision has changed nothing"
