"""The lines of --log-style steps, the schedule's line, the global batch of live pipelines, and what a resume lists."""

import json
import re
import shlex
from pathlib import Path
from statistics import harmonic_mean

import pytest
import torch
from safetensors.torch import load_file

import heturun
from heturun.commands import export
from heturun.compare.metrics import extract_metrics
from pipeline.checkpointing.changed_options import changed_options
from pipeline.cli import parse_bert, parse_resnet
from pipeline.core import startup
from pipeline.loading.epochs import StepSchedule
from pipeline.replicas.elastic_collectives import skips_lost_shares
from pipeline.report.live_batch import LiveBatch
from pipeline.report.step_lines import TimeLeft
from pipeline.train.lr.description import describe_rates, warmup_warning
from pipeline.train.lr.schedules import make_learning_rate
from tests.helpers.log_capture import logged_lines
from tests.helpers.scripts.tiny_task import run_here, tiny_settings
from tests.helpers.threaded_jobs import task_for_threads, train_in_threads

PRESET = ["--preset", "resnet50-imagenet"]


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def events(path, kind):
    records = map(json.loads, Path(path).read_text().splitlines())
    return [record for record in records if record["event"] == kind]


def test_fit_prints_its_progress_in_one_style():
    inputs = torch.randn(16, 2)
    data = (inputs, torch.arange(16) % 2)
    with logged_lines() as lines:
        heturun.fit(torch.nn.Linear(2, 2), data, val=data, epochs=2, log_level="info")
    progress = [line.partition(" loss")[0].partition("_loss")[0] for line in lines if "loss " in line]
    assert progress[0] == "step 1/4, epoch 1/2:"
    assert progress[1:] == [f"step {2 * n}/4, epoch {n}/2:{kind}" for n in (1, 2) for kind in ("", " eval")]


def test_a_preset_chooses_the_new_lines_and_one_option_overrides_it():
    assert parse_resnet(PRESET).logs_steps and parse_resnet(["--log-style", "steps"]).logs_steps
    assert not parse_resnet([]).logs_steps and not parse_resnet([*PRESET, "--log-style", "sdpipe"]).logs_steps


def test_a_run_counts_steps_and_epochs_from_one_and_validates_in_one_line(tmp_path):
    with logged_lines() as lines:
        run_here(tmp_path, log_style="steps", accumulate=2, warmup_epochs=None, warmup_steps=2, lr_schedule="constant")
    text = "\n".join(lines)
    assert not re.search(r"TRAIN|EVAL|Speed|Training|iteration", text)
    assert "the run has 6 steps, 3 per epoch; the learning rate peaks at 0.05 after a warm-up of 2 steps" in text

    progress = re.findall(r"step (\d)/6, epoch (\d)/2: loss (\S+), acc \S+, lr (\S+), \S+ samples/s, \d+s left", text)
    assert [(int(step), int(epoch), float(lr)) for step, epoch, _, lr in progress] == [
        *((1, 1, 0.025), (2, 1, 0.05), (3, 1, 0.05)),
        *((4, 2, 0.05), (5, 2, 0.05), (6, 2, 0.05)),
    ]
    recorded = [window["loss"] for window in events("metrics.jsonl", "window")]
    assert [float(loss) for _, _, loss, _ in progress] == pytest.approx(recorded, rel=1e-3)
    validations = re.findall(r"step (\d)/6, epoch \d/2: eval_loss \S+, eval_acc \S+$", text, re.MULTILINE)
    assert validations == ["3", "6"]

    read = extract_metrics(log=text, warmup=0)
    speeds = [window["samples_per_s"] for window in events("metrics.jsonl", "window")]
    assert read.samples_per_s == pytest.approx(harmonic_mean(speeds[1:]), rel=0.01)
    assert read.validation == pytest.approx(events("metrics.jsonl", "validation")[-1]["loss"], rel=1e-4)


def test_the_time_left_follows_the_recent_speed_and_counts_pauses():
    clock_s = 0.0
    time_left = TimeLeft(1000, lambda: clock_s)
    assert time_left.after_window(10, trained_s=30.0, window_batches=10, window_s=30.0) == 990 * 3

    trained_s = 30.0
    for batches in range(20, 501, 10):
        window_s = 10.0 if batches <= 300 else 20.0  # a pipeline is lost
        trained_s += window_s
        clock_s += 1.5 * window_s
        left_s = time_left.after_window(batches, trained_s=trained_s, window_batches=10, window_s=window_s)
    assert left_s == pytest.approx(500 * 2 * 1.5)


def test_a_lost_and_a_returning_pipeline_each_get_a_line_and_the_updates_are_counted():
    batch = LiveBatch(StepSchedule(batches_per_epoch=200, epochs=1, accumulate=4), (8, 8), 64)
    lines = {step: batch.see(step, (0,) if 10 <= step < 30 else (0, 1)) for step in range(1, 51)}
    assert [step for step, line in lines.items() if line] == [10, 30]
    assert lines[10].startswith("the global batch is now 32, with 1 of 2 pipelines")
    assert lines[10].endswith("the 40 steps left take about 80 updates")
    assert lines[30] == "the global batch is 64 again, with 2 of 2 pipelines"
    assert batch.closing_line().startswith("the 50 steps took about 70 updates")

    batch.joined()  # it may now be the one that logs
    assert batch.see(50, (0, 1)) == lines[30]


def test_the_steps_left_do_not_count_from_an_old_batch_that_a_lost_pipeline_hands_back():
    batch = LiveBatch(StepSchedule(batches_per_epoch=600, epochs=1), (8, 8), 16)
    batch.see(166, (0, 1))
    assert batch.see(57, (0,)).endswith("the 434 steps left take about 868 updates")


@pytest.mark.parametrize(("flags", "updates"), [("--preduce", 90), ("--local-sgd", 90), ("--sync d_psgd", 50)])
def test_steps_take_no_more_updates_where_a_lost_pipelines_samples_are_skipped(flags, updates):
    skips = skips_lost_shares(parse_resnet(flags.split()))
    batch = LiveBatch(StepSchedule(batches_per_epoch=50, epochs=1), (8, 8), 16, skips=skips)
    assert ("are skipped" in batch.see(10, (0,))) == (updates == 50)
    batch.reach(50)
    assert 50 + batch.extra_updates == updates


def schedule_of(flags, parse=parse_resnet):
    settings = parse(shlex.split(flags))
    steps = StepSchedule(batches_per_epoch=100, epochs=settings.epochs, max_updates=settings.max_steps)
    length = settings.max_steps if settings.steps_set_length else None
    return settings, steps, make_learning_rate(settings, updates_per_epoch=100, length=length)


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        ("--preset resnet50-imagenet", "2.048 after a warm-up of 800 steps, and ends at 7.52e-08 (--lr-schedule cos"),
        ("--epochs 5 --warmup-steps 0", "the learning rate stays at 0.1"),
        ("--preset resnet50-imagenet --epochs 5", "rises to 1.28, in a warm-up of 800 steps"),
        ("--lr-schedule pieces --lr-pieces 23:0.15:3/46:3:0.15 --epochs 46 --warmup-steps 0", "peaks at 3, without"),
    ],
)
def test_the_schedule_is_stated_with_the_rates_that_the_run_reaches(flags, text):
    assert text in describe_rates(*schedule_of(flags))


@pytest.mark.parametrize(
    ("flags", "remedy"),
    [
        ("--preset resnet50-imagenet --epochs 5", "--warmup-steps 50"),
        ("--preset resnet50-imagenet --epochs 15", "--warmup-steps 150"),
        ("--preset resnet50-imagenet --epochs 16", None),
        ("--preset resnet50-imagenet --max-steps 200", "--warmup-steps 20 --steps-set-length"),
        ("--epochs 1", "--warmup-steps 10"),
        ("--max-steps 5", None),
    ],
)
def test_a_warm_up_of_over_half_the_run_is_mended_by_the_flag_that_its_warning_names(flags, remedy):
    warning = warmup_warning(*schedule_of(flags)[:2])
    assert warning.partition("; use ")[2] == (remedy or "")
    if remedy:
        settings, steps, rate_at = schedule_of(f"{flags} {remedy}")
        assert not warmup_warning(settings, steps)
        assert max(map(rate_at, range(steps.total_updates))) == settings.learning_rate


def test_a_resume_lists_what_matters_to_training_and_nothing_else():
    stored = parse_bert(shlex.split("--preduce --max-steps 9 --no-decay-norm-bias --adam-betas 0.9,0.98")).to_values()
    same = "--sync preduce --max-steps 9 --no-decay-norm-bias --adam-betas 0.9,0.98 --out o --placement 2x1 --compile"
    assert changed_options(stored, parse_bert(same.split())) == []
    assert changed_options(stored, parse_bert(["--clip-grad-norm", "1"])) == [
        "--sync allreduce (was preduce)",
        "no --max-steps (was 9)",
        "--adam-betas 0.9,0.999 (was 0.9,0.98)",
        "no --no-decay-norm-bias (was set)",
        "--clip-grad-norm 1 (was not given)",
    ]


def test_a_resume_without_its_preset_warns_and_the_printed_command_exports(tmp_path):
    saved = str(tmp_path / "my run")
    run_here(tmp_path, checkpoint=saved, epochs=1, preset="own.yml", weight_decay=0.25)
    with logged_lines() as lines:
        run_here(tmp_path, checkpoint=saved, resume="", export="direct.safetensors")
    (warning,) = [line for line in lines if "differ from the checkpoint" in line]
    assert "--epochs 2 (was 1), --weight-decay 0.0005 (was 0.25)" in warning and "pass --preset own.yml" in warning
    assert "heturun export" not in "".join(lines)

    with logged_lines() as lines:
        run_here(tmp_path, checkpoint=saved, resume="")
    (command,) = re.findall("run: heturun export (.*)", "\n".join(lines))
    assert export.main(shlex.split(command)) == 0
    torch.testing.assert_close(load_file("out/model/model.safetensors"), load_file("direct.safetensors"))


def test_float16_logs_its_scale_and_leaves_skipped_batches_out_of_the_mean():
    inputs = torch.linspace(0.001, 0.002, 8).reshape(8, 1)
    inputs[5] = 1e6  # beyond float16
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.ones_(model.weight)

    def loss(model, batch):
        return model(batch[0]).float().mean() / 16

    options = {"batch_size": 1, "amp": "fp16", "learning_rate": 0, "device": "cpu", "metrics": "metrics.jsonl"}
    with logged_lines() as lines:
        heturun.fit(model, (inputs, inputs), loss=loss, log_style="steps", log_level="info", **options)
    expected = inputs[inputs < 1].mean().item() / 16
    (epoch,) = events("metrics.jsonl", "train")
    (window,) = events("metrics.jsonl", "window")
    assert (epoch["loss"], window["loss"]) == pytest.approx((expected, expected), rel=2e-3)
    assert (window["loss_scale"], window["skipped_updates"]) == (32768, 1)
    assert "loss scale 32768, 1 skipped" in "".join(lines)


def test_an_update_that_replicas_skip_together_counts_once(tmp_path):
    """The gradient is beyond float16 at any of these scales, so all four updates are skipped."""
    model = torch.nn.Linear(1, 1)
    settings = tiny_settings(tmp_path, sync="ef_sgd", compressor="bf16", amp="fp16", epochs=1, no_plots=True)
    inputs = torch.ones(64, 1)
    task = task_for_threads(
        model, (inputs, inputs), settings, loss=lambda model, batch: 1e4 * model(batch[0]).float().mean()
    )
    train_in_threads(settings, task, pipelines=2)
    assert [window["skipped_updates"] for window in events("metrics.jsonl", "window")][-1] == 4


def test_an_evaluation_names_its_step_and_no_length(tmp_path):
    run_here(tmp_path, checkpoint="saved", max_steps=2, no_plots=True)
    with logged_lines() as lines:
        run_here(tmp_path, resume="saved", evaluate=True, log_style="steps")
    assert [line for line in lines if line.startswith("step 2: eval_loss")]


def test_a_slow_phase_says_how_far_it_has_come(monkeypatch):
    now_s = 0.0
    monkeypatch.setattr(startup, "perf_counter", lambda: now_s)
    with logged_lines() as lines:
        with startup.startup_phase("measuring"):
            for block in range(1, 8):
                now_s += 2.0
                startup.count_progress(block, 7)
        now_s += 60.0
        startup.count_progress(1, 7)
    assert [line for line in lines if " of " in line] == ["measuring: 3 of 7", "measuring: 6 of 7"]
