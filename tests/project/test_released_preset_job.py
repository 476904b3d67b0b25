"""A preset's job under partial reduce, which release 0.5.0 stopped in mid-epoch, opens whole and continues.

tests/releases/make_fixtures.py made its files.
"""

import json
import shutil
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from heturun.__main__ import main as heturun
from heturun.compare.storage import read_run
from pipeline.checkpointing import dcp
from pipeline.checkpointing.migrations import restore_settings
from tests.helpers import heturun_jobs
from tests.releases.make_fixtures import PRESET_FLAGS, PRESET_SCRIPT

FIXTURES = Path(__file__).parents[1] / "releases"
JOB = FIXTURES / "3738643f/stopped_preset"
UNRELATED_WARNINGS = ("--device cuda", "ImageNet has")


def events(path, kind):
    records = [json.loads(line) for line in path.read_text().splitlines()]
    return [record for record in records if record["event"] == kind]


def numbers(path):
    return [int(word) for word in path.read_text().split()]


def test_every_stored_setting_is_restored():
    stored = dcp.read_values(dcp.latest(JOB / "mid_epoch"))["settings"]
    restored = json.loads(json.dumps(restore_settings(stored).to_values()))
    assert {name: restored[name] for name in stored} == stored
    assert stored["preset"] == "resnet50-imagenet" and "predict_weights" in stored["from_preset"]


def test_the_checkpoint_exports_the_weights_that_its_release_exported(tmp_path):
    shutil.copytree(JOB / "mid_epoch", tmp_path / "mid_epoch")
    assert heturun(["export", str(tmp_path / "mid_epoch"), str(tmp_path / "weights.safetensors")]) == 0
    expected = load_file(JOB / "stopped.safetensors")
    torch.testing.assert_close(load_file(tmp_path / "weights.safetensors"), expected, rtol=0, atol=0)


@pytest.mark.parametrize(("name", "validated"), [("stopped.jsonl", []), ("finished.jsonl", [2.39691, 2.25082])])
def test_the_metrics_are_read(name, validated):
    figures = read_run(JOB / name, warmup=1)
    assert [loss for _, loss in figures.curve] == [window["loss"] for window in events(JOB / name, "window")] != []
    assert [each.metrics["loss"] for each in figures.validations] == pytest.approx(validated, abs=1e-5)
    assert (figures.global_batch, figures.gradient_age) == (8, 1)


@pytest.mark.integration
@pytest.mark.forkable
def test_the_same_command_continues_the_job_as_its_release_did(tmp_path):
    shutil.copytree(JOB, tmp_path, dirs_exist_ok=True)
    shutil.copy(FIXTURES / PRESET_SCRIPT, tmp_path)
    metrics = Path(shutil.copy(JOB / "stopped.jsonl", tmp_path / "metrics.jsonl"))
    command = [sys.executable, PRESET_SCRIPT, *PRESET_FLAGS.split()]
    job = heturun_jobs.heturun("-w", "4", "--launcher", "local", *command, cwd=tmp_path)
    output = job.stdout + job.stderr
    assert job.returncode == 0 and "after 5 updates, with weights, the optimizer's momentum_buffer" in output, output
    for line in output.splitlines():
        assert "warning" not in line or any(text in line for text in UNRELATED_WARNINGS), line

    trained = numbers(JOB / "before.txt") + numbers(tmp_path / "trained.txt")
    assert sorted(trained[:64]) == sorted(trained[64:]) == list(range(64))

    assert metrics.read_text().startswith((JOB / "stopped.jsonl").read_text())
    for ours, released in zip(events(metrics, "train"), events(JOB / "finished.jsonl", "train"), strict=True):
        assert (ours["update"], ours["samples"]) == (released["update"], released["samples"])
        assert ours["lr"] == pytest.approx(released["lr"])
        assert ours["loss"] == pytest.approx(released["loss"], abs=0.1)  # the groups depend on timing
    assert len(read_run(metrics, warmup=1).validations) == 2

    stored = dcp.read_values(dcp.latest(JOB / "mid_epoch"))
    curve = json.loads((tmp_path / "out/summary.json").read_text())["curve"]
    assert curve[:5] == stored["journal"]["curve"] and curve[-1][0] == 16
