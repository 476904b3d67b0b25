"""Single faults injected into real jobs: what an elastic job survives, and how it ends otherwise."""

import json
import os
import re
import shutil
import signal
import time
from pathlib import Path

import psutil
import pytest
import torch
from safetensors.torch import load_file

from heturun.launch.events import Closed, Elastic, Exited, Started
from heturun.launch.supervisor.elastic_policy import END_S, AbandonPipeline, FaultPolicy, SupervisorState
from pipeline.checkpointing import dcp
from pipeline.checkpointing.directory import checkpoints
from tests.conftest import quick, thorough
from tests.helpers.faulty_jobs import FaultyJob, check_final_average, check_state_transfers, tiny_job

pytestmark = pytest.mark.forkable
LONG_S = 120.0  # an epoch so long that only a fault ends it
TIMEOUT_S = 90.0  # generous, for a busy machine


@quick
def test_killed_stage_drops_its_pipeline_and_the_others_finish(tmp_path: Path) -> None:
    with tiny_job(tmp_path, stages=2, pipelines=2, epoch_s=2.5, preduce=True, consensus_every=10) as job:
        job.wait_for_updates(5, within_s=TIMEOUT_S)
        killed = job.kill(0, stage=0)
        assert job.finish(within_s=TIMEOUT_S) == 0, job.text()
        assert job.entries("update", pipeline=1, after=killed + 0.5)
        assert "the job succeeded, but lost pipeline 0" in job.text() and "SIGKILL" in job.text()
        batch_indices = {entry.values["ticket"] for entry in job.entries("update", pipeline=1, stage=1)}
        batch_indices |= {e.values["ticket"] for e in job.entries("update", pipeline=0, stage=1) if e.time < killed}
        assert batch_indices == set(range(2 * 125)), "every batch was done by somebody"
        assert [entry.values["members"] for entry in check_final_average(job, 0)[0]] == [[1]]
        assert job.text().count("the global batch is now") == 1, "the logging rank is lost, and the next one says so"
        (counted,) = re.findall(r"the 125 steps took about (\d+) updates", job.text())
        assert int(counted) == pytest.approx(len(job.entries("update", pipeline=1, stage=1)), rel=0.1)
        assert job.text().count("] Summary") == 1, "rank 0 is lost, and the next one prints the table"
        ranks = json.loads((tmp_path / "out" / "summary.json").read_text())["ranks"]
        assert [rank["rank"] for rank in ranks] == [2, 3]
        assert not job.processes()


@thorough
@pytest.mark.parametrize(("sync", "epochs"), [("preduce", 1), ("hetpipe", 2)])
def test_the_batches_of_a_pipeline_that_is_lost_at_an_epochs_end_are_trained(tmp_path: Path, sync, epochs) -> None:
    options = {"sync": sync, "epochs": epochs, "checkpoint": str(tmp_path / "ck"), "workers": 1}
    options |= {"hetero": "random:pipeline=1,probability=1,seconds=600", "overlap_sync": True}
    with tiny_job(tmp_path, stages=2, pipelines=2, epoch_s=0.06, **options) as job:
        job.wait_for("update", pipeline=0, stage=0, within_s=TIMEOUT_S)
        job.freeze(1)  # the other drains before that is noticed
        job.wait_until(lambda: "pipeline 1 was declared lost" in job.text(), what="the loss")
        job.kill(1)
        assert job.finish(within_s=TIMEOUT_S) == 0, job.text()
        assert sorted(entry.values["ticket"] for entry in job.entries("update", stage=0)) == list(range(6 * epochs))
        assert dcp.read_values(dcp.latest(tmp_path / "ck"))["updates"] == 3 * epochs


@thorough
def test_job_starts_without_a_pipeline_that_dies_before_registering(tmp_path: Path) -> None:
    faults = {0: "hello"}  # the pipeline of rank 0, which normally profiles the blocks for all ranks
    with tiny_job(tmp_path, stages=2, pipelines=2, epoch_s=0.5, faults=faults, preduce=True, partition=None) as job:
        assert job.finish(within_s=TIMEOUT_S) == 0, job.text()
        lost = "rank 1 (localhost, stage 1, pipeline 0) was ended by signal 9 (SIGKILL)"
        assert f"heturun: pipeline 0 is lost: {lost}" in job.text()
        assert job.tail(1) == f"heturun: the job succeeded, but lost pipeline 0 ({lost})"
        assert job.entries("update", pipeline=1)
        assert not job.processes()


@thorough
def test_losing_all_replicas_fails_the_job_and_names_the_last_checkpoint(tmp_path: Path) -> None:
    options = {"checkpoint": str(tmp_path / "ck"), "checkpoint_every": 20, "local_sgd": True}
    with tiny_job(tmp_path, pipelines=2, epoch_s=LONG_S, **options) as job:
        job.wait_for_updates(41, within_s=TIMEOUT_S)  # the second checkpoint has waited for the first
        job.kill(0)
        job.kill(1)
        assert job.finish(within_s=TIMEOUT_S) != 0
        assert "all replicas of stage 0 are gone; last checkpoint: " in job.text(), job.text()
        assert str(tmp_path / "ck") in job.text().rpartition("last checkpoint: ")[2]
        assert not job.processes()


@thorough
def test_fewer_pipelines_than_min_replicas_fail_the_job(tmp_path: Path) -> None:
    with tiny_job(tmp_path, pipelines=2, epoch_s=LONG_S, adpsgd=True, min_replicas=2) as job:
        job.wait_for_updates(5, within_s=TIMEOUT_S)
        job.kill(1)
        assert job.finish(within_s=TIMEOUT_S) == 1
        assert "1 pipeline is left, but --min-replicas requires 2" in job.text(), job.text()
        assert not job.processes()


def next_coordinator(job: FaultyJob, known: list[int]) -> int:
    """Wait for a coordinator that is not in `known`, and add it."""
    found = job.wait_until(lambda: set(job.running("pipeline.coordination.server")) - set(known), what="a coordinator")
    known.extend(found)
    return known[-1]


@thorough
def test_a_killed_or_frozen_coordinator_is_replaced_and_every_batch_is_trained_once(tmp_path: Path) -> None:
    known: list[int] = []
    with tiny_job(tmp_path, stages=2, pipelines=2, epochs=2, epoch_s=1.5, preduce=True) as job:
        for number in (signal.SIGKILL, signal.SIGSTOP):
            coordinator = next_coordinator(job, known)
            job.wait_for_updates(10, after=time.time(), within_s=TIMEOUT_S)
            os.kill(coordinator, number)
        assert job.finish(within_s=TIMEOUT_S) == 0, job.text()
        assert (
            job.tail(1) == "heturun: the job succeeded, but lost the coordinator (localhost), and replaced it 2 times"
        )
        assert "(it did not answer for 2 s); a new one takes over" in job.text()
        assert sorted(entry.values["ticket"] for entry in job.entries("update", stage=1)) == list(range(300))
        assert [entry.values["members"] for entry in check_final_average(job, 1)[0]] == [[0, 1]] * 2
        assert not job.processes()


@thorough
def test_restarted_pipeline_finds_the_new_coordinator(tmp_path: Path) -> None:
    options = {"checkpoint": str(tmp_path / "ck"), "local_sgd": True, "restarts": 1}
    with tiny_job(tmp_path, pipelines=2, epochs=1000, epoch_s=1.0, **options) as job:
        job.wait_for_updates(5, within_s=TIMEOUT_S)
        known: list[int] = []
        for _ in range(4):  # more than three, but not in a row
            os.kill(next_coordinator(job, known), signal.SIGKILL)
            job.wait_for_updates(60, after=time.time(), within_s=TIMEOUT_S)
        os.kill(next_coordinator(job, known), signal.SIGKILL)
        killed = job.kill(0)
        (joined,) = job.wait_for("joined", pipeline=0, after=killed, within_s=TIMEOUT_S)
        job.wait_for_updates(110, after=joined.time, within_s=TIMEOUT_S)  # past a checkpoint that it writes
        assert check_state_transfers(job) and "another job" not in job.text()


def test_all_reduce_job_restarts_from_its_checkpoint_and_reaches_the_same_weights(tmp_path: Path) -> None:
    def run(name: str, *, kill: bool) -> dict[str, torch.Tensor]:
        folder = tmp_path / name
        folder.mkdir()
        files = {"checkpoint": str(folder / "ck"), "export": str(folder / "weights.safetensors")}
        with tiny_job(folder, pipelines=2, epoch_s=1.5, checkpoint_every=10, restarts=1, **files) as job:
            if kill:
                job.wait_until(lambda: len(checkpoints(folder / "ck")) > 1, within_s=TIMEOUT_S, what="checkpoints")
                os.kill(job.ranks()[1], signal.SIGKILL)
            assert job.finish(within_s=TIMEOUT_S) == 0, job.text()
            assert (f"(SIGKILL); the job starts again from {folder / 'ck'}" in job.text()) == kill, job.text()
            assert ("resumed from" in job.text()) == kill and not job.processes()
        return load_file(files["export"])

    torch.testing.assert_close(run("killed", kill=True), run("plain", kill=False), rtol=0, atol=0)


@thorough
def test_a_coordinator_that_cannot_be_replaced_ends_the_job_at_a_checkpoint_that_resumes(tmp_path: Path) -> None:
    folder = tmp_path / "ck"
    options = {"stages": 2, "pipelines": 2, "preduce": True}
    with tiny_job(tmp_path, epoch_s=3.0, checkpoint=str(folder), **options) as job:
        job.wait_for_updates(20, within_s=TIMEOUT_S)  # a resume repeats the last few
        coordinator = next_coordinator(job, [])
        os.kill(coordinator, signal.SIGSTOP)  # so that it writes no new journal
        shutil.rmtree(psutil.Process(coordinator).environ()["HETURUN_JOURNAL"])
        os.kill(coordinator, signal.SIGKILL)
        assert job.finish(within_s=TIMEOUT_S) == 1, job.text()
        assert "cannot be recovered" in job.tail(3), job.text()
        assert f"3 new coordinators in a row have failed; last checkpoint: {folder}" in job.tail(1)
        assert not job.processes()
    updates = dcp.read_values(dcp.latest(folder))["updates"]
    assert 10 <= updates < 150
    again = tmp_path / "again"
    again.mkdir()
    with tiny_job(again, epoch_s=3.0, checkpoint=str(folder), resume="", **options) as job:
        assert job.finish(within_s=TIMEOUT_S) == 0, job.text()
        assert f"after {updates} updates" in job.text()
    assert dcp.read_values(dcp.latest(folder))["updates"] == 150


@thorough
def test_restarted_pipeline_reads_no_checkpoint(tmp_path: Path) -> None:
    """It copies a live replica, so the directory that the job resumed from may be gone by then."""
    folder = tmp_path / "ck"
    again = tmp_path / "again"
    options = {"pipelines": 2, "preduce": True, "epoch_s": 1.0}
    again.mkdir()
    with tiny_job(tmp_path, checkpoint=str(folder), **options) as job:
        assert job.finish(within_s=TIMEOUT_S) == 0, job.text()
    with tiny_job(again, epochs=1000, resume=str(folder), restarts=1, **options) as job:
        job.wait_for_updates(1, within_s=TIMEOUT_S)
        shutil.rmtree(folder)
        killed = job.kill(1)
        job.wait_for("joined", pipeline=1, after=killed, within_s=TIMEOUT_S)
        assert "resumed from" in job.text()


def test_frozen_worker_is_dropped_and_rejoins_when_resumed(tmp_path: Path) -> None:
    with tiny_job(tmp_path, stages=2, pipelines=2, epoch_s=LONG_S, preduce=True, overlap_sync=True) as job:
        job.wait_for_updates(5, within_s=TIMEOUT_S)
        copies = len(job.entries("took"))
        frozen = job.freeze(0, stage=1)
        job.wait_until(lambda: "pipeline 0 was declared lost: stage 1 was silent" in job.text(), what="the loss")
        job.wait_for("update", 20, pipeline=1, stage=1, after=frozen + 2.0)
        thawed = job.thaw(0, stage=1)
        job.wait_for("joined", 2, pipeline=0, after=thawed)
        job.wait_for_updates(10, after=thawed)
        assert check_state_transfers(job) >= copies + 2  # more if the pipeline is dropped again
        job.wait_until(lambda: re.search(r"(?s)batch is now .*batch is \d+ again", job.text()), what="both lines")


@thorough
def test_pipeline_with_lagged_norms_in_flight_rejoins_after_a_freeze_and_after_a_restart(tmp_path: Path) -> None:
    options = {"stages": 2, "pipelines": 2, "preduce": True, "clip_grad_norm": 0.1, "restarts": 1}
    with tiny_job(tmp_path, epoch_s=LONG_S, **options) as job:
        job.wait_for_updates(5, within_s=TIMEOUT_S)
        assert "other stages' contributions are up to 2 updates stale" in job.text()
        copies = len(job.entries("took"))
        job.freeze(0, stage=1)
        job.wait_until(lambda: "pipeline 0 was declared lost" in job.text(), what="the loss")
        thawed = job.thaw(0, stage=1)
        job.wait_for_updates(10, after=job.wait_for("joined", 2, pipeline=0, after=thawed)[-1].time)
        killed = job.kill(1)
        job.wait_for_updates(10, after=job.wait_for("joined", 2, pipeline=1, after=killed, within_s=TIMEOUT_S)[-1].time)
        assert check_state_transfers(job) >= copies + 4


@thorough
def test_job_survives_deaths_during_the_final_average_and_validation(tmp_path: Path) -> None:
    faults = {1: "final", 2: "validation"}
    with tiny_job(tmp_path, epochs=2, epoch_s=1.5, faults=faults, local_sgd=True) as job:
        assert job.finish(within_s=TIMEOUT_S) == 0, job.text()
        assert [entry.values["members"] for entry in check_final_average(job, 0)[0]] == [[0, 2]] * 2
        assert [entry.values["members"] for entry in check_final_average(job, 1)[0]] == [[0]]
        assert "but lost pipeline 1" in job.text() and "; pipeline 2" in job.text()
        assert len(json.loads((tmp_path / "out" / "summary.json").read_text())["validations"]) == 2
        assert not job.processes()


@thorough
def test_custom_synchroniser_can_opt_out_of_elasticity(tmp_path: Path) -> None:
    text = "from pipeline.sync.model_averaging.partial_reduce import PartialReduce\n"
    text += "class All(PartialReduce):\n    elastic = False\n"
    (tmp_path / "mine.py").write_text(text)
    with tiny_job(tmp_path, pipelines=2, epoch_s=LONG_S, sync=f"{tmp_path / 'mine.py'}:All") as job:
        job.wait_for_updates(5, within_s=TIMEOUT_S)
        job.kill(1)
        assert job.finish(within_s=TIMEOUT_S) == 1, job.text()
        assert "1 pipeline is left" in job.text().splitlines()[-1]


@thorough
def test_restarted_pipeline_copies_another_replica_when_its_state_source_dies(tmp_path: Path) -> None:
    faults = {0: "giving"}  # pipeline 0 is the first state source to be asked, or is never asked
    with tiny_job(tmp_path, epoch_s=LONG_S, faults=faults, restarts=2, preduce=True) as job:
        job.wait_for_updates(5, within_s=TIMEOUT_S)
        copies = len(job.entries("took"))
        killed = job.kill(1)
        (joined,) = job.wait_for("joined", pipeline=1, after=killed, within_s=TIMEOUT_S)
        job.wait_for("update", 10, pipeline=1, after=joined.time)
        assert joined.incarnation == 1 and check_state_transfers(job) > copies


def test_pipeline_that_hangs_after_the_others_finish_is_abandoned() -> None:
    job_state = SupervisorState.of([[0], [1]], helpers=[], rules=FaultPolicy())
    for event in (Started(0), Started(1), Elastic(0, 1), Exited(0, 0, killed=False), Closed(0)):
        job_state = job_state.after(event, 10.0)
    job_state, orders = job_state.orders(10.0)
    assert not orders and not job_state.over and job_state.next_deadline(10.0) == 10.0 + END_S
    job_state, orders = job_state.orders(10.0 + END_S)
    assert [type(order) for order in orders if isinstance(order, AbandonPipeline)] == [AbandonPipeline]
    assert job_state.over and job_state.verdict(10.0 + END_S) is None
