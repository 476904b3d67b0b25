"""`init=` reads diffusers' directories, and diffusers loads what is exported."""

import json
import os
from pathlib import Path

import pytest
import torch
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file, save_file
from torch.testing import assert_close

import heturun
from heturun.commands.export import main as export
from pipeline.checkpointing.pretrained import fill_module, find_initial_weights, open_source
from pipeline.errors import UserError
from tests.conftest import thorough
from tests.helpers import tiny_diffusers as tiny

MODELS = {"unet": (tiny.unet, tiny.unet_batch), "transformer": (tiny.wan, tiny.wan_batch)}


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)


def lora(**options):
    targets = ["to_q", "to_v", "conv1"]
    return LoraConfig(r=2, lora_alpha=12, rank_pattern={"to_v": 3}, target_modules=targets, **options)


def loss(model, batch):
    return model(**batch).sample.square().mean()


def fit(model, batch, **options):
    rows = [{key: value[index] for key, value in batch.items()} for index in range(4)]
    return heturun.fit(
        model, rows, loss=loss, batch_size=4, epochs=1, learning_rate=0.05, checkpoint="run", device="cpu", **options
    )


def assert_init_gives(path, original):
    model = type(original).from_config(original.config)
    stored, _ = find_initial_weights(model, open_source(path), partial=False)
    fill_module(model, stored)
    assert_close(model.state_dict(), original.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"max_shard_size": "20KB"},
        {"safe_serialization": False},
        {"variant": "fp16"},
        {"variant": "fp16", "max_shard_size": "20KB"},
    ],
    ids=str,
)
def test_init_reads_what_save_pretrained_writes(options):
    original = tiny.wan()
    original.save_pretrained("base", **options)
    assert_init_gives("base", original)


def test_init_takes_the_denoiser_of_a_pipeline_unless_there_are_two():
    pipe = tiny.stable_diffusion()
    pipe.save_pretrained("base")
    assert_init_gives("base", pipe.unet)
    assert_init_gives("base/vae", pipe.vae)
    components = {name: ["diffusers", "WanTransformer3DModel"] for name in ("transformer", "transformer_2")}
    Path("base/model_index.json").write_text(json.dumps(components))
    with pytest.raises(UserError, match="the components transformer, transformer_2; pass the directory of one"):
        open_source("base")


def test_init_reads_the_early_names_of_attention_layers():
    original = tiny.autoencoder()
    state = original.state_dict()
    for new, old in {"to_q": "query", "to_k": "key", "to_v": "value", "to_out.0": "proj_attn"}.items():
        state = {name.replace(new, old): tensor for name, tensor in state.items()}
    save_file(state, "old.safetensors")
    assert_init_gives("old.safetensors", original)


@thorough(except_cases=["transformer-add_adapter"])
@pytest.mark.parametrize("way", ["add_adapter", "get_peft_model", "dora"])
@pytest.mark.parametrize("component", MODELS)
def test_diffusers_loads_the_lora_and_the_merged_model(component, way):
    build, make_batch = MODELS[component]
    original = build()
    original.save_pretrained("base")
    with torch.device("meta"):
        model = build()
    if way == "get_peft_model":
        model = get_peft_model(model, lora())
    else:
        model.add_adapter(lora(use_dora=way == "dora"), "style")
    batch = make_batch()
    result = fit(model, batch, init="base")
    expected = model.eval()(**batch).sample
    assert not torch.allclose(original(**batch).sample, expected, atol=1e-3)

    result.export("base")  # which keeps the model there
    export(["run", "offline"])
    if way != "get_peft_model":
        assert os.listdir("offline") == ["pytorch_lora_weights.safetensors"]
    for path in ("base", "offline"):
        loaded = type(original).from_pretrained("base")
        loaded.load_lora_adapter(path, prefix=component, weight_name="pytorch_lora_weights.safetensors")
        assert_close(loaded(**batch).sample, expected)

    result.export("merged", merge=True)
    export(["run", "merged-offline", "--merge"])
    for path in ("merged", "merged-offline"):
        assert_close(type(original).from_pretrained(path)(**batch).sample, expected, atol=1e-4, rtol=0)


def test_weights_that_are_trained_beside_a_lora_are_not_dropped(capsys):
    model = tiny.wan()
    model.add_adapter(lora())
    model.proj_out.requires_grad_(True)
    fit(model, tiny.wan_batch()).export("tuned")
    assert "trains more than a LoRA" in "".join(capsys.readouterr())
    assert_close(load_file("tuned/diffusion_pytorch_model.safetensors"), dict(model.state_dict()))
