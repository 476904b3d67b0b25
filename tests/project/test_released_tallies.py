"""Jobs that release 0.7.0 has stopped in mid-epoch continue at the right sample, and so does half a comparison.

tests/releases/make_fixtures.py made their files.
"""

import os
import shutil
from pathlib import Path
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file

from heturun.compare.storage import read_comparison
from tests.conftest import ROOT, thorough
from tests.helpers import heturun_jobs
from tests.helpers.local_hosts import wait_until
from tests.helpers.plugins.scenarios import is_first_rank, scenario
from tests.releases import tally_script
from tests.releases.make_fixtures import HALF_COMPARED, TALLY_VARIABLES

RELEASE = ROOT / "tests/releases/adca23ca"


def resume(kind):
    """Continue a job on two pipelines. Return its last weights and the release's, which only the first rank gets."""
    job = RELEASE / f"tally_{kind}"
    if is_first_rank():
        shutil.copytree(job / "mid_epoch", "copy")
        Path("copy").rename("mid_epoch")
    wait_until(Path("mid_epoch").exists)
    tally_script.forward_passes = 0
    with mock.patch.dict(os.environ, TALLY_VARIABLES):
        tally_script.main(kind)
    assert 0 < tally_script.forward_passes < tally_script.END  # it has not begun again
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
