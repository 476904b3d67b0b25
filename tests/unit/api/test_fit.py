"""`heturun.fit` in one process: results, options and exports."""

import copy
import json
import sys
from pathlib import Path

import pytest
import torch
import transformers as hf
from safetensors.torch import load_file
from torch import nn

import heturun
from heturun.commands.run import planned
from heturun.launch.script_options import script_flags
from pipeline.core.training_script import find_training_script
from pipeline.errors import UserError
from pipeline.frontend.job import join_job
from pipeline.frontend.options import resolve_options
from pipeline.zoo import make_model
from tests.helpers.scripts.fit_script import Tied, plain_training, rows

SGD = {"optimizer": "sgd", "learning_rate": 0.5, "momentum": 0, "batch_size": 16}


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def gpt2():
    return hf.GPT2LMHeadModel(hf.GPT2Config(vocab_size=20, n_positions=8, n_embd=8, n_layer=2, n_head=2))


def sentences():
    return [{"input_ids": ids, "labels": ids} for ids in torch.randint(20, (8, 6))]


def loss_of(model, data):
    return float(model.eval()(**torch.utils.data.default_collate(data)).loss.detach())


def test_the_defaults_are_torchs_adamw_and_the_first_line_states_the_batch(capfd):
    model = Tied()
    data = rows()[:8]
    plain = copy.deepcopy(model)
    optimizer = torch.optim.AdamW(plain.parameters())
    (inputs, labels) = torch.utils.data.default_collate(data)
    for _ in range(3):
        optimizer.zero_grad()
        nn.functional.cross_entropy(plain(inputs), labels).backward()
        optimizer.step()
    assert heturun.fit(model, data, epochs=3).steps == 3
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), atol=1e-6, rtol=0)
    assert capfd.readouterr().out.startswith("Tied: global batch 8 ")


def test_a_second_call_continues_and_leaves_the_first_result_alone():
    model = Tied()
    plain = copy.deepcopy(model)
    embedding = model.embed.weight
    first = heturun.fit(model, rows(), **SGD)
    heturun.fit(model, rows(), **SGD)
    first.export("first")
    torch.testing.assert_close(load_file("first"), dict(plain_training(plain, 1)), atol=1e-5, rtol=0)
    torch.testing.assert_close(model.state_dict(), plain_training(plain, 1), atol=1e-5, rtol=0)
    assert model.embed.weight is embedding is model.head.weight


def test_a_transformers_model_is_exported_into_a_directory_that_keeps_its_other_files():
    data = sentences()
    Path("tuned").mkdir()
    Path("tuned/tokenizer.json").write_text("{}")
    Path("tuned/model-00001-of-00002.safetensors").write_text("old")
    result = heturun.fit(gpt2(), data, val=data, export="tuned")
    assert loss_of(hf.AutoModelForCausalLM.from_pretrained("tuned"), data) == pytest.approx(result.val_loss, abs=1e-5)
    assert Path("tuned/tokenizer.json").exists() and not list(Path("tuned").glob("model-0*"))
    with pytest.raises(UserError, match="that is a file"):
        result.export("tuned/tokenizer.json")


def test_a_model_on_the_meta_device_starts_from_init():
    data = sentences()
    whole = gpt2()
    whole.save_pretrained("base")
    with torch.device("meta"):
        empty = gpt2()
    result = heturun.fit(empty, data, val=data, init="base")
    result.export("tuned")
    assert result.val_loss == pytest.approx(heturun.fit(whole, data, val=data).val_loss, abs=1e-5)
    assert loss_of(hf.AutoModelForCausalLM.from_pretrained("tuned"), data) == pytest.approx(result.val_loss, abs=1e-5)
    assert heturun.fit(gpt2(), data, val=data, init="tuned", evaluate=True).val_loss == pytest.approx(result.val_loss)


def test_a_peft_model_exports_its_adapter_alone():
    peft = pytest.importorskip("peft")
    data = sentences()
    base = gpt2()
    model = peft.get_peft_model(copy.deepcopy(base), peft.LoraConfig(r=2, fan_in_fan_out=True, task_type="CAUSAL_LM"))
    result = heturun.fit(model, data, val=data, epochs=2, learning_rate=0.1)
    result.export("adapter")
    assert all("lora_" in name for name in load_file("adapter/adapter_model.safetensors"))
    assert abs(loss_of(base, data) - result.val_loss) > 1e-4
    assert loss_of(peft.PeftModel.from_pretrained(base, "adapter"), data) == pytest.approx(result.val_loss, abs=1e-5)


def test_blocks_and_cut_models_train_too():
    Path("net.py").write_text(
        "from torch import nn\ndef net(): return nn.Sequential(nn.Linear(3, 5), nn.Linear(5, 12))"
    )
    data = [(words.float() / 12, label) for words, label in rows()]
    result = heturun.fit(make_model("net.py:net", example=data[0][:1]), data, val=data, epochs=2, **SGD)
    assert result.val_losses[1] < result.val_losses[0] and "1.bias" in load_file(result.export("blocks"))
    model = Tied()
    cut = heturun.cut(model, torch.utils.data.default_collate(rows()))
    trained = load_file(heturun.fit(cut, rows(), **SGD).export("cut"))
    torch.testing.assert_close(trained, dict(plain_training(model, 1)), atol=1e-5, rtol=0)


def test_flags_override_the_variable_which_overrides_keywords(monkeypatch):
    monkeypatch.setenv("HETURUN_ARGS", "--epochs 2 --seed 2 --preduce")
    monkeypatch.setattr(sys, "argv", ["pytest", "-x"])
    keywords = {
        "epochs": 1,
        "seed": 1,
        "batch_size": 1,
        "sync": "adpsgd",
        "out": Path("there"),
        "adam_betas": (0.5, 0.6),
    }
    settings = resolve_options(keywords, ["--epochs", "3"]).settings
    assert (settings.epochs, settings.seed, settings.batch_size, settings.synchroniser) == (3, 2, 1, "preduce")
    assert (settings.out, settings.adam_betas) == ("there", (0.5, 0.6))
    assert resolve_options({}).settings.epochs == 2  # pytest's arguments are not ours


@pytest.mark.parametrize(
    ("keywords", "expected"),
    [
        ({"argv": ["--mine"]}, "unknown option --mine.*argv="),
        ({"epoch": 2}, "did you mean epochs="),
        ({"epochs": 1.5}, "--epochs: '1.5' is not a whole number"),
        ({"recompute": "yes"}, "expected True or False"),
        ({"dataset": "digits"}, "only to the built-in models and data sets"),
        ({"placement": "2x2"}, "heturun -w 4 python3 SCRIPT --placement 2x2"),
    ],
)
def test_bad_options_raise(keywords, expected):
    with pytest.raises(UserError, match=expected):
        heturun.fit(Tied(), rows(), **keywords)


@pytest.mark.parametrize(
    ("keywords", "expected"),
    [({"placement": "2x1"}, "pass --placement 2x1"), ({"sync": "adpsgd"}, "pass --sync adpsgd"), ({}, "argv= selects")],
)
def test_options_that_disagree_with_the_launcher_name_the_flag(monkeypatch, keywords, expected):
    Path("my.py").write_text("import heturun\nheturun.fit(model, rows)")
    _, plan = planned(["-w", "2", "python3", "my.py", "--placement", "1x2", "--preduce"])
    assert json.loads(plan.env["HETURUN_STARTED_FOR"])["sync"] == "preduce"
    own = {"HETURUN_STARTED_FOR": plan.env["HETURUN_STARTED_FOR"], "HETURUN_CONTROL": "unused"}
    for name, value in {**plan.processes[0].env, **own}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(sys, "excepthook", lambda *given: None)
    with pytest.raises(UserError, match=expected):
        join_job(resolve_options(keywords, []))


def test_the_launcher_reads_the_variable_and_simulate_reads_literal_keywords(monkeypatch):
    Path("my.py").write_text("from heturun import fit\nSIZE = 32\nfit(m, d, val=v, batch_size=SIZE, epochs=2, argv=[])")
    monkeypatch.setenv("HETURUN_ARGS", "--placement 2x2 --preduce --epochs 5")
    command = ["python3", "my.py", "--mine"]
    _, plan = planned(["-w", "4", *command])
    assert (plan.placement.name, plan.default_min_replicas, list(plan.command)) == ("2x2", 1, command)
    flags = script_flags(find_training_script(command, Path()), command)
    assert flags == ["--batch-size", "32", "--placement", "2x2", "--preduce", "--epochs", "5"]
