"""A Trainer's checkpoint and the snapshots of stopped jobs, which releases wrote on two stages, resume on one."""

import json
import shutil
from contextlib import closing
from pathlib import Path

import pytest
from safetensors.torch import load_file
from torch.testing import assert_close

from pipeline.core.attempt import VARIABLE, Attempt
from pipeline.core.extra_arguments import ATTEMPT, HOST_DIRECTORY
from pipeline.replan.snapshot_migration import migrate
from tests.helpers.scripts.without_unpickling import without_unpickling
from tests.helpers.snapshot_hosts import Hosts
from tests.releases import lora_script
from tests.releases.stopped_jobs import RELEASES, copy_part, stopped_job


@pytest.fixture(autouse=True)
def in_two_microbatches(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HETURUN_ARGS", "--microbatches 2")


def steps_made():
    return [int(step) for step in Path("steps.txt").read_text().split()]


def logged(directory, name):
    history = json.loads(Path(directory, "trainer_state.json").read_text())["log_history"]
    return {entry["step"]: entry[name] for entry in history if name in entry}


@pytest.mark.parametrize("release", ["7a7ab9a0", "7ddd3acf"])
def test_a_trainer_s_checkpoint_resumes_to_the_adapter_and_the_log_of_its_release(release):
    run = RELEASES / release / "trainer_with_dropout"
    shutil.copytree(run / "checkpoint-4", "out/checkpoint-4")
    lora_script.main("trainer_with_dropout", checkpoint=True)
    assert steps_made() == list(range(5, 13))
    assert_close(load_file("tuned/adapter_model.safetensors"), load_file(run / "result.safetensors"), rtol=0, atol=1e-5)
    for name in ("loss", "eval_loss", "learning_rate"):
        assert len(logged(run, name)) == 12
        assert logged("out/checkpoint-12", name) == pytest.approx(logged(run, name), abs=1e-5)


@pytest.mark.parametrize("release", ["7a7ab9a0", "7ddd3acf", "adca23ca"])
@pytest.mark.parametrize("kind", ["fit", "trainer"])
def test_a_stopped_job_s_snapshot_on_two_hosts_resumes_to_the_adapter_of_a_plain_loop(
    release, kind, tmp_path, monkeypatch
):
    with stopped_job(kind, tmp_path, release) as job, closing(Hosts(tmp_path, "ab")) as hosts:
        for part, host in enumerate(hosts.values()):
            copy_part(job.state, part, host.directory)
            migrate(host.store)
        assert hosts.keeper.prepare(2)
        monkeypatch.setenv(HOST_DIRECTORY, str(hosts["b"].directory))
        monkeypatch.setenv(ATTEMPT, "2")
        monkeypatch.setenv(VARIABLE, Attempt(number=2, job=1, first_pipelines=1).to_json())
        with without_unpickling():
            lora_script.main(kind)
    assert lora_script.STOP <= job.step < lora_script.END
    assert steps_made()[0] in (job.step, job.step + 1)  # a validation that the signal has prevented comes first
    assert_close(load_file("tuned/adapter_model.safetensors"), lora_script.plain_adapter(kind), rtol=0, atol=1e-5)
