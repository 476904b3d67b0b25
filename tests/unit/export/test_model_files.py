"""The tokenizer in exports, `heturun export`, `result.model` and `pipe.load_weights`."""

import shutil
from pathlib import Path

import pytest
import torch
import transformers as hf
from peft import PeftModel
from safetensors.torch import load_file
from torch import nn
from torch.testing import assert_close

import heturun
from heturun.commands.export import main as export
from pipeline.checkpointing import dcp
from pipeline.errors import UserError
from tests.conftest import thorough
from tests.helpers.model_families import FAMILIES, text
from tests.helpers.tiny_tokenizer import tiny_tokenizer

RELEASES = Path(__file__).parents[2] / "releases"


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def built(family):
    torch.manual_seed(0)
    return FAMILIES[family].model()


def loaded(family, path):
    if family == "llama+lora":
        return PeftModel.from_pretrained(built("llama"), path)
    return type(built(family)).from_pretrained(path)


@thorough(except_cases=["llama+lora"])
@pytest.mark.parametrize("family", ["gpt2", "mixtral", "t5", "llama+lora"])
def test_a_checkpoint_alone_gives_the_trained_model_and_its_tokenizer(family):
    model = built(family)
    rows = [{"input_ids": ids, "labels": ids} for ids in text(8, False)["input_ids"].tolist()]
    pad = hf.DataCollatorForSeq2Seq(tiny_tokenizer())
    result = heturun.fit(
        model, rows, collate=pad, batch_size=4, epochs=1, learning_rate=0.05, checkpoint="run", device="cpu"
    )
    result.export("exported")
    shutil.copytree(dcp.latest("run"), "step")
    assert export(["step", "offline"]) == 0
    batch = pad(rows)
    expected = model.eval()(**batch).logits
    for path in ("exported", "offline"):
        assert_close(loaded(family, path)(**batch).logits, expected)
        assert hf.AutoTokenizer.from_pretrained(path)("a c")["input_ids"] == [2, 4]
    assert_close(result.model(**batch).logits, expected)
    for parameter in result.model.parameters():
        parameter.detach().zero_()
    assert_close(model(**batch).logits, expected)

    model = built(family)
    with heturun.Pipeline(model, torch.optim.SGD(model.parameters(), lr=0.1), device="cpu") as pipe:
        pipe.step(dict(batch))
        pipe.load_weights("exported")
        assert_close(model.eval()(**batch).logits, expected)


def test_an_export_says_when_it_has_no_tokenizer_and_another_model_is_not_loaded(capsys):
    model = built("gpt2")
    with heturun.Pipeline(model, torch.optim.SGD(model.parameters(), lr=0.1), device="cpu") as pipe:
        pipe.step(text(4, False))
        pipe.export("bare")
        assert capsys.readouterr().out.count("no tokenizer or processor") == 1
        pipe.export("bare", processing_class=tiny_tokenizer())
        assert hf.AutoTokenizer.from_pretrained("bare")("b")["input_ids"] == [3]
        built("llama").save_pretrained("other")
        with pytest.raises(UserError, match="use an export of this model"):
            pipe.load_weights("other")


def test_a_plain_module_is_exported_with_all_names_of_its_tied_weights():
    model = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3))
    model[1].weight = model[0].weight
    heturun.fit(
        model, (torch.randn(8, 3), torch.randint(3, (8,))), batch_size=4, epochs=1, checkpoint="run", device="cpu"
    )
    export(["run", "plain"])
    assert_close(load_file("plain/model.safetensors"), dict(model.state_dict()))
    with pytest.raises(UserError, match="no checkpoint found"):
        export(["plain", "again"])


@pytest.mark.parametrize("release", ["caf1492", "1cac1df", "3f12d12"])
def test_a_released_checkpoint_becomes_safetensors(release):
    folder = next(path.parent for path in sorted((RELEASES / release).rglob("checkpoint.json")))
    export([str(folder), "old"])
    assert_close(load_file("old/model.safetensors"), dcp.read_weights(folder))


@pytest.mark.parametrize("source", ["init", "load"])
def test_a_loop_generates_before_its_first_step_with_the_weights_that_it_starts_from(source):
    trained = built("gpt2")
    model = built("gpt2")
    with heturun.Pipeline(trained, torch.optim.SGD(trained.parameters(), lr=1.0), device="cpu") as pipe:
        pipe.step(text(4, False))
        pipe.save("run")
        pipe.export("tuned")
    options = {"init": "tuned"} if source == "init" else {}
    prompt = {
        "inputs": torch.tensor([[5]]),
        "max_new_tokens": 2,
        "return_dict_in_generate": True,
        "output_logits": True,
    }
    with heturun.Pipeline(model, torch.optim.SGD(model.parameters(), lr=1.0), device="cpu", **options) as pipe:
        if source == "load":
            pipe.load("run")
        assert_close(pipe.generate(**prompt).logits, trained.eval().generate(**prompt).logits)
