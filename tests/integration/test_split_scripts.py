"""Users' scripts through the launcher, with nothing of heturun replaced, against the same scripts in one process."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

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


def test_a_second_larger_model_is_split_too(tmp_path):
    output = output_of_equal_run(tmp_path, {"train.py": TWO_MODELS})
    assert output.count("Sequential is cut before") == 2
    assert "over all models" in output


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
    assert "repeat the program's start" not in output
