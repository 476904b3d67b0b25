"""Stored settings of earlier releases are migrated to today's fields."""

import dataclasses
import json

import pytest

from pipeline.checkpointing import migrations
from pipeline.checkpointing.migrations import ADDED_SETTINGS, migrate_settings, restore_settings
from pipeline.errors import UserError
from pipeline.settings import Settings, default_settings

# What release caf1492 stored for an empty command line. Never edit this: new fields go into ADDED_SETTINGS.
FIRST_RELEASE = {
    "task": "resnet", "name": "", "model": "resnet18", "dataset": "cifar100", "data": None, "image_size": None,
    "sequence_length": 128, "bert_config": None, "vocab": None, "untied": False, "workers": None, "test_io": 0,
    "epochs": 100, "batch_size": 128, "max_steps": None, "seed": 0, "validate_every": 1, "placement": None,
    "partition": None, "profile": None, "bandwidth": None, "backend": "auto", "timeout": None, "pipeline": "pipedream",
    "microbatches": None, "accumulate": 1, "batchnorm": "microbatch", "amp": "off", "recompute": False,
    "channels_last": False, "compile": False, "optimizer": "sgd", "learning_rate": 0.1, "momentum": 0.9,
    "nesterov": False, "weight_decay": 0.0005, "no_decay_norm_bias": False, "clip_grad_norm": None,
    "lr_schedule": "reference", "warmup_epochs": None, "warmup_steps": None, "lr_milestones": None, "lr_factor": None,
    "preduce": False, "adpsgd": False, "local_sgd": False, "adpsgd_matching": "async", "local_steps": 4,
    "initial_steps": 0, "initial_step_method": "single_process", "host_steps": None, "outer": "none",
    "outer_momentum": None, "outer_learning_rate": None, "sync_momentum": "keep", "sync_buffers": False,
    "overlap_sync": False, "max_group": 8, "connect_within": None, "wait": "adaptive", "consensus_every": 0,
    "heartbeat_timeout": 3.0, "min_replicas": 1, "hetero": None, "emulate": None, "checkpoint": None,
    "checkpoint_every": 0, "keep": 3, "resume": None, "export": None, "metrics": None, "runs": "runs", "out": "out",
    "disp_batches": 20, "trace_steps": 4,
}  # fmt: skip


def test_every_setting_has_a_value_for_checkpoints_that_lack_it():
    fields = {field.name for field in dataclasses.fields(Settings)}
    undecided = fields - FIRST_RELEASE.keys() - ADDED_SETTINGS.keys()
    assert not undecided, f"add {sorted(undecided)} to ADDED_SETTINGS in pipeline/checkpointing/migrations.py"
    assert migrate_settings(FIRST_RELEASE).keys() == fields, "a field that is removed or renamed needs a migration"


def test_first_release_defaults_migrate_to_valid_settings_with_their_original_values():
    settings = restore_settings(FIRST_RELEASE)
    assert (settings.synchroniser, settings.local_steps, settings.norm) == ("allreduce", None, "batch")
    assert (settings.momentum, settings.learning_rate, settings.adam_betas) == (0.9, 0.1, (0.9, 0.999))


@pytest.mark.parametrize("steps", [4, 7])
def test_local_steps_of_a_run_with_local_sgd_are_kept(steps):
    assert restore_settings({**FIRST_RELEASE, "local_sgd": True, "local_steps": steps}).local_steps == steps


@pytest.mark.parametrize("settings", [default_settings("bert"), Settings(sync="d_psgd", local_steps=4, nan="warn")])
def test_current_settings_are_unchanged_by_migration(settings):
    stored = json.loads(json.dumps(settings.to_values()))
    assert migrate_settings(stored) == stored
    assert restore_settings(stored) == settings


def test_an_absent_value_may_depend_on_the_stored_run_and_never_replaces_a_stored_one(monkeypatch):
    added = {"norm": "batch", "new": lambda stored: f"{stored['model']} with {stored['norm']}"}
    monkeypatch.setattr(migrations, "ADDED_SETTINGS", added)
    assert migrate_settings(FIRST_RELEASE)["new"] == "resnet18 with batch"
    assert migrate_settings({**FIRST_RELEASE, "new": None})["new"] is None


def test_settings_of_a_later_release_are_refused_by_name():
    with pytest.raises(UserError, match="a different heturun version; mismatched fields: from_the_future"):
        restore_settings({**FIRST_RELEASE, "from_the_future": 1})
