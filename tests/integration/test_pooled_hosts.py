"""Friends pool their machines: a model that fits on neither, a script that is edited, and a host that fails alone."""

import os
import re
import signal
import sys
from pathlib import Path

import pytest
from safetensors.torch import load_file
from torch.testing import assert_close

from tests.conftest import thorough
from tests.helpers.local_hosts import local_hosts
from tests.helpers.scripts import fixed_layout, pooled_script

pytestmark = pytest.mark.forkable
SMALL_PC = str(int(0.85 * pooled_script.STATE_BYTES))


def allow(hosts, last_step):
    (hosts.folder / "last_step").write_text(str(last_step))


def invite(hosts, workers, *flags, **start):
    address = ["--listen", str(hosts.port), "--public-address", "127.0.0.1"]
    launcher = hosts.start("home", "-w", workers, "--invite", "job.invite", *address, *hosts.script, *flags, **start)
    launcher.wait_for("hosts can join")
    return launcher


def join(hosts, disk, *options, script=None):
    return hosts.start(disk, "join", "job.invite", *options, "--", *(script or hosts.script))


def step_until(hosts, launcher, pattern):
    """Train slowly until the launcher's output matches."""
    last_step = int(re.findall(r"made step (\d+)", launcher.text())[-1])
    while last_step < 25 and not launcher.shows(pattern, within_s=1.5):
        last_step += 1
        allow(hosts, last_step)
    launcher.wait_for(pattern)


def train_as_two_replicas(hosts, monkeypatch, friends_script=None):
    """Return a launcher and a friend once both have made a step."""
    allow(hosts, 2)
    with monkeypatch.context() as patch:
        patch.setattr(
            "tests.helpers.local_hosts.HETURUN", [sys.executable, "-m", fixed_layout.__name__, "replicas", "2"]
        )
        launcher = invite(hosts, "1", "--microbatches", "2")
    friend = join(hosts, "friend", script=friends_script)
    launcher.wait_for(fixed_layout.PLANNED)
    step_until(hosts, launcher, "relaunch 1: ")
    launcher.wait_for("(?s)relaunch 1: .*made step")
    return launcher, friend


def assert_plain_weights(path):
    assert_close(load_file(path), pooled_script.plain_weights(), rtol=0, atol=1e-5)


def kill_last_worker(launcher):
    os.kill(int(re.findall(r"in process (\d+)\.", launcher.text())[-1]), signal.SIGKILL)


@thorough
def test_a_model_that_fits_only_with_a_friend_waits_for_them_and_both_get_the_weights(tmp_path):
    with local_hosts(tmp_path, [pooled_script.__file__], PC_BYTES=SMALL_PC) as hosts:
        allow(hosts, 5)
        launcher = invite(hosts, "1")
        launcher.wait_for(r"cannot fit the model: it needs about .* a shortfall of [\d.]+ MB; waiting up to")
        friend = join(hosts, "friend", "--export", "received")
        friend.wait_for(r"step 5, .*this host: stage [01] of 2, \d+ of \d+ blocks")
        top = hosts.start("friend", "top", "--once", str(friend.process.pid))
        top.ends_with(0)
        allow(hosts, sys.maxsize)
        launcher.ends_with(0)
        friend.ends_with(0, "the trained weights are in received")
    assert re.search(r"last snapshot: step \d.*\nhost +link +work\nlocalhost +launcher +stage", top.text()), top.text()
    assert "heturun: relaunch" not in launcher.text()
    assert_plain_weights(tmp_path / "tuned.safetensors")
    assert_plain_weights(tmp_path / "received/model.safetensors")


@thorough
def test_a_typed_layout_gives_the_global_batch_although_the_launcher_lacks_its_workers(tmp_path):
    with local_hosts(tmp_path, [pooled_script.__file__]) as hosts:
        allow(hosts, sys.maxsize)
        launcher = invite(hosts, "1", "--placement", "1x2", "--batch-size", "4")
        launcher.ends_with(0)
    assert_plain_weights(tmp_path / "tuned.safetensors")


@thorough
def test_an_edited_model_stops_the_job_with_its_work_saved_and_an_edited_comment_only_warns(tmp_path):
    script = tmp_path / "mine.py"
    original = Path(pooled_script.__file__).read_text()
    script.write_text(original)
    with local_hosts(tmp_path, [str(script)]) as hosts:
        allow(hosts, 5)
        launcher = invite(hosts, "1")
        launcher.wait_for("made step 5 ")
        script.write_text(f"{original}# a comment\n")
        kill_last_worker(launcher)
        allow(hosts, 10)
        launcher.wait_for("(?s)warning: mine.py changed since the last attempt.*made step 10 ")
        script.write_text(original.replace(".tanh()", ".relu()"))
        kill_last_worker(launcher)
        launcher.ends_with(2, "mine.py changed since the last attempt, and the model's results differ")
        launcher.ends_with(2, "last snapshot: step")

        script.write_text(original)
        allow(hosts, sys.maxsize)
        launcher = invite(hosts, "1")
        launcher.ends_with(0)
    assert "resumed from a snapshot" in launcher.text()
    assert_plain_weights(tmp_path / "tuned.safetensors")


RATE = "1e-3 * int(os.environ['WORLD_SIZE'])"
SCALED_SCRIPTS = {
    "object": ("lr=1e-3", f"lr={RATE}", r"builds its optimiser with lr=0.002 \(the run began with 0.001\)"),
    "keyword": (
        "optimizer=optimizer",
        f"optimizer='sgd', learning_rate={RATE}, momentum=0.5, weight_decay=0",
        "the script sets learning_rate=0.002, but the job keeps its stored value, 0.001",
    ),
}


@thorough
@pytest.mark.parametrize(("fixed", "scaled", "warning"), SCALED_SCRIPTS.values(), ids=SCALED_SCRIPTS)
def test_a_rate_that_follows_the_world_size_keeps_its_first_value(tmp_path, monkeypatch, fixed, scaled, warning):
    script = tmp_path / "mine.py"
    script.write_text(Path(pooled_script.__file__).read_text().replace(fixed, scaled))
    with local_hosts(tmp_path, [str(script)]) as hosts:
        launcher, friend = train_as_two_replicas(hosts, monkeypatch)
        allow(hosts, sys.maxsize)
        launcher.ends_with(0)
        friend.ends_with(0)
    assert re.search(warning, launcher.text() + friend.text()), launcher.text()
    assert_plain_weights(tmp_path / "tuned.safetensors")


@thorough
def test_a_friend_with_a_full_card_is_left_out_and_sent_away_for_other_data_when_tried_again(tmp_path, monkeypatch):
    script = tmp_path / "theirs.py"
    original = Path(pooled_script.__file__).read_text()
    script.write_text(original)
    with local_hosts(tmp_path, [pooled_script.__file__]) as hosts:
        launcher, friend = train_as_two_replicas(hosts, monkeypatch, friends_script=[sys.executable, str(script)])
        (tmp_path / "friend.full").touch()
        step_until(hosts, launcher, r"relaunch 2: host \S+ is excluded for \d+ s: .*out of memory")
        (tmp_path / "friend.full").unlink()
        script.write_text(original.replace("% 3\n", "% 3\nLABELS[203] = 0\n"))
        friend.wait_for("no work: its worker has failed")
        step_until(hosts, launcher, "relaunch 3: host .* can be retried")
        friend.ends_with(1, "theirs.py changed since the last attempt, and the data differ")
        allow(hosts, sys.maxsize)
        launcher.ends_with(0)
    assert "gloo" not in launcher.text().lower()
    assert_plain_weights(tmp_path / "tuned.safetensors")


@thorough
def test_under_local_sgd_the_others_train_on_while_a_failed_friend_is_left_out(tmp_path, monkeypatch):
    with local_hosts(tmp_path, [pooled_script.__file__, "--local-sgd", "--local-steps", "1"]) as hosts:
        launcher, _ = train_as_two_replicas(hosts, monkeypatch)
        (tmp_path / "friend.full").touch()
        step_until(hosts, launcher, r"pipeline 1 is lost: .*out of memory.*\n(?s:.*)is excluded for")
        (tmp_path / "friend.full").unlink()
        step_until(hosts, launcher, r"relaunch \d: host .* can be retried")
        allow(hosts, sys.maxsize)
        launcher.ends_with(0)
