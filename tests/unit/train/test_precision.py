"""Optimisers on trained float16 weights, and the warning about bfloat16 on a CPU without it."""

import importlib
from functools import partial

import pytest
import torch
import transformers

import heturun
from pipeline.errors import UserError
from pipeline.train.checks import precision
from tests.helpers.log_capture import logged_lines
from tests.helpers.tiny_llama import BATCH, IDS, llama

ROWS = [{"input_ids": row, "labels": row} for row in IDS]
RATE = 1e-3


@pytest.fixture(autouse=True)
def in_empty_directory_on_an_old_cpu(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(precision, "CPUINFO", tmp_path / "cpuinfo")
    precision.CPUINFO.write_text("flags\t\t: fpu avx2 avx512f\n")
    precision._warn_once.cache_clear()
    yield


def fit(model, optimizer=None, **options):
    heturun.fit(model, BATCH, batch_size=8, optimizer=optimizer, device="cpu", **options)


def own_loop(model, optimizer, **options):
    with heturun.Pipeline(model, optimizer, device="cpu", **options) as pipe:
        pipe.step(BATCH)


def make_trainer(model, optimizer=None, **options):
    args = transformers.TrainingArguments("out", use_cpu=True, max_steps=1, save_strategy="no", **options)
    return heturun.Trainer(model, args, train_dataset=ROWS, eval_dataset=ROWS, optimizers=(optimizer, None))


def trainer(model, optimizer=None, **options):
    make_trainer(model, optimizer, **options).train()


def adamw_8bit(parameters, lr):
    return importlib.import_module("bitsandbytes.optim").AdamW8bit(parameters, lr)


@pytest.mark.parametrize(
    ("train", "kind"),
    [(fit, torch.optim.AdamW), (own_loop, torch.optim.RMSprop), (trainer, partial(torch.optim.AdamW, fused=True))],
)
def test_an_optimiser_that_would_diverge_on_float16_weights_is_refused_before_it_changes_them(train, kind):
    model = llama().half()
    with pytest.raises(UserError, match=r"would diverge on trained float16 weights.*dtype=torch.float32"):
        train(model, kind(model.parameters()))
    torch.testing.assert_close(model.state_dict(), llama().half().state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("kind", [None, torch.optim.SGD, adamw_8bit])
def test_other_optimisers_move_float16_weights_as_far_as_float32_ones(kind):
    def largest_change(model):
        before = torch.nn.utils.parameters_to_vector(model.parameters()).detach()
        options = {"learning_rate": RATE} if kind is None else {"optimizer": kind(model.parameters(), RATE)}
        fit(model, epochs=3, **options)
        return (torch.nn.utils.parameters_to_vector(model.parameters()) - before).abs().max().item()

    assert largest_change(llama().half()) == pytest.approx(largest_change(llama()), rel=0.5)


def test_adam_with_a_large_epsilon_trains_float16_weights_after_a_warning():
    model = llama().half()
    with logged_lines() as lines:
        fit(model, torch.optim.Adam(model.parameters(), eps=1e-4))
    assert sum("Adam may diverge on trained float16 weights" in line for line in lines) == 1


def test_frozen_float16_weights_are_no_obstacle():
    model = llama().half().requires_grad_(False)
    model.model.norm.float().requires_grad_()
    model.lm_head.float()
    fit(model, torch.optim.Adam(model.parameters(), RATE))
    assert (model.model.norm.weight - 1).abs().max().item() == pytest.approx(RATE, rel=0.01)


def test_a_trainer_still_evaluates_a_float16_model():
    metrics = make_trainer(llama().half()).evaluate()
    assert metrics["eval_loss"] == pytest.approx(llama()(**BATCH).loss.item(), abs=0.01)


def remedies_in(lines):
    return [line.partition("; ")[2] for line in lines if "only emulates bfloat16" in line]


@pytest.mark.parametrize(
    ("train", "dtype", "options", "remedies"),
    [
        (fit, torch.float32, {}, []),
        (fit, torch.float32, {"amp": "bf16"}, ['remove amp="bf16"']),
        (fit, torch.float32, {"argv": ["--amp", "bf16"]}, ["remove --amp bf16"]),
        (fit, torch.bfloat16, {"dry_run": True}, ["load the model with dtype=torch.float32"]),
        (trainer, torch.bfloat16, {"bf16": True}, ["load the model with dtype=torch.float32 and set bf16=False"]),
    ],
)
def test_emulated_bfloat16_gets_one_warning_in_the_terms_of_the_script(train, dtype, options, remedies):
    with logged_lines() as lines:
        train(llama().to(dtype), **options)
        train(llama().to(dtype), **options)
    assert remedies_in(lines) == remedies


def test_the_compute_type_of_four_bit_weights_counts_as_the_jobs_precision():
    llama(hidden_size=64, intermediate_size=64).save_pretrained("base")
    config = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_compute_dtype=torch.bfloat16)
    model = transformers.AutoModelForCausalLM.from_pretrained("base", quantization_config=config, device_map="cpu")
    assert precision.compute_dtype([model], "off") is torch.bfloat16
    with logged_lines() as lines:
        fit(model)
    assert remedies_in(lines) == ["set bnb_4bit_compute_dtype=torch.float32"]


@pytest.mark.parametrize("cpuinfo", ["flags\t\t: avx512f avx512_bf16\n", "Features\t: fp asimd bf16\n"])
def test_a_cpu_with_bfloat16_gets_no_warning(cpuinfo):
    precision.CPUINFO.write_text(cpuinfo)
    with logged_lines() as lines:
        fit(llama().bfloat16())
    assert remedies_in(lines) == []
