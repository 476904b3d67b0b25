"""Users' scripts through the launcher, with nothing of heturun replaced, against the same scripts in one process."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from tests.conftest import thorough
from tests.helpers.heturun_jobs import LIMIT_S, clean_environment, heturun


def write(folder: Path, files: dict[str, str]) -> Path:
    folder.mkdir()
    for name, text in files.items():
        (folder / name).write_text(text)
    return folder


def run_split(tmp_path: Path, files: dict[str, str], **variables: str) -> subprocess.CompletedProcess[str]:
    folder = write(tmp_path / "split", files)
    return heturun("-w", "2", "--split", sys.executable, "train.py", cwd=folder, **variables)


def output_of_equal_run(tmp_path: Path, files: dict[str, str], **variables: str) -> str:
    """Run train.py both ways, compare the result.pt that it saves, and return the output under --split."""
    folder = write(tmp_path / "plain", files)
    subprocess.run([sys.executable, "train.py"], cwd=folder, env=clean_environment(), timeout=4 * LIMIT_S, check=True)
    done = run_split(tmp_path, files, **variables)
    output = done.stdout + done.stderr
    assert done.returncode == 0, output
    torch.testing.assert_close(torch.load(tmp_path / "split/result.pt"), torch.load(folder / "result.pt"))
    return output


TWO_MODELS = """
import torch
from torch import nn

torch.manual_seed(0)
encoder = nn.Sequential(*[nn.Linear(8, 8) for _ in range(4)])
decoder = nn.Sequential(nn.Linear(8, 32), nn.Linear(32, 32), nn.Linear(32, 32), nn.Linear(32, 8)).requires_grad_(False)
optimizer = torch.optim.SGD(encoder.parameters(), 0.1)
for batch in torch.randn(4, 4, 8):
    optimizer.zero_grad()
    (decoder(encoder(batch)) - batch).square().mean().backward()
    optimizer.step()
torch.save(encoder.state_dict(), "result.pt")
"""


@thorough
def test_a_second_larger_model_is_split_too(tmp_path):
    output = output_of_equal_run(tmp_path, {"train.py": TWO_MODELS})
    assert output.count("Sequential is split before") == 2
    assert "across all models" in output


NETWORK = """
from torch import nn

def squash(x):
    return x.tanh()

class Layer(nn.Linear):
    def forward(self, x):
        return x + 0.5 * squash(super().forward(x))
"""
EDITS_ITS_NETWORK = """
from pathlib import Path
import torch
from network import Layer

file = Path("network.py")
file.write_text("# The next experiment.\\n" + file.read_text().replace("tanh", "sigmoid").replace("0.5", "0.25"))
torch.manual_seed(0)
model = torch.nn.Sequential(*[Layer(8, 8) for _ in range(4)])
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for batch in torch.randn(6, 4, 8):
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()
torch.save(model.state_dict(), "result.pt")
"""


@thorough
def test_the_stages_train_the_code_that_was_imported_although_its_file_is_edited(tmp_path):
    output = output_of_equal_run(tmp_path, {"train.py": EDITS_ITS_NETWORK, "network.py": NETWORK})
    assert "re-run the program's start-up code" not in output


@thorough
def test_a_repeated_start_with_an_edited_file_is_refused(tmp_path):
    hook = "import threading\nlocal = threading.local()\nlocal.gain = 1\n"
    hook += "model[0].register_forward_hook(lambda layer, inputs, result: result * local.gain)\n"
    script = EDITS_ITS_NETWORK.replace("optimizer = ", f"{hook}optimizer = ")
    done = run_split(tmp_path, {"train.py": script, "network.py": NETWORK})
    assert done.returncode == 2
    assert (
        "the result of 0 on stage 0 differs from that of the script's original model after the stages re-ran"
        in done.stderr
    )
    assert not (tmp_path / "split/result.pt").exists()


SETTINGS = """
class Store:
    only = None

    def __new__(cls):
        if cls.only is None:
            cls.only = super().__new__(cls)
            cls.only.values = {"gain": 1.0}
        return cls.only

def put(name, value):
    Store().values[name] = value

def get(name):
    return Store().values[name]
"""
ANNEALS_A_SETTING = """
import torch
import settings

class Layer(torch.nn.Linear):
    def forward(self, x):
        return x + settings.get("gain") * super().forward(x).tanh()

model = torch.nn.Sequential(*[Layer(8, 8) for _ in range(4)])
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step, batch in enumerate(torch.randn(6, 4, 8)):
    settings.put("gain", 1.0 if step < 2 else 0.9)
    model(batch).square().mean().backward()
    optimizer.step()
"""


@thorough
def test_a_setting_that_does_not_reach_a_stage_is_refused_in_one_line(tmp_path):
    done = run_split(tmp_path, {"train.py": ANNEALS_A_SETTING, "settings.py": SETTINGS})
    assert done.returncode == 2
    assert "\nerror: --split: the result of 0 on stage 0 differs" in done.stderr
    assert "at call 4, but still matched at call 2, probably because of settings that changed" in done.stderr
    assert "Traceback" not in done.stdout + done.stderr


ORDINARY_PROCESS = """
import logging, subprocess, sys, threading
from concurrent.futures import ThreadPoolExecutor
import torch
from torch import nn
from torch.utils.tensorboard import SummaryWriter

def draw(shard):
    return subprocess.check_output([sys.executable, "shard.py"], text=True)

with ThreadPoolExecutor(3) as pool:
    drawn = [number for shard in pool.map(draw, range(3)) for number in shard.split()]
logging.basicConfig(level=logging.INFO)
torch.manual_seed(0)

class Layer(nn.Linear):
    def forward(self, x):
        print("layer ran")
        logging.info("layer logged")
        return x + super().forward(x).tanh()

class Net(nn.Sequential):
    def forward(self, x):
        print("model ran")
        with open("rows", "a") as rows:
            print(len(x), file=rows)
        if WRITER:
            WRITER.add_scalar("rows", len(x))
        return super().forward(x)

WRITER = SummaryWriter("board") if USES_TENSORBOARD else None
model = Net(*[Layer(8, 8) for _ in range(4)])
model[0].register_forward_hook(lambda layer, inputs, result: print("hook ran", result.shape))
if WRITER:
    local = threading.local()  # which cannot be sent
    local.gain = 1
    model[0].register_forward_hook(lambda layer, inputs, result: result * local.gain)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with ThreadPoolExecutor(1) as saver:
    for step, batch in enumerate(torch.randn(6, 4, 8)):
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
        saver.submit(torch.save, {name: value.clone() for name, value in model.state_dict().items()}, f"{step}.pt")
if WRITER:
    WRITER.close()
saved = [torch.load(f"{step}.pt") for step in range(6)]
torch.save([saved, len(open("rows").readlines()), len(set(drawn))], "result.pt")
"""
SHARD = "import random, numpy\nprint(random.random(), numpy.random.rand())"


@thorough
@pytest.mark.parametrize("is_repeated", [False, True])
def test_a_program_has_threads_children_and_output_as_in_one_process(tmp_path, is_repeated):
    events = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    script = ORDINARY_PROCESS.replace("USES_TENSORBOARD", str(is_repeated))
    output = output_of_equal_run(tmp_path, {"train.py": script, "shard.py": SHARD})
    assert ("re-run the program's start-up code" in output) == is_repeated
    assert [output.count(line) for line in ("model ran", "layer ran", "layer logged")] == [6, 24, 24]
    if is_repeated:
        assert len(events.EventAccumulator(str(tmp_path / "split/board")).Reload().Scalars("rows")) == 6
    else:
        assert output.count("hook ran") == 6


OUTSIDE_ADAPTERS = """
import torch
from torch import nn

class Announce(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        print("event: backward")
        return gradient

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(16, 8)
        self.layers = nn.ModuleList(nn.Linear(8, 8) for _ in range(4))
        self.head = nn.Linear(8, 16, bias=False)
        self.head.weight = self.embedding.weight

    def forward(self, tokens):
        x = self.embedding(tokens)
        for layer in self.layers:
            x = layer(x).tanh()
        return Announce.apply(self.head(x))

class Adapter(nn.Linear):
    def attach(self, layer):
        self.inner = layer.forward
        layer.forward = self.adapted

    def adapted(self, x):
        return self.inner(x) + self(x)

torch.manual_seed(0)
model = Net().requires_grad_(False)
adapters = nn.ModuleList(Adapter(8, 8) for _ in model.layers)
for adapter, layer in zip(adapters, model.layers):
    adapter.attach(layer)
optimizer = torch.optim.AdamW(adapters.parameters(), 0.01, eps=1e-4)
for tokens in torch.randint(16, (3, 4)):
    model(tokens).square().mean().backward()
    print("event: returned")
optimizer.step()
torch.save(adapters.state_dict(), "result.pt")
"""


@thorough
def test_outside_adapters_train_under_a_typed_cut_with_delayed_backwards(tmp_path):
    output = output_of_equal_run(tmp_path, {"train.py": OUTSIDE_ADAPTERS}, HETURUN_ARGS="--partition 2,4")
    assert "Net is split before layers.1;" in output
    assert sum(map(int, re.search(r"hold (\d+)%, (\d+)%", output).groups())) > 100  # the tied weight counts twice
    assert "the stages overlap during gradient accumulation" in output
    assert re.findall(r"event: (\w+)", output) == ["backward", "returned", *["returned", "backward"] * 2]


STOCK_TRAINER = """
import torch, transformers

torch.manual_seed(0)
sizes = {"vocab_size": 32, "hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes)).save_pretrained("base")
model = transformers.AutoModelForCausalLM.from_pretrained("base")
rows = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(32, (8, 6))]
arguments = transformers.TrainingArguments(
    "out", max_steps=2, per_device_train_batch_size=2, gradient_accumulation_steps=2, learning_rate=0.01,
    adam_epsilon=1e-4, report_to=[], use_cpu=True,
)
transformers.Trainer(model, arguments, train_dataset=rows).train()
torch.save(transformers.AutoModelForCausalLM.from_pretrained("out/checkpoint-2").state_dict(), "result.pt")
"""


@thorough
def test_the_stock_trainer_trains_a_pretrained_model(tmp_path):
    output = output_of_equal_run(tmp_path, {"train.py": STOCK_TRAINER})
    assert "LlamaForCausalLM is split before" in output
    assert "warning: --split" not in output
