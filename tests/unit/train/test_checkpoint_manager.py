"""CheckpointStore and CheckpointManager: which run owns a directory, and how failed writes are handled."""

import errno
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch

from pipeline.checkpointing import dcp
from pipeline.checkpointing.directory import Writer, checkpoints, run_of
from pipeline.checkpointing.lock import this_process
from pipeline.checkpointing.store import CheckpointStore, directory_conflict
from pipeline.cluster.world import join_world
from pipeline.core.io.atomic_write import describe_write_error, is_disk_full
from pipeline.errors import UserError
from pipeline.replicas.collectives import StaticCollectives
from pipeline.train.saving.checkpoint_manager import CheckpointManager
from tests.helpers.scripts.tiny_task import ROOT, run_here, tiny_settings


def always_allow() -> None:
    pass


def make_store(folder: Path, **settings: object) -> CheckpointStore:
    world = join_world(None, timeout_s=60, directory=ROOT)
    return CheckpointStore(tiny_settings(folder, checkpoint=str(folder / "ck"), **settings), StaticCollectives(world))


def save(store: CheckpointStore, step: int, *, size: int = 8, number: float = 1.0) -> Path | None:
    tensors = {"model.w": torch.full((size,), number)}
    return store.save(step, tensors=tensors, values={}, group=None, check_may_write=always_allow)


def write_checkpoint(folder: Path, run: str) -> Path:
    """Write a checkpoint that belongs to `run`."""
    return dcp.save(
        folder, 5, tensors={"model.w": torch.zeros(1)}, values={}, writer=lambda: Writer(f"job of {run}", run)
    )


def test_fresh_run_rejects_a_directory_with_existing_checkpoints(tmp_path: Path) -> None:
    assert directory_conflict(tmp_path / "none", None, run="") is None
    folder = write_checkpoint(tmp_path / "a", "one").parent
    text = directory_conflict(folder, None, run="")
    assert text is not None and "pass --resume to continue that run, or use another directory" in text
    assert "--checkpoint" in text and "step-00000005" in text
    with pytest.raises(UserError, match="contains checkpoints of an earlier run"):
        run_here(tmp_path, checkpoint=str(folder))
    assert sorted(path.name for path in folder.iterdir()) == ["latest", "step-00000005"]


def test_resumed_run_may_write_to_its_own_or_a_new_directory_only(tmp_path: Path) -> None:
    mine = write_checkpoint(tmp_path / "a", "one")
    others = write_checkpoint(tmp_path / "b", "another").parent
    for resumed in (mine.parent, mine):
        assert directory_conflict(mine.parent, str(resumed), run="one") is None
        assert directory_conflict(tmp_path / "none", str(resumed), run="one") is None
        text = directory_conflict(others, str(resumed), run="one")
        assert text is not None and "of a different run from --resume" in text
    write_checkpoint(tmp_path / "c", "one")
    assert directory_conflict(tmp_path / "c", str(mine), run="one") is None, "it was resumed there before"


def test_resumed_job_keeps_its_run_id_and_rotates_earlier_checkpoints(tmp_path: Path) -> None:
    folder = tmp_path / "ck"
    run_here(tmp_path, checkpoint=str(folder), max_steps=3, checkpoint_every=1, keep=2)
    run_here(tmp_path, checkpoint=str(folder), max_steps=5, checkpoint_every=1, keep=2, resume="")
    found = checkpoints(folder)
    assert [path.name for path in found] == ["step-00000004", "step-00000005"] and len(set(map(run_of, found))) == 1
    assert sorted(path.name for path in folder.iterdir()) == ["latest", "step-00000004", "step-00000005"]


def test_second_job_on_the_same_directory_fails_at_startup(tmp_path: Path) -> None:
    with make_store(tmp_path).open(), pytest.raises(UserError, match="another job is writing to it"):
        run_here(tmp_path, checkpoint=str(tmp_path / "ck"))
    run_here(tmp_path, checkpoint=str(tmp_path / "ck"), max_steps=1)


def test_job_that_lost_its_lock_publishes_nothing(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The job stalls for so long that another job takes over its lock."""
    import json

    store = make_store(tmp_path)
    with store.open():
        assert save(store, 1) is not None
        other = this_process("another", "run", shared=False)
        (tmp_path / "ck" / ".lock").write_text(json.dumps(other._asdict()))
        assert save(store, 2) is None
    assert "WARNING: NO CHECKPOINT" in capsys.readouterr().err
    assert [path.name for path in checkpoints(tmp_path / "ck")] == ["step-00000001"]
    assert (tmp_path / "ck" / ".lock").exists(), "that of the other job"


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 256 KiB."""
    place = tmp_path / "small"
    place.mkdir()
    mounted = shutil.which("mount") and os.geteuid() == 0
    if not mounted or subprocess.run(["mount", "-t", "tmpfs", "-o", "size=256k", "none", str(place)]).returncode:
        pytest.skip("needs the right to mount a file system")
    yield place
    subprocess.run(["umount", "--lazy", str(place)], check=True)


def steps_in(directory: Path) -> list[int]:
    return [int(path.name.removeprefix("step-")) for path in checkpoints(directory)]


@pytest.mark.integration
@pytest.mark.parametrize("background", [False, True])
@pytest.mark.parametrize(("size", "kept"), [(15_000, [4, 5, 6]), (22_000, [5, 6])])
def test_disk_too_small_for_keep_gets_every_checkpoint_and_one_warning(small_disk, capsys, size, kept, background):
    store = make_store(small_disk)
    tensors = {"model.w": torch.ones(size)}
    with store.open():
        for step in range(1, 7):
            store.save(
                step, tensors=tensors, values={}, group=None, check_may_write=always_allow, background=background
            )
            store.wait_for_writes(background=False)
            store.collect()
    assert steps_in(small_disk / "ck") == kept
    (warning,) = capsys.readouterr().err.splitlines()
    assert f"has room for {len(kept)} checkpoint" in warning and "--keep 3 needs room for 4" in warning


@pytest.mark.integration
def test_a_checkpoint_that_cannot_be_replaced_after_its_validation_is_no_failure(small_disk, capsys):
    store = make_store(small_disk)
    common = {"tensors": {"model.w": torch.ones(40_000)}, "group": None, "check_may_write": always_allow}
    with store.open():
        store.save(1, values={"unvalidated": True}, **common)
        store.save(1, values={}, **common)
        assert "validation results were not added to the step 1 checkpoint" in capsys.readouterr().err
        store.raise_if_failed()
        store.save(2, values={}, **common)
    assert steps_in(small_disk / "ck") == [1]
    with pytest.raises(UserError, match="not written"):
        store.raise_if_failed()


@pytest.mark.integration
@pytest.mark.parametrize(
    ("reason", "kept"),
    [
        *[(reason, [1, 3, 4]) for reason in ("keep", "keep-advised", "best", "rolled back")],
        ("newest intact", [1, 2, 3]),
        ("too large anyway", [1, 2, 3]),
    ],
)
def test_full_disk_never_costs_a_checkpoint_that_is_needed(small_disk, reason, kept):
    writer = Writer("aa", "run")
    tensors = {"model.w": torch.ones(15_000)}
    first, *later = [
        dcp.save(small_disk, step, tensors=tensors, values={}, writer=lambda: writer) for step in (1, 2, 3)
    ]
    if reason == "best":
        writer = writer._replace(best=(4, 1))
    elif reason == "rolled back":
        writer = writer._replace(job="bb", resumed=first.name)
    elif reason == "newest intact":
        for checkpoint in later:
            (checkpoint / ".metadata").write_text("damaged")
    elif reason == "too large anyway":
        tensors = {"model.w": torch.ones(50_000)}
    else:
        (first / reason).touch()
    with suppress(UserError):
        dcp.save(small_disk, 4, tensors=tensors, values={}, writer=lambda: writer)
    assert steps_in(small_disk) == kept


@pytest.mark.integration
@pytest.mark.parametrize(("shared_size", "has_room"), [(8_000, True), (18_000, False)])
def test_per_replica_state_never_takes_the_room_of_the_shared_checkpoint(small_disk, shared_size, has_room):
    def write(directory, step, size, pipeline=0):
        writer = Writer("aa", "run", pipeline, pipelines=2, is_per_replica=directory != small_disk)
        dcp.save(directory, step, tensors={"w": torch.ones(size)}, values={}, writer=lambda: writer)

    for step in range(1, 8):
        for pipeline in (0, 1):
            with suppress(UserError):
                write(small_disk / f"replica-{pipeline}", step, 4_000, pipeline)
        if step != 2:  # a save that has failed
            write(small_disk, step, shared_size)
    assert steps_in(small_disk)[-2:] == [6, 7]
    for pipeline in (0, 1):
        own_steps = steps_in(small_disk / f"replica-{pipeline}")
        assert set(own_steps) <= set(steps_in(small_disk))
        assert (own_steps == [6, 7]) == has_room


def test_quota_that_the_free_space_does_not_show_gets_every_checkpoint(tmp_path, monkeypatch):
    def fsync(descriptor):
        if len(list(tmp_path.rglob("*.distcp"))) > quota:
            raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))

    monkeypatch.setattr(os, "fsync", fsync)
    store = make_store(tmp_path)
    with store.open():
        quota = 3
        assert all(save(store, step) for step in range(1, 6))
        assert steps_in(tmp_path / "ck") == [3, 4, 5]
        quota = 0  # others have filled it
        assert not any(save(store, step) for step in (6, 7))
    assert steps_in(tmp_path / "ck") == [4, 5]


@pytest.mark.integration
@pytest.mark.parametrize(("limit", "kept"), [(3, [1, 4]), (None, [1, 2, 4])])
def test_full_disk_costs_a_trainer_its_failed_saves_and_then_its_oldest_but_not_its_best(small_disk, limit, kept):
    from pipeline.hf_trainer.disk_space import make_room

    for step in (1, 2, 3, 4):
        checkpoint = small_disk / f"checkpoint-{step}"
        (checkpoint / "heturun").mkdir(parents=True)
        if step != 3:
            (checkpoint / "model.safetensors").write_bytes(bytes(70_000))
            (checkpoint / "trainer_state.json").write_text(f'{{"global_step": {step}}}')
    make_room(small_disk / "checkpoint-5", limit=limit, best=str(small_disk / "checkpoint-1"))
    assert sorted(os.listdir(small_disk)) == [f"checkpoint-{step}" for step in kept]


@pytest.mark.integration
def test_full_disk_warns_with_the_free_bytes_and_the_next_save_retries(
    small_disk: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    store = make_store(small_disk)
    with store.open():
        assert save(store, 1, size=5_000) is not None
        with pytest.raises(UserError, match="some outputs were not written: checkpoint"):
            save(store, 2, size=70_000)
            store.raise_if_failed()
        text = capsys.readouterr().err
        assert text.count("\n") == 1 and "WARNING: NO CHECKPOINT: checkpoint" in text and "step 2: stage 0" in text
        assert f"bytes are free on {small_disk} of host" in text and "280,000 are needed" in text
        assert "retrying at the next checkpoint" in text
        names = sorted(path.name for path in (small_disk / "ck").iterdir())
        assert names == [".lock", "latest", "step-00000001"], "nothing half written"
        assert save(store, 3, size=5_000) is not None
        store.raise_if_failed()


@pytest.mark.integration
def test_disk_that_is_already_full_fails_at_startup(small_disk: Path) -> None:
    with (small_disk / "filler").open("wb", buffering=0) as file, pytest.raises(OSError, match="No space"):
        while True:
            file.write(bytes(1 << 10))
    with pytest.raises(UserError, match=r"--checkpoint .*/ck: cannot be written \(the disk is full: 0 bytes are free"):
        run_here(small_disk.parent, checkpoint=str(small_disk / "ck"))
    assert not list(small_disk.glob("ck/.lock"))


@pytest.mark.integration
def test_export_and_summary_are_written_even_if_checkpoints_fail(
    small_disk: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (small_disk / "filler").write_bytes(bytes(250 << 10))
    weights = tmp_path / "w.safetensors"
    with pytest.raises(UserError, match=r"some outputs were not written.*the disk is full: .* bytes are free on"):
        run_here(tmp_path, checkpoint=str(small_disk / "ck"), export=str(weights), max_steps=3, checkpoint_every=1)
    assert weights.exists() and (tmp_path / "out" / "summary.json").exists()
    assert capsys.readouterr().err.count("WARNING: NO CHECKPOINT") == 4, "also before the validation"
    with pytest.raises(UserError, match=r"^checkpoint .*step 1: .*the disk is full"):
        run_here(tmp_path, checkpoint=str(small_disk / "ck"), checkpoint_errors="stop", checkpoint_every=1)


def test_non_finite_weights_do_not_overwrite_a_checkpoint_or_export(tmp_path: Path) -> None:
    store = make_store(tmp_path)
    with store.open():
        good = save(store, 1)
        assert save(store, 2, number=float("nan")) is None and "non-finite values" in store.failure
        assert dcp.latest(tmp_path / "ck") == good
    weights = tmp_path / "w.safetensors"
    weights.write_bytes(b"good ones")
    with pytest.raises(UserError, match=r"--export .*: model\..* has non-finite values"):
        run_here(tmp_path, export=str(weights), learning_rate=1e30, warmup_epochs=0.0, max_steps=4)
    assert weights.read_bytes() == b"good ones" and (tmp_path / "out" / "summary.json").exists()
    assert not Path(f"{weights}.parts").exists()


@pytest.mark.parametrize(
    ("error", "free_bytes", "expected"),
    [
        (OSError(errno.ENOSPC, "No space left on device"), 10**9, True),  # out of blocks or inodes: trust the errno
        (OSError(errno.EDQUOT, "Disk quota exceeded"), 10**9, True),
        (OSError(errno.EACCES, "Permission denied"), 0, False),
        (RuntimeError("unexpected pos 704 vs 598"), 99, True),  # torch hides the errno
        (RuntimeError("unexpected pos 704 vs 598"), 100, False),
    ],
)
def test_is_disk_full_uses_errno_or_free_space(error: Exception, free_bytes: int, expected: bool) -> None:
    assert is_disk_full(error, free_bytes=free_bytes, needed_bytes=100) == expected


def test_describe_write_error_detects_a_full_disk_in_the_exception_cause(tmp_path: Path) -> None:
    failed = RuntimeError("it failed")
    failed.__cause__ = OSError(errno.ENOSPC, "No space left on device")
    text = describe_write_error(failed, tmp_path / "not" / "there")
    assert text.startswith("the disk is full: ") and " bytes are free on " in text
    assert describe_write_error(RuntimeError("other\nlines"), tmp_path) == "other"


def test_save_failure_is_cleared_once_another_pipeline_is_the_writer() -> None:
    """Pipeline 1 fails to save on a full disk while pipeline 0 is away; pipeline 0 writes the next checkpoint."""
    store = SimpleNamespace(failure="the disk is full")
    manager: Any = mock.Mock(_store=store, _world=SimpleNamespace(pipeline=1))
    manager._replicas.writer_pipeline = 1
    CheckpointManager._save_shared(manager, 10)
    assert store.failure, "it is still the one that saves"
    manager._replicas.writer_pipeline = 0
    CheckpointManager._save_shared(manager, 20)
    assert not store.failure
