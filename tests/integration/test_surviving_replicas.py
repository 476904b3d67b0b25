"""Real elastic jobs: replicas in lockstep are equal again after faults, and a replica saves without the others."""

import shutil
import signal
import time

import pytest
import torch

from pipeline.checkpointing import dcp
from tests.conftest import thorough
from tests.helpers.faulty_jobs import BATCH, ROOT, FaultyJob, tiny_job

TIMEOUT_S = 120.0
SCRIPT = str(ROOT / "tests/helpers/scripts/logged_updates.py")


@thorough
@pytest.mark.forkable
@pytest.mark.parametrize(("sync", "stages", "pipelines"), [("powersgd", 1, 3), ("ef_sgd", 2, 2)])
def test_weights_optimiser_state_and_rate_are_equal_again_after_a_stall(tmp_path, sync, stages, pipelines):
    command = [SCRIPT, "--sync", sync, "--checkpoint", "ck"]
    command += ["--pipeline", "pipedream" if stages > 1 else "dp", "--accumulate", "2", "--clip-grad-norm", "0.5"]
    with FaultyJob(tmp_path, stages=stages, pipelines=pipelines, command=command) as job:
        job.wait_for_updates(5, within_s=TIMEOUT_S)
        job.freeze(0)
        job.wait_until(lambda: "declared lost" in job.text(), within_s=TIMEOUT_S)
        job.wait_for("update", 10, pipeline=1, stage=0, after=time.time(), within_s=TIMEOUT_S)
        job.thaw(0)
        joined, *_ = job.wait_for("joined", pipeline=0, within_s=TIMEOUT_S)
        job.wait_for_updates(20, after=joined.time, within_s=TIMEOUT_S)
        job.process.terminate()
        assert job.finish(within_s=TIMEOUT_S) == 128 + signal.SIGTERM, job.text()
        trained = {index for entry in job.entries("update", stage=0) for index in entry.values["batches"]}
    assert trained == set(range(2 * pipelines * dcp.read_values(dcp.latest(tmp_path / "ck"))["updates"]))
    shared_at = (dcp.latest(tmp_path / "ck") / "checkpoint.json").stat().st_mtime
    own_at = [path.stat().st_mtime for path in tmp_path.glob("ck/replica-*/step-*/checkpoint.json")]
    assert len(own_at) == pipelines and shared_at <= min(own_at)
    assert not (tmp_path / "ck/.lock").exists()
    for stage in range(stages):
        first, *others = (
            (tmp_path / f"updates-{pipeline * stages + stage}").read_text().splitlines()
            for pipeline in range(pipelines)
        )
        recent = first[-18:-1]  # not all take part in the last update
        checksums, rates = zip(*map(str.split, recent), strict=True)
        assert len(set(checksums)) == len(recent) and float(rates[0]) > float(rates[-1])
        assert all(set(recent) <= set(lines) for lines in others)


@thorough
@pytest.mark.forkable
def test_no_replica_keeps_its_residual_if_that_of_one_is_missing(tmp_path):
    def run(name, steps):
        folder = tmp_path / name
        folder.mkdir(exist_ok=True)
        options = {"sync": "ef_sgd", "checkpoint": str(folder / "ck"), "resume": "", "max_steps": steps}
        with tiny_job(folder, pipelines=2, **options) as job:
            assert job.finish(within_s=TIMEOUT_S) == 0, job.text()
            assert ("all error-feedback residuals start at zero" in job.text()) == (name != "first")
        return dcp.read_weights(dcp.latest(folder / "ck"))

    run("first", 5)
    for missing in ("replica-0", "replica-1"):
        shutil.copytree(tmp_path / "first/ck", tmp_path / missing / "ck", ignore=shutil.ignore_patterns(missing))
    torch.testing.assert_close(run("replica-0", 8), run("replica-1", 8), rtol=0, atol=0)


@thorough
@pytest.mark.parametrize(("sync", "launcher"), [("powersgd", "mpi"), ("preduce", "local")])
def test_a_pipeline_saves_alone_if_the_first_cannot_average_within_the_grace_period(tmp_path, sync, launcher):
    folder = tmp_path / "ck"
    options = {"sync": sync, "checkpoint": str(folder), "heartbeat_timeout": 200.0, "more": ("--grace", "15")}
    with tiny_job(tmp_path, stages=2, pipelines=2, epoch_s=120.0, launcher=launcher, **options) as job:
        job.wait_for_updates(20, within_s=TIMEOUT_S)
        job.freeze(0)
        job.process.terminate()
        assert job.finish(within_s=TIMEOUT_S) == 128 + signal.SIGTERM, job.text()
        assert "pipeline 1 has saved its own weights" in job.text() and "Traceback" not in job.text(), job.text()
        assert f"last checkpoint: {dcp.latest(folder)}" in job.text()
        trained = {entry.values["ticket"] for entry in job.entries("update", stage=0)}
    values = dcp.read_values(dcp.latest(folder))
    assert values["updates"] >= 10 and values["position"]["samples"] == 2 * BATCH * values["updates"]
    assert len(set(range(2 * values["updates"])) - trained) <= 1  # the frozen worker may not have logged its last
