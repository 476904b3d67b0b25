"""Buffers and extra state on several stages and pipelines, against replicas in plain PyTorch."""

import sys

import pytest
import torch

from tests.conftest import ROOT, thorough
from tests.helpers.scripts.stateful_script import assert_same_state, plain_training
from tests.integration.test_fit_jobs import heturun
from tests.unit.api.test_module_state import exported

pytestmark = pytest.mark.forkable


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train(kind, stages, pipelines, steps, *flags, launcher="local"):
    script = (sys.executable, str(ROOT / "tests/helpers/scripts/stateful_script.py"), kind)
    layout = ("--placement", f"{stages}x{pipelines}", "--max-steps", str(steps))
    heturun("-w", str(stages * pipelines), "--launcher", launcher, *script, *layout, *flags)


def test_under_all_reduce_buffers_follow_the_first_pipeline_and_statistics_are_averaged():
    train("fit", 1, 2, 4)
    for state in (exported(), torch.load("weights.pt"), torch.load("model-0.pt"), torch.load("model-1.pt")):
        assert_same_state(state, plain_training(4, pipelines=2))


@thorough
def test_threads_follow_the_same_rule():
    train("fit", 2, 2, 4, launcher="threads")
    assert_same_state(torch.load("model-0.pt"), plain_training(4, pipelines=2))


@thorough
def test_an_own_loop_follows_the_same_rule_and_resumes_on_other_stages():
    train("loop", 2, 2, 2)
    train("loop", 1, 2, 4)
    assert_same_state(exported(), plain_training(4, pipelines=2))


@thorough
def test_replicas_that_average_weights_copy_the_buffers_at_sync_points():
    flags = "--local-sgd --local-steps 1 --sync-buffers --checkpoint saved --checkpoint-every 2"
    train("fit", 1, 2, 4, *flags.split())
    for rank in range(2):
        assert_same_state(torch.load(f"model-{rank}.pt"), plain_training(4, pipelines=2, shares_every=2))
