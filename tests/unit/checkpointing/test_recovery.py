"""Recovery checkpoints: when they are due, what they replace, and that they disturb no other checkpoint."""

import os
import time
from types import SimpleNamespace

import pytest
import torch

from pipeline.checkpointing import dcp, disk_space
from pipeline.checkpointing.directory import Writer, checkpoints, find_latest, find_step, head_of, is_recovery
from pipeline.checkpointing.recovery import RecoveryClock
from pipeline.errors import UserError

WRITER = Writer("5f", run="aa")
TENSORS = {"model.w": torch.ones(100_000)}


def save(directory, step, *, keep=2, **writer):
    return dcp.save(directory, step, tensors=TENSORS, values={}, keep=keep, writer=lambda: WRITER._replace(**writer))


def steps(directory):
    return [head_of(path).step for path in checkpoints(directory)]


def test_a_recovery_checkpoint_replaces_only_the_last_one_and_is_not_among_the_kept(tmp_path):
    save(tmp_path, 10)
    save(tmp_path, 20)
    for step in (23, 26):
        assert save(tmp_path, step, is_recovery=True) == find_latest(tmp_path)
        assert steps(tmp_path) == [10, 20, step]
    save(tmp_path, 30)
    assert steps(tmp_path) == [20, 30]


def test_keep_every_spares_the_same_checkpoints_as_without_recovery_checkpoints(tmp_path):
    for step, recoveries in zip(range(10, 80, 10), (1, 0, 2, 1, 0, 3, 1), strict=True):
        for before in range(recoveries, 0, -1):
            save(tmp_path, step - before, is_recovery=True, keep_every=3)
        save(tmp_path, step, keep=1, keep_every=3)
    assert steps(tmp_path) == [30, 60, 70]


def test_a_recovery_checkpoint_stays_if_it_is_marked_or_another_run_s_or_newer_than_a_stalled_save(tmp_path):
    save(tmp_path, 1, is_recovery=True, run="bb")
    (save(tmp_path, 2, is_recovery=True) / "keep").touch()
    save(tmp_path, 9, is_recovery=True)
    save(tmp_path, 5)
    assert steps(tmp_path) == [1, 2, 9, 5] and head_of(find_latest(tmp_path)).step == 9


def test_a_recovery_checkpoint_at_the_best_step_does_not_displace_the_best_checkpoint(tmp_path):
    save(tmp_path, 10)
    (save(tmp_path, 15, is_recovery=True) / "keep").touch()
    save(tmp_path, 20, keep=1, best=(15, 10))
    assert steps(tmp_path) == [10, 15, 20] and find_step(tmp_path, 15) is None


@pytest.mark.parametrize(("room", "written"), [(2.5, [10]), (3.5, [10, 16])])
def test_a_recovery_checkpoint_leaves_room_for_an_ordinary_one(tmp_path, monkeypatch, room, written):
    size = disk_space.size_on_disk([save(tmp_path, 10)])
    monkeypatch.setattr(
        disk_space.shutil,
        "disk_usage",
        lambda _: SimpleNamespace(total=1, free=room * size - disk_space.size_on_disk([tmp_path])),
    )
    if written == [10]:
        with pytest.raises(UserError, match="the remaining space is reserved for the next ordinary checkpoint"):
            save(tmp_path, 13, is_recovery=True)
    else:
        assert all(is_recovery(save(tmp_path, step, is_recovery=True)) for step in (13, 16))
    assert steps(tmp_path) == written


class Minutes:
    """A clock, and the time that it sees."""

    def __init__(self, last_saved=None, *, repeats=True):
        self.now = 0
        self.clock = RecoveryClock(lambda: 60 * self.now)
        assert not self.clock.is_due
        self.clock.start(last_saved, repeats=repeats)

    def is_due_at(self, minute):
        self.now = minute
        return self.clock.is_due


@pytest.mark.parametrize("repeats", [True, False])
def test_the_first_is_due_at_once_and_later_ones_after_30_minutes_without_a_checkpoint(repeats):
    minutes = Minutes(repeats=repeats)
    minutes.clock.postpone()
    assert minutes.is_due_at(2)
    minutes.clock.restart()
    assert not minutes.is_due_at(20)
    minutes.clock.postpone()
    assert not minutes.is_due_at(49)
    assert minutes.is_due_at(50) == repeats


def test_a_relaunch_continues_the_count_from_the_command_s_last_checkpoint(tmp_path):
    os.utime(tmp_path, (0, time.time() - 20 * 60))
    minutes = Minutes(tmp_path)
    assert not minutes.is_due_at(5) and minutes.is_due_at(11)
    assert not Minutes(tmp_path, repeats=False).is_due_at(1000)
    assert Minutes(tmp_path / "removed").is_due_at(0)
