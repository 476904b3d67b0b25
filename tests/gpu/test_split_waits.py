"""How often a program under --split waits for its GPU."""

import re
import sys

import pytest

from tests.conftest import thorough
from tests.cuda_stand_in import Hardware
from tests.helpers.heturun_jobs import heturun

PROGRAM = """
import sys
import torch
from torch import nn
from tests import cuda_stand_in

layers = [nn.TransformerEncoderLayer(64, 2, 64, dropout=0.0, batch_first=True) for _ in range(int(sys.argv[1]))]
model = nn.Sequential(nn.Embedding(32, 64), *layers, nn.Linear(64, 32)).cuda()
tokens = torch.zeros(2, 8, dtype=torch.int64).cuda()
for kernels in ("foreach", "fused"):
    optimizer = torch.optim.AdamW(model.parameters(), **{kernels: True})
    for _ in range(5):  # the stages are not compared at calls 5 and 10
        before = cuda_stand_in.counts().synchronisations
        model(tokens).square().mean().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
    print(kernels, "waits", cuda_stand_in.counts().synchronisations - before)
"""


@thorough
@pytest.mark.integration
@pytest.mark.parametrize("depth", [12, 42])
def test_an_update_waits_for_its_messages_and_not_for_each_weight(tmp_path, depth):
    script = tmp_path / "train.py"
    script.write_text(PROGRAM)
    variables = {**Hardware().environment(), "HETURUN_ARGS": f"--partition {depth // 2 + 1},{depth // 2 + 1}"}
    done = heturun("-w", "2", "--split", sys.executable, str(script), str(depth), **variables)
    print(done.stdout, done.stderr)
    assert done.returncode == 0
    foreach, fused = map(int, re.findall(r"waits (\d+)", done.stdout))
    assert 0 < foreach <= 8
    assert 0 < fused <= 8
