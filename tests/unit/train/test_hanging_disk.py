"""A checkpoint disk that hangs costs checkpoints, but no training."""

import os
import re
import threading
from dataclasses import replace

import pytest
import torch
from safetensors.torch import load_file

from pipeline.checkpointing import dcp, disk, lock
from pipeline.checkpointing.directory import checkpoints
from pipeline.errors import UserError
from pipeline.stage.stage import Stage
from tests.helpers.scripts.tiny_task import run_here
from tests.unit.train.test_interrupts import WAIT_S, before_call, same_weights

OPTIONS = {"task": {"train_size": 8 * 20}, "checkpoint_every": 2, "max_steps": 10, "keep": 100}


class HangingDisk:
    """Blocks the calls of one function while `answers` is clear."""

    def __init__(self):
        self.answers = threading.Event()
        self.answers.set()
        self.blocked = []

    def access(self, number):
        if not self.answers.is_set():
            self.blocked.append(threading.current_thread())
            assert self.answers.wait(WAIT_S)

    def recover(self):
        self.answers.set()
        for thread in self.blocked:
            thread.join(WAIT_S)


@pytest.fixture
def hanging(monkeypatch):
    monkeypatch.setattr(disk, "DEADLINES", replace(disk.DEADLINES, disk_answer_s=0.5))
    hanging = HangingDisk()
    yield hanging
    hanging.recover()


@pytest.mark.parametrize("call", ["begin", "_write_tensors", "publish"])
def test_training_goes_on_with_one_save_pending_and_saves_again_later(tmp_path, monkeypatch, capsys, hanging, call):
    run_here(tmp_path, checkpoint=str(tmp_path / "plain"), **OPTIONS)
    events = {1: hanging.answers.clear, 9: hanging.recover}
    before_call(monkeypatch, dcp, call, hanging.access)
    before_call(monkeypatch, Stage, "update", lambda number: events.get(number, tuple)())
    run_here(tmp_path, checkpoint=str(tmp_path / "ck"), **OPTIONS)

    assert len(hanging.blocked) == 1
    assert re.search(r"NO CHECKPOINT: .* step 8: the disk has not responded for \d+ s", capsys.readouterr().err)
    assert set(os.listdir(tmp_path / "ck")) - {"step-00000002"} == {"latest", "step-00000010"}
    assert same_weights(tmp_path / "plain", tmp_path / "ck")
    for late in checkpoints(tmp_path / "ck"):
        assert same_weights(late, tmp_path / "plain" / late.name)


def test_a_final_save_that_hangs_fails_the_job_and_rescues_the_weights(tmp_path, monkeypatch, hanging):
    run_here(tmp_path, checkpoint=str(tmp_path / "plain"), **OPTIONS)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))

    def hang(number):
        monkeypatch.setattr(disk, "TIMEOUT_SHARE", 0.01)
        hanging.answers.clear()

    before_call(monkeypatch, lock, "_read_lock", hanging.access)
    before_call(monkeypatch, Stage, "update", hang)
    with pytest.raises(UserError, match=r"outputs were not written: .* step 10: the disk has not responded") as error:
        run_here(tmp_path, checkpoint=str(tmp_path / "ck"), **OPTIONS)
    rescued = load_file(re.search(r"/\S+\.safetensors", str(error.value))[0])
    torch.testing.assert_close(rescued, dcp.read_weights(dcp.latest(tmp_path / "plain")), rtol=0, atol=0)
