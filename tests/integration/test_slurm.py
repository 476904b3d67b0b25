"""Jobs on a real Slurm of two nodes. Only the test of mpirun gives heturun a key for ssh."""

import json
import os
import re
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.conftest import thorough
from tests.helpers.heturun_jobs import HETURUN, ROOT
from tests.helpers.scripts import algorithms_script
from tests.helpers.scripts.algorithms_script import ONE_PIPELINE, assert_equals_reference
from tests.helpers.slurm import WAIT_S, Slurm, private_slurm
from tests.helpers.unchanged_results import assert_short_program_as_stock, short_program
from tests.integration.test_ddp_option_jobs import DDP_SCRIPT

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("slurm")]

TRAIN = (sys.executable, str(ROOT / "train_resnet.py"), "--emulate", "5,10", "--batch-size", "8")
ENDLESS = (*TRAIN, "--max-steps", "1000000", "--epochs", "1000", "--disp-batches", "1", "--metrics", "metrics.jsonl")
PROBE = ("bash", "-c", 'echo "$(hostname) step=${SLURM_STEP_ID:+yes} gpus=$CUDA_VISIBLE_DEVICES mpi=$PMIX_RANK"')


@pytest.fixture(scope="module")
def cluster() -> Iterator[Slurm]:
    with private_slurm() as started:
        yield started


@pytest.fixture
def slurm(cluster: Slurm) -> Iterator[Slurm]:
    """The cluster, once the last test's jobs have freed its nodes."""
    deadline = time.monotonic() + WAIT_S
    while left := cluster.output_of("squeue", "-h").strip():
        assert time.monotonic() < deadline, left
        time.sleep(0.3)
    yield cluster
    if jobs := cluster.output_of("squeue", "-h", "-o", "%A").split():
        cluster.run("scancel", "--full", "--signal=KILL", *jobs)


def submit(
    slurm: Slurm, directory: Path, *words: str, resources: tuple[str, ...] = ("-N2", "--ntasks-per-node=1")
) -> str:
    """Submit the script that `heturun --print slurm` writes for `words`."""
    (directory / "job.sh").write_text(slurm.output_of(*HETURUN, "--print", "slurm", *words, cwd=directory))
    return slurm.submit(*resources, "job.sh", cwd=directory)


def logged_steps(directory: Path) -> list[int]:
    """Return the update numbers of the progress records in the metrics file."""
    file = directory / "metrics.jsonl"
    records = [json.loads(line) for line in file.read_text().split("\n")[:-1]] if file.exists() else []
    return [record["update"] for record in records if record["event"] == "window"]


def saved_step(directory: Path) -> int:
    return int((directory / "ck" / "latest").read_text().strip().removeprefix("step-"))


def probed(output: str) -> list[str]:
    return sorted(line.partition("] ")[2] for line in output.splitlines() if "step=" in line)


def test_a_submitted_pipeline_across_two_nodes_equals_a_plain_loop(slurm: Slurm, tmp_path: Path) -> None:
    job = submit(slurm, tmp_path, sys.executable, algorithms_script.__file__, "default", *ONE_PIPELINE)
    assert slurm.wait_for_end(job)["JobState"] == "COMPLETED", slurm.log(job)
    assert_equals_reference(tmp_path, "default")


@thorough
def test_a_submitted_trainer_program_has_the_stock_results(slurm: Slurm, tmp_path: Path) -> None:
    job = submit(slurm, tmp_path, "--trainer", *short_program(tmp_path), "--placement", "2x1")
    assert slurm.wait_for_end(job)["JobState"] == "COMPLETED", slurm.log(job)
    assert "the loss of a batch is" in slurm.log(job)
    assert_short_program_as_stock(tmp_path)


@thorough
def test_a_submitted_ddp_program_has_the_gradient_of_one_process(slurm: Slurm, tmp_path: Path) -> None:
    (tmp_path / "ddp.py").write_text(DDP_SCRIPT)
    (tmp_path / "c.yml").write_text("nodes: [{host: w0, workers: 1, chief: true}, {host: w1, workers: 1}]")
    job = submit(slurm, tmp_path, "-c", "c.yml", "--ddp", sys.executable, "ddp.py", "--checkpoint", "mine")
    assert slurm.wait_for_end(job)["JobState"] == "COMPLETED", slurm.log(job)
    assert slurm.log(job).count("of 2 with --checkpoint mine\n") == 2
    assert "sends int8 between 2 hosts" in slurm.log(job)


@thorough
def test_a_requeued_job_resumes_where_the_signal_stopped_it(slurm: Slurm, tmp_path: Path) -> None:
    options = ("--grace", "80", "--timeout", "170")
    job = submit(slurm, tmp_path, *options, *ENDLESS, "--placement", "2x1", "--checkpoint", "ck")
    slurm.wait_for(job, lambda _: logged_steps(tmp_path))
    steps = slurm.output_of("squeue", "-h", "-s", "-j", job, "-o", "%j %N").splitlines()
    assert {"heturun node1", "heturun node2"} <= set(steps)
    slurm.output_of("scontrol", "requeue", job)  # as on pre-emption: SIGTERM to every process
    slurm.start_again(job)
    first = saved_step(tmp_path)
    assert first >= max(logged_steps(tmp_path)) > 0, slurm.log(job)
    slurm.wait_for(job, lambda _: max(logged_steps(tmp_path), default=0) > first)
    slurm.output_of("scancel", job)
    slurm.wait_for_end(job)
    assert f"step-{first:08d} after {first} updates" in slurm.log(job)
    assert saved_step(tmp_path) > first


@thorough
def test_a_job_that_is_preempted_with_a_grace_time_is_requeued_and_scancel_still_ends_it(slurm, tmp_path):
    job = submit(slurm, tmp_path, "--grace", "80", *ENDLESS, "--placement", "1x2", "--checkpoint", "ck")
    slurm.wait_for(job, lambda _: logged_steps(tmp_path))
    urgent = slurm.submit("--partition=urgent", "--exclusive", "-N2", "--wrap", "true", cwd=tmp_path)
    slurm.start_again(job)
    saved = saved_step(tmp_path)
    assert saved >= max(logged_steps(tmp_path)) > 0, slurm.log(job)
    assert slurm.wait_for_end(urgent)["JobState"] == "COMPLETED"
    slurm.wait_for(job, lambda _: max(logged_steps(tmp_path), default=0) > saved)
    assert f"step-{saved:08d} after {saved} updates" in slurm.log(job)
    slurm.output_of("scancel", job)
    fields = slurm.wait_for_end(job)
    assert (fields["JobState"], fields["Restarts"]) == ("CANCELLED", "1")


@thorough
def test_the_warning_signal_saves_and_requeues(slurm: Slurm, tmp_path: Path) -> None:
    job = submit(slurm, tmp_path, "--grace", "80", *ENDLESS, "--placement", "1x2", "--checkpoint", "ck")
    slurm.wait_for(job, lambda _: logged_steps(tmp_path))
    slurm.output_of("scancel", "--batch", "--signal=USR1", job)
    slurm.wait_for(job, lambda fields: fields["JobState"] == "PENDING" and fields["Restarts"] == "1")
    assert saved_step(tmp_path) >= max(logged_steps(tmp_path))


@thorough
def test_the_last_task_of_an_array_requeues_itself_alone_from_a_path_with_a_variable(
    slurm: Slurm, tmp_path: Path
) -> None:
    paths = ("--checkpoint", "task-$SLURM_ARRAY_TASK_ID/ck", "--metrics", "task-$SLURM_ARRAY_TASK_ID/metrics.jsonl")
    words = ("--grace", "80", *ENDLESS, "--placement", "1x1", *paths)
    array = submit(slurm, tmp_path, *words, resources=("-N1", "--array=1-2"))
    last = f"{array}_2"
    slurm.wait_for(array, lambda _: logged_steps(tmp_path / "task-1") and logged_steps(tmp_path / "task-2"))
    assert slurm.job(last)["JobId"] == array
    slurm.output_of("scancel", "--batch", "--signal=USR1", last)
    slurm.start_again(last)
    saved = saved_step(tmp_path / "task-2")
    slurm.wait_for(last, lambda _: f"step-{saved:08d} after {saved} updates" in slurm.log(last))
    sibling = slurm.job(f"{array}_1")
    assert (sibling["JobState"], sibling["Restarts"]) == ("RUNNING", "0")


@thorough
@pytest.mark.parametrize(
    ("resources", "gpus"),
    [
        ("--ntasks-per-node=2 --gpus-per-task=1", ["w0:0,1"] * 2 + ["w1:0,1"] * 2),
        ("--gpus=3", ["w0:0,1"] * 2 + ["w1:0"]),
        ("--gres=gpu:1", ["w0:0", "w1:0"]),
        ("--ntasks=3", ["w0:", "w0:", "w1:"]),
    ],
)
def test_workers_are_job_steps_on_the_allocated_gpus(resources: str, gpus: list[str], slurm: Slurm) -> None:
    output = slurm.output_of("salloc", "-N2", *resources.split(), *HETURUN, *PROBE, cwd=ROOT)
    assert probed(output) == [f"{each.replace(':', ' step=yes gpus=')} mpi=" for each in gpus]


@thorough
def test_the_workers_have_all_allocated_cores_where_slurm_binds_tasks() -> None:
    probe = (sys.executable, "-c", "import os; print('cores', len(os.sched_getaffinity(0)))")
    with private_slurm(binds_tasks=True) as slurm:
        under_srun, under_heturun = (
            re.findall(r"cores (\d+)", slurm.output_of("salloc", "-N1", "-n2", *starter, *probe, cwd=ROOT))
            for starter in (("srun",), HETURUN)
        )
    assert (under_srun, under_heturun) == (["1", "1"], ["2", "2"])


@thorough
@pytest.mark.parametrize("launcher", ["auto", "mpi"])
def test_two_pipelines_of_a_cluster_file_share_the_other_node(launcher: str, slurm: Slurm, tmp_path: Path) -> None:
    (tmp_path / "c.yml").write_text("nodes: [{host: w0, workers: 2, chief: true}, {host: w1, workers: 2}]")
    options = ["-c", "c.yml", "--launcher", launcher, *(["-i", str(slurm.net.key)] if launcher == "mpi" else [])]
    layout = ("--placement", f"{ROOT}/device_list.py:two_hosts_2x2")
    lines = probed(slurm.output_of("salloc", "-N2", *HETURUN, *options, *PROBE, *layout, cwd=tmp_path))
    assert [line.split()[0] for line in lines] == ["w0", "w0", "w1", "w1"]
    assert all(("step=yes" in line) == line.endswith("mpi=") == (launcher == "auto") for line in lines)


@thorough
def test_an_elastic_job_that_loses_a_worker_completes(slurm: Slurm, tmp_path: Path) -> None:
    flags = (
        "--placement",
        "1x2",
        "--preduce",
        "--max-steps",
        "600",
        "--disp-batches",
        "1",
        "--metrics",
        "metrics.jsonl",
    )
    job = submit(slurm, tmp_path, *TRAIN, *flags)
    slurm.wait_for(job, lambda _: logged_steps(tmp_path))
    workers = [pid for pid, line in slurm.net.processes_in("w1").items() if line.startswith(" ".join(TRAIN))]
    os.kill(min(workers), signal.SIGKILL)
    assert slurm.wait_for_end(job)["JobState"] == "COMPLETED", slurm.log(job)
    assert "the job succeeded, but lost pipeline 1" in slurm.log(job)


@thorough
def test_srun_starts_the_ranks_quietly_at_master_addr(slurm: Slurm, tmp_path: Path) -> None:
    srun = ("env", f"MASTER_ADDR={slurm.net.addresses['w0']}", "MASTER_PORT=23456", "srun", "-N2", "--mpi=pmi2")
    done = slurm.run(*srun, *TRAIN, "--placement", "2x1", "--max-steps", "3", cwd=tmp_path)
    assert (done.returncode, done.stderr) == (0, "")


@thorough
def test_a_batch_script_without_srun_is_told_so_at_once(slurm: Slurm, tmp_path: Path) -> None:
    job = slurm.submit("-n2", "--wrap", " ".join([*TRAIN, "--placement", "2x1"]), cwd=tmp_path)
    assert slurm.wait_for_end(job)["ExitCode"] == "2:0"
    assert "in a Slurm job, put heturun or srun before the command" in slurm.log(job)


@thorough
def test_mxnets_launch_script_submits_a_job_whose_workers_are_steps(slurm: Slurm, tmp_path: Path) -> None:
    launch = (sys.executable, str(ROOT / "examples/mxnet/launch.py"), "-n", "2", "--launcher", "slurm")
    options = ("--queue-options", "--parsable --gres=gpu:2")
    job = slurm.output_of(*launch, *options, *PROBE, "--gpus", "0,1,2", cwd=tmp_path).strip()
    assert slurm.wait_for_end(job)["JobState"] == "COMPLETED", slurm.log(job)
    assert probed(slurm.log(job)) == [f"{host} step=yes gpus=0,1 mpi=" for host in ("w0", "w0", "w1", "w1")]
