"""`fit` on several ranks: a stream of sequences of changing length, with a batch size per pipeline."""

from __future__ import annotations

import runpy

import pytest
import torch
from safetensors.torch import load_file

from tests.conftest import thorough
from tests.helpers.heturun_jobs import heturun

pytestmark = pytest.mark.forkable

SCRIPT = """
import torch, heturun
from torch import nn

class Tagger(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Embedding(20, 8), nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 20))
    def forward(self, input_ids, labels):
        return {"loss": nn.functional.cross_entropy(self.layers(input_ids).flatten(0, 1), labels.flatten())}

class Rows(torch.utils.data.IterableDataset):
    def __iter__(self):
        for number in range(20):
            yield [(number * place) % 20 for place in range(1 + number % 7)]

def collate(rows):
    ids = nn.utils.rnn.pad_sequence([torch.tensor(row) for row in rows], batch_first=True)
    return {"input_ids": ids, "labels": ids.masked_fill(ids == 0, -100)}

if __name__ == "__main__":
    options = dict(optimizer="sgd", learning_rate=0.1, momentum=0, weight_decay=0, max_steps=4, microbatches=2)
    heturun.fit(Tagger(), Rows(), val=Rows(), collate=collate, **options).export("weights.safetensors")
"""


def run(folder, *flags):
    (folder / "my.py").write_text(SCRIPT)
    done = heturun("-w", "4", "--launcher", "local", "python3", "my.py", "--placement", "2x2", *flags, cwd=folder)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@thorough
def test_updates_equal_those_of_the_joint_batch(tmp_path):
    assert "global batch 8 " in run(tmp_path, "--batch-size", "6,2")
    names = runpy.run_path(str(tmp_path / "my.py"))
    model = names["Tagger"]()
    rows = [*names["Rows"]()] * 2
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for first in range(0, 32, 8):
        optimizer.zero_grad()
        model(**names["collate"](rows[first : first + 8]))["loss"].backward()
        optimizer.step()
    torch.testing.assert_close(load_file(tmp_path / "weights.safetensors"), dict(model.state_dict()), atol=1e-6, rtol=0)


@thorough
def test_partial_reduce_takes_a_stream_without_a_length(tmp_path):
    output = run(tmp_path, "--batch-size", "4", "--preduce")
    assert "EVAL" in output and "nan" not in output
