"""LoRA on the meta device, and on weights that bitsandbytes has quantised, against transformers' own loading."""

import copy
from pathlib import Path

import peft
import pytest
import torch
import transformers as hf
from safetensors.torch import load_file
from torch import nn

import heturun
from pipeline.checkpointing import dcp
from pipeline.errors import UserError
from pipeline.export.from_checkpoint import export_checkpoint
from pipeline.models import stand_ins
from pipeline.models.layered import build_blocks
from pipeline.models.quantised import scale_bytes, warn_if_mostly_unquantised
from pipeline.models.replay.units import copy_modules
from tests.conftest import thorough
from tests.helpers.log_capture import logged_lines
from tests.helpers.scripts.qlora_script import (
    RATE,
    ROWS,
    SGD,
    TOKENS,
    adapter,
    on_meta,
    plain_training,
    pretrained,
    quantisation,
    save_base,
    with_lora,
)

BATCH = {"input_ids": TOKENS, "labels": TOKENS}


@pytest.fixture(autouse=True)
def base(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return save_base()


@pytest.fixture
def repacking(monkeypatch):
    """Make bitsandbytes repack 4-bit weights in evaluation mode, on any CPU."""
    monkeypatch.setattr("bitsandbytes.nn.modules.has_avx512bf16", lambda: True)


def assert_close(found, expected, atol=1e-5):
    torch.testing.assert_close(dict(found), dict(expected), rtol=0, atol=atol)


@thorough(except_cases=["nf4-True"])
@pytest.mark.parametrize(("kind", "reads_init"), [("nf4", True), ("nf4", False), ("int8", True), ("int8", False)])
def test_training_with_validations_and_a_resume_equals_a_plain_loop(kind, reads_init, repacking):
    expected = plain_training(with_lora(pretrained(kind)), 3)
    build, init = (on_meta, "base") if reads_init else (pretrained, None)
    heturun.fit(with_lora(build(kind)), ROWS, val=ROWS, init=init, epochs=1, checkpoint="saved", **SGD)
    model = with_lora(build(kind))
    result = heturun.fit(model, ROWS, val=ROWS, init=init, epochs=3, checkpoint="saved", resume="saved", **SGD)
    for weights in (result.weights, model.state_dict(), dcp.read_weights(dcp.latest("saved"))):
        assert_close(weights, expected)
    assert_close(result.model.state_dict(), expected)
    result.export("adapter")
    assert_close(peft.PeftModel.from_pretrained(pretrained(kind), "adapter").state_dict(), expected)


@pytest.mark.parametrize("kind", ["nf4", "int8"])
def test_recomputation_keeps_no_copy_of_the_quantised_weights(kind, monkeypatch):
    expected = plain_training(with_lora(pretrained(kind)), 2)
    model = with_lora(on_meta(kind))
    copied = []
    clone = torch.Tensor.clone
    with heturun.Pipeline(model, torch.optim.SGD(model.parameters(), lr=RATE), init="base", recompute=True) as pipe:
        pipe.step(BATCH)
        with monkeypatch.context() as patch:
            patch.setattr(torch.Tensor, "clone", lambda self, **more: copied.append(self) or clone(self, **more))
            pipe.step(BATCH)
    assert copied and not {each.data_ptr() for each in copied} & {each.data_ptr() for each in model.parameters()}
    assert_close(model.state_dict(), expected)


def test_an_adapter_is_exported_from_a_checkpoint_without_its_base_or_beside_it():
    expected = plain_training(with_lora(pretrained("nf4")), 1)
    model = with_lora(on_meta("nf4"))
    with heturun.Pipeline(model, torch.optim.SGD(model.parameters(), lr=RATE), init="base") as pipe:
        pipe.step(BATCH)
        pipe.save("saved")
        pipe.export("base")
    export_checkpoint(Path("saved"), Path("base"))
    Path("base").rename("moved")
    export_checkpoint(Path("saved"), Path("adapter"))
    export_checkpoint(Path("saved"), Path("whole.safetensors"), "moved")
    assert_close(load_file("whole.safetensors"), expected)
    save_base()
    assert_close(peft.PeftModel.from_pretrained(pretrained("nf4"), "adapter").state_dict(), expected)


@thorough
@pytest.mark.parametrize("kind", ["nf4", "int8"])
def test_a_self_contained_checkpoint_brings_its_own_scales(kind):
    save_base("other", seed=1)
    heturun.fit(with_lora(on_meta(kind)), ROWS, init="base", checkpoint="saved", self_contained=True, **SGD)
    result = heturun.fit(with_lora(on_meta(kind)), ROWS, init="other", epochs=2, resume="saved", **SGD)
    assert_close(result.weights, plain_training(with_lora(pretrained(kind)), 2))


@pytest.mark.parametrize("kind", ["fp4", "int8"])
def test_a_quantised_model_is_exported_and_read_again_as_it_is(kind):
    expected = plain_training(pretrained(kind), 1)
    heturun.fit(on_meta(kind), ROWS, init="base", checkpoint="first", **SGD).export("tuned")
    export_checkpoint(Path("first"), Path("later"))
    for path in ("tuned", "later"):
        assert_close(pretrained(path=path).state_dict(), expected)
    result = heturun.fit(heturun.quantize(on_meta(path="tuned")), ROWS, init="tuned", checkpoint="saved", **SGD)
    assert_close(result.weights, plain_training(pretrained(kind), 2))
    assert_close(dcp.read_weights(dcp.latest("saved")), result.weights, atol=0)
    with pytest.raises(UserError, match=r"quantised in the file, but not in the model; call heturun\.quantize"):
        heturun.fit(on_meta(), ROWS, init="tuned")


def test_a_resume_with_another_quantisation_is_refused():
    heturun.fit(with_lora(on_meta("nf4")), ROWS, init="base", checkpoint="saved", **SGD)
    with pytest.raises(UserError, match="a different shape or quantisation"):
        heturun.fit(with_lora(on_meta("fp4")), ROWS, init="base", resume="saved", epochs=2, **SGD)


def test_the_transposed_weights_of_a_bfloat16_gpt2_are_quantised_as_transformers_does(monkeypatch):
    monkeypatch.setattr("pipeline.models.quantised.SLICE", 640)
    config = hf.GPT2Config(vocab_size=32, n_positions=8, n_embd=32, n_layer=1, n_head=2)
    hf.GPT2LMHeadModel(config).bfloat16().save_pretrained("gpt2")
    model = on_meta("nf4", "gpt2")
    expected = pretrained("nf4", "gpt2")
    sizes = [scale_bytes(model), *(each.nbytes for each in model.parameters())]
    heturun.fit(model, ROWS, init="gpt2", **SGD | {"learning_rate": 1e-30})
    assert sizes == [scale_bytes(expected), *(each.nbytes for each in expected.parameters())]
    expected.train()(**BATCH)  # which converts the biases
    assert_close(model.state_dict(), expected.state_dict(), atol=1e-20)


@pytest.mark.parametrize("kind", ["nf4", "fp4"])
def test_a_model_that_was_evaluated_before_still_learns(kind):
    from bitsandbytes.functional import _convert_weight_packed_for_cpu

    model = with_lora(pretrained(kind))
    reference = with_lora(pretrained(kind))
    for weight in (each for each in model.parameters() if hasattr(each, "quant_state")):
        weight.data, _ = _convert_weight_packed_for_cpu(weight.data, weight.quant_state)
    start = copy.deepcopy(adapter(reference.state_dict()))
    expected = adapter(plain_training(reference, 1))
    found = adapter(heturun.fit(model, ROWS, **SGD).weights)
    assert all((found[name] - each).norm() < 0.1 * (start[name] - each).norm() for name, each in expected.items())


@thorough(except_cases=["nf4"])
@pytest.mark.parametrize("kind", [None, "nf4", "int8"])
def test_large_matrices_are_traced_and_checked_without_being_formed(kind, monkeypatch):
    formed = []
    stand_in = stand_ins.stand_in
    monkeypatch.setattr(stand_ins, "LARGE_MATRIX", 2048)
    monkeypatch.setattr(
        stand_ins, "stand_in", lambda *given, **more: formed.append(given[1]) or stand_in(*given, **more)
    )
    layered = heturun.cut(with_lora(on_meta(kind)), BATCH, init="base")
    assert 0 < max(each.numel() for each in formed) < 2048
    tensors = layered.recipe.batches.flatten(BATCH)
    for block in build_blocks(layered, 0, len(layered.blocks), seed=0):
        tensors = block(*tensors)
    torch.testing.assert_close(tensors[0], with_lora(pretrained(kind)).train()(**BATCH).loss)


@pytest.mark.parametrize("init", [None, "owner/absent", "config"])
def test_a_dry_run_needs_no_weights(init, base, capfd):
    base.config.save_pretrained("config")
    with pytest.raises(SystemExit, match="0"):
        heturun.fit(with_lora(on_meta("nf4")), ROWS, init=init, argv=["--dry-run"], **SGD)
    output = "".join(capfd.readouterr())
    assert "blocks per stage" in output and (f"init={init!r} was not checked" in output) == (init is not None)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: heturun.quantize(with_lora(on_meta()), quantisation("nf4")), "before get_peft_model"),
        (lambda: heturun.quantize(pretrained(), quantisation("nf4")), "has its weights"),
        (lambda: heturun.quantize(on_meta("nf4"), quantisation("nf4")), "already quantised"),
        (lambda: heturun.quantize(on_meta()), "no config; expected BitsAndBytesConfig"),
        (lambda: heturun.quantize(on_meta(), "nf4"), "a str without"),
    ],
)
def test_what_cannot_be_quantised_is_refused(call, message):
    with pytest.raises(UserError, match=message):
        call()


class Scaled(nn.Parameter):
    pass


def test_a_copy_keeps_the_class_of_a_parameter_and_has_its_own_state():
    layer = nn.Linear(2, 2)
    model = pretrained("nf4")
    layer.weight = Scaled(layer.weight.data)
    layer.weight.scale = torch.ones(2)
    assert type(copy_modules(layer).weight) is Scaled and copy_modules(layer).weight.scale.tolist() == [1, 1]
    ours, theirs = (each.model.layers[0].mlp.up_proj for each in (copy_modules(model), model))
    assert type(ours.weight) is type(theirs.weight) and ours.weight.data_ptr() == theirs.weight.data_ptr()
    assert ours.quant_state is ours.weight.quant_state is not theirs.quant_state


# --- adapters on the meta device

LORA = {"task_type": "CAUSAL_LM", "target_modules": ["q_proj", "up_proj"]}


@thorough(except_cases=["lora", "qlora"])
@pytest.mark.parametrize(
    ("config", "kind"),
    [
        (peft.LoraConfig(**LORA), None),
        (peft.LoraConfig(**LORA), "nf4"),
        (peft.LoraConfig(**LORA, use_dora=True), None),
        (peft.LoraConfig(**LORA, init_lora_weights="gaussian", modules_to_save=["lm_head"]), None),
        (peft.LoraConfig(task_type="CAUSAL_LM", target_modules=["embed_tokens", "lm_head"]), None),
        (peft.IA3Config(**LORA, feedforward_modules=["up_proj"]), None),
        (peft.LoHaConfig(**LORA), None),
    ],
    ids=["lora", "qlora", "dora", "saved head", "embeddings", "ia3", "loha"],
)
def test_adapters_on_the_meta_device_start_as_peft_starts_them(config, kind):
    save_base(tie_word_embeddings=True)
    expected = peft.get_peft_model(pretrained(kind), copy.deepcopy(config))
    model = peft.get_peft_model(on_meta(kind), copy.deepcopy(config))
    result = heturun.fit(model, ROWS, val=ROWS, init="base", **SGD | {"learning_rate": 1e-30})
    assert result.val_loss == pytest.approx(pretrained(kind).train()(**BATCH).loss.item(), abs=1e-5)
    for name, theirs in expected.named_parameters():
        ours = model.get_parameter(name)
        assert (ours.dtype, ours.requires_grad) == (theirs.dtype, theirs.requires_grad)
        assert ours.float().std().item() == pytest.approx(theirs.float().std().item(), rel=0.25, abs=1e-12), name


def test_an_adapter_depends_on_the_seed_and_its_name_but_not_on_the_blocks():
    def build():
        return peft.get_peft_model(on_meta(), peft.LoraConfig(**LORA))

    def initial(seed):
        weights = heturun.fit(build(), ROWS, init="base", seed=seed, **SGD | {"learning_rate": 1e-30}).weights
        return [each for name, each in weights.items() if "q_proj.lora_A" in name]

    (block,) = build_blocks(heturun.cut(build(), BATCH, init="base", check=False), 2, 3, seed=5)
    alone = next(each for name, each in block.named_parameters() if "q_proj.lora_A" in name)
    assert [torch.equal(alone, each) for each in (*initial(5), *initial(6))] == [False, True, False, False]


def test_an_initialisation_that_changes_the_base_is_refused():
    with torch.device("meta"):
        model = peft.get_peft_model(on_meta(), peft.LoraConfig(**LORA, init_lora_weights="pissa"))
    with pytest.raises(UserError, match="changes the base weight; build this model with its weights"):
        heturun.fit(model, ROWS, init="base", **SGD)


@pytest.mark.parametrize(("experts", "warnings"), [(8, 1), (0, 0)])
def test_fused_experts_that_stay_unquantised_get_a_warning(experts, warnings):
    sizes = {"vocab_size": 999, "hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1}
    sizes |= {"num_attention_heads": 2, "num_key_value_heads": 2}
    config = hf.MixtralConfig(num_local_experts=experts, **sizes) if experts else hf.LlamaConfig(**sizes)
    with torch.device("meta"):
        model = heturun.quantize(hf.AutoModelForCausalLM.from_config(config), quantisation("nf4"))
    with logged_lines() as lines:
        warn_if_mostly_unquantised(model.requires_grad_(False))
    assert sum("not quantised, such as model.layers.0.mlp.experts" in line for line in lines) == len(lines) == warnings
