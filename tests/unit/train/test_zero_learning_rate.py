"""--learning-rate 0 leaves the weights unchanged, even with algorithms that divide by the learning rate."""

import pytest
import torch
from safetensors.torch import load_file

from pipeline.models import build_whole
from pipeline.models.layered import full_state
from pipeline.settings import FLAGS
from pipeline.sync.registry import SYNCHRONISERS
from tests.conftest import thorough
from tests.helpers.scripts.tiny_task import run_here, tiny_task
from tests.helpers.threaded_jobs import train_here
from tests.unit.checkpointing.test_weight_sources import one_pass  # noqa: F401

CHOICES = {flag.field: flag.choices for flag in FLAGS}
ALONE = [
    *({"optimizer": name} for name in CHOICES["optimizer"]),
    *({"lr_schedule": name} for name in ("reference", "constant", "step", "poly")),
    {"lr_schedule": "plateau", "lr_patience": 0, "epochs": 3},
    {"scale_lr": "sqrt", "accumulate": 2},
]
DIVIDING = [
    {"sync": "local_sgd", "outer": "slowmo"},
    {"sync": "d_psgd", "sync_momentum": "quasi-global"},
    {"sync": "hetpipe", "pipeline": "hetpipe", "async_rule": "staleness-lr", "compressor": "sign"},
    {"sync": "dist_async", "async_rule": "dc-asgd-adaptive"},
    {"sync": "ecd_psgd", "compressor": "none"},  # it compresses the weights themselves, which perturbs them at any rate
]
EVERY = [
    {"sync": name, "pipeline": entry.schedule or "dp"} for name, entry in SYNCHRONISERS.items() if name != "ecd_psgd"
]


def named(options):
    return "-".join(map(str, options.values()))


def assert_unchanged(export):
    model = tiny_task().model
    initial = full_state(model, list(build_whole(model, 0).links))
    torch.testing.assert_close(load_file(export), initial, rtol=0, atol=1e-6)


@thorough(except_cases=["sgd", "adamw", "muon", "lamb"])
@pytest.mark.parametrize("options", ALONE, ids=named)
def test_no_optimizer_or_schedule_moves_the_weights(tmp_path, options):
    run_here(tmp_path, learning_rate=0.0, export=str(tmp_path / "w"), **options)
    assert_unchanged(tmp_path / "w")


@thorough(except_cases=[named(options) for options in DIVIDING])
@pytest.mark.parametrize("options", [*DIVIDING, *EVERY], ids=named)
def test_no_synchroniser_moves_the_weights(tmp_path, options):
    train_here(tmp_path, pipelines=2, task={"train_size": 48}, learning_rate=0.0, export=str(tmp_path / "w"), **options)
    assert_unchanged(tmp_path / "w")
