"""Jobs that 0.7.0 to 0.11.0 have stopped in mid-epoch continue at the right sample, and so does half a comparison.

tests/releases/make_fixtures.py made their files.
"""

import os
import shutil
import sys
from pathlib import Path
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file

from heturun.compare.storage import read_comparison
from pipeline.checkpointing import dcp
from pipeline.cli import parse_resnet
from pipeline.train.choices.overlap import predicted_rounds
from tests.conftest import ROOT, thorough
from tests.helpers import heturun_jobs
from tests.helpers.local_hosts import RESUMED, local_hosts, wait_until
from tests.helpers.plugins.scenarios import is_first_rank, scenario
from tests.releases import tally_script
from tests.releases.make_fixtures import (
    HALF_COMPARISONS,
    TALLY_FLAGS,
    TALLY_REPLAN_FLAGS,
    tally_command,
    tally_variables,
)
from tests.releases.stopped_jobs import killed_tally

RELEASE = ROOT / "tests/releases/adca23ca"
RELEASE_0_8 = ROOT / "tests/releases/be493c85"
RELEASE_0_9 = ROOT / "tests/releases/da5cbc89"
RELEASE_0_10 = ROOT / "tests/releases/e078bc71"
RELEASE_0_11 = ROOT / "tests/releases/e8e54f0a"
RELEASE_0_12 = ROOT / "tests/releases/bf364c9d"


def resume(kind, release=RELEASE):
    """Continue a job on two pipelines. Return its last weights and the release's, which only the first rank gets."""
    job = release / f"tally_{kind}"
    if is_first_rank():
        shutil.copytree(job / "mid_epoch", "copy")
        Path("copy").rename("mid_epoch")
    wait_until(Path("mid_epoch").exists)
    tally_script.forward_passes = 0
    with mock.patch.dict(os.environ, tally_variables(kind)):
        tally_script.main(kind)
    passes_per_update = {"predict": 2, "batch_norm": 4}.get(kind, 1)
    assert 0 < tally_script.forward_passes < tally_script.END * passes_per_update  # it has not begun again
    if not is_first_rank():
        return None, None
    return load_file("finished.safetensors"), load_file(job / "finished.safetensors")


@scenario("2x1")
def test_a_stream_with_loader_processes_and_a_random_collator_reaches_the_weights_of_its_release():
    weights, released = resume("stream")
    if is_first_rank():
        torch.testing.assert_close(weights, released, rtol=0, atol=1e-6)


@scenario("2x1")
def test_a_trainer_with_a_random_collator_trains_the_samples_of_its_release_in_each_update():
    weights, released = resume("trainer")
    if is_first_rank():
        torch.testing.assert_close(weights["tally"], released["tally"], rtol=0, atol=1e-6)


@scenario("2x1")
def test_a_job_under_int8_trains_the_samples_of_its_release_and_ends_near_its_weights():
    weights, released = resume("int8")
    if is_first_rank():
        torch.testing.assert_close(weights["tally"], released["tally"], rtol=0, atol=1e-6)
        torch.testing.assert_close(weights, released, rtol=0, atol=1e-3)  # 0.7.0 also rounded the small matrix


@scenario("2x1")
def test_a_job_that_predicts_its_weights_trains_the_samples_of_its_release_and_ends_near_its_weights():
    weights, released = resume("predict", RELEASE_0_8)
    if is_first_rank():
        torch.testing.assert_close(weights["tally"], released["tally"], rtol=0, atol=1e-6)
        torch.testing.assert_close(weights, released, rtol=0, atol=1e-2)  # 0.8.0 repeated the last step


@scenario("2x1")
def test_a_job_whose_batch_norm_saw_micro_batches_keeps_their_size_and_reaches_the_weights_of_its_release():
    weights, released = resume("batch_norm", RELEASE_0_11)
    if is_first_rank():
        torch.testing.assert_close(weights, released, rtol=0, atol=1e-4)


@thorough
@pytest.mark.integration
@pytest.mark.forkable
@pytest.mark.parametrize(
    ("release", "kind", "step"),
    [
        (RELEASE_0_8, "overlap", 18),
        (RELEASE_0_9, "preduce", 17),
        (RELEASE_0_9, "hetpipe", 15),
        (RELEASE_0_10, "preduce", 20),
        (RELEASE_0_10, "hetpipe_predict", 21),
    ],
    ids=["overlap", "preduce", "hetpipe", "preduce of 0.10.0", "hetpipe with prediction"],
)
def test_a_job_whose_pipelines_take_batches_as_they_come_trains_each_remaining_sample_once(
    release, kind, step, tmp_path
):
    job = release / f"tally_{kind}"
    shutil.copytree(job / "mid_epoch", tmp_path / "mid_epoch")
    shutil.copy(tally_script.__file__, tmp_path)
    with local_hosts(tmp_path, [], **tally_variables(kind)) as hosts:
        launcher = hosts.start("home", *tally_command(kind, sys.executable))
        launcher.ends_with(0)
    launcher.wait_for(rf"resumed from mid_epoch/\S+ after {step} updates")
    assert ("with a look-ahead" in launcher.text()) == (kind == "hetpipe_predict")
    assert_same_samples(tmp_path, job)


@thorough
@pytest.mark.integration
@pytest.mark.forkable
@pytest.mark.parametrize("typed", ["", "--predict-weights"])
def test_a_hetpipe_job_predicts_its_weights_only_if_the_flag_is_typed(typed, tmp_path):
    job = RELEASE_0_9 / "tally_hetpipe"
    shutil.copytree(job / "mid_epoch", tmp_path / "mid_epoch")
    shutil.copy(tally_script.__file__, tmp_path)
    with local_hosts(tmp_path, [], HETURUN_ARGS=f"{TALLY_FLAGS['hetpipe']} {typed}") as hosts:
        launcher = hosts.start("home", *tally_command("hetpipe", sys.executable))
        launcher.ends_with(0)
    assert ("with a look-ahead" in launcher.text()) == bool(typed)
    assert dcp.read_values(dcp.latest(tmp_path / "mid_epoch"))["settings"]["predict_weights"] == bool(typed)
    assert_same_samples(tmp_path, job)


def test_a_preset_does_not_make_a_stopped_hetpipe_job_predict_its_weights():
    stopped = str(RELEASE_0_9 / "tally_hetpipe/mid_epoch")
    asked = parse_resnet(["--preset", "resnet50-imagenet", "--pipeline", "hetpipe", "--resume", stopped])
    resumed, _ = predicted_rounds(asked)
    assert (asked.predict_weights, resumed.predict_weights, resumed.looks_ahead) == (True, False, False)


def assert_same_samples(folder, job):
    # The rate of a batch depends on the pipeline that takes it. One more or less adds or takes at least a fifth.
    tally, released = (load_file(each / "finished.safetensors")["tally"] for each in (folder, job))
    torch.testing.assert_close(tally, released, rtol=0.15, atol=0)


@thorough(except_cases=["intact"])
@pytest.mark.integration
@pytest.mark.forkable
@pytest.mark.parametrize("snapshots", ["intact", "lost"])
def test_a_replanned_job_continues_from_its_newest_state_under_a_longer_timeout(snapshots, tmp_path):
    job = RELEASE_0_8 / "tally_replan"
    flags = f"{TALLY_REPLAN_FLAGS} --timeout 600"
    with killed_tally(job, tmp_path) as state, local_hosts(tmp_path, [], HETURUN_ARGS=flags) as hosts:
        if snapshots == "lost":
            for part in state.glob("snapshots/*/*.safetensors"):
                part.unlink()
        launcher = hosts.start("home", *tally_command("replan", sys.executable))
        launcher.ends_with(0)
    if snapshots == "lost":
        launcher.wait_for(r"(?s)steps 13 to 15 are repeated.*resumed from mid_epoch/\S+ after 12 updates")
    else:
        assert int(launcher.wait_for(RESUMED)[1]) == 15
    weights, released = (load_file(folder / "finished.safetensors") for folder in (tmp_path, job))
    torch.testing.assert_close(weights, released, rtol=0, atol=1e-6)
    assert not state.exists()


@thorough
@pytest.mark.integration
@pytest.mark.forkable
@pytest.mark.parametrize("kind", ["replan", "replan_key", "replan_preduce", "replan_preduce_key"])
def test_the_same_command_continues_a_replanned_job_of_0_9_0_from_its_newest_snapshot(kind, tmp_path):
    job = RELEASE_0_9 / f"tally_{kind}"
    step = max(snapshot_step(part) for part in job.glob("state/snapshots/*/part-0.json"))
    assert step > tally_script.SAMPLES // (2 * tally_script.BATCH_SIZE)  # the checkpoint is of the first epoch's end
    with killed_tally(job, tmp_path) as state, local_hosts(tmp_path, [], **tally_variables(kind)) as hosts:
        launcher = hosts.start("home", *tally_command(kind, sys.executable, hosts.port))
        launcher.ends_with(0)
    assert int(launcher.wait_for(RESUMED)[1]) == step
    assert not state.exists()
    if "preduce" in kind:
        assert_same_samples(tmp_path, job)
    else:
        weights, released = (load_file(folder / "finished.safetensors") for folder in (tmp_path, job))
        torch.testing.assert_close(weights, released, rtol=0, atol=1e-6)


@thorough
@pytest.mark.integration
@pytest.mark.forkable
@pytest.mark.parametrize(
    ("kind", "origin", "step"),
    [
        ("replan", "mid_epoch/step-00000012", 12),  # the checkpoint is newer than the snapshots
        ("replan_key", "mid_epoch/step-00000012", 12),
        ("replan_computed", "a snapshot", 15),  # the snapshots are of the same run as the checkpoint
        ("replan_computed_key", "a snapshot", 15),
    ],
)
def test_the_same_command_continues_a_replanned_job_of_0_10_0_from_its_newest_state(kind, origin, step, tmp_path):
    job = RELEASE_0_10 / f"tally_{kind}"
    with killed_tally(job, tmp_path), local_hosts(tmp_path, [], **tally_variables(kind)) as hosts:
        launcher = hosts.start("home", *tally_command(kind, sys.executable, hosts.port))
        launcher.ends_with(0)
    launcher.wait_for(f"resumed from {origin} after {step} updates")
    weights, released = (load_file(folder / "finished.safetensors") for folder in (tmp_path, job))
    torch.testing.assert_close(weights, released, rtol=0, atol=1e-6)


@thorough
@pytest.mark.integration
@pytest.mark.forkable
@pytest.mark.parametrize("kind", ["replan_computed", "replan_trainer"])
def test_the_same_command_continues_a_replanned_job_of_0_11_0_from_its_newest_snapshot(kind, tmp_path):
    job = RELEASE_0_11 / f"tally_{kind}"
    step = max(snapshot_step(part) for part in job.glob("state/snapshots/*/part-0.json"))
    assert step > max(int(saved.name.removeprefix("step-")) for saved in job.glob("mid_epoch/**/step-*"))
    with killed_tally(job, tmp_path), local_hosts(tmp_path, [], **tally_variables(kind)) as hosts:
        launcher = hosts.start("home", *tally_command(kind, sys.executable, hosts.port))
        launcher.ends_with(0)
    if kind == "replan_trainer":
        assert int(launcher.wait_for(r"step (\d+): loss")[1]) == step + 1
    else:
        assert int(launcher.wait_for(RESUMED)[1]) == step
    weights, released = (load_file(folder / "finished.safetensors") for folder in (tmp_path, job))
    torch.testing.assert_close(weights, released, rtol=0, atol=1e-6)


@thorough
@scenario("1x2")
def test_a_fit_of_0_12_0_from_a_pretrained_model_continues_without_a_record_of_that_model():
    weights, released = resume("pretrained", RELEASE_0_12)
    if is_first_rank():
        torch.testing.assert_close(weights, released, rtol=0, atol=1e-6)


@thorough
@pytest.mark.integration
@pytest.mark.forkable
def test_a_trainer_adopts_its_job_of_0_12_0_without_a_record_of_the_pretrained_model(tmp_path):
    kind = "replan_pretrained"
    job = RELEASE_0_12 / f"tally_{kind}"
    step = max(snapshot_step(part) for part in job.glob("state/snapshots/*/part-0.json"))
    with killed_tally(job, tmp_path), local_hosts(tmp_path, [], **tally_variables(kind)) as hosts:
        launcher = hosts.start("home", *tally_command(kind, sys.executable, hosts.port))
        launcher.ends_with(0)
    assert int(launcher.wait_for(r"step (\d+): loss")[1]) == step + 1 > 1
    weights, released = (load_file(folder / "finished.safetensors") for folder in (tmp_path, job))
    torch.testing.assert_close(weights, released, rtol=0, atol=1e-6)


def snapshot_step(part):
    return int(part.parent.name.split(".")[1].removeprefix("step-"))


@thorough
@pytest.mark.integration
@pytest.mark.forkable
@pytest.mark.parametrize(
    ("release", "name", "step"),
    [(RELEASE, "half_compare", 54), (RELEASE_0_9, "half_compare_preduce", 54)],
    ids=["local_sgd", "preduce"],
)
def test_half_a_comparison_keeps_its_finished_trial_and_continues_the_other(release, name, step, tmp_path):
    out = tmp_path / "compared"
    shutil.copytree(release / name / "compared", out)
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    (tmp_path / "train_resnet.py").symlink_to(ROOT / "train_resnet.py")
    finished, _ = read_comparison(out).results

    done = heturun_jobs.heturun(*HALF_COMPARISONS[name].split(), cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    kept, continued = read_comparison(out).results
    assert kept.figures == finished.figures
    assert len(continued.figures.validations) == 8
    assert f"after {step} updates, with weights" in (out / "trials/002/log.txt").read_text()
    assert sorted(trial.name for trial in (out / "trials").iterdir()) == ["001", "002"]
