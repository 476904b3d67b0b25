"""Jobs that 0.7.0 and 0.8.0 have stopped in mid-epoch continue at the right sample, and so does half a comparison.

tests/releases/make_fixtures.py made their files.
"""

import json
import os
import shutil
import socket
import sys
from pathlib import Path
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file

from heturun.compare.storage import read_comparison
from tests.conftest import ROOT, thorough
from tests.helpers import heturun_jobs
from tests.helpers.local_hosts import RESUMED, local_hosts, wait_until
from tests.helpers.plugins.scenarios import is_first_rank, scenario
from tests.releases import tally_script
from tests.releases.make_fixtures import HALF_COMPARED, LINK, TALLY_REPLAN_FLAGS, tally_command, tally_variables

RELEASE = ROOT / "tests/releases/adca23ca"
RELEASE_0_8 = ROOT / "tests/releases/be493c85"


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
    assert (
        0 < tally_script.forward_passes < tally_script.END * (2 if kind == "predict" else 1)
    )  # it has not begun again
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
    pytest.importorskip("transformers", minversion="5.27")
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


@thorough
@pytest.mark.integration
@pytest.mark.forkable
def test_a_job_under_overlapped_partial_reduce_trains_each_remaining_sample_once(tmp_path):
    job = RELEASE_0_8 / "tally_overlap"
    shutil.copytree(job / "mid_epoch", tmp_path / "mid_epoch")
    shutil.copy(tally_script.__file__, tmp_path)
    with local_hosts(tmp_path, [], **tally_variables("overlap")) as hosts:
        launcher = hosts.start("home", *tally_command("overlap", sys.executable))
        launcher.ends_with(0)
    assert "resumed from mid_epoch/step-" in launcher.text()
    # The rate of a batch depends on the pipeline that takes it. One more or less adds or takes at least a fifth.
    tally, released = (load_file(folder / "finished.safetensors")["tally"] for folder in (tmp_path, job))
    torch.testing.assert_close(tally, released, rtol=0.15, atol=0)


@thorough(except_cases=["intact"])
@pytest.mark.integration
@pytest.mark.forkable
@pytest.mark.parametrize("snapshots", ["intact", "lost"])
def test_a_replanned_job_continues_from_its_newest_state_under_a_longer_timeout(snapshots, tmp_path):
    job = RELEASE_0_8 / "tally_replan"
    shutil.copytree(job / "mid_epoch", tmp_path / "mid_epoch")
    shutil.copy(tally_script.__file__, tmp_path)
    link = json.loads((job / LINK).read_text())
    (tmp_path / LINK).write_text(json.dumps({**link, "directory": str((tmp_path / "mid_epoch").resolve())}))
    state = tmp_path / f"home/heturun/heturun.{os.getuid()}.{link['key_digest']}.{socket.gethostname()}.1"
    shutil.copytree(job / "state", state)
    state.chmod(0o700)
    (state / "job.key").chmod(0o600)
    if snapshots == "lost":
        for part in state.glob("snapshots/*/*.safetensors"):
            part.unlink()

    with local_hosts(tmp_path, [], HETURUN_ARGS=f"{TALLY_REPLAN_FLAGS} --timeout 600") as hosts:
        launcher = hosts.start("home", *tally_command("replan", sys.executable))
        launcher.ends_with(0)
    if snapshots == "lost":
        launcher.wait_for(r"(?s)costs steps 13 to 15.*resumed from mid_epoch/\S+ after 12 updates")
    else:
        assert int(launcher.wait_for(RESUMED)[1]) == 15
    weights, released = (load_file(folder / "finished.safetensors") for folder in (tmp_path, job))
    torch.testing.assert_close(weights, released, rtol=0, atol=1e-6)
    assert not state.exists()


@thorough
@pytest.mark.integration
@pytest.mark.forkable
def test_half_a_comparison_keeps_its_finished_trial_and_continues_the_other(tmp_path):
    out = tmp_path / "compared"
    shutil.copytree(RELEASE / "half_compare/compared", out)
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    (tmp_path / "train_resnet.py").symlink_to(ROOT / "train_resnet.py")
    finished, _ = read_comparison(out).results

    done = heturun_jobs.heturun(*HALF_COMPARED.split(), cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    kept, continued = read_comparison(out).results
    assert kept.figures == finished.figures
    assert len(continued.figures.validations) == 8
    assert "after 54 updates, with weights" in (out / "trials/002/log.txt").read_text()
    assert sorted(trial.name for trial in (out / "trials").iterdir()) == ["001", "002"]
