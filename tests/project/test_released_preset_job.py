"""Jobs of a preset that a release has stopped in mid-epoch open whole and continue.

Release 0.5.0 ran one under partial reduce, and 0.6.0 one under zb-h1 and one under PowerSGD. Release 0.11.0 ran two
without a preset under PipeDream, which was its default schedule.
tests/releases/make_fixtures.py made their files.
"""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from heturun.__main__ import main as heturun
from heturun.compare.storage import read_run
from heturun.launch.journal import Entry, Journal
from heturun.launch.journal_file import JournalFile
from pipeline.checkpointing import dcp
from pipeline.checkpointing.migrations import restore_settings
from tests.conftest import thorough
from tests.helpers import heturun_jobs
from tests.releases.make_fixtures import PRESET_FILE, PRESET_SCRIPT, check_out, preset_command

FIXTURES = Path(__file__).parents[1] / "releases"
JOB = FIXTURES / "3738643f/stopped_preset"
UNRELATED_WARNINGS = ("--device cuda", "ImageNet has")
REPEATABLE_JOBS = (
    FIXTURES / "b7731d82/stopped_zb_h1",
    FIXTURES / "b7731d82/stopped_powersgd",
    FIXTURES / "e8e54f0a/stopped_default",
    FIXTURES / "e8e54f0a/stopped_pipedream",
)

each_job = pytest.mark.parametrize("job", [JOB, *REPEATABLE_JOBS], ids=lambda job: job.name)
each_repeatable_job = pytest.mark.parametrize("job", REPEATABLE_JOBS, ids=lambda job: job.name)


def resume(job, folder, **variables):
    """Give the job's command again in a copy of its files, and return the output."""
    shutil.copytree(job / "mid_epoch", folder / "mid_epoch")
    shutil.copy(job / "stopped.jsonl", folder / "metrics.jsonl")
    return run(job, folder, **variables)


def run(job, folder, **variables):
    shutil.copytree(JOB / "images", folder / "images")
    shutil.copy(FIXTURES / PRESET_SCRIPT, folder)
    shutil.copy(FIXTURES / PRESET_FILE, folder)
    done = heturun_jobs.heturun(*preset_command(job.name, sys.executable), cwd=folder, **variables)
    output = done.stdout + done.stderr
    assert done.returncode == 0, output
    return output


def exported(folder):
    assert heturun(["export", str(folder / "mid_epoch"), str(folder / "weights.safetensors")]) == 0
    return load_file(folder / "weights.safetensors")


def released_ending(job, folder):
    """Return the weights and the metrics file with which the release ends a job on this machine.

    The stored ones will not do: another CPU or torch rounds differently, which these jobs amplify to 3e-4.
    """
    release = job.parent.name
    try:
        check_out(release, folder)
    except OSError, subprocess.CalledProcessError:
        pytest.skip(f"needs the git history with release {release}")
    resume(job, folder, PYTHONPATH=str(folder))
    return exported(folder), folder / "metrics.jsonl"


def events(path, kind):
    records = [json.loads(line) for line in path.read_text().splitlines()]
    return [record for record in records if record["event"] == kind]


def numbers(path):
    return [int(word) for word in path.read_text().split()]


@each_job
def test_every_stored_setting_is_restored(job):
    stored = dcp.read_values(dcp.latest(job / "mid_epoch"))["settings"]
    restored = json.loads(json.dumps(restore_settings(stored).to_values()))
    assert {name: restored[name] for name in stored} == stored
    assert ("batch_size" in stored["from_preset"]) == (stored["pipeline"] == "zb-h1")
    assert ("predict_weights" in stored["from_preset"]) == (job == JOB)


@each_job
def test_the_checkpoint_exports_the_weights_that_its_release_exported(job, tmp_path):
    shutil.copytree(job / "mid_epoch", tmp_path / "mid_epoch")
    expected = load_file(job / "stopped.safetensors")
    torch.testing.assert_close(exported(tmp_path), expected, rtol=0, atol=0)


def test_a_checkpoint_that_was_written_under_a_later_torch_opens(tmp_path):
    job = FIXTURES / "b7731d82/torch_2_16"
    shutil.copytree(job / "step-00000008", tmp_path / "mid_epoch/step-00000008")
    torch.testing.assert_close(exported(tmp_path), load_file(job / "finished.safetensors"), rtol=0, atol=0)


@each_repeatable_job
def test_a_journal_is_read_whole_and_continued(job, tmp_path):
    path = Path(shutil.copy(job / "mid_epoch/journal.txt", tmp_path))
    lines = path.read_text().splitlines()
    entries = [Entry.from_line(line) for line in lines]
    assert [[entry.topic.value, entry.text] for entry in entries] == [line.split(maxsplit=3)[2:] for line in lines]

    journal = Journal(entries[0].text, JournalFile(tmp_path))
    journal.file.close(is_eventful=False)
    assert journal.continues
    assert job / journal.last_save.text == dcp.latest(job / "mid_epoch")
    assert path.read_text().splitlines()[:-1] == lines


@pytest.mark.integration  # not forkable: a fork server holds today's code
@thorough(except_cases=["stopped_default"])
@each_repeatable_job
def test_the_same_command_reaches_the_weights_that_its_release_reached(job, tmp_path):
    output = resume(job, tmp_path)
    assert "resumed from" in output and "left out" not in output, output
    expected, released_metrics = released_ending(job, tmp_path / "release")
    torch.testing.assert_close(exported(tmp_path), expected, rtol=0, atol=1e-5)

    validations = read_run(tmp_path / "metrics.jsonl", warmup=1).validations
    released_losses = [each.metrics["loss"] for each in read_run(released_metrics, warmup=1).validations]
    assert len(released_losses) >= 2
    assert [each.metrics["loss"] for each in validations] == pytest.approx(released_losses, abs=1e-4)
    journal = (tmp_path / "mid_epoch/journal.txt").read_text()
    assert journal.startswith((job / "mid_epoch/journal.txt").read_text())
    assert "status 0" in journal.splitlines()[-1]


@pytest.mark.parametrize(("name", "validated"), [("stopped.jsonl", []), ("finished.jsonl", [2.39691, 2.25082])])
def test_the_metrics_are_read(name, validated):
    figures = read_run(JOB / name, warmup=1)
    assert [loss for _, loss in figures.curve] == [window["loss"] for window in events(JOB / name, "window")] != []
    assert [each.metrics["loss"] for each in figures.validations] == pytest.approx(validated, abs=1e-5)
    assert (figures.global_batch, figures.gradient_age) == (8, 1)


@each_repeatable_job
def test_the_stored_validations_of_a_resumed_job_are_read(job):
    stored = [event["loss"] for event in events(job / "finished.jsonl", "validation")]
    validations = read_run(job / "finished.jsonl", warmup=1).validations
    assert len(stored) >= 2
    assert [each.metrics["loss"] for each in validations] == stored


@pytest.mark.integration
@pytest.mark.forkable
def test_the_same_command_continues_the_job_as_its_release_did(tmp_path):
    output = resume(JOB, tmp_path)
    assert "after 5 updates, with weights, the optimizer's momentum_buffer" in output, output
    for line in output.splitlines():
        assert "warning" not in line or any(text in line for text in UNRELATED_WARNINGS), line

    trained = numbers(JOB / "before.txt") + numbers(tmp_path / "trained.txt")
    assert sorted(trained[:64]) == sorted(trained[64:]) == list(range(64))

    metrics = tmp_path / "metrics.jsonl"
    assert metrics.read_text().startswith((JOB / "stopped.jsonl").read_text())
    for ours, released in zip(events(metrics, "train"), events(JOB / "finished.jsonl", "train"), strict=True):
        assert (ours["update"], ours["samples"]) == (released["update"], released["samples"])
        assert ours["lr"] == pytest.approx(released["lr"])
        assert ours["loss"] == pytest.approx(released["loss"], abs=0.1)  # the groups depend on timing
    assert len(read_run(metrics, warmup=1).validations) == 2

    stored = dcp.read_values(dcp.latest(JOB / "mid_epoch"))
    curve = json.loads((tmp_path / "out/summary.json").read_text())["curve"]
    assert curve[:5] == stored["journal"]["curve"] and curve[-1][0] == 16


@thorough
@pytest.mark.integration
@pytest.mark.forkable
def test_a_new_run_of_the_zb_h1_job_no_longer_cuts_its_batch_and_so_reaches_other_weights(tmp_path):
    job = FIXTURES / "b7731d82/stopped_zb_h1"
    assert "1 micro-batch per batch" in run(job, tmp_path)
    difference = exported(tmp_path)["1.2.weight"] - load_file(job / "finished.safetensors")["1.2.weight"]
    assert difference.abs().max() > 1e-3
