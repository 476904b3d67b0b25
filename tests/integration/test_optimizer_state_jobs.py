"""An optimiser's state follows its layers: into a second cut of the model, and through a resume on several stages."""

import os
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file
from torch.testing import assert_close

import heturun
from tests.conftest import thorough
from tests.helpers.log_capture import logged_lines
from tests.helpers.plugins.scenarios import is_first_rank, scenario
from tests.helpers.trainer_rows import Net, build, collate, row
from tests.unit.train import test_user_optimizer as small

pytest.importorskip("accelerate")
transformers = pytest.importorskip("transformers")

ROWS = [row(index) for index in range(24)]
OPTIMIZERS = {
    "AdamW": lambda model: torch.optim.AdamW(model.parameters(), lr=0.02, eps=1e-4),
    "hand-written": lambda model: small.HandWritten(model.parameters()),
    "by name": lambda model: small.ByName(model, str),
}


def flags(text):
    return mock.patch.dict(os.environ, HETURUN_ARGS=f"{os.environ['HETURUN_ARGS']} {text}")


def trainer_with(optimizer, model, kind=heturun.Trainer, **arguments):
    return build(
        ROWS, kind=lambda *more, **named: kind(*more, optimizers=(optimizer, None), **named), model=model, **arguments
    )


def plain_updates(model, optimizer, batches):
    for first in batches:
        model.zero_grad()
        model(**collate(ROWS[first : first + 8]))["loss"].backward()
        optimizer.step()


@thorough(except_cases=["AdamW"])
@scenario("2x1")
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_layer_takes_its_optimiser_state_to_another_stage(name):
    model = Net()
    optimizer = OPTIMIZERS[name](model)
    trainer = trainer_with(optimizer, model)
    for partition in ("2,4", "4,2", "3,3"):
        with flags(f"--partition {partition}"):
            trainer.train()
        trainer.end()

    reference = Net()
    plain_updates(reference, OPTIMIZERS[name](reference), [0, 8, 16] * 3)
    assert_close(model.state_dict(), reference.state_dict(), atol=1e-5, rtol=0)


@thorough
@scenario("2x1")
def test_a_trainer_resumes_lora_fa_under_another_partition():
    peft = pytest.importorskip("peft")
    from peft.optimizers import create_lorafa_optimizer

    def with_adapters():
        model = peft.get_peft_model(Net(), peft.LoraConfig(r=2, target_modules=r"layers\.\d\.0"))
        return create_lorafa_optimizer(model, r=2, lora_alpha=8, lr=0.02), model

    for partition, checkpoint in (("2,4", None), ("4,2", "out/checkpoint-2")):
        optimizer, model = with_adapters()
        with flags(f"--partition {partition}"):
            trainer = trainer_with(optimizer, model, save_strategy="steps", save_steps=2, label_names=["labels"])
            trainer.train(checkpoint)
        trainer.end()

    optimizer, reference = with_adapters()
    plain_updates(reference, optimizer, [0, 8, 16])
    assert_close(model.state_dict(), reference.state_dict(), atol=1e-4, rtol=0)


def fit_in_turns(recipe, *runs):
    """Continue one run under each of these options; return the last result, and the lines about the optimiser."""
    with logged_lines() as lines:
        for options in runs:
            model = small.Net()
            optimizer, scheduler = recipe(model)
            options = {"epochs": small.UPDATES, "checkpoint": "ck", "resume": True, "device": "cpu", **options}
            result = heturun.fit(model, small.DATA, optimizer=optimizer, scheduler=scheduler, no_plots=True, **options)
    return result, [line for line in lines if "ByName keeps" in line]


@thorough(except_cases=["by_name-*"])
@scenario("2x1")
@pytest.mark.parametrize(("recipe", "last_partition"), [(small.by_name, "1,3"), (small.by_other_keys, "2,2")])
def test_state_that_is_not_kept_by_parameter_resumes_on_all_stages(recipe, last_partition):
    stops = [{"max_steps": steps, "partition": "2,2"} for steps in (2, 4)]
    result, warnings = fit_in_turns(recipe, *stops, {"partition": last_partition})
    result.export("weights.safetensors")
    assert not warnings
    if is_first_rank():
        small.assert_close(load_file("weights.safetensors"), small.expected(recipe))


@thorough
@scenario("2x1")
def test_state_under_keys_that_name_no_parameter_gets_a_warning_under_another_partition():
    _, warnings = fit_in_turns(small.by_other_keys, {"max_steps": 2, "partition": "2,2"}, {"partition": "1,3"})
    assert len(warnings) == 1
