"""Files that the releases really wrote still open, and their checkpoints resume to the release's own result.

tests/releases/make_fixtures.py made them.
"""

import json
import shutil
import sys
from pathlib import Path
from unittest import mock

import h5py
import pytest
import torch
from safetensors.torch import load_file, save_file

import train_bert
import train_resnet
from heturun.__main__ import main as heturun
from heturun.compare.storage import read_comparison, read_run, save_comparison
from pipeline import datasets
from pipeline.analysis.trace_replay import describe_traces
from pipeline.api import recipe
from pipeline.checkpointing import dcp
from pipeline.checkpointing.migrations import restore_settings
from pipeline.core.trace import write_chrome_trace
from pipeline.errors import UserError
from pipeline.report.recording import read_recordings, write_recording
from pipeline.report.summary import write_reports
from pipeline.train.saving.stateful import States
from tests.conftest import ROOT, thorough
from tests.helpers import heturun_jobs
from tests.helpers.threaded_jobs import train_in_threads
from tests.releases import user_script
from tests.releases.make_fixtures import COMPARED_TO_A_TARGET, PARQUET_FLAGS, PARQUET_SCRIPT

FIXTURES = Path(__file__).parents[1] / "releases"
SCRIPTS = {"train_bert.py": train_bert, "train_resnet.py": train_resnet}


def runs_with(pattern):
    """The runs, as RELEASE/NAME, that left such a file."""
    found = {"/".join(path.relative_to(FIXTURES).parts[:2]) for path in FIXTURES.glob(f"*/*/{pattern}")}
    assert found, pattern
    return sorted(found)


def read(path):
    return json.loads(path.read_text(encoding="utf-8"))


OF_SCRIPTS = [run for run in runs_with("checkpoint") if read(FIXTURES / run / "command.json")[0] in SCRIPTS]
OF_USERS = [run for run in runs_with("checkpoint") if run not in OF_SCRIPTS]


def run_again(run, folder, monkeypatch, *options):
    """Runs the stored command with more options through today's script, its workers as threads of this process.

    Returns the first pipeline's weights as --export would write them, which needs processes.
    """
    script, *words = read(FIXTURES / run / "command.json")
    stages, pipelines = map(int, words[words.index("--placement") + 1].removeprefix("local_").split("x"))
    shutil.copytree(FIXTURES / run / "checkpoint", folder / "checkpoint")
    outputs = ["--resume", folder / "checkpoint", "--out", folder / "out", "--runs", folder / "runs"]
    monkeypatch.chdir(ROOT)
    monkeypatch.setattr("sys.argv", [script, *words, *map(str, [*outputs, *options])])
    module = SCRIPTS[script]
    with mock.patch.multiple(recipe, join_world=mock.DEFAULT, train=mock.DEFAULT, report_failures=mock.DEFAULT) as seen:
        module.main()
    settings, task, _ = seen["train"].call_args.args
    weights = {}

    def collect(worker):
        if worker.world.pipeline == 0:
            state = worker.stage.state.model_state()
            weights.update({name.removeprefix("model."): tensor.detach().clone() for name, tensor in state.items()})

    with mock.patch("pipeline.train.run.write_trace", collect):
        train_in_threads(settings, task, stages=stages, pipelines=pipelines)
    return weights | {name: weights[owner] for name, owner in dict(task.model.ties).items()}


@pytest.mark.parametrize("run", OF_SCRIPTS)
def test_a_checkpoint_resumes_to_the_result_of_its_release(run, tmp_path, monkeypatch, capsys):
    weights = run_again(run, tmp_path, monkeypatch, "--max-steps", 8)
    output = capsys.readouterr().out
    assert "after 4 updates, with weights" in output and "left out" not in output, output
    curve = read(tmp_path / "out" / "summary.json")["curve"]
    stored = dcp.read_values(dcp.latest(tmp_path / "checkpoint"))["journal"]["curve"]
    assert curve[: len(stored)] == stored and curve[-1][0] == 8
    assert all(tensor.isfinite().all() for tensor in weights.values())
    if run.split("/")[1] not in ("preduce", "hetpipe"):  # whose results depend on timing
        torch.testing.assert_close(weights, load_file(FIXTURES / run / "result.safetensors"), rtol=0, atol=1e-5)


@pytest.mark.parametrize("run", OF_SCRIPTS)
def test_the_settings_of_a_checkpoint_are_restored(run):
    stored = dcp.read_values(dcp.latest(FIXTURES / run / "checkpoint"))["settings"]
    settings = restore_settings(stored)
    assert (settings.batch_size, settings.max_steps, settings.momentum) == (8, 4, 0.9)


def base_weights(with_adapters):
    frozen = {name: weight for name, weight in with_adapters.items() if ".base_layer." in name}
    return {name.removeprefix("base_model.model.").replace(".base_layer", ""): frozen[name] for name in frozen}


@pytest.mark.parametrize("run", OF_USERS)
def test_a_checkpoint_of_a_user_s_script_resumes_on_one_stage_to_the_result_of_its_release(run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(FIXTURES / run / "checkpoint", "checkpoint")
    assert read(dcp.latest("checkpoint") / "checkpoint.json")["format"] == (3 if run == "7a7ab9a0/lora" else 2)
    kind = read(FIXTURES / run / "command.json")[1]
    expected = load_file(FIXTURES / run / "result.safetensors")
    if kind == "lora":
        # A resume needs the very same base, and the last bits of seeded weights depend on the CPU.
        monkeypatch.setattr(user_script, "save_file", lambda _, path: save_file(base_weights(expected), path))
    reports = []
    load_report = States.load_report
    monkeypatch.setattr(States, "load_report", lambda *given: reports.append(load_report(*given)) or reports[-1])
    user_script.main(kind, "--max-steps", "8", "--resume", "checkpoint", "--export", "result.safetensors")
    assert [(set(each.left_out) - {"loop"}, each.reinitialised) for each in reports] == [(set(), ())]
    torch.testing.assert_close(load_file("result.safetensors"), expected, rtol=0, atol=1e-5)


def test_a_checkpoint_of_the_first_release_refuses_another_model(tmp_path, monkeypatch):
    with pytest.raises(UserError, match="was written with --untied False, but this run has True"):
        run_again("caf1492/sgd", tmp_path, monkeypatch, "--untied")


@pytest.mark.parametrize("run", runs_with("out/summary.json"))
def test_heturun_report_shows_a_summary(run, tmp_path):
    summary = read(FIXTURES / run / "out" / "summary.json")
    figures = read_run(FIXTURES / run / "out", warmup=1)
    assert figures.samples_per_s == summary["totals"]["samples_per_s"]
    assert [loss for _, loss in figures.curve] == [loss for _, loss in summary["curve"]]
    if run.endswith("preduce"):
        shares = [
            (each["mixing"]["waited_s"] + each["mixing"]["mixed_s"]) / each["seconds"] for each in summary["ranks"]
        ]
        assert figures.waited == pytest.approx(sum(shares) / 2) and figures.group >= 1
    if run == "caf1492/preduce":  # drawing takes seconds
        assert heturun(["report", str(FIXTURES / run / "out"), "--out", str(tmp_path)]) == 0
        assert "preduce/out" in (tmp_path / "table.md").read_text()


@pytest.mark.parametrize("run", runs_with("metrics.jsonl"))
def test_metrics_are_read(run):
    events = [json.loads(line) for line in (FIXTURES / run / "metrics.jsonl").read_text().splitlines()]
    windows = {event["update"]: event["loss"] for event in events if event["event"] == "window"}
    figures = read_run(FIXTURES / run / "metrics.jsonl", warmup=1)
    assert [loss for _, loss in figures.curve] == list(windows.values()) != []


def test_the_results_of_a_comparison_are_read_and_written_again_whole(tmp_path):
    folder = FIXTURES / "1cac1df" / "compare"
    save_comparison(tmp_path, read_comparison(folder))
    stored, written = read(folder / "results.json"), read(tmp_path / "results.json")
    assert written["format"] == 6 and read_comparison(tmp_path) == read_comparison(folder)
    for old, new in zip(stored.pop("results"), written["results"], strict=True):
        assert old.pop("figures").items() <= new["figures"].items() and old.items() <= new.items()
    assert stored.items() <= written.items()


@thorough(except_cases=["7ddd3acf-*", "e078bc71-*"])
@pytest.mark.parametrize(
    ("release", "seconds"),
    [
        ("7ddd3acf", ("1.38", "1.37")),
        ("4f0b6f8c", ("1.37", "1.47")),
        ("3738643f", ("1.31", "1.00")),
        ("b7731d82", ("1.25", "2.00")),
        ("be493c85", ("1.04", "1.00")),
        ("da5cbc89", ("0.402", "0.398")),
        ("e078bc71", ("1.06", "0.68")),
    ],
)
def test_a_comparison_with_a_target_is_continued_without_repeating_a_run(release, seconds, tmp_path, monkeypatch):
    stored = read(FIXTURES / release / "compare/results.json")
    (tmp_path / "compared").mkdir()
    shutil.copy(FIXTURES / release / "compare/results.json", tmp_path / "compared")
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    (tmp_path / "train_resnet.py").symlink_to(ROOT / "train_resnet.py")
    monkeypatch.chdir(tmp_path)
    assert heturun(COMPARED_TO_A_TARGET.split()) == 0
    assert not (tmp_path / "compared/trials").exists()
    table = (tmp_path / "compared/table.md").read_text()
    rows = [line.split("|") for line in table.splitlines() if "1 of 1" in line]
    assert [[cell.strip() for cell in row[1:4]] for row in rows] == [
        ["allreduce", "1 of 1", seconds[0]],
        ["preduce", "1 of 1", seconds[1]],
    ]
    save_comparison(tmp_path, read_comparison(tmp_path / "compared"))
    for old, new in zip(stored["results"], read(tmp_path / "results.json")["results"], strict=True):
        for validation in old["figures"]["validations"]:
            validation += [None] * (6 - len(validation))  # the first releases did not record the step and the epochs
        if old["figures"].get("settings", {}).get("layout") == "1 stage(s) x 2 pipeline(s)":
            old["figures"]["settings"]["layout"] = "1 stage x 2 pipelines"
        assert {name: new["figures"][name] for name in old["figures"]} == old["figures"]


@pytest.mark.integration
@pytest.mark.forkable
def test_partial_reduce_on_parquet_resumes_in_mid_epoch_with_the_batches_of_its_release(tmp_path):
    shutil.copytree(FIXTURES / "4f0b6f8c/parquet", tmp_path, dirs_exist_ok=True)
    shutil.copy(FIXTURES / PARQUET_SCRIPT, tmp_path)
    command = [sys.executable, PARQUET_SCRIPT, *PARQUET_FLAGS.split()]
    job = heturun_jobs.heturun("-w", "2", "--launcher", "local", *command, cwd=tmp_path)
    output = job.stdout + job.stderr
    assert job.returncode == 0 and "after 4 updates, with weights" in output and "warning" not in output, output
    before, after, trained = ((tmp_path / f"{name}.txt").read_text() for name in ("before", "after", "trained"))
    assert sorted(trained.splitlines()) == sorted(after.splitlines())
    assert sorted(map(int, (before + trained).split())) == list(range(64))


def test_the_shards_of_prepare_wiki_give_every_row_that_they_hold():
    folder = FIXTURES / "7ddd3acf/wiki/shards"
    splits = datasets.load("wiki", data_dir=str(folder), kind="tokens", sequence_length=8, vocab_size=32)
    for split, pattern in ((splits.train, "*_training_*"), (splits.val, "*_test_*")):
        stored = []
        for path in sorted(folder.glob(pattern)):
            with h5py.File(path) as shard:
                stored += shard["input_ids"][:].tolist()
        assert [split.inputs[index][0].tolist() for index in range(split.size)] == stored != []


@pytest.mark.parametrize("run", runs_with("trace"))
def test_a_trace_is_read_with_its_settings(run, tmp_path):
    folder = shutil.copytree(FIXTURES / run / "trace", tmp_path / "trace")  # the report writes plots into it
    recordings = read_recordings(folder)
    stored = [read(path)["report"]["spans"] for path in sorted(folder.iterdir())]
    assert [len(each.report.spans) for each in recordings] == [len(spans) for spans in stored]
    assert restore_settings(recordings[0].settings).preduce == run.endswith("preduce")
    assert "stage 0" in describe_traces([folder])


@pytest.mark.parametrize("run", runs_with("profile.json"))
def test_a_profile_decides_the_cut(run, tmp_path, monkeypatch, capsys):
    profile = shutil.copy(FIXTURES / run / "profile.json", tmp_path)
    with mock.patch(
        "pipeline.train.choices.partitioning.quick_block_costs", side_effect=AssertionError("measured anew")
    ):
        run_again(
            "caf1492/sgd", tmp_path, monkeypatch, "--partition", "balanced", "--profile", profile, "--max-steps", 5
        )
    assert "blocks per stage" in capsys.readouterr().out
    assert read(Path(profile)) == read(FIXTURES / run / "profile.json")


def test_today_s_files_have_a_format_number(tmp_path):
    recording = read_recordings(FIXTURES / "1cac1df" / "sgd" / "trace")[0]
    assert read(write_recording(tmp_path, recording))["format"] == 2
    write_chrome_trace(tmp_path / "trace.json", recording.report.spans)
    assert read(tmp_path / "trace.json")["format"] == 1
    write_reports(tmp_path, [recording.report], curve=(), validations=(), plots=False)
    assert read(tmp_path / "summary.json")["format"] == 2
    assert read_run(tmp_path, warmup=1).samples_per_s == recording.report.samples_per_s


@pytest.mark.parametrize(
    ("number", "complaint"),
    [
        (99, "format version 99 is too new .* upgrade heturun$"),
        ("1", "format version is '1', expected"),
        (0, "format version is 0, expected"),
    ],
)
@pytest.mark.parametrize(
    ("file", "reader"),
    [
        ("sgd/out/summary.json", lambda folder: read_run(folder, warmup=1)),
        ("compare/results.json", read_comparison),
        ("sgd/trace/pipeline-0-stage-0.json", read_recordings),
    ],
    ids=["summary", "results", "trace"],
)
def test_a_file_of_an_unknown_format_is_refused_in_one_line(file, reader, number, complaint, tmp_path):
    source = FIXTURES / "1cac1df" / file
    (tmp_path / source.name).write_text(json.dumps({**read(source), "format": number}))
    with pytest.raises(UserError, match=f"{source.name}: {complaint}"):
        reader(tmp_path)
