"""Jobs whose checkpoint writer freezes or dies mid-write: no checkpoint is lost and the other pipelines continue."""

from pathlib import Path

import pytest
from safetensors.torch import load_file

from pipeline.checkpointing import dcp
from pipeline.checkpointing.directory import checkpoints
from tests.conftest import thorough
from tests.helpers.faulty_jobs import tiny_job

pytestmark = pytest.mark.forkable

TIMEOUT_S = 90.0
LONG_S = 120.0


@thorough
def test_pipeline_frozen_while_saving_publishes_nothing_and_rejoins(tmp_path: Path) -> None:
    folder = tmp_path / "ck"
    options = {"stages": 2, "pipelines": 2, "preduce": True, "checkpoint": str(folder), "checkpoint_every": 40}
    with tiny_job(tmp_path, epoch_s=LONG_S, faults={0: "standing"}, **options) as job:
        job.wait_for("stands", pipeline=0, within_s=TIMEOUT_S)
        job.wait_until(lambda: "pipeline 0 was declared lost" in job.text(), what="the loss", within_s=TIMEOUT_S)
        job.wait_until(lambda: checkpoints(folder), what="the checkpoint of another pipeline", within_s=TIMEOUT_S)
        thawed = job.thaw(0, stage=1)
        job.wait_for("fenced", 2, pipeline=0, after=thawed, within_s=TIMEOUT_S)
        job.wait_for("joined", 2, pipeline=0, after=thawed, within_s=TIMEOUT_S)
        job.wait_for_updates(5, after=thawed, within_s=TIMEOUT_S)
        assert "another job is writing to it" not in job.text() and "NO CHECKPOINT" not in job.text()
        assert not list(folder.glob(".step-*.p0.g0.*")), "what it had half written is gone"


@thorough
def test_surviving_pipeline_writes_the_last_checkpoint_and_the_export(tmp_path: Path) -> None:
    folder = tmp_path / "ck"
    weights = tmp_path / "w.safetensors"
    options = {"pipelines": 3, "local_sgd": True, "checkpoint": str(folder), "export": str(weights)}
    with tiny_job(tmp_path, epoch_s=1.5, faults={0: "saving", 1: "exporting"}, **options) as job:
        assert job.finish(within_s=TIMEOUT_S) == 0, job.text()
        assert (
            "but lost pipeline 0" in job.text() and "; pipeline 1" in job.text() and f"exported {weights}" in job.text()
        )
        assert not job.processes()
    saved = dcp.latest(folder)
    loaded = {f"model.{name}": tensor for name, tensor in load_file(weights).items()}
    expected = {name: tensor.clone() for name, tensor in loaded.items()}
    dcp.load(saved, loaded)
    assert all(bool((loaded[name] == tensor).all()) for name, tensor in expected.items())
    left = {str(path.relative_to(folder)) for path in (*folder.iterdir(), *folder.glob("replica-*/*"))}
    own = {name for name in left if name.startswith("replica-")}
    assert left - own == {"latest", saved.name}, "nothing half written, no lock"
    assert {name.rpartition("/")[2] for name in own if "/" in name} == {"latest", saved.name}, "nor of replicas alone"
    assert not (tmp_path / "w.safetensors.parts").exists()
