"""Single-process training: determinism, bit-exact resume, printed lines, output files and the step schedule."""

import json
import re
import shutil
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from safetensors.torch import load_file
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from pipeline.checkpointing import dcp
from pipeline.cluster.world import join_world
from pipeline.errors import UserError
from pipeline.loading.epochs import StepSchedule
from pipeline.models.criterion import Classification
from pipeline.models.layered import build_whole
from pipeline.train.run import train
from pipeline.zoo.mlp import mlp
from tests.conftest import thorough
from tests.helpers.blocks import load_full_state
from tests.helpers.scripts.tiny_task import Points, losses, run_here, tiny_settings, tiny_task


def state(directory: Path, step: int) -> dict[str, torch.Tensor]:
    folder = directory / f"step-{step:08d}"
    tensors = {name: torch.zeros(shape) for name, shape in dcp.read_shapes(folder).items()}
    dcp.load(folder, tensors)
    return tensors


@thorough(except_cases=["pipedream", "1f1b"])
@pytest.mark.parametrize("schedule", ["gpipe", "1f1b", "interleaved", "pipedream", "dp"])
def test_the_same_seed_gives_the_same_curve_twice(tmp_path: Path, schedule: str) -> None:
    for name in ("a", "b"):
        microbatches = 2 if schedule in ("gpipe", "1f1b", "interleaved") else None
        run_here(tmp_path / name, pipeline=schedule, microbatches=microbatches, task={"dropout": 0.2})
    assert losses(tmp_path / "a") == losses(tmp_path / "b")
    run_here(tmp_path / "c", seed=1, task={"dropout": 0.2})
    assert losses(tmp_path / "c") != losses(tmp_path / "a")


@thorough(except_cases=["sgd-3"])
@pytest.mark.parametrize(
    ("optimizer", "stop"),
    [
        ("sgd", 3),
        ("sgd", 6),
        *product(("adamw", "lars", "lamb", "lbsgd"), (7,)),
        ("sgd", 7),
        ("adamw", 3),
        ("adamw", 6),
    ],
)
def test_resumed_run_matches_the_uninterrupted_run_bit_for_bit(tmp_path: Path, optimizer: str, stop: int) -> None:
    task: dict[str, Any] = {"batchnorm": True, "dropout": 0.2}
    options: dict[str, Any] = {"checkpoint_every": 1, "keep": 99, "optimizer": optimizer, "task": task}
    run_here(tmp_path / "whole", checkpoint=str(tmp_path / "one"), **options)
    run_here(tmp_path / "begun", checkpoint=str(tmp_path / "two"), max_steps=stop, **options)
    run_here(tmp_path / "resumed", checkpoint=str(tmp_path / "two"), resume="", **options)
    assert losses(tmp_path / "resumed") == losses(tmp_path / "whole")
    one = state(tmp_path / "one", 12)
    two = state(tmp_path / "two", 12)
    assert one.keys() == two.keys()
    assert all(torch.equal(one[name], two[name]) for name in one)


def test_resume_with_more_stages_per_worker_is_bit_exact(tmp_path: Path) -> None:
    options: dict[str, Any] = {"task": {"batchnorm": True, "dropout": 0.2}, "optimizer": "adamw"}
    run_here(tmp_path / "whole", checkpoint=str(tmp_path / "one"), **options)
    options |= {"checkpoint": str(tmp_path / "two")}
    run_here(tmp_path / "begun", pipeline="interleaved", max_steps=3, **options)
    run_here(tmp_path / "on", pipeline="gpipe", max_steps=7, resume="", **options)
    run_here(tmp_path / "end", pipeline="interleaved", stages_per_worker=4, resume="", **options)
    assert losses(tmp_path / "end") == losses(tmp_path / "whole")
    one = state(tmp_path / "one", 12)
    two = state(tmp_path / "two", 12)
    assert one.keys() == two.keys() and all(torch.equal(one[name], two[name]) for name in one)


def test_resumed_run_reports_metrics_of_the_whole_epoch(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    options: dict[str, Any] = {"checkpoint": str(tmp_path / "kept"), "checkpoint_every": 1}
    run_here(tmp_path / "whole")
    whole = re.findall(r"1 TRAIN loss \S+ acc \S+", capsys.readouterr().out)
    run_here(tmp_path / "begun", max_steps=8, **options)
    capsys.readouterr()
    run_here(tmp_path / "resumed", resume="", **options)
    text = capsys.readouterr().out
    assert "after 8 updates" in text
    assert re.findall(r"1 TRAIN loss \S+ acc \S+", text) == whole


def test_resume_with_a_different_thread_count_warns_about_rounding(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    options: dict[str, Any] = {"checkpoint": str(tmp_path / "kept"), "checkpoint_every": 1}
    run_here(tmp_path / "begun", max_steps=2, **options)
    before = torch.get_num_threads()
    torch.set_num_threads(before + 1)
    try:
        run_here(tmp_path / "resumed", max_steps=3, resume="", **options)
    finally:
        torch.set_num_threads(before)
    assert re.search(
        f"written with {before} threads? per process, but this run has {before + 1}", capsys.readouterr().out
    )
    run_here(tmp_path / "again", max_steps=2, **options | {"checkpoint": str(tmp_path / "other")})
    run_here(tmp_path / "same", max_steps=3, resume="", **options | {"checkpoint": str(tmp_path / "other")})
    assert "per process, but this run has" not in capsys.readouterr().out


def test_log_lines_match_the_sdpipe_and_mxnet_formats(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run_here(tmp_path)
    lines = capsys.readouterr().out.splitlines()
    assert "Training 2 epoch, each epoch runs 6 iteration" in lines
    number = r"\d+\.\d{4}"
    assert any(
        re.fullmatch(rf"1 TRAIN loss {number} acc {number} lr \d\.\d\de[-+]\d\d, time {number}", line) for line in lines
    )
    assert any(re.fullmatch(rf"1 EVAL  loss {number} acc {number}", line) for line in lines)
    assert any(
        re.fullmatch(r"Epoch\[1\] Batch \[4\]\tSpeed: \d+\.\d\d samples/sec\taccuracy=\d\.\d{6}", line)
        for line in lines
    )


@pytest.mark.parametrize("eval_steps", [None, 6])
def test_a_metric_that_those_lines_lack_is_printed_once(tmp_path, capsys, eval_steps):
    task = replace(tiny_task(), criterion=Classification(top_k=(3,)))
    weights = tmp_path / "weights.safetensors"
    settings = tiny_settings(tmp_path, epochs=100, max_steps=6, eval_steps=eval_steps, export=str(weights))
    train(settings, task, join_world(None, timeout_s=60, directory=tmp_path))
    output = capsys.readouterr().out
    layers = build_whole(task.model, 0)
    load_full_state(task.model, list(layers.links), load_file(weights))
    scores = layers(task.val.inputs.rows)
    hits = scores.topk(3).indices == task.val.targets.rows[:, None]
    assert re.findall(r"eval_acc3 ([\d.]+)", output) == [f"{int(hits.sum()) / 21:.5g}"]
    assert "step 6: train_acc3 0." in output and "Training 1 epoch," in output


def test_a_resumed_run_continues_its_tensorboard_curve_and_a_branch_begins_its_own(tmp_path, monkeypatch):
    start_times = iter("abcd")
    monkeypatch.setattr("pipeline.train.loop.fit_loop.run_name", lambda name, now: name or next(start_times))
    kept = tmp_path / "kept"
    run_here(tmp_path, checkpoint=str(kept), max_steps=4)
    run_here(tmp_path, resume=str(kept), max_steps=8)  # like a run that is killed before its next checkpoint
    run_here(tmp_path, checkpoint=str(tmp_path / "branch"), resume=str(kept), max_steps=6)
    run_here(tmp_path, checkpoint=str(kept), resume="", max_steps=10)
    run_here(tmp_path, checkpoint=str(kept), resume="", name="mine")
    steps = {
        run.name: [point.step for point in EventAccumulator(str(run)).Reload().Scalars("Performance/loss")]
        for run in (tmp_path / "runs").iterdir()
    }
    assert steps == {"a": [2, 4, 6, 8, 10], "c": [6], "mine": [12]}


def test_a_resume_warns_of_another_synchroniser_but_not_of_another_spelling(tmp_path, capsys):
    for step, choice in enumerate([{"preduce": True}, {"sync": "preduce"}, {"adpsgd": True}, {}], 1):
        run_here(tmp_path, checkpoint=str(tmp_path / "kept"), resume="", max_steps=step, **choice)
    changes = re.findall(r"warning: the synchroniser changes from (\w+) in \S+ to (\w+)", "".join(capsys.readouterr()))
    assert changes == [("preduce", "adpsgd"), ("adpsgd", "allreduce")]


def test_metrics_are_json_lines_with_one_event_each(tmp_path: Path) -> None:
    run_here(tmp_path)
    rows = [json.loads(line) for line in (tmp_path / "metrics.jsonl").read_text().splitlines()]
    events = [row["event"] for row in rows]
    assert events.count("train") == 2 and events.count("validation") == 2 and events.count("window") == 6
    validation = next(row for row in rows if row["event"] == "validation")
    assert validation["samples"] == 21  # every sample once, though 21 is not a multiple of the batch
    assert {"samples_per_s", "step_s", "bubble", "memory_bytes"} <= next(
        r for r in rows if r["event"] == "window"
    ).keys()


def test_last_checkpoints_are_kept_and_plots_are_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("HETURUN_NO_PLOTS")
    run_here(tmp_path, checkpoint=str(tmp_path / "kept"), checkpoint_every=1, keep=2)
    assert sorted(path.name for path in (tmp_path / "kept").glob("step-*")) == ["step-00000011", "step-00000012"]
    for name in ("timeline.png", "loss.png", "summary.txt", "trace.json"):
        assert (tmp_path / "out" / name).stat().st_size > 100


@pytest.mark.parametrize(("flag", "variable"), [(True, "0"), (False, "1")])
def test_no_plots_leaves_out_only_the_plots(
    flag: bool, variable: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HETURUN_NO_PLOTS", variable)
    run_here(tmp_path, max_steps=2, no_plots=flag)
    assert {path.name for path in (tmp_path / "out").iterdir()} - {"warnings.txt"} == {
        "summary.txt",
        "summary.json",
        "trace.json",
    }


def test_max_steps_counts_updates_and_validates_at_the_end(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run_here(tmp_path, max_steps=2, accumulate=2)
    assert len(losses(tmp_path)) == 2
    assert "0 EVAL" in capsys.readouterr().out


def test_the_exported_model_is_the_trained_one(tmp_path: Path) -> None:
    target = tmp_path / "model.safetensors"
    run_here(tmp_path, checkpoint=str(tmp_path / "kept"), export=str(target))
    exported = load_file(target)
    trained = state(tmp_path / "kept", 12)
    model = mlp(inputs=12, width=16, depth=8, num_classes=5, activation="tanh")
    assert exported.keys() == {name.removeprefix("model.") for name in trained if name.startswith("model.")}
    assert all(torch.equal(tensor, trained[f"model.{name}"]) for name, tensor in exported.items())
    assert len(list(build_whole(model, 0).parameters())) == len(exported)
    assert not Path(f"{target}.parts").exists()


def test_validation_loss_matches_the_exported_model_in_eval_mode(tmp_path: Path) -> None:
    target = tmp_path / "model.safetensors"
    run_here(tmp_path, export=str(target), task={"batchnorm": True, "dropout": 0.3})
    model = mlp(inputs=12, width=16, depth=8, num_classes=5, activation="tanh", batchnorm=True, dropout=0.3)
    chain = build_whole(model, 0).eval()
    load_full_state(model, list(chain.links), load_file(target))
    points = Points.make(21, 2)
    with torch.no_grad():
        loss = torch.nn.functional.cross_entropy(chain(points.inputs.rows), points.targets.rows)
    rows = [json.loads(line) for line in (tmp_path / "metrics.jsonl").read_text().splitlines()]
    reported = [row["loss"] for row in rows if row["event"] == "validation"][-1]
    assert reported == pytest.approx(float(loss), rel=1e-5)


def test_training_learns(tmp_path: Path) -> None:
    run_here(tmp_path, epochs=30, pipeline="pipedream", microbatches=None)
    curve = losses(tmp_path)
    assert sum(curve[-6:]) / 6 < 0.7 * sum(curve[:6]) / 6


def test_resume_with_another_seed_or_other_data_or_a_missing_directory_is_rejected(tmp_path: Path) -> None:
    kept = str(tmp_path / "kept")
    run_here(tmp_path, checkpoint=kept, max_steps=2)
    with pytest.raises(UserError, match=r"written with --seed \d+, but this run has 4"):
        run_here(tmp_path, resume=kept, seed=4)
    with pytest.raises(UserError, match="with 44 training samples, but this run has 45"):
        run_here(tmp_path, resume=kept, task={"train_size": 45})
    with pytest.raises(UserError, match="nowhere"):
        run_here(tmp_path, resume=str(tmp_path / "nowhere"))
    shutil.rmtree(kept)


def test_settings_of_a_short_run_are_valid(tmp_path: Path) -> None:
    assert tiny_settings(tmp_path).num_microbatches == 2


def test_step_schedule_has_sync_points_only_where_something_is_due() -> None:
    every = StepSchedule(batches_per_epoch=5, epochs=2, accumulate=2, checkpoint_every=2)
    assert every.updates_per_epoch == 3 and every.total_updates == 6 and every.total_batches == 10
    assert [every.batch_after(n) for n in range(7)] == [0, 2, 4, 5, 7, 9, 10]
    assert [every.updates_after(every.batch_after(n)) for n in range(7)] == list(range(7))
    assert [every.next_sync_point(n) for n in (0, 4, 5, 7)] == [4, 5, 7, 10]
    free = StepSchedule(batches_per_epoch=5, epochs=4, validate_every=0)
    assert free.next_sync_point(0) == 20
    rare = StepSchedule(batches_per_epoch=5, epochs=4, validate_every=3, max_updates=17)
    assert [rare.next_sync_point(0), rare.next_sync_point(15)] == [15, 17]
    assert rare.validates(17) and not rare.validates(10)
    agreeing = StepSchedule(batches_per_epoch=5, epochs=4, validate_every=0, syncs_at_epoch_end=True)
    assert [agreeing.next_sync_point(n) for n in (0, 5, 15)] == [5, 10, 20]


step_schedules = st.builds(
    StepSchedule,
    batches_per_epoch=st.integers(1, 12),
    epochs=st.integers(1, 5),
    accumulate=st.integers(1, 5),
    max_updates=st.none() | st.integers(1, 30),
    validate_every=st.integers(0, 3),
    checkpoint_every=st.none() | st.integers(0, 9),
)


@given(step_schedules, st.integers(0, 60))
def test_next_sync_point_is_the_first_update_with_a_validation_or_checkpoint(
    step_schedule: StepSchedule, updates: int
) -> None:
    begin = min(updates, step_schedule.total_updates)
    ends = (step_schedule.batch_after(update) for update in range(begin + 1, step_schedule.total_updates + 1))
    due = (end for end in ends if step_schedule.validates(end) or step_schedule.checkpoints(end))
    assert step_schedule.next_sync_point(step_schedule.batch_after(begin)) == next(due, step_schedule.total_batches)


def test_a_last_batch_of_one_sample_is_left_out_where_batchnorm_could_not_use_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for name, batchnorm, updates in (("with", True, 10), ("without", False, 12)):
        run_here(tmp_path / name, microbatches=2, task={"batchnorm": batchnorm, "train_size": 43})
        assert len(losses(tmp_path / name)) == updates, "43 = 5 * 8 + 3, which would be cut into 2 and 1"
        assert ("3 of 43 samples are dropped" in capsys.readouterr().out) == batchnorm
    with pytest.raises(UserError, match=r"8 cannot be split into 5 micro-batches of 2 .* --microbatches 4 or fewer"):
        run_here(tmp_path, microbatches=5, task={"batchnorm": True})
