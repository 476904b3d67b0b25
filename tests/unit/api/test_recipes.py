"""The training scripts with an ordinary module as --model, and with --loss."""

import runpy
import sys
from pathlib import Path

import pytest
import torch
import transformers as hf
from safetensors.torch import load_file

import train_bert
import train_resnet
from tests.conftest import thorough
from tests.helpers.threaded_jobs import train_in_threads

MINE = """
import torch, transformers
from torch import nn

class Doubled(nn.Sequential):
    def forward(self, x):
        return 2 * super().forward(x)

def layers():
    torch.manual_seed(1)
    return nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 3)

def own_forward(): return Doubled(*layers())
class Centred(nn.Module):
    def forward(self, x):
        return x - x.mean(0) if self.training else x

def centred(): return nn.Sequential(*layers(), Centred())
def normalised(): return Doubled(*layers(), nn.BatchNorm1d(3))
def plain(): return nn.Sequential(*layers())
instance = own_forward()

def points():
    x = torch.randn(8, 4, generator=torch.Generator().manual_seed(0))
    return torch.utils.data.TensorDataset(x, x[:, :3].argmax(1))

class Endless(torch.utils.data.IterableDataset):
    def __iter__(self):
        while True:
            yield from points()

def endless(): return Endless()

def entropy(model, batch): return nn.functional.cross_entropy(model(batch[0]), batch[1])

def squared(model, batch):
    scores = model(batch[0])
    return (scores - batch[0][:, :3]).square().mean(), {"top": scores.max(1).values.mean()}

def weighted(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1], weight=torch.tensor([1.0, 9.0, 3.0]))

def summed(model, batch): return nn.functional.cross_entropy(model(batch[0]), batch[1], reduction="sum")

def spread(model, batch): return model(batch[0]).var(0).sum()

def noisy(model, batch): return model(batch[0] + 1).mean()

def bert():
    sizes = dict(hidden_size=8, num_hidden_layers=1, num_attention_heads=2, intermediate_size=8, vocab_size=200)
    return transformers.BertForPreTraining(transformers.BertConfig(**sizes))
"""
PLAIN_SGD = "--batch-size 8 --epochs 2 --momentum 0 --weight-decay 0 --warmup-steps 0 --pipeline 1f1b"
TINY = '{"hidden_size":8,"num_hidden_layers":1,"num_attention_heads":2,"intermediate_size":8,"vocab_size":200}'
TEXT = f"--dataset synthetic --bert-config {TINY} --sequence-length 8 --batch-size 4 --max-steps 2 --validate-every 0"


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(MINE)

    def run_script(flags, script=train_resnet):
        monkeypatch.setattr(sys, "argv", ["script.py", *flags.split(), "--export", "tuned/model.safetensors"])
        script.main()
        return load_file("tuned/model.safetensors")

    return run_script


@pytest.mark.parametrize(
    ("model", "loss"), [("own_forward", None), ("instance", "squared"), ("plain", "squared"), ("plain", "entropy")]
)
def test_modules_and_losses_train_as_in_plain_torch(run, model, loss):
    flags = f"--model mine.py:{model} --dataset mine.py:points {PLAIN_SGD}" + (
        f" --loss mine.py:{loss}" if loss else ""
    )
    trained = run(flags)
    mine = runpy.run_path("mine.py")
    plain = mine["plain" if model == "plain" else "own_forward"]()
    optimizer = torch.optim.SGD(plain.parameters(), lr=0.1)
    for _ in range(2):
        optimizer.zero_grad()
        value = mine[loss or "entropy"](plain, mine["points"]().tensors)
        (value[0] if loss == "squared" else value).backward()
        optimizer.step()
    torch.testing.assert_close(trained, dict(plain.state_dict()), atol=1e-6, rtol=0)


@pytest.mark.parametrize(
    ("model", "loss"),
    [
        *((model, loss) for model in ("plain", "own_forward") for loss in ("weighted", "summed", "spread")),
        *((model, None) for model in ("centred", "normalised")),
    ],
)
def test_any_loss_and_coupled_samples_train_on_two_stages_as_in_plain_torch(run, monkeypatch, model, loss):
    def in_two_threads(decisions, task, world, hooks):
        train_in_threads(decisions, task, stages=2)

    monkeypatch.setattr("pipeline.api.recipe.train", in_two_threads)
    flags = f"--model mine.py:{model} --dataset mine.py:points {PLAIN_SGD} --no-plots"
    trained = run(flags + (f" --loss mine.py:{loss}" if loss else ""))
    mine = runpy.run_path("mine.py")
    plain = mine[model]()
    optimizer = torch.optim.SGD(plain.parameters(), lr=0.1)
    for _ in range(2):
        optimizer.zero_grad()
        mine[loss or "entropy"](plain, mine["points"]().tensors).backward()
        optimizer.step()
    torch.testing.assert_close(trained, dict(plain.state_dict()))


def test_a_loss_is_tested_on_the_start_of_an_endless_stream(run, capfd):
    run("--model mine.py:plain --dataset mine.py:endless --loss mine.py:weighted --batch-size 8 --max-steps 2")
    assert "the loss is a class-weighted mean" in capfd.readouterr().out


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--model mine.py:plain --loss mine.py:noisy", "on an input other than the batch's"),
        ("--model torchvision:resnet17", "did you mean resnet18"),
        ("--loss mse", "expected FILE.py:NAME"),
    ],
)
def test_what_cannot_work_is_one_line(run, capfd, flags, expected):
    with pytest.raises(SystemExit, match="2"):
        run(f"--dataset mine.py:points {flags}")
    (line,) = capfd.readouterr().err.splitlines()
    assert expected in line


@thorough
def test_a_torchvision_export_loads_into_torchvision(run, capfd):
    from torchvision.models import squeezenet1_1

    flags = "--dataset synthetic --image-size 32 --batch-size 4 --max-steps 2 --validate-every 0 --learning-rate 0.01"
    trained = run(f"--model torchvision:squeezenet1_1 {flags}")
    squeezenet1_1(num_classes=len(trained["classifier.1.bias"])).load_state_dict(trained)
    assert "TRAIN loss" in capfd.readouterr().out


def test_the_export_of_our_bert_has_a_config(run):
    trained = run(TEXT, train_bert)
    loaded, report = hf.AutoModelForPreTraining.from_pretrained("tuned", output_loading_info=True)
    assert not report["missing_keys"] and torch.equal(loaded.bert.pooler.dense.bias, trained["bert.pooler.dense.bias"])


@thorough
def test_the_bert_script_takes_a_transformers_model(run):
    assert run(f"--model mine.py:bert {TEXT}", train_bert)["cls.seq_relationship.bias"].abs().sum() > 0
