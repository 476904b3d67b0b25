"""Metrics, predictions, the best checkpoint, early stopping and callbacks, in one process."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.testing import assert_close

import heturun
from pipeline.errors import UserError
from pipeline.loading.epochs import Segments, StepSchedule
from pipeline.models.layered import Block, LayeredModel
from pipeline.train.evaluation.best_weights import BestWeights
from pipeline.train.saving.stateful import States
from tests.conftest import thorough
from tests.helpers.scripts.evaluation_script import HELD_OUT, Recorder, assert_predicts, fit, plain_metrics
from tests.helpers.scripts.own_loop import ROWS, make_model, pad, token_loss

X = torch.linspace(-1, 1, 28).view(7, 4).sin()
Y = torch.tensor([-100, -100, 0, 1, 2, 1, 0])


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def saved_steps():
    return sorted(int(path.name[5:13]) for path in Path("ck").glob("step-*"))


def scripted(*values):
    """Return a `compute_metrics` that gives these scores in turn."""
    left = iter(values)
    return lambda found: {"score": next(left)}


def test_metrics_are_those_of_the_whole_set_and_reach_the_log():
    model = make_model()
    result = fit(model, test=HELD_OUT, batch_size=6, microbatches=3, eval_steps=0.4, metrics="log.jsonl")
    expected = plain_metrics(model, HELD_OUT, "eval_") | plain_metrics(model, HELD_OUT, "test_")
    assert result.metrics == pytest.approx(expected, abs=1e-5)
    assert_predicts(result.predictions, model, HELD_OUT)
    lines = [each for each in map(json.loads, Path("log.jsonl").read_text().splitlines()) if "eval_accuracy" in each]
    assert [each["update"] for each in lines] == [6, 12, 13]
    assert lines[-1]["eval_accuracy"] == result.metrics["eval_accuracy"]


@pytest.mark.parametrize("test", [X, (X,), (X, Y)])
def test_pairs_are_predicted_with_and_without_labels_and_with_nothing_to_count(test):
    model = nn.Linear(4, 3)
    seen = []
    metrics = lambda found: seen.append(found) or {}  # noqa: E731
    result = heturun.fit(model, (X, Y), val=(X, Y), test=test, batch_size=2, compute_metrics=metrics)
    assert_close(result.predictions, model(X).detach().numpy())
    assert_close(tuple(seen[0]), (result.predictions, Y.numpy()))
    assert list(result.metrics) == ["eval_loss", *(["test_loss"] if len(test) == 2 else [])]


def test_hand_written_blocks_have_metrics_and_predictions_too():
    model = nn.Linear(4, 3)
    seen = []
    pairs = list(zip(X, Y.clamp(min=0), strict=True))
    blocks = LayeredModel("linear", (Block("only", "", lambda: model),), 0, 0, lambda size: (X[:size],))
    metrics = lambda found: seen.append(found) or {}  # noqa: E731
    result = heturun.fit(blocks, pairs, val={"a": pairs}, test=pairs, batch_size=2, compute_metrics=metrics)
    weights = {name.rpartition(".")[2]: value for name, value in result.weights.items()}
    assert_close(result.predictions, F.linear(X, weights["weight"], weights["bias"]).numpy())
    assert_close(tuple(seen[0]), (result.predictions, Y.clamp(min=0).numpy()))


def test_a_timed_checkpoint_is_written_although_every_step_ends_with_a_validation():
    fit(checkpoint="ck", checkpoint_every="0.001s", eval_steps=1, max_steps=3)
    assert saved_steps() == [1, 2, 3]


def test_a_dict_is_one_data_set_if_it_has_the_columns_of_the_training_data():
    rows = [{"pair": {"x": x, "y": x.sum()}} for x in X]
    loss = lambda model, batch: F.mse_loss(model(batch["pair"]["x"])[:, 0], batch["pair"]["y"])  # noqa: E731
    columns = {"pair": [row["pair"] for row in rows]}
    named = {"a": rows, "b": rows}
    keys = [
        list(heturun.fit(nn.Linear(4, 1), rows, val=val, loss=loss, batch_size=7).metrics) for val in (columns, named)
    ]
    assert keys == [["eval_loss"], ["eval_a_loss", "eval_b_loss"]]


def test_a_model_of_transformers_and_its_early_stopping_follow_trainers_conventions():
    from transformers import BertConfig, BertForTokenClassification, EarlyStoppingCallback

    sizes = {"hidden_size": 8, "num_attention_heads": 1, "num_hidden_layers": 1, "intermediate_size": 8}
    model = BertForTokenClassification(BertConfig(vocab_size=23, num_labels=23, **sizes))
    seen = []

    def collate(rows):
        batch = pad(rows)
        return {"input_ids": batch["tokens"], "attention_mask": batch["labels"] >= 0, "labels": batch["labels"]}

    def run(score, **options):
        metrics = lambda found: seen.append(found) or {"score": score}  # noqa: E731
        options |= {"callbacks": [EarlyStoppingCallback(3)], "metric_for_best_model": "score", "checkpoint": "ck"}
        return heturun.fit(model, ROWS, val=HELD_OUT, collate=collate, compute_metrics=metrics, eval_steps=1, **options)

    assert run(1.0, max_steps=2, batch_size=4).steps == 2
    assert run(0.5, max_steps=9, batch_size=4, resume=True).steps == 4
    batch = collate(HELD_OUT)
    (logits, labels) = seen[-1]
    real = batch["attention_mask"]
    assert_close(logits[real], model.eval()(**batch).logits[real].detach().numpy())
    assert np.array_equal(labels, batch["labels"]) and (logits[-1, len(HELD_OUT[-1]) :] == -100).all()


def test_the_best_checkpoint_patience_and_callbacks_survive_a_resume():
    options = {"eval_steps": 2, "checkpoint": "ck", "keep": 1, "metric_for_best_model": "score"}
    options |= {"early_stopping_patience": 2, "load_best_model_at_end": True, "resume": True}
    at_best = make_model()
    model = make_model()
    recorder = Recorder()
    fit(at_best, max_steps=4)
    fit(compute_metrics=scripted(0.1, 0.7, 0.6, 0.5), max_steps=7, callbacks=[Recorder()], **options)
    assert saved_steps() == [4, 7]  # the validation at 7 is not periodic, and costs no patience
    result = fit(model, compute_metrics=scripted(0.7), max_steps=30, callbacks=[recorder], **options)
    assert (result.steps, result.best_metric, result.metrics["eval_score"]) == (8, 0.7, 0.7)
    assert Path(result.best_model_checkpoint).name == "step-00000004" and saved_steps() == [4, 8]
    assert recorder.steps("evaluate") == [2, 4, 6, 7, 8]
    assert_close(model.state_dict(), at_best.state_dict(), atol=0, rtol=0)
    again = fit(compute_metrics=scripted(), max_steps=30, **options)
    assert (again.steps, again.metrics) == (8, result.metrics)
    shutil.rmtree("ck/step-00000004")
    assert fit(compute_metrics=scripted(), max_steps=30, **options).best_model_checkpoint is None


def test_without_checkpoints_the_best_weights_are_kept_in_memory():
    at_best = make_model()
    model = make_model()
    fit(at_best, max_steps=4)
    options = {"eval_steps": 2, "metric_for_best_model": "score", "load_best_model_at_end": True}
    result = fit(model, compute_metrics=scripted(0.1, 0.7, 0.6), max_steps=6, **options)
    assert (result.steps, result.metrics["eval_score"], result.best_model_checkpoint) == (6, 0.7, None)
    assert_close(model.state_dict(), at_best.state_dict(), atol=0, rtol=0)


def test_a_replica_that_joins_gets_the_best_weights_that_are_in_memory(monkeypatch):
    restore = BestWeights.restore

    def restore_from_copy(own):
        tensors = own.tensors()
        values = {own.name: own.values()}
        own.load({}, {})
        States([own]).copy_from(tensors, values)
        assert own.step == 2
        restore(own)

    monkeypatch.setattr(BestWeights, "restore", restore_from_copy)
    model = make_model()
    result = fit(model, max_steps=4, eval_steps=2, greater_is_better=True, load_best_model_at_end=True)
    assert result.metrics == pytest.approx(plain_metrics(model, HELD_OUT, "eval_"), abs=1e-5)


@thorough(except_cases=["save-*"])
@pytest.mark.parametrize(("event", "step"), [("log", 3), ("evaluate", 4), ("save", 5)])
def test_a_callback_stops_the_run_at_its_event_and_a_resume_continues(event, step):
    options = {"disp_batches": 3, "eval_steps": 4, "checkpoint": "ck", "checkpoint_every": 5, "resume": True}
    whole = make_model()
    resumed = make_model()
    fit(whole)
    assert fit(callbacks=[Recorder(event, 1)], **options).steps == step == saved_steps()[-1]
    fit(resumed, **options)
    assert_close(resumed.state_dict(), whole.state_dict(), atol=0, rtol=0)


def test_the_log_has_the_gradient_norm_and_the_speed_in_tokens():
    model = make_model()
    recorder = Recorder()
    token_loss(model, pad(ROWS)).backward()
    fit(callbacks=[recorder], batch_size=len(ROWS), microbatches=1, clip_grad_norm=0.01)
    logs = recorder.events[0][2]
    assert logs["grad_norm"] == pytest.approx(nn.utils.clip_grad_norm_(model.parameters(), 1).item(), rel=1e-5)
    assert logs["tokens_per_second"] == pytest.approx(logs["samples_per_second"] * max(map(len, ROWS)))
    assert (logs["learning_rate"], logs["epoch"]) == (0.01, 1.0)


@thorough(except_cases=["options0-*"])
@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"compute_metrics": lambda found: 1 / 0}, ZeroDivisionError, "division"),
        ({"preprocess_logits_for_metrics": lambda logits, labels: {}["a"]}, KeyError, "a"),
        ({"compute_metrics": lambda found: 0.5}, UserError, "return a dict of numbers"),
        ({"metric_for_best_model": "f1"}, UserError, "no metric named eval_f1; choose from eval_accuracy"),
    ],
)
def test_a_validation_that_fails_saves_first_and_is_made_at_the_resume(options, error, message):
    with pytest.raises(error, match=message):
        fit(checkpoint="ck", eval_steps=6, **options)
    recorder = Recorder()
    fit(checkpoint="ck", eval_steps=6, resume=True, callbacks=[recorder])
    assert recorder.steps("evaluate") == [6, 10] and recorder.steps("save") == [10]


class Stepping:
    def on_step_end(self, args, state, control):
        return None


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"val": None}, "pass val= or test="),
        ({"val": None, "compute_metrics": None, "eval_steps": 2}, "--eval-steps needs validation, but"),
        ({"val": {"a": HELD_OUT, "b": []}}, r"val\['b'\] has no samples"),
        ({"val": [[1, 2]]}, "val has no labels; pass unlabelled data as test="),
        ({"eval_steps": 2.5}, "expected a whole number"),
        ({"eval_steps": 2, "validate_every": 2}, "use only one"),
        ({"greater_is_better": "up"}, "expected true or false"),
        ({"compute_metrics": {"f1": len}}, "pass one function"),
        ({"label_names": ["tags"]}, "a batch has tokens, labels"),
        ({"callbacks": [Stepping]}, "Stepping defines on_step_end, but fit calls only"),
        ({"callbacks": [print]}, "pass an object with"),
        ({"report_to": ["comet"]}, "choose from wandb, mlflow"),
    ],
)
def test_bad_arguments_are_refused_before_training(options, message):
    with pytest.raises(UserError, match=message):
        fit(checkpoint=None, **options)
    assert not Path("runs").exists()


def test_validations_and_pauses_fall_on_updates_under_accumulation():
    def sync_points(**options):
        schedule = StepSchedule(batches_per_epoch=5, epochs=2, accumulate=2, **options)
        return Segments(step_schedule=schedule, pipelines=1, global_batches_per_epoch=5).sync_points

    assert sync_points(validate_steps=2) == (4, 7, 10)
    assert sync_points(validate_every=0, pause_every=3) == (4, 5, 9, 10)
