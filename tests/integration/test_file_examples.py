"""The commands and snippets of docs/getting-started/fine-tuning.md, on tiny models and on those of the hub."""

import csv
import json
import re
import shlex
import shutil
import sys

import pytest
import torch
import transformers as hf
from tokenizers import Tokenizer, models, pre_tokenizers, trainers

from tests.conftest import ROOT, large_model, search, thorough
from tests.helpers.heturun_jobs import heturun
from tests.integration.test_api_examples import download

pytestmark = pytest.mark.forkable(transformers=True)

PAGE = (ROOT / "docs/getting-started/fine-tuning.md").read_text()
DATA = ROOT / "examples/data"
SIZES = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
CHAT_TEMPLATE = "{% for message in messages %}{{ message.content }} <end> {% endfor %}"


@pytest.fixture(autouse=True)
def in_a_copy_saved_on_windows(tmp_path, monkeypatch):
    shutil.copytree(ROOT / "examples", tmp_path / "examples")
    for path in (tmp_path / "examples/data").rglob("*.*"):
        path.write_text(path.read_text() + "\n", encoding="utf-8-sig", newline="\r\n")
    monkeypatch.chdir(tmp_path)


def run_command(word, flags=""):
    """Run the page's job that has this word, and return its output."""
    (command,) = re.findall(rf"(?m)^    heturun (-w .*{word}.*)", PAGE.replace("\\\n", ""))
    arguments = [sys.executable if part == "python3" else part for part in shlex.split(f"{command} {flags}")]
    done = heturun(*arguments, CI="1")  # TRL would send telemetry
    assert done.returncode == 0, done.stdout[-1000:] + done.stderr[-5000:]
    return done.stdout


def run_snippet(word):
    """Run the page's Python code that has this word, and return its variables."""
    (code,) = [code for code in re.findall(r"(?s)```python\n(.*?)```", PAGE) if word in code]
    variables = {}
    exec(code, variables)
    return variables


def save_tiny(model_class, **options):
    """Save a random model as "tiny", with a tokenizer for the words of the sample files."""
    words = Tokenizer(models.WordLevel(unk_token="<unknown>"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    trainer = trainers.WordLevelTrainer(special_tokens=["<pad>", "<unknown>", "<end>"])
    words.train([str(DATA / "tickets.csv"), str(DATA / "chats/train.jsonl")], trainer)
    tokenizer = hf.PreTrainedTokenizerFast(
        tokenizer_object=words, pad_token="<pad>", eos_token="<end>", chat_template=CHAT_TEMPLATE
    )
    tokenizer.save_pretrained("tiny")
    torch.manual_seed(0)
    model = model_class(model_class.config_class(vocab_size=len(tokenizer), **SIZES, **options))
    model.save_pretrained("tiny")
    return model


def loss_on_held_out_chats(model, tokenizer):
    chats = [json.loads(line)["messages"] for line in (DATA / "chats/test.jsonl").read_text().splitlines()]
    batch = tokenizer.apply_chat_template(
        chats, padding=True, return_tensors="pt", tokenizer_kwargs={"padding_side": "right"}
    )
    batch["labels"] = batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)
    return model(**batch.to(model.device)).loss.item()


def accuracy_on_the_tickets(classify):
    rows = list(csv.DictReader((DATA / "tickets.csv").read_text().splitlines()))
    return sum(classify(row["text"])[0]["label"] == row["label"] for row in rows) / len(rows)


def test_chats_become_an_adapter_that_loads_without_heturun(tmp_path):
    pytest.importorskip("trl")
    base = save_tiny(hf.LlamaForCausalLM)
    run_command("trl sft", "--model_name_or_path tiny --eval_strategy epoch --save_strategy epoch --save_total_limit 1")
    chat = run_snippet("tuned-chat")["chat"]
    (state,) = tmp_path.glob("tuned-chat/checkpoint-*/trainer_state.json")
    logged_loss = json.loads(state.read_text())["log_history"][-1]["eval_loss"]
    assert loss_on_held_out_chats(chat.model, chat.tokenizer) == pytest.approx(logged_loss, abs=1e-4)
    assert logged_loss < loss_on_held_out_chats(base, chat.tokenizer) - 0.05


@thorough
def test_a_csv_becomes_a_classifier_that_loads_without_heturun():
    save_tiny(hf.BertForSequenceClassification, num_labels=5, initializer_range=0.1)
    output = run_command("finetune_classifier", "--pretrained tiny --learning-rate 0.003 --epochs 12")
    assert "accuracy" in output
    assert accuracy_on_the_tickets(run_snippet("tuned-classifier")["classify"]) > 0.75  # a third by chance


@search
@large_model
@pytest.mark.forkable(enabled=False)
def test_smollm_from_the_hub_learns_the_style_of_the_answers(monkeypatch, capsys):
    pytest.importorskip("trl")
    download("HuggingFaceTB/SmolLM2-135M-Instruct", monkeypatch)
    run_command("trl sft")
    run_snippet("tuned-chat")
    assert "Thanks for writing! I have passed this to our" in capsys.readouterr().out


@search
def test_distilbert_from_the_hub_learns_the_classes(monkeypatch):
    download("distilbert/distilbert-base-uncased", monkeypatch)
    run_command("finetune_classifier")
    assert accuracy_on_the_tickets(run_snippet("tuned-classifier")["classify"]) > 0.8
