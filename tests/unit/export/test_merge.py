"""`export(merge=True)` and `heturun export --merge`, against peft's `merge_and_unload` and the trained model."""

import copy
import json
import os
import weakref
from functools import partial
from pathlib import Path

import peft
import pytest
import torch
import transformers as hf
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file
from torch import nn
from torch.testing import assert_close

import heturun
from heturun.commands.export import main as export
from pipeline.checkpointing import dcp
from pipeline.errors import UserError
from pipeline.export.merge.export import export_merged
from pipeline.export.merge.layers import LayerMerger
from tests.conftest import ROOT, thorough
from tests.helpers.model_families import FAMILIES, text
from tests.helpers.tiny_tokenizer import tiny_tokenizer
from tests.releases import lora_script

RELEASE = ROOT / "tests" / "releases" / "7a7ab9a0"
lora = partial(LoraConfig, r=2, lora_alpha=6, target_modules=["q_proj", "down_proj"])

AS_PEFT = {
    "patterns": ("llama", lora(use_rslora=True, rank_pattern={"q_proj": 4}, alpha_pattern={"down_proj": 1})),
    "conv1d-dora": ("gpt2", lora(target_modules=["c_attn", "c_proj"], use_dora=True, bias="all")),
    "embedding": ("llama", lora(target_modules=["embed_tokens"], modules_to_save=["lm_head"])),
    "bfloat16": ("llama", lora(task_type="CAUSAL_LM")),
    "convolution": ("vit", lora(target_modules=["projection"], modules_to_save=["classifier"], lora_bias=True)),
    "tokens": ("qwen3", lora(trainable_token_indices=list(range(3, 40)))),
    "experts": ("mixtral", lora(target_modules=["q_proj"], target_parameters=["gate_up_proj", "down_proj"])),
    "vision-language": ("llava", lora()),
    "ia3": ("t5", peft.IA3Config(task_type="SEQ_2_SEQ_LM")),
    "loha": ("llama", peft.LoHaConfig(target_modules=["q_proj"])),
}
TIED = {
    "head": ("qwen3", lora(target_modules=["lm_head"])),
    "embedding": ("gpt2", lora(target_modules=["wte"])),
    "copy": ("qwen3", lora(modules_to_save=["lm_head"])),
    "tied-copies": ("qwen3", lora(modules_to_save=["embed_tokens"], ensure_weight_tying=True)),
    "t5": ("t5", lora(target_modules=["lm_head"])),
}


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)


def pretrained(family, dtype=torch.float32, **options):
    model = FAMILIES[family].model().to(dtype)
    model.save_pretrained("base")
    return type(model).from_pretrained("base", **options)


def fit(model, batch, **options):
    rows = [{key: value[index] for key, value in batch.items()} for index in range(4)]
    return heturun.fit(
        model, rows, batch_size=4, epochs=1, learning_rate=0.05, checkpoint="run", device="cpu", **options
    )


def merge_in_every_way(result):
    result.export("of-result", merge=True)
    result.export("adapter")
    export(["run", "of-checkpoint", "--merge"])
    export(["adapter", "of-adapter", "--merge"])
    return ["of-result", "of-checkpoint", "of-adapter"]


def assert_same_weights(path, reference):
    assert_close(load_file(f"{path}/model.safetensors"), load_file(f"{reference}/model.safetensors"), rtol=0, atol=0)


@thorough(except_cases=["conv1d-dora", "embedding", "bfloat16"])
@pytest.mark.parametrize("case", AS_PEFT)
def test_the_files_equal_those_of_merge_and_unload(case):
    family, config = AS_PEFT[case]
    base = pretrained(family, torch.bfloat16 if case == "bfloat16" else torch.float32)
    model = get_peft_model(base, copy.deepcopy(config))
    batch = FAMILIES[family].batch(4, False)
    result = fit(model, batch, processing_class=tiny_tokenizer())
    paths = merge_in_every_way(result)
    reference = model.merge_and_unload().eval()
    reference.save_pretrained("reference")
    assert not torch.equal(reference(**batch).logits, type(base).from_pretrained("base")(**batch).logits)
    for path in paths:
        assert_same_weights(path, "reference")
        assert_close(type(base).from_pretrained(path)(**batch).logits, reference(**batch).logits)
        assert hf.AutoTokenizer.from_pretrained(path)("a c")["input_ids"] == [2, 4]
        assert not list(Path(path).glob("adapter*"))


@thorough(except_cases=["head"])
@pytest.mark.parametrize("case", TIED)
def test_an_adapter_on_a_tied_weight_gives_the_trained_model(case):
    family, config = TIED[case]
    base = pretrained(family)
    model = get_peft_model(base, copy.deepcopy(config))
    batch = FAMILIES[family].batch(4, False)
    for path in merge_in_every_way(fit(model, batch)):
        assert_close(type(base).from_pretrained(path)(**batch).logits, model.eval()(**batch).logits)


@thorough(except_cases=["gpt2-4-False"])
@pytest.mark.parametrize(("family", "bits", "dora"), [("gpt2", 4, False), ("llama", 4, True), ("llama", 8, False)])
def test_a_quantised_base_is_merged_without_rounding_it_again(family, bits, dora):
    quantisation = hf.BitsAndBytesConfig(**{f"load_in_{bits}bit": True}, bnb_4bit_use_double_quant=True)
    base = pretrained(family, quantization_config=quantisation, device_map="cpu")
    targets = ["c_proj", "q_proj", "down_proj"]
    model = get_peft_model(base, lora(target_modules=targets, use_dora=dora))
    batch = text(4, False)
    fit(model, batch).export("of-result", merge=True)
    export(["run", "of-checkpoint", "--merge"])
    assert_same_weights("of-checkpoint", "of-result")
    merged = type(base).from_pretrained("of-result")
    assert not hasattr(merged, "hf_quantizer")
    tolerance = 1e-5 if bits == 4 else 1e-2  # int8 layers also round their inputs
    assert_close(merged(**batch).logits, model.eval()(**batch).logits, atol=tolerance, rtol=0)


@thorough
def test_a_base_that_torchao_has_quantised_is_merged():
    from torchao.quantization import Int8WeightOnlyConfig

    base = pretrained("llama", quantization_config=hf.TorchAoConfig(Int8WeightOnlyConfig()), device_map="cpu")
    model = get_peft_model(base, lora())
    batch = text(4, False)
    fit(model, batch).export("merged", merge=True)
    assert_close(type(base).from_pretrained("merged")(**batch).logits, model.eval()(**batch).logits)


@thorough
def test_a_new_head_and_new_tokens_are_merged():
    pretrained("llama")
    base = hf.AutoModelForSequenceClassification.from_pretrained("base", num_labels=3)
    base.config.pad_token_id = 0
    base.resize_token_embeddings(120, mean_resizing=False)
    model = get_peft_model(base, lora(task_type="SEQ_CLS"))
    paths = merge_in_every_way(fit(model, text(4, False) | {"labels": torch.tensor([0, 1, 2, 0])}))
    tokens = torch.tensor([[5, 119, 7]])
    for path in paths:
        merged = hf.AutoModelForSequenceClassification.from_pretrained(path)
        assert_close(merged(tokens).logits, model.eval()(tokens).logits)


def test_an_adapter_from_add_adapter_is_exported_and_merged():
    model = pretrained("llama")
    model.add_adapter(lora())
    batch = text(4, False)
    paths = merge_in_every_way(fit(model, batch))
    export(["run", "unmerged"])
    for path in (*paths, "unmerged"):
        assert_close(type(model).from_pretrained(path)(**batch).logits, model.eval()(**batch).logits)


@thorough
def test_pissa_is_merged_only_into_the_base_that_it_has_changed():
    model = get_peft_model(pretrained("llama"), lora(init_lora_weights="pissa"))
    with pytest.raises(UserError, match=r"modified its base model .*; use a checkpoint"):
        merge_in_every_way(fit(model, text(4, False)))
    model.merge_and_unload().save_pretrained("reference")
    assert_same_weights("of-result", "reference")
    assert_same_weights("of-checkpoint", "reference")


def test_a_plain_module_becomes_its_state_dict():
    base = nn.Sequential(
        nn.Embedding(9, 4), nn.Conv1d(5, 2, 3), nn.BatchNorm1d(2), nn.Flatten(), nn.Linear(4, 4), nn.Linear(4, 3)
    )
    model = get_peft_model(base, lora(target_modules=["0", "1", "4"], modules_to_save=["5"]))
    data = (torch.randint(9, (8, 5)), torch.randint(3, (8,)))
    result = heturun.fit(model, data, batch_size=4, epochs=1, learning_rate=0.05, checkpoint="run", device="cpu")
    result.export("merged.safetensors", merge=True)
    export(["run", "offline", "--merge"])
    expected = dict(model.merge_and_unload().state_dict())
    assert_close(load_file("merged.safetensors"), expected)
    assert_close(load_file("offline/model.safetensors"), expected)


def test_a_large_model_is_written_in_shards_with_few_matrices_in_memory(monkeypatch):
    model = get_peft_model(pretrained("llama"), lora(target_modules="all-linear", init_lora_weights=False))
    storages = []
    counts = []
    read = LayerMerger._read

    def counting_read(*arguments):
        value = read(*arguments)
        if value.dim() == 2 and min(value.shape) > 2:
            storages.append(weakref.ref(value.untyped_storage()))
            counts.append(sum(storage() is not None for storage in storages))
        return value

    monkeypatch.setattr(LayerMerger, "_read", counting_read)
    monkeypatch.setattr("pipeline.export.merge.shards.SHARD_BYTES", 50_000)
    readers = {name: {"": tensor}.copy for name, tensor in model.state_dict().items()}
    export_merged(model, readers, Path("merged"), sources=[], add_files=lambda _: None)
    assert len(counts) > 15
    assert max(counts) <= 4
    assert len(list(Path("merged").glob("model-*.safetensors"))) > 1
    assert_close(hf.LlamaForCausalLM.from_pretrained("merged").state_dict(), model.merge_and_unload().state_dict())


@pytest.mark.parametrize(
    "config",
    [
        peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2),
        lora(task_type="CAUSAL_LM", alora_invocation_tokens=[5]),
    ],
    ids=["prompt", "alora"],
)
def test_what_cannot_be_merged_is_exported_unmerged_and_replaces_nothing(config):
    base = pretrained("llama")
    base.save_pretrained("tuned")
    batch = text(4, False)
    batch["input_ids"][:, 2] = 5
    result = fit(get_peft_model(base, config), batch)
    with pytest.raises(UserError, match=r"^.*cannot be merged.*exported unmerged, to .*/tuned-unmerged$"):
        result.export("tuned", merge=True)
    for source in ("run", "tuned-unmerged"):
        with pytest.raises(UserError, match="cannot be merged"):
            export([source, "tuned", "--merge"])
    assert sorted(os.listdir("tuned")) == sorted(os.listdir("base"))
    assert_same_weights("tuned", "base")
    result.export("adapter")
    assert_close(load_file("tuned-unmerged/adapter_model.safetensors"), load_file("adapter/adapter_model.safetensors"))


def test_the_base_and_the_adapter_are_not_replaced_and_a_moved_base_can_be_named():
    result = fit(get_peft_model(pretrained("llama"), lora()), text(4, False), init="base")
    merge_in_every_way(result)
    for source, target in [("run", "base"), ("run", "base/model.safetensors"), ("adapter", "adapter")]:
        with pytest.raises(UserError, match="would overwrite the weights that are being merged"):
            export([source, target, "--merge"])
    os.rename("base", "moved")
    for source in ("run", "adapter"):
        with pytest.raises(UserError, match="init"):
            export([source, f"{source}-merged", "--merge"])
        export([source, f"{source}-merged", "--merge", "--init", "moved"])
        assert_same_weights(f"{source}-merged", "of-result")
    Path("adapter/adapter_config.json").write_text(json.dumps([]))
    with pytest.raises(UserError, match="cannot be built from the configs"):
        export(["adapter", "damaged", "--merge"])


def test_a_trainer_checkpoint_of_0_2_0_needs_only_the_config_of_its_base():
    checkpoint = RELEASE / "trainer_with_dropout" / "checkpoint-4"
    with pytest.raises(UserError, match="does not name the adapter's base model; set --init"):
        export([str(checkpoint), "merged", "--merge"])
    model = lora_script.make_model()
    model.config.save_pretrained("base")
    export([str(checkpoint), "merged", "--merge", "--init", "base"])
    peft.set_peft_model_state_dict(model, load_file(checkpoint / "adapter_model.safetensors"))
    assert_close(hf.GPT2LMHeadModel.from_pretrained("merged").state_dict(), model.merge_and_unload().state_dict())


def test_a_plain_module_in_a_checkpoint_of_0_2_0_is_merged():
    base = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 3))  # as user_script.py seeds and builds it
    torch.save(base.state_dict(), "base.pt")
    checkpoint = RELEASE / "lora" / "checkpoint"
    export([str(checkpoint), "merged", "--merge", "--init", "base.pt"])
    model = get_peft_model(base, LoraConfig(r=2, target_modules=["0", "2"]))
    model.load_state_dict(dcp.read_weights(dcp.latest(checkpoint), init="base.pt"))
    assert_close(load_file("merged/model.safetensors"), dict(model.merge_and_unload().state_dict()))
