"""Metrics, predictions and callbacks on several stages and pipelines; see helpers/scripts/evaluation_script.py."""

import os
import sys
from pathlib import Path
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file
from torch.testing import assert_close
from torch.utils._pytree import tree_map

from tests.conftest import thorough
from tests.helpers.heturun_jobs import heturun
from tests.helpers.plugins.scenarios import scenario
from tests.helpers.replayed_jobs import from_all_ranks
from tests.helpers.scripts import evaluation_script
from tests.helpers.scripts.evaluation_script import HELD_OUT, OTHER, T5_INPUTS, assert_predicts, make_t5, plain_metrics
from tests.helpers.scripts.own_loop import Tagger, count_tokens, make_model, pad, token_loss

pytestmark = pytest.mark.forkable


def results(folder, function, flags="", *launcher_flags, layout="2x2", ranks=None):
    size = int(layout[0]) * int(layout[2])
    script = (sys.executable, evaluation_script.__file__, function, "--placement", layout, "--device", "cpu")
    done = heturun("-w", str(size), *launcher_flags, *script, *flags.split(), cwd=folder)
    assert done.returncode == 0, done.stdout + done.stderr
    return [torch.load(folder / f"rank-{rank}.pt", weights_only=False) for rank in ranks or range(size)]


def results_in_scenario(function, flags):
    """Call a function of the script on this rank of a shared job, and return the results of all ranks."""
    name = f"rank-{os.environ['RANK']}.pt"
    with mock.patch.object(sys, "argv", [sys.argv[0], "--device", "cpu", *flags.split()]):
        torch.save(function(), name)
    return [torch.load(file, weights_only=False) for file in from_all_ranks("saved", name)]


def exported(folder):
    model = Tagger()
    model.load_state_dict(load_file(folder / "model.safetensors"))
    return model


def test_an_own_loop_evaluates_predicts_and_saves_inside_a_pass(tmp_path):
    ranks = results(tmp_path, "own_loop")
    model = exported(tmp_path)
    first = make_model()
    batches = [ranks[0]["first"], ranks[2]["first"]]
    (sum(token_loss(first, each) * count_tokens(each) for each in batches) / sum(map(count_tokens, batches))).backward()
    expected = {
        **plain_metrics(model, HELD_OUT, ""),
        **plain_metrics(model, HELD_OUT, "eval_held_"),
        **plain_metrics(model, OTHER, "eval_other_"),
    }
    for rank in ranks:
        assert rank["norm"] == pytest.approx(torch.nn.utils.clip_grad_norm_(first.parameters(), 1e9).item(), rel=1e-5)
        assert rank["metrics"] == pytest.approx(expected, abs=1e-5)
        assert_predicts(rank["predictions"][0], model, HELD_OUT)
        assert rank["predictions"][1:] == (None, {})
        assert rank["again"] == rank["end"] == ranks[0]["end"]
    for loss, logits, labels in (rank["forward"] for rank in ranks[2:]):
        assert loss == pytest.approx(expected["loss"], abs=1e-5)
        assert_predicts(logits, model, HELD_OUT)
        assert torch.equal(labels, pad(HELD_OUT)["labels"])


def assert_ends_with_the_best(folder, ranks):
    model = exported(folder)
    expected = plain_metrics(model, HELD_OUT, "eval_held_") | plain_metrics(model, OTHER, "eval_other_")
    for rank in ranks:
        assert (rank["steps"], rank["best_global_step"]) == (6, 2)
        assert rank["metrics"] == pytest.approx(expected, abs=1e-5)
        assert_predicts(rank["predictions"], model, HELD_OUT)
    assert sorted(path.name for path in folder.glob("checkpoints/step-*")) == ["step-00000002", "step-00000006"]


@thorough
@pytest.mark.parametrize("flags", ["--preduce", "--pipeline 1f1b-v", "--sync d_psgd"])
@scenario("2x2")
def test_fit_stops_early_and_predicts_with_the_best_weights(flags):
    ranks = results_in_scenario(evaluation_script.best, flags)
    assert_ends_with_the_best(Path(), ranks)
    shared = [[event for event in rank["events"] if event[0] != "log"] for rank in ranks]
    assert shared == [shared[0]] * 4
    assert [step for event, step, _ in shared[0] if event == "save"] == [2, 5, 6]


@thorough
def test_a_validation_covers_the_whole_set_although_the_logging_pipeline_is_lost(tmp_path, monkeypatch):
    monkeypatch.setenv("DIES", "1")
    ranks = results(tmp_path, "best", "--preduce", "--max-restarts", "0", ranks=(2, 3))
    assert_ends_with_the_best(tmp_path, ranks)
    (during,) = (metrics for event, step, metrics in ranks[0]["events"] if (event, step) == ("evaluate", 4))
    assert during["eval_held_samples"] == len(HELD_OUT)


@thorough
@pytest.mark.parametrize(
    ("launcher", "flags"), [("local", ""), ("local", "--pipeline pipedream"), ("threads", "--preduce")]
)
def test_a_stop_on_the_logging_rank_ends_all_ranks_at_one_step(tmp_path, launcher, flags):
    ranks = results(tmp_path, "stopped", flags, "--launcher", launcher, ranks=[0] if launcher == "threads" else None)
    model = exported(tmp_path)
    expected = plain_metrics(model, HELD_OUT, "eval_") | plain_metrics(model, HELD_OUT, "test_")
    for rank in ranks:
        assert rank["steps"] == (ranks[0]["steps"] if flags else 3) < 50_000
        assert rank["metrics"] == pytest.approx(expected, abs=1e-5)
        assert [step for event, step, _ in rank["events"] if event == "evaluate"] == [rank["steps"]]
        assert_predicts(rank["predictions"], model, HELD_OUT)


@thorough
@pytest.mark.parametrize("flags", ["--pipeline pipedream", "--pipeline 1f1b --preduce"])
@scenario("2x2")
def test_the_best_weights_in_memory_reach_the_stage_that_borrows_a_tied_one(flags):
    ranks = results_in_scenario(evaluation_script.best_in_memory, flags)
    model = exported(Path())
    expected = plain_metrics(model, HELD_OUT, "eval_") | plain_metrics(model, HELD_OUT, "test_")
    for rank in ranks:
        assert rank["best_global_step"] == 2 < rank["steps"]
        assert rank["metrics"] == pytest.approx(expected, abs=1e-5)


@thorough
@pytest.mark.parametrize("flags", ["", "--checkpoint checkpoints"])
@pytest.mark.forkable(transformers=True)
def test_the_best_adapter_is_loaded_beside_frozen_weights_that_are_not_stored(tmp_path, flags):
    ranks = results(tmp_path, "best_adapter", f"--pipeline 1f1b {flags}", layout="2x1")
    for rank in ranks:
        assert rank["metrics"]["test_loss"] == pytest.approx(rank["losses"][0], abs=1e-6)
        assert rank["metrics"]["test_loss"] != pytest.approx(rank["losses"][-1], abs=1e-5)
        assert_close(torch.tensor(rank["found"]), ranks[0]["logits"])


@thorough
@pytest.mark.forkable(transformers=True)
def test_outputs_of_early_stages_are_predicted_too(tmp_path):
    with torch.no_grad():
        expected = {
            name: value
            for name, value in make_t5().eval()(**T5_INPUTS).items()
            if name not in ("cache", "past_key_values")
        }
    for rank in results(tmp_path, "early_outputs", layout="3x1"):
        assert_close(tree_map(torch.tensor, rank["found"][0]), tuple(expected.values()))
        assert_close({name: rank["chosen"][name] for name in expected}, expected)
        assert "split using data without labels" in rank["step"]
