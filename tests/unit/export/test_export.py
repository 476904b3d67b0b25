"""What an export replaces, and that no config keeps it from writing the weights."""

import json
import os
import stat
import threading
from pathlib import Path

import numpy as np
import pytest
import torch
import transformers as hf
from safetensors.torch import load_file
from torch import nn

from pipeline.errors import UserError
from pipeline.export.formats import export_model

OWN = {"tokenizer.json": "{}", "notes/model.safetensors": "mine", "training_args.bin": "mine", "model.bin": "mine"}


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def gpt2():
    return hf.GPT2LMHeadModel(hf.GPT2Config(vocab_size=20, n_positions=8, n_embd=8, n_layer=1, n_head=2))


def adapter(base=None):
    peft = pytest.importorskip("peft")
    return peft.get_peft_model(base or gpt2(), peft.LoraConfig(r=2, fan_in_fan_out=True))


def plain():
    return nn.Linear(2, 2)


def export(model, path, **options):
    """Export other weights than the model's own, as after training on several stages; return them."""
    weights = {name: each.detach() + 1 for name, each in model.named_parameters()}
    export_model(model, weights, path, **options)
    return weights


def files(directory):
    return {str(file.relative_to(directory)) for file in Path(directory).rglob("*") if file.is_file()}


def write(directory, texts):
    for name, text in texts.items():
        Path(directory, name).parent.mkdir(parents=True, exist_ok=True)
        Path(directory, name).write_text(text)


def pickled_shards(path):
    gpt2().config.save_pretrained(path)
    write(path, dict.fromkeys(["pytorch_model.bin.index.json", "pytorch_model-00001-of-00002.bin"], "{}"))


EARLIER = {
    "adapter": lambda path: export(adapter(), path),
    "model": lambda path: export(gpt2(), path),
    "shards": lambda path: gpt2().save_pretrained(path, max_shard_size=1000),
    "pickled shards": pickled_shards,
    "pickled adapter": lambda path: adapter().save_pretrained(path, safe_serialization=False),
}


@pytest.mark.parametrize("earlier", EARLIER)
@pytest.mark.parametrize("make", [gpt2, adapter, plain])
def test_an_export_replaces_files_of_its_own_names_and_sets_those_of_another_model_aside(make, earlier, capfd):
    write("tuned", OWN)
    EARLIER[earlier]("tuned")
    before = {name: Path("tuned", name).read_bytes() for name in files("tuned") - OWN.keys()}
    Path("fresh").mkdir()
    model = make()
    export(model, "fresh")
    export(model, "tuned")
    export(model, "tuned")
    aside = files("tuned/previous-1")
    assert files("tuned") == files("fresh") | OWN.keys() | {f"previous-1/{name}" for name in aside}
    assert all(Path("tuned", name).read_bytes() == Path("fresh", name).read_bytes() for name in files("fresh"))
    assert all(Path("tuned", name).read_text() == text for name, text in OWN.items())
    assert aside >= before.keys() - files("fresh")
    assert all(Path("tuned/previous-1", name).read_bytes() == before[name] for name in aside)
    assert "".join(capfd.readouterr()).count("to tuned/previous-1") == bool(before.keys() - files("fresh"))


def test_each_model_that_is_set_aside_loads_from_a_subdirectory_of_its_own():
    sharded = hf.GPT2LMHeadModel(hf.GPT2Config(vocab_size=30, n_positions=8, n_embd=4, n_layer=2, n_head=2))
    sharded.save_pretrained("tuned", max_shard_size=1000)
    exported = export(gpt2(), "tuned")
    export(adapter(), "tuned")
    for number, weights in enumerate([dict(sharded.named_parameters()), exported], start=1):
        loaded = hf.AutoModelForCausalLM.from_pretrained(f"tuned/previous-{number}")
        torch.testing.assert_close(dict(loaded.named_parameters()), weights)


@pytest.mark.parametrize(("umask", "mode"), [(0o022, 0o644), (0o077, 0o600)])
@pytest.mark.parametrize("make", [gpt2, adapter])
def test_all_files_of_a_directory_get_the_permissions_that_the_umask_leaves(make, umask, mode):
    before = os.umask(umask)
    try:
        export(make(), "tuned")
    finally:
        os.umask(before)
    assert {stat.S_IMODE(Path("tuned", name).stat().st_mode) for name in files("tuned")} == {mode}


def test_an_edited_model_card_and_a_foreign_config_are_kept():
    export(adapter(), "tuned")
    texts = {"README.md": Path("tuned/README.md").read_text() + "\nMy notes.\n", "config.json": '{"lr": 1}'}
    write("tuned", texts)
    export(adapter(), "tuned")
    assert all(Path("tuned", name).read_text() == text for name, text in texts.items())
    export(gpt2(), "tuned")
    assert [Path("tuned", name).read_text() for name in ("README.md", "previous-1/config.json")] == list(texts.values())


@pytest.mark.parametrize("by_init", [False, True])
def test_an_adapter_leaves_its_own_base_model_in_place(by_init):
    export(gpt2(), "tuned")
    before = files("tuned")
    base = None if by_init else hf.AutoModelForCausalLM.from_pretrained("tuned")
    export(adapter(base), Path("tuned").absolute(), init="tuned" if by_init else None)
    assert files("tuned") > before


def test_a_directory_takes_the_place_of_an_exported_file_but_of_no_other():
    weights = export(plain(), "tuned")
    export(gpt2(), "tuned")
    torch.testing.assert_close(load_file("tuned/previous-1/model.safetensors"), weights)
    assert os.listdir() == ["tuned"]
    assert "config.json" in files("tuned")
    Path("notes").write_text("mine")
    with pytest.raises(UserError, match="that is a file"):
        export(gpt2(), "notes")


@pytest.mark.parametrize(
    ("config", "name", "value", "stored"),
    [
        ("generation_config", "temperature", 0.5, 0.5),
        ("generation_config", "max_new_tokens", -1, None),
        ("generation_config", "guard", threading.Lock(), "<unlocked"),
        ("config", "max_length", 7, 7),
        ("config", "class_weights", torch.ones(2), [1.0, 1.0]),
        ("config", "sizes", {"labels": np.int64(3)}, {"labels": 3}),
        ("config", "guard", threading.Lock(), "<unlocked"),
    ],
)
def test_a_model_with_an_invalid_config_is_exported_and_loads(config, name, value, stored, capfd):
    model = gpt2()
    setattr(getattr(model, config), name, value)
    weights = export(model, "tuned")
    assert f"the model's {config} is invalid" in "".join(capfd.readouterr())
    torch.testing.assert_close(dict(hf.AutoModelForCausalLM.from_pretrained("tuned").named_parameters()), weights)
    path = Path("tuned", f"{config}.json")
    assert str(json.loads(path.read_text())[name] if path.exists() else None).startswith(str(stored))
    assert getattr(getattr(model, config), name) is value and "save_pretrained" not in vars(getattr(model, config))


def test_the_weights_are_written_even_if_save_pretrained_fails(capfd):
    model = adapter()
    model.peft_config["default"].revision = object()
    weights = export(model, "tuned")
    assert "contains only the weights" in "".join(capfd.readouterr())
    stored = load_file("tuned/model.safetensors")
    torch.testing.assert_close({name: stored[name] for name in weights}, weights)
