"""Checkpoint directories: ownership of temporary files, the `latest` pointer, and rotation per run."""

import errno
import os
from pathlib import Path

import pytest
import torch

from pipeline.checkpointing import dcp
from pipeline.checkpointing.directory import Writer, checkpoints, find_latest, is_abandoned, next_number, run_of
from pipeline.checkpointing.manifest import HEAD_BYTES, ManifestHeader, head
from pipeline.errors import Fenced, UserError

MINE = Writer("5f", run="aa", pipeline=0, generation=1, generations={0: 1, 1: 3})


def save(directory: Path, step: int, writer: Writer, *, keep: int = 3, **more: object) -> Path:
    tensors = {"model.w": torch.full((8,), float(step))}
    return dcp.save(directory, step, tensors=tensors, keep=keep, writer=lambda: writer, **{"values": {}, **more})


def names(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir())


def test_a_checkpoint_that_cannot_be_examined_does_not_count_as_absent(tmp_path, monkeypatch):
    save(tmp_path / "ck", 5, MINE)
    stat = os.stat

    def failing_stat(path, **options):
        if Path(path).name == "checkpoint.json":
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return stat(path, **options)

    monkeypatch.setattr(os, "stat", failing_stat)
    with pytest.raises(OSError, match="Input/output error"):
        find_latest(tmp_path / "ck")


@pytest.mark.parametrize(
    ("writer", "expected"),
    [
        (MINE, ["step-00000200"]),
        (Writer("66", run="aa", resumed="step-00000200"), ["step-00000200"]),
        (Writer("66", run="aa", snapshot_step=200), ["step-00000200"]),
        (Writer("66", run="aa", resumed="step-00000100"), ["step-00000200", "step-00000200-2"]),
    ],
    ids=["same job", "resumed it", "resumed its snapshot", "rolled back"],
)
def test_an_unvalidated_checkpoint_is_replaced_only_by_one_of_the_same_weights(
    tmp_path: Path, writer: Writer, expected: list[str]
) -> None:
    save(tmp_path, 200, MINE, values={"unvalidated": True})
    save(tmp_path, 200, writer)
    assert [path.name for path in checkpoints(tmp_path)] == expected


@pytest.mark.parametrize(
    ("mark", "gone"),
    [
        ("", True),  # format 1, which had no lock
        ("77.p1.g0.", True),  # another job, which no longer holds the lock
        ("5f.p0.g0.", True),  # an earlier generation of this pipeline
        ("5f.p0.g1.", False),
        ("5f.p1.g2.", True),  # an earlier generation of another pipeline
        ("5f.p1.g3.", False),  # it may be writing
        ("5f.p2.g0.", False),
    ],
)
def test_temporary_files_are_abandoned_only_if_their_writer_is_gone(mark: str, gone: bool) -> None:
    for name in (f".step-00000009.tmp-{mark}9a01", f".latest.tmp-{mark}9a01", f".step-00000009-2.tmp-{mark}9a01"):
        assert is_abandoned(name, MINE) == gone
    assert is_abandoned(".lock.tmp-9a01", MINE), "the file that tells the time"
    assert not is_abandoned("step-00000009", MINE) and not is_abandoned(".lock", MINE)


def test_save_keeps_the_temporary_files_of_a_live_writer(tmp_path: Path) -> None:
    """Pipeline 1 saves while pipeline 0 is stalled in the middle of its own save."""
    other = Writer("5f", run="aa", pipeline=1, generation=3, generations={0: 1})

    def meanwhile() -> None:
        assert save(tmp_path, 8, other).name == "step-00000008"

    assert save(tmp_path, 8, MINE, ask=meanwhile).name == "step-00000008-2"
    assert names(tmp_path) == ["latest", "step-00000008", "step-00000008-2"]


def test_fenced_writer_publishes_nothing_and_raises_fenced(tmp_path: Path) -> None:
    """Other pipelines declare it lost and delete its files; this must not be reported as a disk failure."""
    other = Writer("5f", run="aa", pipeline=1, generation=3, generations={0: 2})

    def fenced() -> None:
        save(tmp_path, 9, other)
        raise Fenced("pipeline 0 was declared lost")

    for _ in range(2):
        with pytest.raises(Fenced, match="was declared lost"):
            save(tmp_path, 8, MINE, ask=fenced)
    assert names(tmp_path) == ["latest", "step-00000009", "step-00000009-2"]


def test_late_writer_does_not_move_latest_backwards(tmp_path: Path) -> None:
    """Without a coordinator to ask, a stalled writer's checkpoint is kept next to the newer one."""
    save(tmp_path, 9, Writer("5f", run="aa", pipeline=1))
    save(tmp_path, 8, MINE)
    assert find_latest(tmp_path) == tmp_path / "step-00000009"
    save(tmp_path, 7, Writer("66", run="aa"))
    assert find_latest(tmp_path) == tmp_path / "step-00000007", "a job that resumed from an older one goes back"


def test_rotation_deletes_only_the_oldest_checkpoints_of_the_same_run(tmp_path: Path) -> None:
    """A run of 12 steps shares a directory with one of 30 steps, and rotates only its own checkpoints."""
    for step in (10, 20, 30):
        save(tmp_path, step, Writer("5e", run="old"))
    for step in (3, 6, 9, 12):
        save(tmp_path, step, MINE, keep=2)
    assert names(tmp_path) == ["latest", *(f"step-{step:08d}" for step in (9, 10, 12, 20, 30))]
    (tmp_path / "latest").unlink()
    assert find_latest(tmp_path) == tmp_path / "step-00000012", "the one that was written last"
    assert [run_of(path) for path in checkpoints(tmp_path)] == ["old"] * 3 + ["aa"] * 2


def test_rotation_follows_write_order_rather_than_step_number(tmp_path: Path) -> None:
    for step in (1, 2, 3, 1, 2):
        save(tmp_path, step, MINE, keep=3)
    assert [path.name for path in checkpoints(tmp_path)] == ["step-00000003", "step-00000001-2", "step-00000002-2"]
    assert next_number(tmp_path) == 6


def test_non_finite_weights_are_never_written(tmp_path: Path) -> None:
    good = save(tmp_path, 1, MINE, finite=["model.w", "model.of_another_stage"])
    for bad in (float("nan"), float("inf")):
        tensors = {"model.w": torch.tensor([1.0, bad]), "model.n": torch.tensor(3)}
        with pytest.raises(UserError, match=r"step 2: model\.w has non-finite values"):
            dcp.save(tmp_path, 2, tensors=tensors, values={}, writer=lambda: MINE, finite=tensors.keys())
        dcp.save(tmp_path / "elsewhere", 2, tensors=tensors, values={}, writer=lambda: MINE, finite=["model.n"])
    assert find_latest(tmp_path) == good and names(tmp_path) == ["elsewhere", "latest", "step-00000001"]


def test_manifest_header_is_parsed_from_the_first_bytes_alone(tmp_path: Path) -> None:
    folder = save(tmp_path, 7, MINE, values={"curve": list(range(100_000))})
    text = (folder / "checkpoint.json").read_bytes()
    assert head(text[:HEAD_BYTES]) == head(text) == ManifestHeader("aa", "5f", 1, 7)
    assert head(b'{"format": 1, "step": 7}') == head(b"") == ManifestHeader("", "", 0, 0)
