"""Real --replan jobs continue from a recovery checkpoint when their snapshots are lost or discarded."""

import shutil

import pytest
import torch
from safetensors.torch import load_file

from pipeline.checkpointing.directory import checkpoints, head_of, is_recovery
from pipeline.checkpointing.job_link import read_link
from tests.conftest import thorough
from tests.helpers.local_hosts import local_hosts, wait_until
from tests.helpers.scripts import replan_script
from tests.helpers.scripts.replan_script import FAST, FEWER_STEPS, GLOBAL_BATCH, plain_weights

pytestmark = pytest.mark.forkable
STEPS = 70


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    monkeypatch.setenv(FEWER_STEPS, str(STEPS))
    script = [replan_script.__file__, "--batch-size", str(GLOBAL_BATCH), "--microbatches", "6", "--no-plots"]
    script += ["--export", "weights.safetensors", "--checkpoint", "saved", "--resume", "--snapshot-every", "0.5s"]
    with local_hosts(tmp_path, script, **{FAST: str(tmp_path / "fast")}) as hosts:
        yield hosts


def kill_beyond_a_new_checkpoint(launcher, directory, *, after=0):
    """Switch a job off once it has a checkpoint beyond step `after`, and a later snapshot; return the first's step."""

    def is_time():
        assert launcher.process.poll() is None, launcher.text()
        link = read_link(directory)
        return link and link.checkpoint and after < head_of(directory / link.checkpoint).step < link.step

    wait_until(is_time)
    launcher.switch_off()
    checkpoint = checkpoints(directory)[-1]
    assert is_recovery(checkpoint)
    return head_of(checkpoint).step


def finish_from(step, hosts, launcher):
    (hosts.folder / "fast").touch()
    launcher.ends_with(0)
    launcher.wait_for(rf"resumed from saved/\S+ after {step} updates")
    torch.testing.assert_close(load_file(hosts.folder / "weights.safetensors"), plain_weights(), rtol=0, atol=1e-5)
    assert [head_of(path).step for path in checkpoints(hosts.folder / "saved")] == [STEPS]


@thorough
@pytest.mark.parametrize("has_key_file", [False, True])
def test_a_requeue_that_has_lost_the_node_s_disk_in_the_first_epoch_resumes(hosts, has_key_file):
    options = ["-w", "2", "--replan"]
    if has_key_file:
        options += ["--listen", str(hosts.port), "--key-file", "job.key"]
    command = [*options, *hosts.script, "--placement", "2x1"]
    step = kill_beyond_a_new_checkpoint(hosts.start("lost", *command), hosts.folder / "saved")
    shutil.rmtree(hosts.folder / "lost")
    finish_from(step, hosts, hosts.start("new", *command))


@thorough
def test_a_restored_backup_resumes_its_own_checkpoint_and_not_the_discarded_attempt(hosts):
    command = ["-w", "1", "--replan", *hosts.script]
    saved = hosts.folder / "saved"
    step = kill_beyond_a_new_checkpoint(hosts.start("home", *command), saved)
    backup = shutil.copytree(saved, hosts.folder / "backup")
    kill_beyond_a_new_checkpoint(hosts.start("home", *command), saved, after=step)
    shutil.rmtree(saved)
    backup.rename(saved)
    restored = hosts.start("home", *command)
    finish_from(step, hosts, restored)
    restored.wait_for(r"snapshots of step \d+ .*are not used")
