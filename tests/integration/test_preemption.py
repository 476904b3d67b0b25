"""Real jobs that are pre-empted: they save, end with 128 + the signal's number, and resume where they stopped."""

import os
import re
import signal
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import torch

from pipeline.checkpointing import dcp
from tests.conftest import thorough
from tests.helpers.faulty_jobs import tiny_job
from tests.helpers.heturun_jobs import heturun

LONG_S = 120.0  # an epoch that only a signal ends
TIMEOUT_S = 90.0  # generous, for a busy machine
SLOW_DISK = """
import os, signal, time, heturun, torch
from pipeline.core.config import output
output.DEFAULT_GRACE_S = 2.0
os.fsync = lambda descriptor: time.sleep(1)
class Preempt:
    def on_save(self, *arguments, **keywords):
        os.kill(os.getpid(), signal.SIGTERM)
torch.manual_seed(0)
data = torch.randn(4096, 3), torch.arange(4096) % 2
heturun.fit(torch.nn.Linear(3, 2), data, checkpoint="ck", checkpoint_every=100, callbacks=[Preempt()], no_plots=True)
"""


def signal_every_process_twice(job: Any, number: int) -> None:
    for pid in [job.process.pid, *job.processes()] * 2:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def wait_for_training(job: Any) -> None:
    job.wait_until(lambda: "Batch [" in job.text(), within_s=TIMEOUT_S, what="a progress line")


def updates_in(directory: Path) -> int:
    return int(dcp.read_values(dcp.latest(directory))["updates"])


def stopped_after(job: Any) -> int:
    (updates,) = re.findall(r"the job stops after (\d+) updates", job.text())
    return int(updates)


@thorough(except_cases=["True"])
@pytest.mark.forkable
@pytest.mark.parametrize("resumes", [False, True])
def test_a_job_whose_every_process_is_signalled_twice_resumes_bit_for_bit(tmp_path: Path, resumes: bool) -> None:
    def run(name: str, **more: Any) -> Any:
        options = {"stages": 2, "pipelines": 1 + resumes, "pipeline": "1f1b", "microbatches": 2, "accumulate": 2}
        options |= {"checkpoint": str(tmp_path / name / "ck"), "resume": "", "disp_batches": 2, "workers": 1}
        (tmp_path / name).mkdir(exist_ok=True)
        return tiny_job(tmp_path / name, epoch_s=LONG_S, **options, **more)

    with run("interrupted") as job:
        wait_for_training(job)
        signal_every_process_twice(job, signal.SIGTERM)
        assert job.finish(within_s=TIMEOUT_S) == 128 + signal.SIGTERM, job.text()
        assert job.tail(1) == "heturun: ended by SIGTERM" and "Traceback" not in job.text(), job.text()
        assert not job.processes()
        updates = stopped_after(job)
    assert updates_in(tmp_path / "interrupted" / "ck") == updates > 0
    assert not (tmp_path / "interrupted" / "ck" / ".lock").exists()
    if not resumes:
        return
    for name, more in (("interrupted", {"checkpoint_every": "0.1s"}), ("whole", {})):
        with run(name, max_steps=updates + 15, **more) as job:
            assert job.finish(within_s=TIMEOUT_S) == 0, job.text()
    resumed, whole = (dcp.read_weights(dcp.latest(tmp_path / name / "ck")) for name in ("interrupted", "whole"))
    assert any("running_mean" in name for name in whole) and resumed.keys() == whole.keys()
    assert all(torch.equal(resumed[name], whole[name]) for name in whole)


@thorough
@pytest.mark.parametrize(("target", "number"), [("heturun", signal.SIGTERM), ("rank", signal.SIGUSR1)])
def test_one_signal_saves_a_job_under_mpirun(tmp_path: Path, target: str, number: int) -> None:
    options = {"stages": 2, "pipelines": 1, "launcher": "mpi", "checkpoint": str(tmp_path / "ck")}
    with tiny_job(tmp_path, epoch_s=LONG_S, **options) as job:
        wait_for_training(job)
        ranks = [pid for pid, command in job.processes().items() if command.split()[1].endswith("tiny_task.py")]
        os.kill(job.process.pid if target == "heturun" else ranks[-1], number)
        assert job.finish(within_s=TIMEOUT_S) == 128 + number, job.text()
        assert updates_in(tmp_path / "ck") == stopped_after(job) >= 20
        assert f"last checkpoint: {dcp.latest(tmp_path / 'ck')}" in job.text()
        assert not job.processes()


@thorough
@pytest.mark.parametrize("is_typed", [False, True])
def test_only_a_typed_grace_period_cuts_short_a_save_that_is_known_to_be_slow(tmp_path: Path, is_typed: bool) -> None:
    (tmp_path / "train.py").write_text(SLOW_DISK)
    flags = ["--grace", "2"] if is_typed else []
    done = heturun("-w", "2", *flags, sys.executable, "train.py", "--placement", "1x2", cwd=tmp_path)
    output = done.stdout + done.stderr
    assert done.returncode == 128 + signal.SIGTERM, output
    assert ("exiting without a new checkpoint" in output) == is_typed, output
    assert (updates_in(tmp_path / "ck") == 100) == is_typed, output


@thorough
@pytest.mark.parametrize("then", ["the grace ends", "a rank dies", "Ctrl-C"])
def test_job_that_cannot_save_still_exits(tmp_path: Path, then: str) -> None:
    grace = "1" if then == "the grace ends" else "1000"
    options = {"pipelines": 2, "checkpoint": str(tmp_path / "ck"), "more": ("--grace", grace), "timeout": 1000.0}
    with tiny_job(tmp_path, epoch_s=LONG_S, **options) as job:
        wait_for_training(job)
        rank = next(pid for pid, command in job.processes().items() if command.split()[1].endswith("tiny_task.py"))
        os.kill(rank, signal.SIGSTOP)
        job.process.terminate()
        job.wait_until(lambda: f"for at most {grace} s" in job.text(), within_s=TIMEOUT_S)
        if then == "a rank dies":
            os.kill(rank, signal.SIGKILL)
        elif then == "Ctrl-C":
            job.process.send_signal(signal.SIGINT)
        assert job.finish(within_s=TIMEOUT_S) == (130 if then == "Ctrl-C" else 143), job.text()
        assert dcp.find_latest(tmp_path / "ck") is None and not job.processes()


@thorough
@pytest.mark.forkable
def test_a_signalled_pipeline_leaves_an_elastic_job_and_a_signal_to_all_ends_it(tmp_path: Path) -> None:
    folder = tmp_path / "ck"
    with tiny_job(tmp_path, pipelines=2, epoch_s=LONG_S, preduce=True, checkpoint=str(folder)) as job:
        job.wait_for_updates(5, within_s=TIMEOUT_S)
        os.kill(job.pid(0), signal.SIGTERM)
        job.wait_until(lambda: "1 pipeline continues" in job.text(), within_s=TIMEOUT_S)
        first = updates_in(folder)
        assert f"SIGTERM: pipeline 0 leaves the job after {first} updates" in job.text()
        job.wait_for("update", len(job.entries("update", pipeline=1)) + 5, pipeline=1, within_s=TIMEOUT_S)
        signal_every_process_twice(job, signal.SIGUSR1)
        assert job.finish(within_s=TIMEOUT_S) == 128 + signal.SIGUSR1, job.text()
        assert updates_in(folder) == stopped_after(job) > first
        trained = Counter(entry.values["ticket"] for entry in job.entries("update"))
        assert trained == Counter(range(2 * updates_in(folder))), "exactly the batches before the checkpoint"
        assert not job.processes()


@thorough
@pytest.mark.parametrize("sync", ["hetpipe", "d_psgd"])
@pytest.mark.forkable
def test_an_elastic_job_with_timed_checkpoints_stops_when_too_few_would_remain(tmp_path: Path, sync: str) -> None:
    folder = tmp_path / "ck"
    options = {"sync": sync, "min_replicas": 2, "checkpoint": str(folder), "checkpoint_every": "0.5s"}
    with tiny_job(tmp_path, stages=2, pipelines=2, epoch_s=LONG_S, consensus_every=4, **options) as job:
        job.wait_until(lambda: len(list(folder.glob("step-*"))) >= 2, within_s=TIMEOUT_S)
        for pid in [*job.running("pipeline.replicas.parameter_server.main"), job.pid(1, stage=1)]:
            os.kill(pid, signal.SIGTERM)
        assert job.finish(within_s=TIMEOUT_S) == 128 + signal.SIGTERM, job.text()
        assert updates_in(folder) == stopped_after(job)
        trained = Counter(entry.values["ticket"] for entry in job.entries("update", stage=0))
        assert trained == Counter(range(2 * updates_in(folder)))
        assert not list(folder.glob(".*")), "neither the lock nor an unfinished checkpoint is left"


@thorough
@pytest.mark.forkable
def test_a_restarted_pipeline_rejoins_after_segments_have_ended_early(tmp_path: Path) -> None:
    options = {"preduce": True, "checkpoint": str(tmp_path / "ck"), "checkpoint_every": "0.3s", "restarts": 1}
    with tiny_job(tmp_path, pipelines=2, epoch_s=LONG_S, **options) as job:
        job.wait_for_updates(5, within_s=TIMEOUT_S)
        os.kill(job.pid(1), signal.SIGTERM)
        (joined,) = job.wait_for("joined", within_s=TIMEOUT_S)
        assert joined.values["segment"] > 1
        job.wait_for("averaged", 2, pipeline=1, after=joined.time, within_s=TIMEOUT_S)
        job.process.terminate()
        assert job.finish(within_s=TIMEOUT_S) == 128 + signal.SIGTERM, job.text()
        trained = Counter(entry.values["ticket"] for entry in job.entries("update"))
        assert trained == Counter(range(2 * updates_in(tmp_path / "ck")))
