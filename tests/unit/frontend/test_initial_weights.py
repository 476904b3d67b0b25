"""`init=` gives a model the weights of `from_pretrained`, whether it was built with weights or on the meta device."""

import sys
from dataclasses import replace
from pathlib import Path

import peft
import pytest
import torch
import transformers as hf
from safetensors.torch import load_file, save_file
from torch.testing import assert_close

import heturun
from pipeline.checkpointing import dcp
from pipeline.errors import UserError
from pipeline.frontend import cut as api_cut
from pipeline.models.layered import build_blocks
from tests.conftest import ROOT, thorough
from tests.helpers import heturun_jobs
from tests.helpers.scripts import qlora_script
from tests.helpers.scripts.initial_weights import (
    IN_STAGES,
    MODELS,
    STEPS,
    batch_of,
    fitted,
    plain_loop,
    save_base,
    sgd,
    tuned,
    untrained,
)

DEVICES = ["cpu", "meta"]


@pytest.fixture(autouse=True)
def in_a_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@thorough(except_cases=["llama-dora-*", "llama-lora-cpu", "mixtral-full-*", "vit-full-*"])
@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("tuning", ["full", "lora", "dora", "head"])
@pytest.mark.parametrize("kind", MODELS)
def test_training_equals_a_plain_loop_after_from_pretrained(kind, tuning, device):
    save_base(kind)
    case = f"{kind}-{tuning}-{device}"
    assert_close(fitted(case), plain_loop(case))


@pytest.fixture(scope="module")
def job_in_stages(tmp_path_factory):
    directory = tmp_path_factory.mktemp("stages")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(directory)
        for kind in MODELS:
            save_base(kind)
    script = str(ROOT / "tests/helpers/scripts/initial_weights.py")
    done = heturun_jobs.heturun(
        "-w", "2", "--launcher", "local", sys.executable, script, "--placement", "2x1", cwd=directory
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return directory


@pytest.mark.integration
@pytest.mark.forkable(transformers=True)
@pytest.mark.xdist_group("initial weights")
@pytest.mark.parametrize("case", IN_STAGES)
def test_two_stages_equal_a_plain_loop_after_from_pretrained(case, job_in_stages, monkeypatch):
    monkeypatch.chdir(job_in_stages)
    assert_close(torch.load(f"{case}-0.pt"), plain_loop(case))


def test_a_stage_reads_only_its_own_experts(monkeypatch):
    save_base("mixtral")
    source = api_cut.open_source("mixtral")
    read = []
    spy = replace(source, read=lambda name: read.append(name) or source.read(name))
    monkeypatch.setattr(api_cut, "open_source", lambda init: spy)
    layered = heturun.cut(untrained("mixtral", "meta"), batch_of("mixtral"), init="mixtral")
    assert read == []
    build_blocks(layered, 2, 3, seed=0)
    assert "model.layers.1.block_sparse_moe.experts.11.w3.weight" in read
    assert sorted(read) == sorted(name for name in source.shapes if ".layers.1." in name)


@pytest.mark.parametrize(("first", "second"), [("meta", "cpu"), ("cpu", "meta")])
def test_checkpoints_only_refer_to_frozen_experts(first, second):
    save_base("mixtral")
    expected = plain_loop("mixtral-lora-cpu")
    fitted(f"mixtral-lora-{first}", epochs=1, checkpoint="run")
    assert_close(fitted(f"mixtral-lora-{second}", checkpoint="run", resume=True), expected)
    assert all("lora_" in name for name in dcp.read_shapes(dcp.latest("run")) if name.startswith("model."))
    assert_close(dcp.read_weights(dcp.latest("run")), expected)


@pytest.mark.parametrize("file", ["mixtral/model.safetensors", "state.safetensors"])
def test_a_single_file_may_have_the_stored_names_or_the_models(file):
    base = untrained("mixtral")
    base.save_pretrained("mixtral")
    save_file(base.state_dict(), "state.safetensors")
    fitted("mixtral-lora-meta", init=file, checkpoint="run")
    assert_close(dcp.read_weights(dcp.latest("run")), plain_loop("mixtral-lora-meta"))


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize(
    ("lost", "message"), [("experts.3.w1", "cannot be converted"), ("experts.3.", r"shape \(11, ")]
)
def test_an_incomplete_set_of_experts_is_refused(lost, message, device):
    untrained("mixtral").save_pretrained("mixtral")
    stored = load_file("mixtral/model.safetensors")
    save_file({name: tensor for name, tensor in stored.items() if lost not in name}, "part.safetensors")
    with pytest.raises(UserError, match=message):
        fitted(f"mixtral-full-{device}", init="part.safetensors")


@pytest.mark.parametrize("device", DEVICES)
def test_a_loop_generates_and_then_trains_from_the_base_weights(device):
    save_base("mixtral")
    batch = batch_of("mixtral")
    expected = hf.AutoModelForCausalLM.from_pretrained("mixtral").generate(batch["input_ids"], max_new_tokens=3)
    model = tuned(untrained("mixtral", device), "dora")
    with heturun.Pipeline(model, sgd(model), init="mixtral", example=batch) as pipe:
        assert torch.equal(pipe.generate(input_ids=batch["input_ids"], max_new_tokens=3), expected)
        for _ in range(STEPS):
            pipe.step(batch)
    assert_close(dict(model.state_dict()), plain_loop("mixtral-dora-cpu"))


def test_a_loop_reads_an_export_with_converted_weights():
    save_base("mixtral")
    model = untrained("mixtral")
    with heturun.Pipeline(model, sgd(model)) as pipe:
        pipe.load_weights("mixtral")
    assert_close(model.state_dict(), hf.AutoModelForCausalLM.from_pretrained("mixtral").state_dict())


def test_cut_computes_doras_magnitudes_from_the_base_weights():
    save_base("llama")
    batch = batch_of("llama")
    layered = heturun.cut(tuned(untrained("llama"), "dora"), batch, init="llama")
    expected = hf.AutoModelForCausalLM.from_pretrained("llama")(**batch).loss.item()
    assert heturun.fit(layered, batch, val=batch, evaluate=True).val_loss == pytest.approx(expected, abs=1e-5)


def test_an_adapter_that_was_trained_before_is_kept():
    save_base("llama")
    config = peft.LoraConfig(use_dora=True, modules_to_save=["lm_head"])
    model = peft.get_peft_model(untrained("llama"), config)
    trained = {name: each.data.add_(0.1).clone() for name, each in model.named_parameters() if each.requires_grad}
    weights = heturun.fit(model, batch_of("llama"), val=batch_of("llama"), init="llama", evaluate=True).weights
    assert_close({name: weights[name] for name in trained}, trained)


def test_an_adapter_that_was_split_off_other_weights_is_refused():
    save_base("llama")
    model = peft.get_peft_model(untrained("llama"), peft.LoraConfig(init_lora_weights="pissa"))
    with pytest.raises(UserError, match="changes the base weight"):
        heturun.fit(model, batch_of("llama"), init="llama")


@pytest.mark.parametrize("kind", ["nf4", "int8"])
def test_a_quantised_model_with_other_weights_takes_those_of_init(kind):
    qlora_script.save_base()
    qlora_script.save_base("other", seed=1)
    expected = qlora_script.plain_training(qlora_script.with_lora(qlora_script.pretrained(kind)), 1)
    model = qlora_script.with_lora(qlora_script.pretrained(kind, "other"))
    result = heturun.fit(model, qlora_script.ROWS, init="base", epochs=1, **qlora_script.SGD)
    assert_close(dict(result.weights), dict(expected))


@pytest.mark.parametrize("device", DEVICES)
def test_a_head_of_another_size_needs_init_partial(device):
    save_base("vit")
    model = untrained("vit", device)
    model.classifier = torch.nn.Linear(16, 5)
    model.config.num_labels = 5
    expected = hf.ViTForImageClassification.from_pretrained("vit").state_dict()
    expected |= {name: each.clone() for name, each in model.classifier.state_dict(prefix="classifier.").items()}
    options = {"val": batch_of("vit"), "init": "vit", "evaluate": True}
    with pytest.raises(UserError, match=r"classifier\.weight.*init.partial"):
        heturun.fit(model, batch_of("vit"), **options)
    assert_close(dict(heturun.fit(model, batch_of("vit"), init_partial=True, **options).weights), dict(expected))


def test_tied_weights_that_are_stored_with_two_values_are_not_merged_silently(capsys):
    state = untrained("llama").state_dict()
    save_file(state | {"lm_head.weight": state["lm_head.weight"] + 1}, Path("untied.safetensors"))
    with pytest.raises(UserError, match="ties them"):
        fitted("llama-full-cpu", init="untied.safetensors")
    fitted("llama-full-meta", init="untied.safetensors")
    assert "lm_head.weight differ" in "".join(capsys.readouterr())
