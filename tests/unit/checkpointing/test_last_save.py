"""Finding what was saved: a restart's last checkpoint, one that a warning names, and an earlier job's last save."""

import os
import shutil
from pathlib import Path

import pytest

from pipeline.checkpointing import directory, going_back
from pipeline.checkpointing.last_save import check_visible
from pipeline.checkpointing.lock import DEAD_S, ENDING, wait_for_ending_job
from pipeline.checkpointing.manifest import Manifest, to_text
from pipeline.core.resume_rule import Save
from pipeline.errors import UserError


def write(folder: Path, step: int, *, run: str = "7a", keep: int = 2) -> Path:
    writer = directory.Writer("5f", run)
    unfinished = directory.begin(folder, step, writer)
    manifest = Manifest(run=run, job="5f", number=directory.next_number(folder), step=step, files={}, values={})
    (unfinished / directory.VALUES_FILE).write_text(to_text(manifest))
    return folder / directory.publish(unfinished, folder, step, writer, keep=keep)


def steps(folder: Path) -> list[int]:
    return [directory.head_of(path).step for path in directory.checkpoints(folder)]


@pytest.mark.parametrize("change", ["damaged", "renamed to", "rotated away"])
def test_a_restart_accepts_a_last_checkpoint_that_is_damaged_or_has_a_successor(tmp_path, change):
    last = write(tmp_path, 20)
    if change == "damaged":
        (last / directory.VALUES_FILE).unlink()
    elif change == "renamed to":
        directory.set_aside(last)
    else:
        write(tmp_path, 30, keep=1)
    assert not (last / directory.VALUES_FILE).exists()
    check_visible(Save(str(last), 20, "7a"), "w0")


@pytest.mark.parametrize("seen", [None, [], [(10, "7a")], [(20, "8b"), (30, "8b")]])
def test_a_restart_refuses_a_missing_empty_or_older_directory_and_another_runs(tmp_path, seen):
    folder = tmp_path / "ck"
    if seen is not None:
        folder.mkdir()
    for step, run in seen or ():
        write(folder, step, run=run)
    with pytest.raises(UserError, match=r"w0 cannot see .*step-00000020, the job's last checkpoint"):
        check_visible(Save(str(folder / "step-00000020"), 20, "7a"), "w0")


def test_rotation_spares_the_first_and_the_latest_checkpoints_that_warnings_have_named(tmp_path):
    replica = directory.replica_folder(tmp_path, 1)
    for step in range(1, 10):
        write(replica, step)
        checkpoint = write(tmp_path, step)
        if step <= 5:
            assert going_back.keep(checkpoint) == checkpoint
    assert steps(tmp_path) == steps(replica) == [1, 4, 5, 8, 9]


def test_a_trainers_checkpoint_outlives_its_removal_by_transformers(tmp_path):
    for step in (5, 10, 15, 20):
        checkpoint = tmp_path / f"checkpoint-{step}"
        checkpoint.mkdir()
        (checkpoint / "weights").write_text(str(step))
        assert going_back.keep(checkpoint) == going_back.keep(checkpoint)
        shutil.rmtree(checkpoint)
    kept = {path.name: (path / "weights").read_text() for path in tmp_path.iterdir()}
    assert kept == {"kept-checkpoint-5": "5", "kept-checkpoint-15": "15", "kept-checkpoint-20": "20"}


def test_a_trainers_checkpoint_is_not_called_kept_on_a_disk_without_hard_links(tmp_path, monkeypatch):
    def refuse(*_):
        raise PermissionError("no hard links here")

    checkpoint = tmp_path / "checkpoint-5"
    checkpoint.mkdir()
    (checkpoint / "weights").touch()
    monkeypatch.setattr(os, "link", refuse)
    for _ in range(2):
        with pytest.raises(OSError, match="no hard links"):
            going_back.keep(checkpoint)
    assert list(tmp_path.iterdir()) == [checkpoint]


@pytest.mark.parametrize(("ends_at", "is_killed"), [(20.0, False), (20.0, True), (0.0, True)])
def test_a_new_job_waits_for_as_long_as_an_earlier_one_is_saving(tmp_path, ends_at, is_killed):
    marker = tmp_path / ENDING
    marker.touch()
    clock = [0.0]

    def sleep(seconds: float) -> None:
        clock[0] += seconds
        if clock[0] < ends_at:
            os.utime(marker, (clock[0], int(clock[0])))
        elif not is_killed:
            marker.unlink()

    wait_for_ending_job(tmp_path, clock=lambda: clock[0], sleep=sleep)
    assert clock[0] == pytest.approx(ends_at + DEAD_S * is_killed, abs=1.0) and not marker.exists()
