"""Output paths are checked before the first step; weights that cannot be exported go to a fallback location."""

import errno
import os
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from pipeline.checkpointing import dcp
from pipeline.checkpointing.rescue import rescue_stage
from pipeline.cluster.world import join_world
from pipeline.errors import UserError
from pipeline.report.training_log import LoggingRankWriter
from pipeline.train.checks.output_paths import Output, check_outputs_writable, rank_outputs
from pipeline.train.choices.partitioning import balanced_partition
from pipeline.train.profiling.memory_model import MemoryModel
from pipeline.train.profiling.profile_cache import ProfileCache
from tests.helpers.scripts.tiny_task import ROOT, run_here, tiny_settings, tiny_task


def test_each_rank_checks_only_the_outputs_it_writes(tmp_path: Path) -> None:
    settings = tiny_settings(tmp_path, checkpoint="c", export="e", profile="p", trace="t")

    def names(pipeline: int, stage: int) -> set[str]:
        return {output.name for output in rank_outputs(settings, pipeline=pipeline, stage=stage, last_worker=2)}

    assert names(0, 0) == {"checkpoint", "export", "out", "trace"}
    assert names(0, 1) == {"checkpoint", "export", "trace"}
    assert names(0, 2) == {"checkpoint", "export", "runs", "metrics", "trace"}
    assert names(1, 0) == names(1, 2) == {"trace"}


@pytest.mark.parametrize(
    ("kind", "place", "why"),
    [
        ("folder", "file/x", "Not a directory"),
        ("folder", "file", "Not a directory"),
        ("file", "file/x", "Not a directory"),
        ("file", "folder", "Is a directory"),
        ("whole file", "file/x/y", "Not a directory"),
        ("whole file", "folder", "Is a directory"),
    ],
)
def test_unwritable_path_is_reported_with_rank_and_host(tmp_path: Path, kind: str, place: str, why: str) -> None:
    (tmp_path / "file").write_text("")
    (tmp_path / "folder").mkdir()
    with pytest.raises(UserError, match=rf"^--out .*{place}: cannot be written \({why}\), on rank 3 on w1"):
        check_outputs_writable([Output("out", tmp_path / place, kind)], rank=3, host="w1")


def test_writability_check_leaves_no_files_and_keeps_existing_ones(tmp_path: Path) -> None:
    (tmp_path / "m.jsonl").write_text("kept\n")
    outputs = [
        Output("out", tmp_path / "new" / "out", "folder"),
        Output("export", tmp_path / "m.safetensors", "whole file"),
        Output("metrics", tmp_path / "m.jsonl", "file"),
        Output("metrics", Path("/dev/null"), "file"),
    ]
    check_outputs_writable(outputs, rank=0, host="here")
    assert (tmp_path / "m.jsonl").read_text() == "kept\n"
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["m.jsonl", "new", "out"]


def lacking(monkeypatch: pytest.MonkeyPatch, operation: str, number: int) -> None:
    def fail(*_: object) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, operation, fail)


@pytest.mark.parametrize(
    ("operation", "named"), [("rename", "rename a directory"), ("replace", "replace a file"), ("fsync", "flush")]
)
def test_only_the_checkpoint_directory_must_be_able_to_publish(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, operation: str, named: str
) -> None:
    lacking(monkeypatch, operation, errno.ENOTSUP)
    check_outputs_writable([Output("out", tmp_path, "folder"), Output("export", tmp_path / "m", "whole file")])
    with pytest.raises(
        UserError, match=rf"^--checkpoint {tmp_path}: checkpoints cannot be saved .* cannot {named}.*; use a"
    ):
        check_outputs_writable([Output("checkpoint", tmp_path, "folder")])
    assert not list(tmp_path.iterdir())


def test_a_job_on_a_mount_without_rename_is_refused_before_it_takes_the_lock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lacking(monkeypatch, "rename", errno.ENOSYS)
    with pytest.raises(UserError, match="cannot rename a directory"):
        run_here(tmp_path, checkpoint=str(tmp_path / "ck"))
    assert not list((tmp_path / "ck").iterdir())


def test_neither_many_ranks_at_once_nor_a_full_disk_get_a_checkpoint_directory_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    outputs = [Output("checkpoint", tmp_path / "new/ck", "folder")]
    with ThreadPoolExecutor(16) as ranks:
        list(ranks.map(check_outputs_writable, [outputs] * 64))
    lacking(monkeypatch, "rename", errno.ENOSPC)
    check_outputs_writable(outputs)
    assert not list((tmp_path / "new/ck").iterdir())


@pytest.mark.parametrize("name", ["checkpoint", "export", "out", "metrics", "runs"])
def test_unwritable_output_fails_before_training(tmp_path: Path, name: str) -> None:
    (tmp_path / "file").write_text("")
    given: dict[str, Any] = {name: str(tmp_path / "file" / "x")}
    with pytest.raises(UserError, match=rf"^--{name} .*file/x: cannot be written \(Not a directory\)"):
        run_here(tmp_path, **given)
    assert not (tmp_path / "metrics.jsonl").exists(), "training begins with the settings in it"


def test_unwritable_profile_path_fails_before_profiling(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    settings = tiny_settings(tmp_path, profile=str(tmp_path / "file" / "x"))
    world = join_world(None, timeout_s=60, directory=ROOT)
    with pytest.raises(UserError, match=r"^--profile .*file/x: cannot be written"):
        task = tiny_task()
        profile = ProfileCache(settings, task, world.device)
        memory = MemoryModel(task, world)
        balanced_partition(settings, task, world, profile=profile, memory=memory)


@pytest.mark.parametrize(
    ("wrong", "said"),
    [
        ({"batch_size": 5000, "partition_data": "fixed"}, "fewer than one global batch of 5000"),
        ({"out": "/proc/x"}, "--out /proc/x: cannot be written"),
        ({"checkpoint": "{folder}/used"}, "contains checkpoints of an earlier run "),
    ],
)
def test_configuration_errors_are_raised_before_profiling(
    wrong: dict[str, Any], said: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_here(tmp_path, checkpoint=str(tmp_path / "used"), max_steps=1)
    monkeypatch.setattr(
        "pipeline.train.profiling.measure.profile_blocks", lambda *more, **rest: pytest.fail("it measures")
    )
    wrong = {name: value.format(folder=tmp_path) if isinstance(value, str) else value for name, value in wrong.items()}
    with pytest.raises(UserError, match=re.escape(said)):
        run_here(tmp_path, pipeline="interleaved", stages_per_worker=2, partition="balanced", **wrong)


def test_failed_export_saves_the_weights_to_a_fallback_location(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))

    def full(*_: object, **__: object) -> None:
        raise UserError("--export m.safetensors: cannot be written (File too large)")

    monkeypatch.setattr(dcp, "write_export", full)
    with pytest.raises(UserError, match=r"--export .*the weights of stage 0 are in") as failed:
        run_here(tmp_path, export=str(tmp_path / "m.safetensors"), checkpoint=str(tmp_path / "kept"))
    found = re.search(r"are in (\S+model\.safetensors)", str(failed.value))
    assert found is not None
    assert str(failed.value).count("--export") == 1
    rescued = load_file(found[1])
    folder = dcp.latest(tmp_path / "kept")
    trained = {f"model.{name}": torch.zeros_like(tensor) for name, tensor in rescued.items()}
    dcp.load(folder, trained)
    assert all(torch.equal(tensor, trained[f"model.{name}"]) for name, tensor in rescued.items())
    assert (tmp_path / "out" / "summary.txt").exists(), "everything else is written"


def test_rescued_weights_include_tied_aliases(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setenv("HETURUN_HOST", "w0")
    weight = torch.arange(4.0)
    said = rescue_stage({"model.embed.weight": weight}, {"head.weight": "embed.weight"}, stage=0, stages=2, metadata={})
    (path,) = tmp_path.rglob("model-stage-0-of-2.safetensors")
    assert said == f"the weights of stage 0 are in {path} on w0"
    tensors = load_file(path)
    assert tensors.keys() == {"embed.weight", "head.weight"} and torch.equal(tensors["head.weight"], weight)


def test_rescue_keeps_non_finite_weights_and_reports_its_own_failure(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    broken = {"model.w": torch.tensor([float("nan")])}
    assert "are in" in rescue_stage(broken, {}, stage=1, stages=2, metadata={})
    assert load_file(next(tmp_path.rglob("*.safetensors")))["w"].isnan().all()
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "nowhere"))
    fine = {"model.w": torch.ones(2)}
    assert "could not be saved anywhere else" in rescue_stage(fine, {}, stage=1, stages=2, metadata={})


def test_failing_log_writer_warns_once_and_the_others_continue(
    capsys: pytest.CaptureFixture[str],
) -> None:
    class Full:
        def write(self, event: str, values: object) -> None:
            raise OSError(28, "No space left on device")

        def close(self) -> None:
            raise OSError(28, "No space left on device")

    class Kept:
        events: tuple[str, ...] = ()

        def write(self, event: str, values: object) -> None:
            self.events += (event,)

        def close(self) -> None:
            return None

    kept = Kept()
    writers = LoggingRankWriter(lambda: True, lambda first: (Full(), kept))
    for event in ("window", "train"):
        writers.write(event, {})
    writers.close()
    said = capsys.readouterr().err
    assert said.count("No space left on device") == 1 and said.startswith("warning: ")
    assert kept.events == ("window", "train")
