"""Whole training jobs on the simulated GPU: they finish, break none of CUDA's rules and match the CPU's losses."""

import sys
from functools import cache, partial

import pytest

from tests import simulated_gpu
from tests.conftest import ROOT, thorough
from tests.helpers.faulty_jobs import FaultyJob, check_state_transfers
from tests.helpers.gpu_jobs import JOBS, difference, problem_of
from tests.helpers.heturun_jobs import HETURUN
from tests.helpers.netns import two_hosts
from tests.simulated_gpu import Machine
from tests.simulated_gpu.jobs import arguments, read_result, run_command, train_in_turn, wrap_script

pytestmark = pytest.mark.xdist_group("simulated_gpu")  # one fork server, and CPU runs are shared
PARTITION = ("--partition", "3,2")
MACHINE = Machine(serial_nccl=True)


@pytest.fixture(scope="module")
def cpu_runs(request, tmp_path_factory):
    """Return a function from a script and a shape to the CPU runs of their selected jobs, which share one launch."""
    selected = [test.callspec.params["job"] for test in request.session.items if "cpu_runs" in test.fixturenames]

    @cache
    def run(script, shape):
        jobs = [job for job in selected if job.repeatable and (job.script, job.shape) == (script, shape)]
        flags_by_key = {job.reference_key: job.reference_flags for job in jobs}
        flags_by_folder = {tmp_path_factory.mktemp("cpu"): flags for flags in flags_by_key.values()}
        results = train_in_turn(flags_by_folder, shape, script=script, devices="cpu", timeout_s=700)
        return dict(zip(flags_by_key, results, strict=True))

    return run


@thorough(except_cases=["resnet 2x2"])
@pytest.mark.integration
@pytest.mark.parametrize("job", JOBS, ids=lambda job: job.name)
def test_a_job_on_gpus_has_the_losses_of_the_cpu(job, tmp_path, cpu_runs):
    results = job.run(partial(simulated_gpu.train, machine=MACHINE), tmp_path / "gpu")
    assert problem_of(results) is None, "\n".join(result.output for result in results)
    assert all(result.pcie for result in results), "the job has not used a GPU"
    settings = next(event for event in results[0].events if event["event"] == "settings")
    assert settings["devices"].endswith(", sharing GPUs") == (job.devices == "shared")
    if job.repeatable:
        cpu = cpu_runs(job.script, job.shape)[job.reference_key].check()
        found = [loss for result in results for loss in job.losses(result)] + results[-1].validation_losses[-1:]
        expected = job.losses(cpu) + cpu.validation_losses[-1:]
        assert difference(found, expected) <= (job.tolerance or 1e-5), (found, expected)
        assert not job.tolerance or found != expected, "mixed precision has changed nothing"


def per_update(tmp_path, *flags):
    """The host waits and PCIe bytes of one more update on the same samples, over the four ranks of a 2x2 job."""
    quiet = (*PARTITION, "--disp-batches", "1000", "--validate-every", "0", *flags)
    short, long = (
        simulated_gpu.train(tmp_path / size, "2x2", *quiet, "--batch-size", size, machine=MACHINE).check()
        for size in ("8", "4")  # 4 and 8 updates
    )
    return (long.waits - short.waits).total() / 4, (long.pcie - short.pcie).total() / 4


MODEL_BYTES = 312_192


@thorough
@pytest.mark.integration
@pytest.mark.parametrize(
    "flags, most_waits, most_bytes",
    [
        ("", 0, 1024),
        ("--local-sgd --local-steps 1", 8, 1024 + 2 * 2 * MODEL_BYTES),  # two models are checked, and travel
    ],
)
def test_an_update_stays_within_its_budget_of_host_waits_and_pcie_bytes(tmp_path, flags, most_waits, most_bytes):
    waits, pcie = per_update(tmp_path, *flags.split())
    assert waits <= most_waits and 0 < pcie <= most_bytes


@pytest.fixture(scope="module")
def cpu_losses(tmp_path_factory):
    return simulated_gpu.train(tmp_path_factory.mktemp("cpu"), "2x1", *PARTITION, devices="cpu").check().losses


@pytest.mark.integration
@thorough
@pytest.mark.parametrize("launcher, flags", [("mpi", ("--backend", "mpi")), ("threads", ())])
def test_other_launchers_carry_device_tensors_between_stages(tmp_path, launcher, flags, cpu_losses):
    job = simulated_gpu.train_with_heturun(
        tmp_path, "2x1", *PARTITION, *flags, launcher=("--launcher", launcher)
    ).check()
    assert job.pcie and difference(job.losses, cpu_losses) <= 1e-5
    assert any("host_staging.py" in key for key in job.pcie) == (launcher == "mpi")


@pytest.mark.integration
@thorough
def test_stages_on_the_gpus_of_two_hosts_have_the_losses_of_the_cpu(tmp_path, cpu_losses):
    flags = arguments(tmp_path, "resnet", "2x1", "gpu", PARTITION)
    layout = "from pipeline.placement import rgpu\nmy_device = [[rgpu('w0', 0)], [rgpu('w1', 0)]]\n"
    (tmp_path / "layout.py").write_text(layout)
    script = wrap_script(tmp_path, ROOT / "train_resnet.py")
    with two_hosts() as net:
        command = [*HETURUN, "-i", str(net.key), "-c", "config/w0_w1.yml", sys.executable, str(script), *flags]
        ended = run_command(net.command("w0", command), tmp_path / "output.txt", {}, 200)
    job = read_result(tmp_path, *ended).check()
    assert "[w1/" in job.output and len(job.ranks) == 2 and all(rank.pcie for rank in job.ranks)
    assert difference(job.losses, cpu_losses) <= 1e-5


@pytest.mark.integration
@thorough
def test_a_killed_pipeline_rejoins_with_the_weights_of_a_live_gpu(tmp_path):
    flags = (
        "--preduce",
        "--epochs",
        "1000",
        "--validate-every",
        "0",
        "--heartbeat-timeout",
        "20",
        "--cuda-graphs",
        "on",
    )
    given = arguments(tmp_path, "resnet", "1x2", None, (*flags, "--hetero", "random:probability=1,seconds=0.1"))
    command = [str(wrap_script(tmp_path, ROOT / "train_resnet.py")), *given]
    job = FaultyJob(tmp_path, stages=1, pipelines=2, command=command, restarts=1)
    (tmp_path / "layout.py").write_text("from pipeline.placement import gpu\ngrid = [[gpu(0), gpu(1)]]\n")
    with job:
        job.wait_for_updates(2, within_s=120)
        killed = job.kill(1)
        job.wait_for("update", 2, pipeline=0, after=killed)
        (took, *_) = job.wait_for("took", pipeline=1, after=killed, within_s=120)
        job.wait_for_updates(3, after=took.time)
        assert check_state_transfers(job) >= 1
    assert "Fault" not in job.text() and "no CUDA" not in job.text() and "without CUDA graphs" not in job.text()
