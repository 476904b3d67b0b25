"""Which runs and ranks --auto-compile applies to."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from pipeline.checkpointing.migrations import migrate_settings
from pipeline.cli import parse_bert, parse_resnet
from pipeline.models import Block
from pipeline.models.criterion import Classification
from pipeline.schedules.orders import schedule_of
from pipeline.train.choices.compile import choose_auto_compile, is_meant_for
from pipeline.train.plan import Task
from tests.conftest import ROOT
from tests.helpers.pipeline_harness import small_mlp

PRESET = "--preset resnet50-imagenet --dataset synthetic"
TASK = Task(model=small_mlp(), criterion=Classification(), train=SimpleNamespace(), val=None)


def decided(flags, *, device="cuda", updates=1000, stored=None, task=TASK, parse=parse_resnet):
    """Return the run's settings, and whether a rank on `device` compiles under --auto-compile."""
    settings = parse(flags.split())
    plan = SimpleNamespace(
        settings=settings,
        schedule=schedule_of(settings.pipeline),
        steps=SimpleNamespace(total_updates=updates),
        resume=None if stored is None else SimpleNamespace(settings=stored),
    )
    world = SimpleNamespace(device=torch.device(device), identity=SimpleNamespace(threads=False))
    settings = replace(settings, **choose_auto_compile(plan, task, world))
    return settings, settings.auto_compile and is_meant_for(settings, world)


@pytest.mark.parametrize(
    ("flags", "situation", "compiles"),
    [
        (PRESET, {}, True),
        ("--preset bert-wikipedia --dataset synthetic", {"parse": parse_bert}, True),
        (PRESET, {"device": "cpu"}, False),
        (PRESET, {"updates": 999}, False),
        (f"{PRESET} --no-compile", {}, False),
        (f"{PRESET} --pipeline zb-h1", {}, False),
        (f"{PRESET} --auto-compile", {"device": "cpu", "updates": 5}, True),
        ("--dataset synthetic", {}, False),
    ],
)
def test_a_preset_compiles_long_runs_on_gpus(flags, situation, compiles):
    settings, found = decided(flags, **situation)
    assert (found, settings.compile) == (compiles, False)


def test_a_typed_compile_replaces_the_presets_fallback():
    settings, _ = decided(f"{PRESET} --compile", device="cpu", updates=5)
    assert (settings.compile, settings.auto_compile) == (True, False)


def test_a_copy_of_an_older_preset_does_not_compile(tmp_path):
    text = (ROOT / "config/presets/resnet50-imagenet.yml").read_text()
    (tmp_path / "mine.yml").write_text(text.replace("auto-compile: true\n", ""))
    assert not decided(f"--preset {tmp_path}/mine.yml --dataset synthetic")[1]


def test_a_users_layer_or_loss_is_not_compiled():
    class Own(nn.Linear):
        pass

    class OwnLoss(Classification):
        pass

    blocks = (*TASK.model.blocks, Block("own", "own.", lambda: Own(5, 5)))
    assert not decided(PRESET, task=replace(TASK, model=replace(TASK.model, blocks=blocks)))[1]
    assert not decided(PRESET, task=replace(TASK, criterion=OwnLoss()))[1]


@pytest.mark.parametrize(
    ("first", "situation", "then", "compiles"),
    [
        ("", {}, "", True),
        ("", {"device": "cpu"}, "", True),  # the job has moved to GPUs
        ("", {}, "--no-compile", False),
        ("--no-compile", {}, "", False),
        ("--no-compile", {}, "--auto-compile", True),
        ("--compile", {}, "", True),
        ("", {"updates": 999}, "", False),
    ],
)
def test_a_resumed_run_keeps_the_choice_unless_one_is_typed(first, situation, then, compiles):
    stored = decided(f"{PRESET} {first}", **situation)[0].to_values()
    assert decided(f"{PRESET} {then}", stored=stored)[1] == compiles


def test_a_resumed_run_of_an_earlier_release_stays_uncompiled():
    stored = decided(PRESET)[0].to_values()
    del stored["auto_compile"]
    assert not decided(PRESET, stored=migrate_settings(stored))[1]
