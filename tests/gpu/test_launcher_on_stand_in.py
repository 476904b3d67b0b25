"""A job under the default launcher on the CUDA stand-in, where torch's own NCCL process group uses the signed store."""

import re
import sys

import pytest

from pipeline.checkpointing import dcp
from tests.cuda_stand_in import Hardware
from tests.helpers.heturun_jobs import heturun

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("cuda_stand_in")]

SCRIPT = """
import heturun, torch
from tests.cuda_stand_in import counts, devices_with_context

def squared_error(model, batch):
    return (model(batch[0]) - batch[1]).square().mean()

model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Linear(8, 4))
rows = torch.zeros(12, 4)
# The stand-in computes no values for the start-up check to compare.
heturun.fit(model, (rows, rows), loss=squared_error, batch_size=4, epochs=1, partition=[1, 1], check=False)
print("used", devices_with_context(), "with NCCL:", counts().nccl_launches > 0)
"""


def test_a_pipeline_trains_over_nccl_and_saves(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    variables = {**Hardware().environment(), "CUDA_VISIBLE_DEVICES": "0,1"}
    options = [word for name, value in variables.items() for word in ("--env", f"{name}={value}")]
    flags = ("--placement", "2x1", "--device", "cuda", "--checkpoint", "saved", "--no-plots")
    done = heturun("-w", "2", *options, sys.executable, "train.py", *flags, cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert sorted(re.findall("used (.*)", done.stdout)) == ["[0] with NCCL: True", "[1] with NCCL: True"]
    assert dcp.read_values(dcp.latest(tmp_path / "saved"))["updates"] == 3
